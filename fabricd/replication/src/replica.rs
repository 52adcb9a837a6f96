//! The running replica of one machine: its database, its Raft node, and the thread that handles Raft events
//! and timers.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::cluster::roles::Handicap;
use kos_core::cluster::{
    ClusterEntry, ClusterState, HEARTBEAT, LeaderStateMachine, ReplicaStateMachine, TermHistory,
};
use kos_raft::{Raft, RaftEvent};
use kos_types::state_files::CLUSTER_FILES;
use kos_types::{Error, Kind, NodeId, Result, lock};
use rocksdb::Options;

use crate::leader::LeaderHandle;
use crate::messages::{Envelope, ReplicationMessage, ReplicationResponse, decode, encode};
use crate::peer_queues::PeerQueues;
use crate::{ReplicaDb, ReplicationTransport, resync};

/// The interval between timer ticks of the replication thread.
const TICK: Duration = Duration::from_micros(HEARTBEAT);
/// The general timeout for waits during a change of leader or a resync. For example, a resync waits this long
/// for other threads to stop using the old database.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The settings with which a replica starts.
pub struct ReplicaConfig {
    /// This machine's node ID.
    pub node_id: NodeId,
    /// The directory that holds the replica's database, the Raft state and related files.
    pub dir: PathBuf,
    /// The RocksDB options. They must retain the write-ahead log for a while, because lagging replicas catch
    /// up from it.
    pub options: Options,
    /// The transport to the other machines.
    pub network: Arc<dyn ReplicationTransport>,
    /// True if this machine creates the cluster. Its existing database then becomes the first replica, even
    /// if that database has never been replicated.
    pub bootstraps: bool,
    /// The nodes to which this machine gives no replica while it leads.
    pub shards_only: BTreeSet<NodeId>,
    /// A function that builds an archive of the cluster's keys and member list from the files in a directory.
    /// It fails with `NotFound` if the files do not exist.
    ///
    /// Another machine asks for this archive when it runs `kos recover`. The function is needed only if this
    /// machine was the most recent leader, because a leader stores the files unpacked. A follower already
    /// stores them as an archive.
    pub pack_cluster_files: fn(&Path) -> io::Result<Vec<u8>>,
    /// A function that copies the Raft state in a directory to the machine's other disks. A leader that is the only
    /// voter calls it before it acts on a new in-sync set, because no other machine need know that set.
    pub copy_raft_state: fn(&Path),
}

impl fmt::Debug for ReplicaConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicaConfig")
            .field("own", &self.node_id)
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

/// This machine's role in replication. Whenever the role changes, the new role is sent on the channel that
/// `Replica::start` returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaRole {
    /// This machine is the leader and its replica has caught up, so it can serve clients.
    Leader {
        /// The term to pass to [`Replica::leader_handle`].
        term: u64,
        /// The number of election terms that have passed since the replica's last change was written.
        terms_elapsed: u64,
        /// True if the failover may have lost changes that were already acknowledged to clients. Only changes
        /// that were not yet synced to disk can be affected.
        is_lossy: bool,
    },
    /// Another machine is the leader, or is about to be elected.
    Follower,
    /// Replication has failed for the given reason, and cannot continue until the process restarts.
    Failed(String),
}

pub(crate) struct ReplicationState {
    pub(crate) replica: ReplicaStateMachine,
    pub(crate) leader: Option<LeaderStateMachine>,
    /// The term in which Raft elected this machine.
    pub(crate) elected: Option<u64>,
    pub(crate) leader_since: u64,
    /// The last time at which this machine was an up-to-date follower. Up to date means that it had every
    /// change that the leader had acknowledged.
    pub(crate) followed_at: Option<u64>,
    /// Channels that wake the threads waiting for replication, keyed by wait ID.
    pub(crate) waiters: BTreeMap<u64, SyncSender<()>>,
    pub(crate) last_wait_id: u64,
    /// The latest change's requests, for the next waiting thread to send. Any other event queues them instead.
    pub(crate) unsent: Vec<(NodeId, kos_core::cluster::ReplicationRequest)>,
    /// Machines whose replicas may have lost unsynced changes in a reboot. Cleared when this machine's
    /// leadership ends.
    pub(crate) rebooted: BTreeSet<NodeId>,
}

