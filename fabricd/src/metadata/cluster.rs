//! Connects a machine's metadata replica to its cluster: starts replication, discovers the peers' addresses,
//! bootstraps a new cluster, and keeps the members in the cluster state up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kos_core::cluster::{ClusterEntry, ClusterMachine, ClusterState, MachineDetails, MachineRole, VERSION};
use kos_replication::PendingCall;
use kos_replication::{
    Replica, ReplicaConfig, ReplicaRole, ReplicationTransport, has_raft_state, read_cluster_state,
    reset_raft_state,
};
use kos_rpc::cluster_files::BOOTSTRAP;
use kos_rpc::{
    Identity, MemberEntry, MemberList, PeerAnnouncement, ShardClient, access_records, cluster_files,
    local_hostname, local_nodes, saved_leader_addr,
};
use kos_types::state_files::NEW_CLUSTER;
use kos_types::{Error, Kind, NodeId, Result, lock, map_unordered};
use rustix::rand::{GetRandomFlags, getrandom};

use super::addresses::PeerAddresses;
use super::options::replica_options;
use super::recovery;

/// The timeout for committing a change to the cluster state.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for exchanging addresses with one peer.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping node waits for a peer to take note of that.
const ANNOUNCE_STOP_TIMEOUT: Duration = Duration::from_millis(500);
/// The intervals between attempts to contact peers that have not responded yet. The fast interval applies for
/// `STARTUP_PERIOD` after startup, and the slow one afterwards. Speed matters at first, because after a full
/// restart the cluster cannot work until its machines have found each other.
const DISCOVERY_INTERVAL_FAST: Duration = Duration::from_millis(300);
const DISCOVERY_INTERVAL_SLOW: Duration = Duration::from_secs(5);
const STARTUP_PERIOD: Duration = Duration::from_secs(60);

/// The network transport for metadata replication. It holds the connections to the other machines, and their
/// known addresses.
pub(crate) struct PeerConnections {
    identity: Identity,
    /// This machine's node ID and its advertised address.
    own: (NodeId, SocketAddr),
    state: PathBuf,
    replica: OnceLock<Weak<Replica>>,
    clients: Mutex<BTreeMap<NodeId, Arc<ShardClient>>>,
    addresses: Mutex<PeerAddresses>,
    /// All IDs that this cluster has had, with the current ID first. Each `kos recover` gives the cluster a
    /// new ID. The list is read from disk at startup.
    clusters: Mutex<Vec<u64>>,
    /// True if this machine is no longer part of the cluster. It is set when a peer reports that `kos
    /// recover` restarted the cluster under a new ID and left this machine out.
    is_excluded: AtomicBool,
}

impl PeerConnections {
    fn cluster_state(&self) -> Option<Arc<ClusterState>> {
        self.replica.get().and_then(Weak::upgrade)?.cluster_state()
    }

    /// Returns the best known address of `node`.
    pub(crate) fn address(&self, node: NodeId) -> Option<SocketAddr> {
        if node == self.own.0 {
            return Some(self.own.1);
        }
        let cluster_state = self.cluster_state();
        let known = cluster_state.iter().filter_map(|cluster_state| cluster_state.machines.get(&node));
        let mut candidates = lock(&self.addresses);
        known.flat_map(|known| &known.about.addresses).for_each(|&addr| candidates.add_candidate(node, addr));
        candidates.preferred(node)
    }

    /// Returns the address of the current leader, if it is known.
    pub(crate) fn leader(&self) -> Option<SocketAddr> {
        self.address(self.cluster_state()?.leader?.1)
    }

    fn client(&self, node: NodeId) -> Result<Arc<ShardClient>> {
        let unknown = || Error::new(Kind::TimedOut, format!("the address of {} is unknown", node.name()));
        let addr = self.address(node).ok_or_else(unknown)?;
        let mut clients = lock(&self.clients);
        if let Some(client) = clients.get(&node).filter(|client| client.addr() == addr) {
            return Ok(Arc::clone(client));
        }
        let client = Arc::new(ShardClient::new(node, addr, &self.identity)?);
        clients.insert(node, Arc::clone(&client));
        Ok(client)
    }

