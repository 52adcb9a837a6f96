//! The metadata server, which runs on a standalone node and on the leader of a cluster. It combines the
//! metadata store, the stripe storage, the background threads and the committer. The committer applies all
//! metadata changes.
//!
//! The `open` module starts the server and recovers from a crash. The `fabric` module implements the calls
//! that mounts make. The other submodules provide status, administration and job functions for the daemon.
//!
//! In a cluster, a client must not see a result that a failover could undo. `MetadataServer::may_show` checks
//! this before a result is sent.

mod access_times;
mod accounts;
mod admin;
#[cfg(test)]
mod batch_tests;
mod cache_dirs;
#[cfg(test)]
mod clock_tests;
mod cluster;
#[cfg(test)]
mod compaction_tests;
#[cfg(test)]
mod deferred_tests;
mod disks;
mod drain;
mod fabric;
mod jobs;
mod log_sync;
mod metrics;
mod open;
#[cfg(test)]
mod recode_tests;
mod repair;
mod sealed_cache;
mod shard_io;
mod snapshots;
mod upstreams;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kos_core::read;
use kos_rpc::{MachinePart, ShardStatus};
use kos_types::check::{CheckRequest, CheckStatus};
use kos_types::lease::ClientClock;
use kos_types::{Error, Ino, Kind, NodeId, Op, Origin, Reply, Result, SessionId};

pub use self::accounts::AccountUsage;
pub use self::open::TermStart;
use crate::check::CheckService;
use crate::committer::NodeState;
use crate::counters::Counters;
use crate::events::EventLog;
use crate::local::location::TierId;
use crate::local::tiers::ShardDirUsage;
use crate::maintenance::panics::PanicReports;
use crate::maintenance::{destage, garbage};
use crate::metadata::MetadataHealth;
use crate::metrics::ServerMetrics;
use crate::status::NodeOutage;
use crate::storage::memory_shares::ShareUsage;
use crate::storage::nodes::RemoteNode;
use crate::storage::pool::Backend;
use crate::storage::redundancy::Redundancy;
use crate::sync::thread::Worker;

/// The status warns about a machine from this fullness on.
const NEARLY_FULL_PERCENT: u64 = 85;

/// The status of a storage node, as the leader sees it.
#[derive(Debug, Clone)]
pub struct StorageNodeInfo {
    /// The node's ID.
    pub id: NodeId,
    /// The address on which the node listens.
    pub addr: SocketAddr,
    /// The host name of the node's machine. Empty until the node has reported it.
    pub host: String,
    /// The node's rack, if it has reported one.
    pub rack: Option<String>,
    /// The node's kosfs version and commit, if it has reported them.
    pub version: Option<String>,
    /// Whether the node responds to the leader.
    pub is_reachable: bool,
    /// True if the node belongs to another part of the original cluster, which was recovered separately with
    /// `kos recover`. The leader refuses to use such a node.
    pub is_rival: bool,
    /// When and why the node went down, or `None` if it is up.
    pub outage: Option<NodeOutage>,
    /// As [`crate::NodeStatus::transports`].
    pub transports: Option<BTreeMap<String, String>>,
    /// Whether the node responds, but its disk is stalled.
    pub is_stalled: bool,
    /// Whether the node has lost its Raft state and must not vote yet.
    pub is_learner: bool,
    /// Whether the node is set to drain, so that its data moves to other nodes.
    pub is_drained: bool,
    /// Whether the drain is complete, so that the node can be removed.
    pub is_removable: bool,
    /// True if the node has been down for so long that the leader no longer waits for it. The node's shards
    /// have been rebuilt on other nodes where possible.
    pub is_out: bool,
    /// The status from the node's last response.
    pub status: ShardStatus,
    /// The node's data directories that accept no shards.
    pub failed_disks: BTreeSet<String>,
}

impl StorageNodeInfo {
    /// Returns the value for the `state` field of [`crate::NodeStatus`].
    #[must_use]
    pub const fn state(&self) -> &'static str {
        match (self.is_reachable, self.is_drained) {
            (false, _) => "down",
            (true, true) => "draining",
            (true, false) => "up",
        }
    }
}

/// The metadata server, which serves the filesystem operations of all mounts and runs the background
/// maintenance.
pub struct MetadataServer {
    state: Arc<NodeState>,
    metrics: Arc<ServerMetrics>,
    workers: Vec<Worker>,
    accesses: access_times::PendingAccesses,
    checks: CheckService,
    panics: Arc<PanicReports>,
    /// The unlinked files that existed when the server started. They were kept because client mounts may
    /// still have them open.
    pub(crate) unnamed: Vec<Ino>,
    node_id: Option<NodeId>,
}