pub(crate) struct ReplicaInner {
    pub(crate) node_id: NodeId,
    pub(crate) dir: PathBuf,
    pub(crate) options: Options,
    pub(crate) network: Arc<dyn ReplicationTransport>,
    pub(crate) pack_cluster_files: fn(&Path) -> io::Result<Vec<u8>>,
    pub(crate) copy_raft_state: fn(&Path),
    pub(crate) shards_only: BTreeSet<NodeId>,
    raft: OnceLock<Raft>,
    pub(crate) replica_db: RwLock<Option<Arc<ReplicaDb>>>,
    /// Serializes writes to the database. Must be locked before `state`.
    pub(crate) write_lock: Mutex<()>,
    pub(crate) state: Mutex<ReplicationState>,
    pub(crate) queues: PeerQueues,
    /// True while a thread searches for a better-connected machine to take over the leadership.
    pub(crate) is_searching: AtomicBool,
    /// The results of those searches since this leader last reached all machines.
    pub(crate) searches: Mutex<crate::connectivity::SearchResults>,
    pub(crate) links: Mutex<crate::connectivity::LinkProbes>,
    /// The machines that should not lead, as the current or last leadership on this machine has reported them.
    pub(crate) handicaps: Mutex<BTreeMap<NodeId, Handicap>>,
    pub(crate) versions: Mutex<crate::upgrade::PeerVersions>,
    roles: Mutex<Sender<ReplicaRole>>,
    /// The digest that the leader requested last, with its sequence number.
    pub(crate) digest: Mutex<Option<(u64, crate::PendingDigest)>>,
    pub(crate) parts: Mutex<crate::large_change::ReceivedParts>,
}

/// This machine's metadata replica. It takes part in replication and elections until it is dropped.
pub struct Replica(Arc<ReplicaInner>);

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica").field("own", &self.0.node_id).finish_non_exhaustive()
    }
}

struct RaftTransportAdapter(Weak<ReplicaInner>);