    /// Handles an announcement from a peer, and returns this machine's announcement as the reply. An
    /// announcement lists the cluster IDs and the machine addresses that its sender knows. The peer's
    /// information is merged into this machine's.
    pub(crate) fn exchange_announcement(&self, peer: &PeerAnnouncement) -> PeerAnnouncement {
        let clusters = self
            .cluster_state()
            .map_or_else(|| lock(&self.clusters).clone(), |cluster_state| cluster_state.cluster_ids());
        if clusters.first().is_some_and(|own| peer.clusters.iter().skip(1).any(|before| before == own)) {
            self.is_excluded.store(true, Ordering::SeqCst);
        }
        let mut candidates = lock(&self.addresses);
        for (nth, &(node, addr)) in
            peer.machines.iter().enumerate().filter(|(_, (node, _))| *node != self.own.0)
        {
            if nth == 0 { candidates.confirm(node, addr) } else { candidates.add_candidate(node, addr) }
        }
        PeerAnnouncement { clusters, machines: [self.own].into_iter().chain(candidates.all()).collect() }
    }

    /// Whether a peer has reported that `kos recover` restarted the cluster without this machine. This
    /// machine must then join the cluster again.
    pub(crate) fn is_excluded(&self) -> bool {
        self.is_excluded.load(Ordering::SeqCst)
    }

    /// Tells all other machines that this node is stopping. One that misses this takes the stop for a crash, which only
    /// makes a rebuild start sooner.
    pub(crate) fn announce_stop(&self) {
        let Some(cluster_state) = self.cluster_state() else { return };
        let others: Vec<_> = cluster_state
            .current_machines()
            .map(|(node, _)| node)
            .filter(|node| *node != self.own.0)
            .collect();
        map_unordered(&others, others.len(), |&node| {
            _ = self.client(node).and_then(|peer| peer.announce_stop(self.own.0, ANNOUNCE_STOP_TIMEOUT));
        });
    }

    /// Exchanges announcements with the machines at `addresses` in parallel. Returns the addresses that
    /// responded.
    fn announce_to(&self, addresses: &BTreeSet<SocketAddr>) -> Vec<SocketAddr> {
        let visit = |addr: SocketAddr| {
            let peer = ShardClient::any_node(addr, &self.identity).ok()?;
            let peer = peer
                .exchange_peers(self.exchange_announcement(&PeerAnnouncement::default()), DISCOVERY_TIMEOUT)
                .ok()?;
            self.exchange_announcement(&peer);
            // Prefer the address that has just worked, because the peer's advertised address may not be
            // reachable from here.
            if let Some(&(node, _)) = peer.machines.first().filter(|(node, _)| *node != self.own.0) {
                lock(&self.addresses).confirm(node, addr);
            }
            Some(addr)
        };
        thread::scope(|scope| {
            let visits: Vec<_> = addresses.iter().map(|&addr| scope.spawn(move || visit(addr))).collect();
            visits.into_iter().filter_map(|visit| visit.join().ok().flatten()).collect()
        })
    }
}

impl PeerConnections {
    /// Asks the peers whether `kos recover` restarted the cluster while this machine was off. If so, resets
    /// this machine's Raft state. The old state might list this machine as the only voter, in which case it
    /// would wrongly elect itself as the leader.
    fn check_for_successor(&self, dir: &Path) -> Result<()> {
        let Some(cluster_state) = read_cluster_state(dir)? else { return Ok(()) };
        *lock(&self.clusters) = cluster_state.cluster_ids();
        let others = cluster_state.current_machines().filter(|(node, _)| *node != self.own.0);
        let others: BTreeSet<_> = others.flat_map(|(_, machine)| machine.about.addresses.clone()).collect();
        self.announce_to(&others.into_iter().chain(saved_leader_addr(&self.state)).collect());
        if self.is_excluded.swap(false, Ordering::SeqCst) {
            kos_types::log!("fabricd: the cluster continued without this machine; rejoining it");
            reset_raft_state(dir).map_err(|e| Error::io("cannot reset the saved cluster state", &e))?;
        }
        Ok(())
    }
}