impl fmt::Debug for MetadataServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetadataServer").finish_non_exhaustive()
    }
}

impl MetadataServer {
    /// Returns the storage counters, which count from the server's start.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.state.counters
    }

    /// Returns the bytes read from each storage tier since the server started. Each item is (metric name,
    /// shard bytes read).
    pub fn bytes_read_by_tier(&self) -> impl Iterator<Item = (&'static str, u64)> {
        TierId::ALL.into_iter().map(|(tier, name)| (name, self.state.stripes.pool.bytes_read().of(tier)))
    }

    /// Returns the event log. It also contains events from earlier runs of the server.
    #[must_use]
    pub fn events(&self) -> &Arc<EventLog> {
        &self.state.events
    }

    /// Frees all unreferenced stripes now, including the stripes of deleted snapshots.
    ///
    /// # Errors
    /// `Io`. The background garbage collector then retries.
    pub fn collect(&self) -> Result<()> {
        garbage::prune(&self.state)?;
        garbage::collect(&self.state, (0, u64::MAX))
    }

    /// Requests a scrub, which reads and verifies every shard in the background. The metrics show when it has
    /// finished.
    pub fn scrub(&self) {
        self.state.scrub.store(true, Ordering::Relaxed);
    }

    /// Requests a metadata backup. Its result is logged as an event.
    pub fn backup(&self) {
        self.state.backup.store(true, Ordering::Relaxed);
    }

    /// Moves all small writes that are temporarily held in the metadata store into stripes. Files that are
    /// small enough to be stored in the metadata permanently are not moved.
    pub(crate) fn destage(&self) {
        destage::destage(&self.state, true);
    }

    /// Requests a compaction, which merges small extents of files in the background. The metrics show when it
    /// has finished.
    pub fn compact(&self) {
        self.state.compact.store(true, Ordering::Relaxed);
    }

    /// Returns the usage of each shard directory on disk.
    #[must_use]
    pub fn shard_dirs(&self) -> Vec<ShardDirUsage> {
        self.state.stripes.pool.local().map_or_else(Vec::new, |local| local.tiers.shard_dirs())
    }

    /// Whether a sync of the metadata's write-ahead log has failed. If so, every fsync fails until the daemon
    /// restarts.
    #[must_use]
    pub fn log_failed(&self) -> bool {
        self.state.sync.has_failed()
    }

    /// Returns the health of the metadata store, including whether it needs a restart.
    #[must_use]
    pub fn metadata_health(&self) -> &MetadataHealth {
        &self.state.metadata
    }

    /// Whether the disk that holds the metadata is stalled.
    #[must_use]
    pub fn is_metadata_disk_stalled(&self) -> bool {
        self.state.db.status().stalled_since.is_some()
    }

    /// Returns the number of shard directories that accept no writes, because they have failed or their disks
    /// are stalled.
    #[must_use]
    pub fn failed_shard_dirs(&self) -> usize {
        self.state.stripes.pool.statuses().iter().filter(|dir| dir.failed.is_some()).count()
    }

    /// Returns the number of shard directories whose disks are stalled. They also count as failed.
    #[must_use]
    pub fn stalled_shard_dirs(&self) -> usize {
        let statuses = self.state.stripes.pool.statuses();
        statuses.iter().filter(|status| status.stalled_since.is_some()).count()
    }

    /// Returns how many stripes lack shards, are unreadable, or have too many shards on one disk or machine.
    #[must_use]
    pub fn redundancy(&self) -> Redundancy {
        self.state.stripes.defects.counts()
    }

    /// Says why some files are, or may be, less safe than their policies promise.
    #[must_use]
    pub fn protection_problem(&self) -> Option<String> {
        let stripes = &self.state.stripes;
        stripes.recoding.problem(&stripes.failure_domains(), std::time::Instant::now())
    }

    /// Returns how far the conversion of data to safer policies is.
    #[must_use]
    pub fn recoding_progress(&self) -> kos_types::RecodingProgress {
        self.state.stripes.recoding.progress()
    }

    /// Whether a stripe that depends on one machine or disk can only be due to a code that a user has chosen.
    #[must_use]
    pub fn exposes_only_chosen_codes(&self) -> bool {
        let stripes = &self.state.stripes;
        stripes.failure_domains().total() > 1
            && !stripes.pool.is_capacity_reduced()
            && self.protection_problem().is_none()
    }

    /// Starts, continues or ends a run of the checker.
    ///
    /// # Errors
    /// `Busy` if another check is running.
    pub fn control_check(&self, request: &CheckRequest) -> Result<()> {
        self.checks.execute(&self.state, request)
    }

    #[must_use]
    pub fn check_status(&self) -> CheckStatus {
        self.checks.status()
    }

    /// Describes the recent panics of background threads on all nodes.
    pub(crate) fn panic_problems(&self) -> Vec<String> {
        self.panics.problems(self.node_id.unwrap_or(NodeId::FIRST))
    }

    /// Returns the status of the storage nodes that this server reaches over the network.
    #[must_use]
    pub fn storage_nodes(&self) -> Vec<StorageNodeInfo> {
        let other = |node: &Arc<RemoteNode>| StorageNodeInfo {
            id: node.client.node(),
            addr: node.client.addr(),
            host: node.host(),
            version: node.version(),
            rack: node.rack().map(|rack| rack.to_string()),
            is_reachable: node.is_reachable(),
            is_rival: node.is_rival.load(Ordering::Relaxed),
            outage: node.outage(),
            transports: node.transports(),
            is_stalled: node.is_reachable() && node.is_disk_stalled(),
            is_learner: node.replica_condition().is_learner,
            is_drained: node.is_drained(),
            is_removable: self.is_removable(node),
            is_out: node.is_written_off(),
            status: node.status(),
            failed_disks: node.failed_disks(),
        };
        self.state.stripes.pool.nodes().all().iter().map(other).collect()
    }

    /// Whether `ino` is in the directory tree rooted at `dir`. Also true for `dir` itself.
    pub(crate) fn is_below(&self, ino: Ino, dir: Ino) -> Result<bool> {
        read::is_below(&*self.state.db, ino, dir)
    }

    /// Asks `node` for a description of its machine's CPUs, memory, disks or GPUs.
    ///
    /// # Errors
    /// `TimedOut` if the node does not respond.
    pub fn describe(&self, node: NodeId, part: MachinePart) -> Result<String> {
        self.state.stripes.pool.nodes().describe(node, part)
    }

    /// Drains a GPU on `node`, which evicts all files from the GPU's memory. If `drains` is false, allows
    /// files to be loaded into the GPU again. `minor` is the GPU's minor device number.
    ///
    /// # Errors
    /// `TimedOut` if the node does not respond, or the node's error.
    pub fn drain_gpu(&self, node: NodeId, minor: u32, drains: bool) -> Result<()> {
        self.state.stripes.pool.nodes().drain_gpu(node, minor, drains)
    }

    /// Marks the nodes that have restarted since their last poll as unchecked, because they may have lost shards.
    pub fn check_for_restarts(&self) {
        self.nodes().all().iter().for_each(|node| node.check_for_restart());
    }

    /// Returns this machine's node ID if it is the elected leader of a cluster.
    #[must_use]
    pub const fn node_id(&self) -> Option<NodeId> {
        self.node_id
    }

    /// Whether this server may answer requests. A leader may do so only during its lease, the period in which
    /// no other machine can be elected.
    #[must_use]
    pub fn has_lease(&self) -> bool {
        self.state.db.has_lease()
    }

    /// Whether this server is the elected leader of a cluster. If so, its clients must be prepared for a
    /// failover.
    #[must_use]
    pub fn is_elected(&self) -> bool {
        self.state.db.is_elected()
    }

    /// Returns whether a result that was just read from the metadata may be sent to a client. First waits
    /// until all in-sync replicas have the current metadata, so that the client sees nothing that a failover
    /// could undo.
    #[must_use]
    pub fn may_show(&self, clock: Option<ClientClock>) -> bool {
        self.has_lease() && self.state.db.await_visible(clock).is_ok()
    }

    /// Whether this node was still the leader when a client sent its request. The `clock` argument says when
    /// the request was sent.
    #[must_use]
    pub fn was_leader_at(&self, clock: ClientClock) -> bool {
        self.state.db.confirm_leadership_at(clock).is_ok()
    }

    /// Returns the time left on the leader's lease, during which no other machine can lead.
    #[must_use]
    pub fn lease_remaining(&self) -> Duration {
        self.state.db.lease_remaining()
    }

    /// Returns how many more storage nodes can fail without data loss, or `None` on a standalone node.
    #[must_use]
    pub fn tolerated_node_failures(&self) -> Option<usize> {
        (!self.state.stripes.pool.is_local()).then(|| self.failure_margin().unwrap_or(0))
    }

    /// Whether every stripe is known to be readable from the nodes that are reachable now.
    #[must_use]
    pub fn tolerates_unreachable_nodes(&self) -> bool {
        self.failure_margin().is_some()
    }

    /// Returns how many more nodes can fail without data loss, in addition to the nodes that are unreachable
    /// now. Returns `None` if some data may already be unreadable.
    fn failure_margin(&self) -> Option<usize> {
        let (stripes, pool) = (&self.state.stripes, &self.state.stripes.pool);
        if stripes.has_pending_checks()
            || stripes.defects.counts().exposed > 0
            || self.protection_problem().is_some()
        {
            return None;
        }
        let (live, geometry, (all, unavailable)) =
            (pool.placement_view(), pool.geometry(), pool.nodes().counted());
        let spare = |machines: &kos_core::placement::Pool| geometry.m() / machines.limits(geometry).machine;
        let whole = spare(&all);
        let old = stripes.defects.nodes_spare().map_or(whole, |spare| whole.min(spare.into()));
        // The variable `old` is the number of node failures that the existing stripes could survive if all
        // nodes were up. Each unreachable node already counts as one such failure, so subtract those nodes.
        Some(old.checked_sub(unavailable)?.min(spare(&live.pool)))
    }

    /// Returns a node of each machine whose disks are nearly full, with the percentage that is in use.
    #[must_use]
    pub fn nearly_full_machines(&self) -> Vec<(NodeId, u64)> {
        let nodes = self.state.stripes.pool.nodes();
        let pool = nodes.disk_pool(&nodes.domains());
        let percentages =
            pool.machines().iter().map(|machine| (machine.domain.machine, machine.fullness() / 10));
        percentages.filter(|(_, percent)| *percent >= NEARLY_FULL_PERCENT).collect()
    }

    /// Returns the bytes of all memory tiers that cached sealed files occupy.
    #[must_use]
    pub fn sealed_cache_bytes(&self) -> u64 {
        self.state.sealed_caches.cached_bytes()
    }

    /// Returns the used and the total bytes of the memory tier that this server manages.
    ///
    /// # Errors
    /// `Io`.
    pub fn ram_usage(&self) -> Result<(u64, u64)> {
        self.state.stripes.pool.ram_usage()
    }

    /// Returns the used and the total bytes of the memory tier, summed over all reachable nodes.
    ///
    /// # Errors
    /// `Io`.
    pub fn pool_ram_usage(&self) -> Result<(u64, u64)> {
        self.state.stripes.pool.pool_ram_usage()
    }

    /// Returns the usage and the limit of each share, a named part of the memory tier's capacity.
    #[must_use]
    pub fn shares(&self) -> Vec<ShareUsage> {
        self.state.stripes.pool.shares.all().into_iter().map(|(_, usage)| usage).collect()
    }

    /// Shuts down cleanly: syncs the metadata, moves the memory tier's data to disk, and releases the memory.
    ///
    /// # Errors
    /// `Busy` if another thread still uses the server. After `Io` or `NoSpace`, the memory tier is left in
    /// place for the next start.
    pub fn close(self) -> Result<()> {
        drop((self.checks, self.workers));
        let in_use = || Error::new(Kind::Busy, "close: the node is in use");
        let mut state = Arc::into_inner(self.state).ok_or_else(in_use)?;
        state.forget_replies()?;
        state.db.write(kos_core::id_counters::on_clean_shutdown(&*state.db)?)?;
        state.sync()?;
        state.sealed_caches.local.iter().try_for_each(|cache| cache.clear())?;
        if let Backend::Local(local) = &mut state.stripes.pool.backend {
            Arc::get_mut(local).ok_or_else(in_use)?.evacuate_memory()?;
        }
        state.db.close();
        Ok(())
    }

    /// Commits one operation on behalf of the mount session named in `origin`.
    ///
    /// # Errors
    /// The operation's own errors, or `FencedSession` if the leader has revoked the session or its lease.
    pub fn propose_as(&self, origin: Origin, op: Op) -> Result<Reply> {
        self.state.commit(origin, op)
    }

    /// Returns a number that identifies this run of the server. The number increases with every start.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.state.term
    }

    /// Returns the mount sessions that are recorded in the metadata, as (ID, epoch, has ended). A session's
    /// epoch increases each time the session is fenced. The server rejects requests that carry an older
    /// epoch.
    ///
    /// # Errors
    /// `Io`.
    pub fn sessions(&self) -> Result<Vec<(SessionId, u64, bool)>> {
        read::sessions(&*self.state.db)
    }

    /// Looks up the outcome of a request that a mount sent before its session was fenced (revoked). The
    /// request is identified by its sequence number. Returns its reply, or `None` if it was not applied. See
    /// [`kos_core::outcome_of_fenced`].
    pub(crate) fn outcome_of_fenced(&self, session: (SessionId, u64), seq: u64) -> Result<Option<Reply>> {
        kos_core::outcome_of_fenced(&*self.state.db, session, seq)
    }
}