impl kos_raft::RaftTransport for RaftTransportAdapter {
    fn call(&self, node: NodeId, message: Vec<u8>, limit: Duration) -> Result<Vec<u8>> {
        let inner = self.0.upgrade().ok_or_else(|| Error::new(Kind::TimedOut, "this node is stopping"))?;
        match inner.call(node, ReplicationMessage::Raft(message), &[], limit)?.0 {
            ReplicationResponse::Raft(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
    }
}

pub(crate) fn unexpected(response: &ReplicationResponse) -> Error {
    Error::new(Kind::Io, format!("replication: unexpected response: {response:?}"))
}

impl Replica {
    /// Opens the replica and its Raft state, and starts replication. Also returns a channel that reports each
    /// change of this machine's role.
    ///
    /// The directory may hold a database that has never been replicated. That database is used only if this
    /// machine is creating the cluster (`ReplicaConfig::bootstraps`).
    ///
    /// # Errors
    /// `Io`, or `Unsupported` if the cluster state was written by a later version.
    pub fn start(config: ReplicaConfig) -> Result<(Self, Receiver<ReplicaRole>)> {
        let ReplicaConfig {
            node_id: own,
            dir,
            options,
            network,
            bootstraps,
            shards_only,
            pack_cluster_files,
            copy_raft_state,
        } = config;
        let tables = ReplicaDb::open(&resync::recover_db_dir(&dir)?, &options)?;
        let (roles, role_changes) = channel();
        let inner = Arc::new_cyclic(|inner: &Weak<ReplicaInner>| ReplicaInner {
            node_id: own,
            options,
            network,
            pack_cluster_files,
            copy_raft_state,
            shards_only,
            raft: OnceLock::new(),
            replica_db: RwLock::new(Some(Arc::new(tables))),
            write_lock: Mutex::default(),
            state: Mutex::new(ReplicationState {
                replica: ReplicaStateMachine::new(TermHistory::default(), 0, true),
                leader: None,
                elected: None,
                leader_since: 0,
                followed_at: None,
                waiters: BTreeMap::new(),
                last_wait_id: 0,
                unsent: Vec::new(),
                rebooted: BTreeSet::new(),
            }),
            queues: PeerQueues::new(inner.clone()),
            is_searching: AtomicBool::new(false),
            searches: Mutex::default(),
            links: Mutex::default(),
            handicaps: Mutex::default(),
            versions: Mutex::default(),
            digest: Mutex::default(),
            parts: Mutex::default(),
            roles: Mutex::new(roles),
            dir,
        });
        let (event_sender, events) = channel();
        let links = Arc::new(RaftTransportAdapter(Arc::downgrade(&inner)));
        let raft = Raft::start(&inner.dir, own, links, event_sender)?;
        inner.load_replica(&raft, bootstraps)?;
        _ = inner.raft.set(raft);
        let own = Arc::downgrade(&inner);
        let run = move || run(&own, &events);
        thread::Builder::new()
            .name("copies".into())
            .spawn(run)
            .map_err(|e| Error::io("metadata: thread", &e))?;
        Ok((Self(inner), role_changes))
    }

    /// Bootstraps a new cluster with the given initial state and this machine's database.
    ///
    /// # Errors
    /// `Exists` if this machine already belongs to a cluster, or `Io`.
    pub fn bootstrap(&self, cluster_state: &ClusterState) -> Result<()> {
        self.0.raft().bootstrap(cluster_state)
    }

    /// Returns the latest cluster state that this machine has applied, if any.
    #[must_use]
    pub fn cluster_state(&self) -> Option<Arc<ClusterState>> {
        self.0.raft().cluster_state()
    }

    /// Returns the current Raft voters. Electing a leader requires a majority of them.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.0.raft().voters()
    }

    /// Whether this machine has lost its Raft state and must not vote yet.
    #[must_use]
    pub fn is_learner(&self) -> bool {
        self.0.raft().is_learner()
    }

    /// Proposes a change to the cluster state, and waits until it is committed.
    ///
    /// # Errors
    /// The reason why the entry was rejected, or `TimedOut`. After a timeout, the entry may still be
    /// committed.
    pub fn propose(&self, entry: &ClusterEntry, limit: Duration) -> Result<()> {
        self.0.raft().propose(entry, limit)
    }

    /// Handles a message that a peer sent through its [`ReplicationTransport`]. Returns the encoded response and its
    /// payload.
    ///
    /// # Errors
    /// `NotPermitted` if the sender belongs to another cluster, or `Io`. The caller returns the error to the
    /// sender.
    pub fn handle_message(&self, message: &[u8], data: &[u8]) -> Result<(Vec<u8>, Vec<u8>)> {
        let (response, data) = self.0.handle_message(decode(message)?, data)?;
        Ok((encode(&response)?, data))
    }

    /// Returns the local replica's database.
    ///
    /// # Errors
    /// `Busy` while a resync replaces the database.
    pub fn replica_db(&self) -> Result<Arc<ReplicaDb>> {
        self.0.replica_db()
    }

    /// Whether this machine's replica is damaged and another machine has an in-sync replica.
    #[must_use]
    pub fn needs_resync(&self) -> bool {
        self.0.needs_resync()
    }

    /// Returns the handle through which the leader writes metadata. `term` must be the term that was
    /// announced in [`ReplicaRole::Leader`].
    #[must_use]
    pub fn leader_handle(&self, term: u64) -> LeaderHandle {
        LeaderHandle(Arc::clone(&self.0), term)
    }

    /// Whether `node` is known to have rebooted or lost power. This machine forgets all known reboots
    /// whenever it stops being the leader.
    #[must_use]
    pub fn has_rebooted(&self, node: NodeId) -> bool {
        lock(&self.0.state).rebooted.contains(&node)
    }

    /// Sends the cluster's keys and member list to the machines that hold replicas, in the background. A
    /// machine needs these files to become the leader. `bytes` is an archive of the files. Machines that
    /// already have this archive are skipped.
    pub fn send_cluster_files(&self, bytes: &[u8]) {
        self.0.queues.send_cluster_files(
            bytes,
            &self.cluster_state().map(|cluster_state| cluster_state.copies.clone()).unwrap_or_default(),
        );
    }

    /// Sends the cluster's keys and member list to the machines that hold replicas. Waits until all machines
    /// with in-sync replicas have received them, but no longer than `limit`.
    /// Returns the replicas that still lack the files.
    #[must_use]
    pub fn send_cluster_files_and_wait(&self, bytes: &[u8], limit: Duration) -> Vec<NodeId> {
        let until = Instant::now() + limit;
        let mut others =
            self.cluster_state().map(|cluster_state| cluster_state.in_sync.clone()).unwrap_or_default();
        others.remove(&self.0.node_id);
        while !self.0.queues.all_have_cluster_files(bytes, &others) && Instant::now() < until {
            self.send_cluster_files(bytes);
            thread::sleep(POLL_INTERVAL);
        }
        let lacks = |node: &NodeId| {
            *node != self.0.node_id && !self.0.queues.all_have_cluster_files(bytes, &[*node].into())
        };
        self.cluster_state()
            .map(|state| state.copies.iter().copied().filter(lacks).collect())
            .unwrap_or_default()
    }

    /// Returns true if this machine has delivered the cluster's keys and member list to `node`. A machine
    /// cannot become the leader without them.
    #[must_use]
    pub fn has_cluster_files(&self, node: NodeId) -> bool {
        self.0.queues.has_cluster_files(node)
    }

    /// Reads the cluster files (keys and member list) that a leader last sent to this machine.
    ///
    /// # Errors
    /// `Io`.
    pub fn read_cluster_files(&self) -> Result<Vec<u8>> {
        fs::read(self.0.dir.join(CLUSTER_FILES))
            .map_err(|e| Error::io("read the cluster's keys and member list", &e))
    }

    /// Prepares this machine for shutdown. Its replica is removed from the list of in-sync replicas. If this
    /// machine is the leader, it also transfers the leadership. Waits until the cluster no longer depends on
    /// this machine, but no longer than `limit`.
    pub fn step_down(&self, limit: Duration) {
        let until = Instant::now() + limit;
        lock(&self.0.state).replica.begin_shutdown();
        let is_awaited = || {
            let leads = lock(&self.0.state).leader.is_some();
            let waits = |cluster_state: Arc<ClusterState>| {
                let is_last = cluster_state.in_sync.len() < 2;
                // If only one other machine still has an in-sync replica, also wait until this machine is no
                // longer a Raft voter. The other machine can then form a quorum alone.
                let votes = || {
                    !cluster_state.in_sync.contains(&self.0.node_id)
                        && self.voters().contains(&self.0.node_id)
                };
                is_last && votes() || !is_last && (leads || cluster_state.in_sync.contains(&self.0.node_id))
            };
            self.cluster_state().is_some_and(waits)
        };
        while is_awaited() && Instant::now() < until {
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Flushes and closes the replica, so that the next start has no log to replay.
    ///
    /// # Errors
    /// `Io`.
    pub fn close(self) -> Result<()> {
        self.0.close()
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        // Close the request queues, so that their threads exit and stop reporting to the leader.
        self.0.queues.close();
    }
}

/// The replication thread: handles Raft events and timer ticks until the replica is dropped.
fn run(inner: &Weak<ReplicaInner>, events: &Receiver<RaftEvent>) {
    // This thread renews the leader's lease, so it must not be starved on a busy machine.
    kos_types::raise_thread_priority();
    let (mut ticked, mut is_odd) = (Instant::now(), false);
    loop {
        let received = events.recv_timeout(TICK.saturating_sub(ticked.elapsed()));
        let Some(inner) = inner.upgrade() else { return };
        match received {
            Ok(events) => inner.handle_raft_event(events),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if ticked.elapsed() >= TICK {
            ticked = Instant::now();
            is_odd = !is_odd;
            inner.tick();
            if is_odd {
                inner.maintain_membership();
            }
        }
    }
}

impl ReplicaInner {
    pub(crate) fn raft(&self) -> &Raft {
        self.raft.get().expect("Raft is set at startup")
    }

    pub(crate) fn replica_db(&self) -> Result<Arc<ReplicaDb>> {
        let tables = self.replica_db.read().unwrap_or_else(PoisonError::into_inner);
        tables.clone().ok_or_else(|| Error::new(Kind::Busy, "metadata: the replica is being resynced"))
    }

    pub(crate) fn cluster_state(&self) -> Option<Arc<ClusterState>> {
        self.raft.get()?.cluster_state()
    }

    pub(crate) fn announce_role(&self, role: ReplicaRole) {
        // Ignore a failed send, because the receiver may already be gone during shutdown.
        _ = lock(&self.roles).send(role);
    }

    pub(crate) fn envelope(&self, message: ReplicationMessage) -> Result<Vec<u8>> {
        let cluster = self.cluster_state().map_or(0, |cluster_state| cluster_state.id);
        encode(&Envelope { cluster, from: self.node_id, message })
    }

    /// Sends a message and its payload to `node`, and waits up to `limit` for the response.
    pub(crate) fn call(
        &self,
        node: NodeId,
        message: ReplicationMessage,
        data: &[u8],
        limit: Duration,
    ) -> Result<(ReplicationResponse, Vec<u8>)> {
        let envelope = self.envelope(message)?;
        let (response, data) = self.network.call(node, &envelope, data, limit)?;
        Ok((decode(&response)?, data))
    }
}