/// Whether the given data directory belongs to a Raft cluster, or has been prepared to start a new one.
#[must_use]
pub fn uses_raft(state: &Path) -> bool {
    let dir = state.join(cluster_files::REPLICA_DIR);
    has_raft_state(&dir) || dir.join(BOOTSTRAP).exists()
}

/// Creates an empty Raft state, so that this machine joins a cluster that another machine has bootstrapped.
///
/// # Errors
/// `Io`.
pub fn prepare_to_join(state: &Path) -> Result<()> {
    reset_raft_state(&state.join(cluster_files::REPLICA_DIR))
        .map_err(|e| Error::io("cannot reset the saved cluster state", &e))
}

/// Discards the old Raft state if this machine is about to restart the cluster under a new ID, as after `kos
/// recover`.
fn reset_replaced_state(dir: &Path) -> Result<()> {
    let failed = |e: io::Error| Error::io("recover", &e);
    let begins = dir.join(BOOTSTRAP);
    // Discard the old Raft state only if the new cluster's initial state is already on disk.
    let next = fs::read_to_string(&begins).unwrap_or_default();
    if !next.is_empty()
        && read_cluster_state(dir)?
            .is_some_and(|stored| ClusterState::from_text(&next).is_ok_and(|next| next.id != stored.id))
    {
        reset_raft_state(dir).map_err(failed)?;
    }
    Ok(())
}

/// Generates a random cluster ID. It has 63 bits because TOML integers are signed, and is never 0, which
/// means "no cluster".
pub(super) fn new_cluster_id() -> Result<u64> {
    let mut id = [0; 8];
    getrandom(&mut id, GetRandomFlags::empty()).map_err(|e| Error::io("cluster", &e.into()))?;
    Ok((u64::from_le_bytes(id) >> 1).max(1))
}

/// The body of the discovery thread, which exchanges addresses with every peer. The stored addresses may be
/// outdated, because any machine may have received a new address while it was off.
fn discover_peers(peers: &Weak<PeerConnections>) {
    // A machine that joins again keeps its address, but is a new node that has to be contacted too.
    let (began, mut contacted) = (Instant::now(), BTreeSet::<(NodeId, SocketAddr)>::new());
    while let Some(peers) = peers.upgrade() {
        let cluster_state = peers.cluster_state();
        for (node, _) in cluster_state.iter().flat_map(|cluster_state| cluster_state.current_machines()) {
            // Call `address` only for its side effect. It copies the node's address from the cluster state
            // into the list of addresses to try.
            _ = peers.address(node);
        }
        let candidates: Vec<_> = lock(&peers.addresses).all().collect();
        // Also try the leader's address that is saved in the data directory.
        let leader = saved_leader_addr(&peers.state).map(|addr| (NodeId::NONE, addr));
        let mut pending = Vec::from_iter(candidates.into_iter().chain(leader));
        pending.retain(|peer| peer.1 != peers.own.1 && !contacted.contains(peer));
        let answered = peers.announce_to(&pending.iter().map(|(_, addr)| *addr).collect());
        contacted.extend(pending.into_iter().filter(|(_, addr)| answered.contains(addr)));
        drop(peers);
        thread::sleep(if began.elapsed() < STARTUP_PERIOD {
            DISCOVERY_INTERVAL_FAST
        } else {
            DISCOVERY_INTERVAL_SLOW
        });
    }
}

#[derive(Debug)]
struct PendingReplicaCall(kos_rpc::PendingShardResponse);

