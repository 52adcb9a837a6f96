//! The allowlist of machines that may connect.
//!
//! A certificate proves a machine's identity. The allowlist, keyed by public key, says whether that machine
//! is still a member. The leader stores the list in the directory of the certificate authority (CA). It sends
//! the list to the metadata replicas along with the cluster's keys, and other nodes fetch it. This module
//! handles persistence, refreshes and open connections. The submodule `list` holds the data and its rules.
//!
//! The list starts out *open*: an unlisted machine with a valid certificate is added when it connects. The
//! list becomes *closed* when a node is removed, because that node may know the CA key. A new CA key is then
//! created, and an unlisted machine is admitted only if the new key signed its certificate.

mod list;
mod workers;

use std::io;
use std::net::{IpAddr, Shutdown, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use kos_types::atomic_file::write;
use kos_types::{Error, Kind, NodeId, Result, lock};
use rustls::pki_types::{CertificateDer, TrustAnchor};

use crate::auth::authority::CertificateAuthority;
use crate::statedir::members::MemberList;

use crate::auth::certificate::{ANY_NODE_ID, PeerRole, fingerprint, public_key_of, worker_number};
use crate::auth::identity::Identity;
use crate::auth::join_client::fetch_allowlist;
use crate::statedir::hint_files::saved_leader_addr;
use crate::statedir::tls_files::DIR;
pub use list::RevocationTarget;
use list::{AllowlistData, AllowlistEntry};

/// The file in `tls/` that stores the allowlist.
const FILE: &str = "keys";
/// The delay before newly seen machines are persisted, so that several additions share one write.
const PERSIST_DELAY: Duration = Duration::from_millis(100);
/// The delay between attempts to fetch the allowlist from the leader, which may still be starting.
const FETCH_RETRY_DELAY: Duration = Duration::from_millis(250);
const FETCH_ATTEMPTS: usize = 120;

/// The list of machines that may connect, as stored in one data directory. It also tracks the admitted
/// connections, so that revoking a machine can close them.
pub(crate) struct Allowlist {
    state: PathBuf,
    inner: Mutex<AllowlistState>,
    /// If true, an unlisted machine is added to the allowlist when its connection is admitted. This field is
    /// true if the data directory holds the key of the certificate authority (CA).
    adds_unlisted: bool,
    /// True if this process is the leader, and so maintains the authoritative list.
    is_leader: AtomicBool,
    /// Serializes writes of the allowlist file. Must be locked before `inner`.
    file: Mutex<()>,
    /// True while a background write of the allowlist is scheduled.
    is_persist_scheduled: AtomicBool,
    /// The number of refreshes requested since the refresh thread started, or 0 if that thread is not
    /// running.
    refresh_requests: Mutex<usize>,
    /// Since when each machine that only runs jobs has had no connection, by its key.
    absent_workers: Mutex<std::collections::BTreeMap<String, std::time::Instant>>,
}

struct AllowlistState {
    list: AllowlistData,
    /// The admitted connections, each with the fingerprint of the peer's public key.
    connections: Vec<(String, Weak<TcpStream>)>,
}

impl std::fmt::Debug for Allowlist {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Allowlist").field("state", &self.state).finish_non_exhaustive()
    }
}

/// Returns the hexadecimal fingerprint of a certificate's public key.
fn key_fingerprint(certificate: &CertificateDer<'_>) -> Option<String> {
    Some(format!("{:032x}", u128::from_be_bytes(fingerprint(&public_key_of(certificate)?))))
}

