//! The allowlist of machines that may connect.
//!
//! A certificate proves a machine's identity, and the allowlist, keyed by public key, says whether the
//! machine is still a member. The leader stores the list in the CA's directory. Metadata replicas receive it
//! with the cluster files, and other nodes fetch it. This module handles persistence, refreshes and open
//! connections; `list` holds the data and its rules.
//!
//! The list starts out *open*: an unlisted machine with a valid certificate is added when it connects.
//! Removing a node that could have known the CA key *closes* the list. An unlisted machine is then refused,
//! unless its certificate was signed with the CA key created after the removal.

mod list;

use std::io;
use std::net::{IpAddr, Shutdown, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use kos_types::whole_file::write;
use kos_types::{Error, Kind, NodeId, Result, lock};
use rustls::pki_types::CertificateDer;

use crate::authority::Authority;
use crate::following::followed;
use crate::forgetting::ask_for_keys;
use crate::members::Cluster;
use crate::tls::{DIR, Identity, Who, fingerprint, key_in};

pub use list::Leaver;
use list::{Known, List};

/// The file in `tls/` that stores the allowlist.
const FILE: &str = "keys";
/// The delay before newly seen machines are persisted, so that several additions share one write.
const SOON: Duration = Duration::from_millis(100);
/// The delay between attempts to fetch the allowlist from the leader, which may still be starting.
const PAUSE: Duration = Duration::from_millis(250);
const TRIES: usize = 120;

/// The allowlist of one data directory, and the connections that it has admitted.
pub(crate) struct Roster {
    state: PathBuf,
    inner: Mutex<Inner>,
    /// True if this data directory holds the CA key. Unlisted machines that are admitted are then added to
    /// the list.
    learns: bool,
    /// True if this process is the leader, and so maintains the authoritative list.
    leads: AtomicBool,
    /// Serializes writes of the allowlist file. Must be locked before `inner`.
    file: Mutex<()>,
    /// True while a background write of the allowlist is scheduled.
    is_due: AtomicBool,
    /// The number of refreshes requested since the refresh thread started, or 0 if that thread is not
    /// running.
    asked: Mutex<usize>,
}

struct Inner {
    list: List,
    /// The admitted connections, each with the fingerprint of the peer's public key.
    open: Vec<(String, Weak<TcpStream>)>,
}

impl std::fmt::Debug for Roster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Roster").field("state", &self.state).finish_non_exhaustive()
    }
}

/// Returns the hexadecimal fingerprint of a certificate's public key.
fn key_of(certificate: &CertificateDer<'_>) -> Option<String> {
    Some(format!("{:032x}", u128::from_be_bytes(fingerprint(&key_in(certificate)?))))
}