impl PendingCall for PendingReplicaCall {
    fn wait(&self, time: Duration) -> bool {
        self.0.wait(time)
    }

    fn finish(self: Box<Self>) -> Result<Vec<u8>> {
        self.0.replica_response().map(|(response, _)| response)
    }
}

impl ReplicationTransport for PeerConnections {
    fn try_start(
        &self,
        node: NodeId,
        message: &[u8],
        data: &[u8],
        limit: Duration,
    ) -> Option<Box<dyn PendingCall>> {
        Some(Box::new(PendingReplicaCall(self.client(node).ok()?.try_send_to_replica(message, data, limit)?)))
    }

    fn call(&self, node: NodeId, message: &[u8], data: &[u8], limit: Duration) -> Result<(Vec<u8>, Vec<u8>)> {
        let client = self.client(node)?;
        client.call_replica(message, data, limit).inspect_err(|e| {
            if e.kind() == Kind::TimedOut {
                lock(&self.addresses).mark_unreachable(node, client.addr());
            }
        })
    }
}

/// Copies the node's identity, which includes the Raft state in `replica`, to its other disks at once.
fn copy_raft_state(replica: &Path) {
    match kos_rpc::first_dir::identity::refresh_all(replica.parent().unwrap_or(replica)) {
        Ok(missed) => missed
            .iter()
            .for_each(|dir| kos_types::log!("fabricd: cannot copy the Raft state to {}", dir.display())),
        Err(e) => kos_types::log!("fabricd: cannot copy the Raft state to the other disks: {e}"),
    }
}

/// Starts the metadata replica in the data directory `state`, and starts peer discovery. First checks whether
/// the replica was cloned, rolled back or damaged. `addr` is this machine's advertised address.
pub(crate) fn start(
    state: &Path,
    identity: Identity,
    addr: SocketAddr,
) -> Result<(Arc<Replica>, Arc<PeerConnections>, Receiver<ReplicaRole>)> {
    let own = identity
        .node()
        .ok_or_else(|| Error::new(Kind::Invalid, "this machine's certificate is not a node certificate"))?;
    let dir = state.join(cluster_files::REPLICA_DIR);
    let peers = Arc::new(PeerConnections {
        identity,
        own: (own, addr),
        state: state.to_owned(),
        replica: OnceLock::new(),
        clients: Mutex::default(),
        addresses: Mutex::default(),
        clusters: Mutex::default(),
        is_excluded: AtomicBool::new(false),
    });
    recovery::prepare(state, &peers.identity, addr)?;
    reset_replaced_state(&dir)?;
    peers.check_for_successor(&dir)?;
    let open = || {
        let (network, begins) =
            (Arc::clone(&peers) as Arc<dyn ReplicationTransport>, dir.join(BOOTSTRAP).exists());
        Replica::start(ReplicaConfig {
            node_id: own,
            dir: dir.clone(),
            options: replica_options(state),
            network,
            bootstraps: begins,
            shards_only: local_nodes::on_shared_devices(state)
                .map_err(|e| Error::io("cannot list the nodes of this machine", &e))?,
            pack_cluster_files: cluster_files::pack_for_replicas,
            copy_raft_state,
        })
    };
    let (member, roles) = match open() {
        Err(_) if recovery::is_damaged(state, &peers.identity)? => {
            recovery::prepare(state, &peers.identity, addr)?;
            open()?
        }
        opened => opened?,
    };
    let member = Arc::new(member);
    // This is the only call of `set`, so it cannot fail.
    _ = peers.replica.set(Arc::downgrade(&member));
    let meets = Arc::downgrade(&peers);
    let meeting = thread::Builder::new().name("meet".into()).spawn(move || discover_peers(&meets));
    meeting.map_err(|e| Error::io("cannot start a metadata thread", &e))?;
    Ok((member, peers, roles))
}

