//! Which machines may come in: a certificate says who somebody is, and the list here whether he still belongs. The leader
//! has it beside the authority, by public keys; copies of the metadata have it too, and other nodes ask for it.
//!
//! Machines that got a certificate before there was a list are put on it when they come. Once one is forgotten that could sign
//! certificates itself the list is closed: who is not on it stays outside, unless the signing key that the cluster has since
//! then has signed for him.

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

/// The list's file, beside the authority's.
const FILE: &str = "keys";
/// Those that come at once are written at once.
const SOON: Duration = Duration::from_millis(100);
/// Between two tries to ask for it; the leader may just be starting.
const PAUSE: Duration = Duration::from_millis(250);
const TRIES: usize = 120;

/// The list of a state directory, and who has come in.
pub(crate) struct Roster {
    state: PathBuf,
    inner: Mutex<Inner>,
    /// The authority is beside it: who is unknown is put on it.
    learns: bool,
    /// This process has the leader, and writes it.
    leads: AtomicBool,
    /// Held by whoever writes the file, and taken before the list.
    file: Mutex<()>,
    /// Somebody is about to write it.
    is_due: AtomicBool,
    /// How often it was to be asked for since somebody began to.
    asked: Mutex<usize>,
}

struct Inner {
    list: List,
    /// Connections, with the keys at their other ends.
    open: Vec<(String, Weak<TcpStream>)>,
}

impl std::fmt::Debug for Roster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Roster").field("state", &self.state).finish_non_exhaustive()
    }
}

/// The name of the key in a certificate.
fn key_of(certificate: &CertificateDer<'_>) -> Option<String> {
    Some(format!("{:032x}", u128::from_be_bytes(fingerprint(&key_in(certificate)?))))
}

/// For whom it is.
fn who(chain: &[CertificateDer<'_>]) -> String {
    match Who::of(chain) {
        Who::Node(node) => node.name(),
        Who::Mount => "mount".to_owned(),
        Who::Guest => "guest".to_owned(),
    }
}

/// Those of this process.
static ALL: Mutex<Vec<Weak<Roster>>> = Mutex::new(Vec::new());

fn find(state: &Path) -> Option<Arc<Roster>> {
    let mut all = lock(&ALL);
    all.retain(|roster| roster.strong_count() > 0);
    all.iter().filter_map(Weak::upgrade).find(|roster| roster.state == state)
}

/// This machine was told where the leader is: have who keeps shards here ask that who may come in.
pub(crate) fn ask_again(state: &Path) {
    if let Some(roster) = find(state) {
        roster.ask_soon();
    }
}

impl Roster {
    /// Those of a state directory.
    ///
    /// # Errors
    /// `Invalid` where the file is damaged; `Io`.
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

    /// This process has the first node, which goes by the name of node 1: what an earlier one had is let in no more.
    pub(crate) fn lead(&self) -> Result<()> {
        self.leads.store(true, Ordering::SeqCst);
        let own = self.know_own()?;
        let mut inner = lock(&self.inner);
        let first = NodeId::FIRST.name();
        // Another machine may lead as itself.
        let is_first = own.iter().any(|key| inner.list.machine.get(key).is_some_and(|own| own.who == first));
        for (key, known) in &mut inner.list.machine {
            known.forgotten |= is_first && known.who == first && !own.contains(key);
        }
        drop(inner);
        self.keep()
    }

    /// Put this node on the list, and those whose states are on this machine. Answers their keys.
    pub(crate) fn know_own(&self) -> Result<Vec<String>> {
        let here = Cluster::of(&self.state)?.members.into_iter().filter_map(|member| member.state);
        let mut own = Vec::new();
        for state in here.chain([self.state.clone()]) {
            // One that was never started has none.
            let Ok(identity) = Identity::of(&state) else { continue };
            let key = key_of(&identity.chain()[0]).unwrap_or_default();
            let known = Known { who: who(identity.chain()), at: None, forgotten: false };
            lock(&self.inner).list.machine.insert(key.clone(), known);
            own.push(key);
        }
        Ok(own)
    }

    /// Put a machine on the list that has a new certificate.
    pub(crate) fn admit(&self, chain: &[CertificateDer<'_>], at: Option<IpAddr>) -> Result<()> {
        let key = chain
            .first()
            .and_then(key_of)
            .ok_or_else(|| Error::new(Kind::Invalid, "join: the certificate has no public key"))?;
        let known = Known { who: who(chain), at: at.map(|at| at.to_canonical()), forgotten: false };
        lock(&self.inner).list.machine.insert(key, known);
        self.keep()
    }

    /// Whether a node of this number was ever on it.
    pub(crate) fn has(&self, node: NodeId) -> bool {
        lock(&self.inner).list.machine.values().any(|known| known.who == node.name())
    }

    /// The greatest number of a node that was ever on it.
    pub(crate) fn last_node(&self) -> Option<u16> {
        let inner = lock(&self.inner);
        let numbers = inner.list.machine.values().filter_map(|known| known.who.strip_prefix("node-"));
        numbers.filter_map(|number| number.parse().ok()).max()
    }

    /// Whether the machine at the other end of a new connection still belongs. The connection ends when it does no more.
    pub(crate) fn meet(
        self: &Arc<Self>,
        peer: &[CertificateDer<'_>],
        socket: &Arc<TcpStream>,
        calls: bool,
    ) -> bool {
        let Some(key) = peer.first().and_then(key_of) else { return false };
        // A socket for both kinds shows IPv4 as a part of IPv6.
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
                // It may be new.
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

    /// Let somebody in no more, and end his connections.
    pub(crate) fn forget(&self, leaver: Leaver) -> Result<()> {
        self.know_own()?;
        self.change(|list| list.forget(leaver))
    }

    /// Have another signing key, which nobody knows who was forgotten before.
    pub(crate) fn renew(&self) -> Result<()> {
        let failed = |e: io::Error| Error::io("forget", &e);
        Authority::of(&self.state).and_then(|authority| authority.renew(&self.state)).map_err(failed)?;
        self.know_own()?;
        let signer = Authority::of(&self.state).map_err(failed)?.newest().to_owned();
        lock(&self.inner).list.signer = Some(signer);
        self.keep()
    }

    /// Go by another list, once it is on disk.
    fn change(&self, change: impl Fn(&mut List) -> Result<()>) -> Result<()> {
        let _one = lock(&self.file);
        // Every handshake needs the list, so it is not locked during the write: a hung disk would cut the node off.
        let mut written = lock(&self.inner).list.clone();
        change(&mut written)?;
        self.write(&written.text())?;
        // Keys that were added meanwhile stay, and whoever added them writes the file again.
        let mut inner = lock(&self.inner);
        let mut list = inner.list.clone();
        change(&mut list)?;
        inner.open.retain(|(key, socket)| {
            let stays = list.admits(key);
            if let Some(socket) = socket.upgrade().filter(|_| !stays) {
                // It may have ended.
                _ = socket.shutdown(Shutdown::Both);
            }
            stays
        });
        inner.list = list;
        Ok(())
    }

    /// As other nodes are told it.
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

    /// Write it while nobody waits: who is lost of it comes again.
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

    /// Ask the leader for it, which may just be starting.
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
                // An earlier program has no list.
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
        assert_eq!(
            Authority::next_node(&new, &[]).expect("a number"),
            NodeId(8),
            "nobody else has its number"
        );
        assert_eq!(lets_in(&without_key, &dir.path().join("newer")), [false; 4]);
    }
}