/// Returns the role of a certificate's holder as the allowlist spells it: `node-N`, `mount` or `guest`.
fn role_name(chain: &[CertificateDer<'_>]) -> String {
    match PeerRole::from_chain(chain) {
        PeerRole::Node(node) => node.name(),
        PeerRole::Mount => "mount".to_owned(),
        PeerRole::Guest => "guest".to_owned(),
    }
}

/// The allowlists loaded in this process. Each data directory's list is loaded once, and all callers share
/// that instance.
static LOADED: Mutex<Vec<Weak<Allowlist>>> = Mutex::new(Vec::new());

fn find(state: &Path) -> Option<Arc<Allowlist>> {
    let mut all = lock(&LOADED);
    all.retain(|allowlist| allowlist.strong_count() > 0);
    all.iter().filter_map(Weak::upgrade).find(|allowlist| allowlist.state == state)
}

/// Starts fetching the allowlist from the leader in the background. `state` is the data directory. Does
/// nothing if this process has not loaded that directory's allowlist.
pub(crate) fn request_refresh(state: &Path) {
    if let Some(allowlist) = find(state) {
        allowlist.refresh_in_background();
    }
}

impl Allowlist {
    /// Returns the shared allowlist of a data directory, loading it if necessary.
    ///
    /// # Errors
    /// `Invalid` if the file is corrupted; `Io`.
    pub(crate) fn load(state: &Path) -> Result<Arc<Self>> {
        if let Some(allowlist) = find(state) {
            return Ok(allowlist);
        }
        let list = match std::fs::read_to_string(state.join(DIR).join(FILE)) {
            Ok(text) => AllowlistData::parse(&text)?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => AllowlistData::default(),
            Err(e) => return Err(Error::io(FILE, &e)),
        };
        let allowlist = Arc::new(Self {
            state: state.to_owned(),
            inner: Mutex::new(AllowlistState { list, connections: Vec::new() }),
            adds_unlisted: CertificateAuthority::exists_in(state),
            is_leader: AtomicBool::new(false),
            file: Mutex::default(),
            is_persist_scheduled: AtomicBool::new(false),
            refresh_requests: Mutex::default(),
            absent_workers: Mutex::default(),
        });
        lock(&LOADED).push(Arc::downgrade(&allowlist));
        Ok(allowlist)
    }

    /// Marks this process as the leader, and adds this machine's keys to the allowlist.
    ///
    /// Successive leaders can have the same name, `node-1`. If this leader has that name, any other key
    /// listed as `node-1` belongs to an earlier leader, and is revoked.
    pub(crate) fn become_leader(&self) -> Result<()> {
        self.is_leader.store(true, Ordering::SeqCst);
        lock(&self.absent_workers).clear();
        let own = self.add_local_nodes()?;
        let mut inner = lock(&self.inner);
        let first = NodeId::FIRST.name();
        // Check whether this leader uses the name `node-1`. If so, any other key with that name belongs to an
        // earlier leader, and is revoked below. Otherwise the name may belong to a current member, which must
        // keep its access.
        let is_first = own.iter().any(|key| inner.list.machine.get(key).is_some_and(|own| own.who == first));
        for (key, entry) in &mut inner.list.machine {
            entry.forgotten |= is_first && entry.who == first && !own.contains(key);
        }
        drop(inner);
        self.persist()
    }

    /// Adds this node, and the other nodes on this machine, to the allowlist. Returns their key fingerprints.
    pub(crate) fn add_local_nodes(&self) -> Result<Vec<String>> {
        let local_dirs = MemberList::load(&self.state)?.members.into_iter().filter_map(|member| member.state);
        let mut own = Vec::new();
        for state in local_dirs.chain([self.state.clone()]) {
            // Skip a node without credentials, such as one that has never started.
            let Ok(identity) = Identity::load(&state) else { continue };
            let key = key_fingerprint(&identity.chain()[0]).unwrap_or_default();
            let entry = AllowlistEntry::new(role_name(identity.chain()), None);
            let mut inner = lock(&self.inner);
            let token = inner.list.machine.get(&key).and_then(|known| known.token.clone());
            inner.list.machine.insert(key.clone(), AllowlistEntry { token, ..entry });
            drop(inner);
            own.push(key);
        }
        Ok(own)
    }

    /// Adds a machine with a newly issued certificate, and persists the allowlist.
    pub(crate) fn add(&self, chain: &[CertificateDer<'_>], at: Option<IpAddr>, token: String) -> Result<()> {
        let key = chain
            .first()
            .and_then(key_fingerprint)
            .ok_or_else(|| Error::new(Kind::Invalid, "join: the certificate has no public key"))?;
        let entry = AllowlistEntry::new(role_name(chain), at.map(|at| at.to_canonical()));
        lock(&self.inner).list.machine.insert(key, AllowlistEntry { token: Some(token), ..entry });
        self.persist()
    }

    /// Whether this node was ever on the allowlist, even if it is now revoked.
    pub(crate) fn contains_node(&self, node: NodeId) -> bool {
        lock(&self.inner).list.machine.values().any(|entry| entry.who == node.name())
    }

    /// Whether the certificate's key belongs to the current member `node`, which may be [`ANY_NODE_ID`]. The names in
    /// the certificate do not count, because anyone with a replaced CA key can choose them. A list from the time of a
    /// `replaced` key confirms nobody, because it lacks a later removal.
    pub(crate) fn confirms(
        &self,
        certificate: &CertificateDer<'_>,
        node: NodeId,
        replaced: &[TrustAnchor<'_>],
    ) -> bool {
        let Some(key) = key_fingerprint(certificate) else { return false };
        let list = &lock(&self.inner).list;
        let is_node =
            |who: &str| if node == ANY_NODE_ID { who.starts_with("node-") } else { who == node.name() };
        list.signer_anchor().is_some_and(|signer| !replaced.contains(&signer))
            && list.machine.get(&key).is_some_and(|entry| !entry.forgotten && is_node(&entry.who))
    }

    /// Returns the highest node ID on the allowlist, including revoked nodes.
    pub(crate) fn last_node(&self) -> Option<u16> {
        let inner = lock(&self.inner);
        let numbers = inner.list.machine.values().filter_map(|entry| entry.who.strip_prefix("node-"));
        numbers.filter_map(|number| number.parse().ok()).max()
    }

    /// Returns whether the peer of a new connection is allowed. An allowed connection is tracked, and is
    /// closed if the peer is revoked later. `is_inbound` is true if the peer initiated the connection.
    pub(crate) fn authorize(
        self: &Arc<Self>,
        peer: &[CertificateDer<'_>],
        socket: &Arc<TcpStream>,
        is_inbound: bool,
    ) -> bool {
        let Some(key) = peer.first().and_then(key_fingerprint) else { return false };
        // A dual-stack socket reports IPv4 peers as IPv4-mapped IPv6 addresses.
        let at = socket.peer_addr().ok().map(|addr| addr.ip().to_canonical());
        let is_leader = self.is_leader.load(Ordering::SeqCst);
        let mut inner = lock(&self.inner);
        let AllowlistState { list, connections: open } = &mut *inner;
        let is_closed = list.closed && (is_inbound || is_leader);
        let is_refused = is_closed && !list.machine.contains_key(&key) && !list.is_signed_by_current_ca(peer);
        match list.machine.get_mut(&key) {
            Some(entry) if entry.forgotten => return false,
            Some(entry) => {
                entry.at = at.or(entry.at);
                // Release 0.3.0 did not record the number.
                if entry.who == list::WORKER && entry.worker.is_none() {
                    entry.worker = peer.first().map(worker_number);
                }
            }
            None if is_refused => {
                drop(inner);
                // The peer may have joined recently, so refresh the allowlist.
                self.refresh_in_background();
                return false;
            }
            None if self.adds_unlisted => {
                list.machine.insert(key.clone(), AllowlistEntry::new(role_name(peer), at));
                if is_leader {
                    self.persist_in_background();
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

    /// Returns the ID of the token of each current machine that `target` selects, or `None` where it is unknown.
    pub(crate) fn tokens_of(&self, target: RevocationTarget) -> Vec<Option<String>> {
        let list = &lock(&self.inner).list;
        let selected = list.machine.values().filter(|entry| !entry.forgotten && entry.is_selected(target));
        selected.map(|entry| entry.token.clone()).collect()
    }

    /// Revokes a machine's access and closes its connections.
    pub(crate) fn revoke(&self, target: RevocationTarget) -> Result<()> {
        let own = self.add_local_nodes()?;
        self.update(|list| list.revoke(target, &own))
    }

    /// Replaces the key of the certificate authority (CA), because a revoked machine may know the old key.
    /// From then on, the allowlist trusts certificates that the new key has signed.
    pub(crate) fn rotate_ca_key(&self, cluster: &MemberList) -> Result<()> {
        let failed = |e: io::Error| Error::io("forget", &e);
        CertificateAuthority::open_or_create(&self.state)
            .and_then(|authority| match cluster.elected_leader() {
                Some((node, own)) => authority.rotate_key_in_cluster(&self.state, node, own),
                None => authority.rotate_key(&self.state),
            })
            .map_err(failed)?;
        self.add_local_nodes()?;
        let signer = CertificateAuthority::open_or_create(&self.state)
            .map_err(failed)?
            .current_certificate()
            .to_owned();
        lock(&self.inner).list.signer = Some(signer);
        self.persist()
    }

    /// Applies the `change` callback to the allowlist and persists the result. Then disconnects the peers
    /// that are no longer allowed.
    fn update(&self, change: impl Fn(&mut AllowlistData) -> Result<()>) -> Result<()> {
        let _guard = lock(&self.file);
        // Write a copy of the list, so that the live list is not locked during disk I/O. Every TLS handshake
        // needs that lock, so a hung disk would otherwise block all new connections.
        let mut written = lock(&self.inner).list.clone();
        change(&mut written)?;
        self.write(&written.text())?;
        // Apply the same change to the live list. Do not replace the live list with the copy that was just
        // written. That would lose any keys that other threads added during the write. Those threads persist
        // their own additions.
        let mut inner = lock(&self.inner);
        let mut list = inner.list.clone();
        change(&mut list)?;
        inner.connections.retain(|(key, socket)| {
            let stays = list.admits(key);
            if let Some(socket) = socket.upgrade().filter(|_| !stays) {
                // Ignore an error, because the socket may already be closed.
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

    pub(crate) fn persist(&self) -> Result<()> {
        let _guard = lock(&self.file);
        self.write(&self.text())
    }

    /// Persists the allowlist in the background. If a crash loses a new entry, the machine is added again
    /// when it reconnects.
    fn persist_in_background(self: &Arc<Self>) {
        if self.is_persist_scheduled.swap(true, Ordering::SeqCst) {
            return;
        }
        let own = Arc::clone(self);
        let persist = move || {
            thread::sleep(PERSIST_DELAY);
            own.is_persist_scheduled.store(false, Ordering::SeqCst);
            if let Err(e) = own.persist() {
                kos_types::log!("kos-rpc: cannot update the list of allowed machines: {e}");
            }
        };
        if let Err(e) = thread::Builder::new().name("keys".into()).spawn(persist) {
            self.is_persist_scheduled.store(false, Ordering::SeqCst);
            kos_types::log!("kos-rpc: cannot update the list of allowed machines: {e}");
        }
    }

    /// Fetches the allowlist from the leader on a background thread, with retries. Does nothing on the leader
    /// itself.
    fn refresh_in_background(self: &Arc<Self>) {
        if self.is_leader.load(Ordering::SeqCst) {
            return;
        }
        let mut requests = lock(&self.refresh_requests);
        *requests += 1;
        if *requests > 1 {
            return;
        }
        let own = Arc::clone(self);
        if let Err(e) = thread::Builder::new().name("keys".into()).spawn(move || own.run_refresh()) {
            *requests = 0;
            kos_types::log!("kos-rpc: cannot update the list of allowed machines: {e}");
        }
    }

    fn run_refresh(&self) {
        loop {
            let before = *lock(&self.refresh_requests);
            let mut fetched = Err(Error::new(Kind::TimedOut, "the address of the leader is unknown"));
            for _ in 0..FETCH_ATTEMPTS {
                thread::sleep(FETCH_RETRY_DELAY);
                let Some(first) = saved_leader_addr(&self.state) else { continue };
                fetched = fetch_allowlist(&self.state, first).and_then(|text| AllowlistData::parse(&text));
                // Stop after a success or an `Invalid` error. `Invalid` means that the leader runs an older
                // release, which has no allowlist.
                if fetched.as_ref().map_or_else(|e| e.kind() == Kind::Invalid, |_| true) {
                    break;
                }
            }
            let stored = fetched.and_then(|fetched| {
                self.update(|list| {
                    list.clone_from(&fetched);
                    Ok(())
                })
            });
            if let Err(e) = stored
                && e.kind() != Kind::Invalid
            {
                kos_types::log!("kos-rpc: cannot update the list of allowed machines: {e}");
            }
            let mut requests = lock(&self.refresh_requests);
            if *requests == before {
                *requests = 0;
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
    use crate::statedir::cluster_files;

    #[test]
    fn machine_joined_just_before_failover_is_admitted() {
        let dir = tempfile::tempdir().expect("a directory");
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        CertificateAuthority::open_or_create(&old)
            .and_then(|own| own.issue_credentials(NodeId::FIRST, &old))
            .expect("an authority");
        MemberList::default().write(&old).expect("writes");
        let sign = |who| {
            let key = KeyPair::generate().expect("a key");
            let signed = CertificateAuthority::open_or_create(&old)
                .and_then(|own| own.sign(who, &key))
                .expect("signs");
            [CertificateDer::from_pem_slice(signed.as_bytes()).expect("a certificate")]
        };
        let allowlist = Allowlist::load(&old).expect("a list");
        allowlist.become_leader().expect("leads");
        let (gone, by_its_key) = (sign(PeerRole::Node(NodeId(2))), sign(PeerRole::Mount));
        allowlist.add(&gone, None, "0a".into()).expect("writes");
        allowlist.revoke(RevocationTarget::Node(NodeId(2))).expect("forgets");
        let without_key = cluster_files::pack(&old).expect("packs");
        allowlist.rotate_ca_key(&MemberList::default()).expect("another key");

        let packed = cluster_files::pack(&old).expect("packs");
        let late = sign(PeerRole::Node(NodeId(7)));
        allowlist.add(&late, None, "0a".into()).expect("writes");
        let server = TcpListener::bind("127.0.0.1:0").expect("binds");
        let socket = TcpStream::connect(server.local_addr().expect("an address")).expect("connects");
        let socket = Arc::new(socket);
        let lets_in = |packed: &[u8], state: &Path| {
            cluster_files::unpack(packed, state).expect("unpacks");
            let next = Allowlist::load(state).expect("a list");
            next.become_leader().expect("leads");
            let other_first = sign(PeerRole::Node(NodeId::FIRST));
            [&late, &gone, &by_its_key, &other_first].map(|peer| next.authorize(peer, &socket, true))
        };
        assert_eq!(lets_in(&packed, &new), [true, false, false, false]);
        assert_eq!(
            CertificateAuthority::allocate_node_id(&new, &[]).expect("a number"),
            NodeId(8),
            "node IDs are not reused"
        );
        assert_eq!(lets_in(&without_key, &dir.path().join("newer")), [false; 4]);
    }
}