/// Describes this machine for the cluster state.
fn machine_details(addr: SocketAddr) -> MachineDetails {
    MachineDetails {
        host: local_hostname(),
        addresses: vec![addr],
        speaks: VERSION,
        ..MachineDetails::default()
    }
}

/// Creates a new Raft cluster if the replica's directory contains the `BOOTSTRAP` file. `own` describes this
/// machine.
///
/// # Errors
/// `Io`.
pub fn bootstrap(state: &Path, member: &Replica, own: &MemberEntry) -> Result<()> {
    let begins = state.join(cluster_files::REPLICA_DIR).join(BOOTSTRAP);
    if !begins.exists() {
        return Ok(());
    }
    // After a crash, the log may hold the initial state although it has not been applied yet.
    if read_cluster_state(&state.join(cluster_files::REPLICA_DIR))?.is_none() {
        let next = fs::read_to_string(&begins).map_err(|e| Error::io(BOOTSTRAP, &e))?;
        member.bootstrap(&if next.is_empty() {
            ClusterState::new(new_cluster_id()?, NodeId(own.id), String::new(), machine_details(own.addr))
        } else {
            ClusterState::from_text(&next)?
        })?;
    }
    kos_types::ignore_not_found(fs::remove_file(state.join(NEW_CLUSTER)))
        .map_err(|e| Error::io(NEW_CLUSTER, &e))?;
    fs::remove_file(&begins).map_err(|e| Error::io(BOOTSTRAP, &e))
}

/// Commits the members and the access records (join tokens, guests and keys) to the replicated cluster state.
/// They are read from the leader's directory `dir`. `term` is the term in which this machine leads, and
/// `reported` supplies each node's host name and rack.
///
/// # Errors
/// `Stale` if another machine has become the leader; `TimedOut` without a quorum; `Io`.
pub fn sync_membership(
    member: &Replica,
    term: u64,
    dir: &Path,
    reported: &BTreeMap<NodeId, (String, Option<String>)>,
) -> Result<()> {
    let (cluster, Some(cluster_state)) = (MemberList::load(dir)?, member.cluster_state()) else {
        return Ok(());
    };
    cluster_state.check_term(term)?;
    for one in &cluster.members {
        let node = NodeId(one.id);
        let known = cluster_state.machines.get(&node).filter(|known| known.state != MachineRole::Gone);
        let before = known.map_or_else(
            || MachineDetails { speaks: cluster_state.version, ..MachineDetails::default() },
            |known| known.about.clone(),
        );
        let mut about = MachineDetails { addresses: vec![one.addr], ..before };
        if let Some((host, rack)) = reported.get(&node).filter(|(host, _)| !host.is_empty()) {
            (about.host, about.rack) = (host.clone(), rack.clone());
        }
        if known.is_none_or(|known| known.about != about) {
            let state = known.map_or(MachineRole::Member, |known| known.state);
            let machine = ClusterMachine { key: String::new(), state, about };
            member.propose(&ClusterEntry::Machine { node, machine }, COMMIT_TIMEOUT)?;
        }
    }
    let gone = |node: &NodeId| cluster.members.iter().all(|one| one.id != node.0);
    let gone: Vec<_> = cluster_state.current_machines().map(|(node, _)| node).filter(gone).collect();
    for node in gone {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        member.propose(&ClusterEntry::State { node, state: MachineRole::Gone, now }, COMMIT_TIMEOUT)?;
    }
    // Commit the access records after the machines. A new leader that finds access records in the cluster
    // state assumes that the state's list of machines is complete too.
    let records =
        access_records::read(dir).map_err(|e| Error::io("read the join tokens, guests and keys", &e))?;
    let Some(entry) = cluster_state.access_change(term, records) else { return Ok(()) };
    // Apply the entry to a clone of the state first, so that retries of an invalid entry do not fill the Raft
    // log.
    ClusterState::clone(&cluster_state).apply(entry.clone())?;
    member.propose(&entry, COMMIT_TIMEOUT)
}