/// Returns the role of a certificate's holder as the allowlist spells it: `node-N`, `mount` or `guest`.
fn who(chain: &[CertificateDer<'_>]) -> String {
    match Who::of(chain) {
        Who::Node(node) => node.name(),
        Who::Mount => "mount".to_owned(),
        Who::Guest => "guest".to_owned(),
    }
}

/// The allowlists loaded in this process, so that all users of a data directory share one instance.
static ALL: Mutex<Vec<Weak<Roster>>> = Mutex::new(Vec::new());

fn find(state: &Path) -> Option<Arc<Roster>> {
    let mut all = lock(&ALL);
    all.retain(|roster| roster.strong_count() > 0);
    all.iter().filter_map(Weak::upgrade).find(|roster| roster.state == state)
}

/// Fetches the allowlist from the leader in the background, if this process has loaded the list of the data
/// directory `state`.
pub(crate) fn ask_again(state: &Path) {
    if let Some(roster) = find(state) {
        roster.ask_soon();
    }
}

impl Roster {
    /// Returns the shared allowlist of a data directory, loading it if necessary.
    ///
    /// # Errors
    /// `Invalid` if the file is corrupted; `Io`.
    pub(crate) fn of(state: &Path) -> Result<Arc<Self>> {
        if let Some(roster) = find(state) {
            return Ok(roster);
        }
        let list = match std::fs::read_to_string(state.join(DIR).join(FILE)) {
            Ok(text) => List::parse(&text)?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => List::default(),
            Err(e) => return Err(Error::io(FILE, &e)),
        };
        let roster = Arc::new(Self {
            state: state.to_owned(),
            inner: Mutex::new(Inner { list, open: Vec::new() }),
            learns: Authority::is_of(state),
            leads: AtomicBool::new(false),
            file: Mutex::default(),
            is_due: AtomicBool::new(false),
            asked: Mutex::default(),
        });
        lock(&ALL).push(Arc::downgrade(&roster));
        Ok(roster)
    }

    /// Marks this process as the leader, and adds its own keys. If it runs as node 1, the keys of earlier
    /// leaders that used that name are revoked.
    pub(crate) fn lead(&self) -> Result<()> {
        self.leads.store(true, Ordering::SeqCst);
        let own = self.know_own()?;
        let mut inner = lock(&self.inner);
        let first = NodeId::FIRST.name();
        // A leader that runs under its own node ID must not revoke node 1.
        let is_first = own.iter().any(|key| inner.list.machine.get(key).is_some_and(|own| own.who == first));
        for (key, known) in &mut inner.list.machine {
            known.forgotten |= is_first && known.who == first && !own.contains(key);
        }
        drop(inner);
        self.keep()
    }

    /// Adds this node, and the other nodes on this machine, to the allowlist. Returns their key fingerprints.
    pub(crate) fn know_own(&self) -> Result<Vec<String>> {
        let here = Cluster::of(&self.state)?.members.into_iter().filter_map(|member| member.state);
        let mut own = Vec::new();
        for state in here.chain([self.state.clone()]) {
            // A node that has never started has no credentials.
            let Ok(identity) = Identity::of(&state) else { continue };
            let key = key_of(&identity.chain()[0]).unwrap_or_default();
            let known = Known { who: who(identity.chain()), at: None, forgotten: false };
            lock(&self.inner).list.machine.insert(key.clone(), known);
            own.push(key);
        }
        Ok(own)
    }

    /// Adds a machine with a newly issued certificate, and persists the allowlist.
    pub(crate) fn admit(&self, chain: &[CertificateDer<'_>], at: Option<IpAddr>) -> Result<()> {
        let key = chain
            .first()
            .and_then(key_of)
            .ok_or_else(|| Error::new(Kind::Invalid, "join: the certificate has no public key"))?;
        let known = Known { who: who(chain), at: at.map(|at| at.to_canonical()), forgotten: false };
        lock(&self.inner).list.machine.insert(key, known);
        self.keep()
    }

    /// Whether this node was ever on the allowlist, even if it is now revoked.
    pub(crate) fn has(&self, node: NodeId) -> bool {
        lock(&self.inner).list.machine.values().any(|known| known.who == node.name())
    }

    /// Returns the highest node ID on the allowlist, including revoked nodes.
    pub(crate) fn last_node(&self) -> Option<u16> {
        let inner = lock(&self.inner);
        let numbers = inner.list.machine.values().filter_map(|known| known.who.strip_prefix("node-"));
        numbers.filter_map(|number| number.parse().ok()).max()
    }

    /// Returns whether the peer of a new connection is allowed. An allowed connection is tracked, and is
    /// closed if the peer is revoked later. `calls` is true if the peer initiated the connection.
    pub(crate) fn meet(
        self: &Arc<Self>,
        peer: &[CertificateDer<'_>],
        socket: &Arc<TcpStream>,
        calls: bool,
    ) -> bool {
        let Some(key) = peer.first().and_then(key_of) else { return false };
        // A dual-stack socket reports IPv4 peers as IPv4-mapped IPv6 addresses.
        let at = socket.peer_addr().ok().map(|addr| addr.ip().to_canonical());
        let leads = self.leads.load(Ordering::SeqCst);
        let mut inner = lock(&self.inner);
        let Inner { list, open } = &mut *inner;
        let is_closed = list.closed && (calls || leads);
        let is_refused = is_closed && !list.machine.contains_key(&key) && !list.has_signed(peer);
        match list.machine.get_mut(&key) {
            Some(known) if known.forgotten => return false,
            Some(known) => known.at = at.or(known.at),
            None if is_refused => {
                drop(inner);
                // The peer may have joined recently, so refresh the allowlist.
                self.ask_soon();
                return false;
            }
            None if self.learns => {
                list.machine.insert(key.clone(), Known { who: who(peer), at, forgotten: false });
                if leads {
                    self.keep_soon();
                }
            }
            None => {}
        }
        if open.len() == open.capacity() {
            open.retain(|(_, socket)| socket.strong_count() > 0);
            open.reserve(open.len() + 1);
        }
        open.push((key, Arc::downgrade(socket)));
        true
    }

    /// Revokes a machine's access and closes its connections.
    pub(crate) fn forget(&self, leaver: Leaver) -> Result<()> {
        self.know_own()?;
        self.change(|list| list.forget(leaver))
    }

    /// Rotates the CA key, so that revoked machines do not know the current key, and records the new key as
    /// the trusted signer.
    pub(crate) fn renew(&self) -> Result<()> {
        let failed = |e: io::Error| Error::io("forget", &e);
        Authority::of(&self.state).and_then(|authority| authority.renew(&self.state)).map_err(failed)?;
        self.know_own()?;
        let signer = Authority::of(&self.state).map_err(failed)?.newest().to_owned();
        lock(&self.inner).list.signer = Some(signer);
        self.keep()
    }

    /// Persists the new allowlist, then disconnects peers that it no longer admits.
    fn change(&self, change: impl Fn(&mut List) -> Result<()>) -> Result<()> {
        let _one = lock(&self.file);
        // Every handshake needs the list, so it is not locked during the write: a hung disk would cut the node off.
        let mut written = lock(&self.inner).list.clone();
        change(&mut written)?;
        self.write(&written.text())?;
        // Apply the change again to the live list, to preserve keys that were added during the write. The
        // thread that added them persists them.
        let mut inner = lock(&self.inner);
        let mut list = inner.list.clone();
        change(&mut list)?;
        inner.open.retain(|(key, socket)| {
            let stays = list.admits(key);
            if let Some(socket) = socket.upgrade().filter(|_| !stays) {
                // The socket may already be closed.
                _ = socket.shutdown(Shutdown::Both);
            }
            stays
        });
        inner.list = list;
        Ok(())
    }

    /// Serializes the allowlist in the form that is stored and sent to other nodes.
    pub(crate) fn text(&self) -> String {
        lock(&self.inner).list.text()
    }

    fn write(&self, text: &str) -> Result<()> {
        write(&self.state.join(DIR), FILE, text).map_err(|e| Error::io(FILE, &e))
    }

    pub(crate) fn keep(&self) -> Result<()> {
        let _one = lock(&self.file);
        self.write(&self.text())
    }

    /// Persists the allowlist in the background. If a crash loses a new entry, the machine is added again
    /// when it reconnects.
    fn keep_soon(self: &Arc<Self>) {
        if self.is_due.swap(true, Ordering::SeqCst) {
            return;
        }
        let own = Arc::clone(self);
        let keep = move || {
            thread::sleep(SOON);
            own.is_due.store(false, Ordering::SeqCst);
            if let Err(e) = own.keep() {
                kos_types::log!("kos-rpc: cannot update the list of allowed machines: {e}");
            }
        };
        if let Err(e) = thread::Builder::new().name("keys".into()).spawn(keep) {
            self.is_due.store(false, Ordering::SeqCst);
            kos_types::log!("kos-rpc: cannot update the list of allowed machines: {e}");
        }
    }

    /// Fetches the allowlist from the leader on a background thread, with retries. Does nothing on the leader
    /// itself.
    fn ask_soon(self: &Arc<Self>) {
        if self.leads.load(Ordering::SeqCst) {
            return;
        }
        let mut asked = lock(&self.asked);
        *asked += 1;
        if *asked > 1 {
            return;
        }
        let own = Arc::clone(self);
        if let Err(e) = thread::Builder::new().name("keys".into()).spawn(move || own.ask()) {
            *asked = 0;
            kos_types::log!("kos-rpc: cannot update the list of allowed machines: {e}");
        }
    }

    fn ask(&self) {
        loop {
            let before = *lock(&self.asked);
            let mut told = Err(Error::new(Kind::TimedOut, "the address of the leader is unknown"));
            for _ in 0..TRIES {
                thread::sleep(PAUSE);
                let Some(first) = followed(&self.state) else { continue };
                told = ask_for_keys(&self.state, first).and_then(|text| List::parse(&text));
                // Do not retry after `Invalid`, which comes from an older leader that has no allowlist.
                if told.as_ref().map_or_else(|e| e.kind() == Kind::Invalid, |_| true) {
                    break;
                }
            }
            let noted = told.and_then(|told| {
                self.change(|list| {
                    list.clone_from(&told);
                    Ok(())
                })
            });
            if let Err(e) = noted
                && e.kind() != Kind::Invalid
            {
                kos_types::log!("kos-rpc: cannot update the list of allowed machines: {e}");
            }
            let mut asked = lock(&self.asked);
            if *asked == before {
                *asked = 0;
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use rcgen::KeyPair;
    use rustls::pki_types::pem::PemObject as _;

    use super::*;
    use crate::site;

    #[test]
    fn who_came_just_before_another_machine_took_over_is_let_in_there() {
        let dir = tempfile::tempdir().expect("a directory");
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        Authority::of(&old).and_then(|own| own.admit(NodeId::FIRST, &old)).expect("an authority");
        Cluster::default().write(&old).expect("writes");
        let sign = |who| {
            let key = KeyPair::generate().expect("a key");
            let signed = Authority::of(&old).and_then(|own| own.sign(who, &key)).expect("signs");
            [CertificateDer::from_pem_slice(signed.as_bytes()).expect("a certificate")]
        };
        let roster = Roster::of(&old).expect("a list");
        roster.lead().expect("leads");
        let (gone, by_its_key) = (sign(Who::Node(NodeId(2))), sign(Who::Mount));
        roster.admit(&gone, None).expect("writes");
        roster.forget(Leaver::Node(NodeId(2))).expect("forgets");
        let without_key = site::pack(&old).expect("packs");
        roster.renew().expect("another key");

        let site = site::pack(&old).expect("packs");
        let late = sign(Who::Node(NodeId(7)));
        roster.admit(&late, None).expect("writes");
        let server = TcpListener::bind("127.0.0.1:0").expect("binds");
        let socket = TcpStream::connect(server.local_addr().expect("an address")).expect("connects");
        let socket = Arc::new(socket);
        let lets_in = |site: &[u8], state: &Path| {
            site::unpack(site, state).expect("unpacks");
            let next = Roster::of(state).expect("a list");
            next.lead().expect("leads");
            let other_first = sign(Who::Node(NodeId::FIRST));
            [&late, &gone, &by_its_key, &other_first].map(|peer| next.meet(peer, &socket, true))
        };
        assert_eq!(lets_in(&site, &new), [true, false, false, false]);
        assert_eq!(Authority::next_node(&new, &[]).expect("a number"), NodeId(8), "node IDs are not reused");
        assert_eq!(lets_in(&without_key, &dir.path().join("newer")), [false; 4]);
    }
}
