//! The leader's view of the other nodes that store shards. This module tracks their health, chooses nodes for
//! new shards, and sends requests to them.
//!
//! Reads and writes bypass an unreachable node immediately. The node's shards are not rebuilt at once,
//! however, because it may come back. After a waiting period (the *rebuild delay*), the node is marked *out*,
//! and its shards count as missing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kos_rpc::{
    ClusterTerm, Identity, MachinePart, MemberEntry, PeerAnnouncement, PendingShardResponse, ShardClient,
    ShardName, ShardStatus, TierBytes, TierMove, is_valid_rack, rack,
};
use kos_types::{Class, Error, Kind, NodeId, Policy, Result, StripeId, lock};

use super::location::{Destination, ShardLocation, TierId};
use super::machines::Machines;
use super::rebuild_delay;
use super::stragglers::{SYNC_TIMEOUT, Stragglers};
use crate::status::NodeOutage;

/// The timeout for storing a shard on a node. The goal is that a whole write takes at most 5 s. That allows 4
/// s for the shard, and 1 s for replicating the write's metadata to that node.
const PUT_TIMEOUT: Duration = Duration::from_secs(4);
/// A shorter timeout for storing a shard on a node whose disk may be stalled. A stall is suspected if the
/// node's metadata replica has fallen behind.
///
/// Applications have then already waited for metadata writes on that node. They should not also wait for the
/// full `PUT_TIMEOUT`.
const LAGGING_PUT_TIMEOUT: Duration = Duration::from_secs(1);
/// A node counts as stalled once one of its shard writes has been running for this long. A stalled node gets
/// no new shards.
///
/// The stuck write may have come directly from a mount. This threshold is low enough that the leader notices
/// the stall before the mount's write times out.
const STALL_THRESHOLD: Duration = Duration::from_secs(3);
/// The threshold for deciding that a node's stalled disk has recovered. The disk counts as recovered when no
/// pending shard write has been running for this long.
const STALL_CLEAR_THRESHOLD: Duration = Duration::from_millis(500);
/// How long a node is treated as slow after it fails to answer a sync request in time. During this period,
/// syncs do not wait for the node if the other nodes hold enough shards.
const STRAGGLER_PERIOD: Duration = Duration::from_secs(10);
/// The timeout for moving a batch of shards between a node's memory and its disks.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for small requests, such as status polls.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the first status poll of each node. It is short because the leader's startup waits for it.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the first status poll of a node that is already known to be unreachable.
const UNREACHABLE_POLL_TIMEOUT: Duration = Duration::from_millis(10);
/// How often to check that a node is still reachable while waiting for its response.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for reading from a node, as a multiple of that node's average read latency. The result is
/// clamped to `SLOW_MIN..=SLOW_MAX`. After the timeout, the read uses other shards instead.
const SLOW_TIMES: u32 = 32;
const SLOW_MIN: Duration = Duration::from_millis(100);
const SLOW_MAX: Duration = Duration::from_secs(2);

/// How long reads of `scratch` data wait for an unreachable node. This is enough for the node's process to
/// restart.
const SCRATCH_GRACE: Duration = Duration::from_secs(12);

/// The connection to another node that stores shards, and the leader's view of its health.
pub(crate) struct RemoteNode {
    pub(crate) client: ShardClient,
    /// The device number of the filesystem that holds the node's data directory. It is set only if the node
    /// runs on this machine. The leader uses it to avoid counting a disk twice when nodes share that disk.
    pub(crate) device: Option<u64>,
    /// Whether the node runs on the leader's machine.
    pub(crate) is_local: bool,
    /// The current ID of the leader's cluster, followed by its earlier IDs. Each recovery adds one.
    cluster_ids: Vec<u64>,
    /// True if the node was last seen in a cluster that was recovered separately from this one.
    pub(crate) is_rival: AtomicBool,
    is_reachable: AtomicBool,
    /// True if the node has come back from an outage and has not been checked yet. The check compares its
    /// shards with the metadata, and then reassesses the redundancy of the stripes.
    is_unreconciled: AtomicBool,
    /// True if the leader should compare this node's shards with the metadata. It is set when the node may be
    /// storing shards that should have been freed.
    reconcile_requested: AtomicBool,
    /// When a sync last gave up waiting for the node.
    straggled_at: Mutex<Option<Instant>>,
    /// Whether the node's metadata replica is lagging behind the leader.
    is_lagging: AtomicBool,
    /// A shard write on the node has timed out, and may still be blocked on its disk.
    is_disk_stalled: AtomicBool,
    /// The node has been unreachable for longer than the rebuild delay, so its shards count as missing.
    is_out: AtomicBool,
    /// True once the leader has given up on this unreachable node. Nothing waits for the node after that.
    ///
    /// The leader gives up in three steps:
    /// - It sets the `is_out` field, which makes the node's shards count as missing.
    /// - It rechecks the redundancy of every stripe.
    /// - It sets this flag.
    pub(crate) is_written_off: AtomicBool,
    /// The node is being drained: its shards move to other nodes, and it gets no new ones.
    is_drained: AtomicBool,
    /// The draining node has reported that it stores no shards.
    is_empty: AtomicBool,
    /// True if the metadata no longer references any shard on this node. The flag is set only while the node
    /// accepts no new shards.
    is_unreferenced: AtomicBool,
    /// When the node last responded to a status poll. Until its first response, this is the time at which the
    /// leader started.
    last_response: Mutex<Instant>,
    /// The node's shards are rebuilt elsewhere after it has been unreachable for this long.
    rebuild_delay: Duration,
    outage: Mutex<Option<NodeOutage>>,
    /// The moving average of the node's read latency, in microseconds.
    read_latency_micros: AtomicU64,
    status: Mutex<ShardStatus>,
    /// The host name of the node's machine. Empty until the node has reported it.
    host: Mutex<String>,
    /// The node's kosfs version and commit, if it has reported them.
    version: Mutex<Option<String>>,
    /// The node's rack. Nodes in the same rack may fail together.
    rack: Mutex<Rack>,
    /// The shard bytes sent to the node since its last status report.
    sent: AtomicU64,
}

/// The name of a node's rack, if one is configured.
type Rack = Option<Arc<str>>;

/// Ranks the nodes that could store a stripe's next shards, best first. The second argument lists the node of
/// each shard that the stripe already has.
///
/// Nodes that hold the fewest shards of the stripe come first. Ties are broken by spreading the shards over
/// racks, so that a rack failure loses as few shards as possible.
fn rank_nodes(nodes: Vec<(Option<NodeId>, Rack)>, have: &[Option<NodeId>]) -> Vec<Option<NodeId>> {
    let on = |node| have.iter().filter(|other| **other == node).count();
    let mut in_rack: BTreeMap<Arc<str>, usize> = BTreeMap::new();
    for (node, rack) in &nodes {
        rack.iter().for_each(|rack| *in_rack.entry(Arc::clone(rack)).or_default() += on(*node));
    }
    let mut ranked: Vec<_> = nodes
        .into_iter()
        .map(|(node, rack)| {
            let taken = rack.and_then(|rack| in_rack.get_mut(&rack)).map_or(1, |taken| {
                *taken += 1;
                *taken
            });
            ((on(node), taken), node)
        })
        .collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, node)| node).collect()
}

/// The change in a node's health that a status poll has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeHealthEvent {
    /// The node's health has not changed.
    None,
    /// The node is reachable again, has recovered from a stalled disk, or has restarted.
    Returned,
    /// The node has become unreachable.
    Unreachable,
    /// The node has been unreachable for so long that its shards must be rebuilt.
    Out,
}

impl RemoteNode {
    fn new(
        member: &MemberEntry,
        identity: &Identity,
        leadership: Option<ClusterTerm>,
        cluster_ids: &[u64],
    ) -> Result<Self> {
        Ok(Self {
            client: ShardClient::new(NodeId(member.id), member.addr, identity)?.with_leader(leadership),
            device: member.state.as_ref().and_then(|state| Some(fs::metadata(state).ok()?.dev())),
            is_local: member.state.is_some(),
            cluster_ids: cluster_ids.to_vec(),
            is_rival: AtomicBool::new(false),
            is_reachable: AtomicBool::new(false),
            is_unreconciled: AtomicBool::new(false),
            reconcile_requested: AtomicBool::new(false),
            straggled_at: Mutex::default(),
            is_lagging: AtomicBool::new(false),
            is_disk_stalled: AtomicBool::new(false),
            is_out: AtomicBool::new(false),
            is_written_off: AtomicBool::new(false),
            is_drained: AtomicBool::new(false),
            is_empty: AtomicBool::new(false),
            is_unreferenced: AtomicBool::new(false),
            last_response: Mutex::new(Instant::now()),
            rebuild_delay: rebuild_delay::configured()?,
            outage: Mutex::default(),
            read_latency_micros: AtomicU64::new(0),
            status: Mutex::default(),
            host: Mutex::default(),
            version: Mutex::default(),
            rack: Mutex::default(),
            sent: AtomicU64::new(0),
        })
    }

    pub(crate) fn is_reachable(&self) -> bool {
        self.is_reachable.load(Ordering::Relaxed)
    }

    /// Returns whether a comparison of this node's shards with the metadata has been requested, and clears
    /// the request.
    pub(crate) fn take_reconcile_request(&self) -> bool {
        self.reconcile_requested.swap(false, Ordering::Relaxed)
    }

    /// Starts draining the node, or cancels the drain if `drains` is false.
    pub(crate) fn drain(&self, drains: bool) {
        self.is_drained.store(drains, Ordering::Relaxed);
        self.is_empty.store(false, Ordering::Relaxed);
        self.is_unreferenced.fetch_and(drains, Ordering::Relaxed);
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::Relaxed)
    }

    /// Whether the node's drain is complete, so that it can be removed without losing any shard.
    pub(crate) fn is_removable(&self) -> bool {
        self.is_drained() && self.seems_empty() && self.is_unreferenced.load(Ordering::Relaxed)
    }

    /// Whether the node appears to store no shards. This is true in two cases:
    /// - The node has reported that it is empty.
    /// - The leader has given up on the node after a long outage.
    ///
    /// This does not prove that the node can be removed. A node's report omits shards on a hung or unmounted
    /// disk.
    pub(crate) fn seems_empty(&self) -> bool {
        self.is_empty.load(Ordering::Relaxed) || self.is_written_off.load(Ordering::Relaxed)
    }

    /// Records that the metadata no longer references any shard on this node.
    pub(crate) fn set_unreferenced(&self) {
        self.is_unreferenced.store(true, Ordering::Relaxed);
    }

    /// Asks a node that is being drained whether it still has shards, and records the answer.
    pub(crate) fn check_empty(&self) -> Result<()> {
        let is_empty = self.client.list(None, 1, SHORT_TIMEOUT)?.is_empty();
        self.is_empty.store(is_empty, Ordering::Relaxed);
        // Clear `is_unreferenced` if the node still stores shards. That flag says that the metadata
        // references no shard on this node. This may stop being true, because the leader can put the
        // remaining shards back into use.
        self.is_unreferenced.fetch_and(is_empty, Ordering::Relaxed);
        Ok(())
    }

    /// Whether the node has a metadata replica that is lagging behind the leader.
    pub(crate) fn is_lagging(&self) -> bool {
        self.is_lagging.load(Ordering::Relaxed)
    }

    /// Records whether the node's metadata replica is lagging behind the leader.
    pub(crate) fn set_lagging(&self, is_behind: bool) {
        self.is_lagging.store(is_behind, Ordering::Relaxed);
    }

    /// Whether new shards may be placed on the node.
    pub(crate) fn accepts_shards(&self) -> bool {
        self.is_reachable() && !self.is_drained() && !self.is_disk_stalled()
    }

    /// Whether the node's disk is stalled, although the node itself responds.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.is_disk_stalled.load(Ordering::Relaxed)
    }

    /// Returns the node's last reported status, with its free space reduced by the bytes sent since then.
    pub(crate) fn status(&self) -> ShardStatus {
        let status = *lock(&self.status);
        let bytes_free = status.bytes_free.saturating_sub(self.sent.load(Ordering::Relaxed));
        ShardStatus { bytes_free, ..status }
    }

    /// Returns the node's host name, or an empty string if it has not reported one.
    pub(crate) fn host(&self) -> String {
        lock(&self.host).clone()
    }

    /// Returns the node's kosfs version and commit, if it has reported them.
    pub(crate) fn version(&self) -> Option<String> {
        lock(&self.version).clone()
    }

    /// Returns the node's rack, if it has reported one.
    pub(crate) fn rack(&self) -> Rack {
        lock(&self.rack).clone()
    }

    /// Polls the node's status and disk, and returns how its health has changed.
    pub(crate) fn poll(&self) -> NodeHealthEvent {
        match self.poll_status(SHORT_TIMEOUT) {
            NodeHealthEvent::None if self.is_reachable() => self.poll_disk(),
            event => event,
        }
    }

    fn poll_disk(&self) -> NodeHealthEvent {
        let hung = self.is_disk_stalled();
        let limit = if hung { STALL_CLEAR_THRESHOLD } else { STALL_THRESHOLD };
        // Mark the disk as stalled if the node's oldest pending write has been running for too long.
        //
        // Older releases do not support this query. If it fails, treat the disk as healthy, so that the node
        // gets shards again.
        if self.client.oldest_write_age(SHORT_TIMEOUT).is_ok_and(|oldest_write| oldest_write >= limit) {
            self.is_disk_stalled.store(true, Ordering::SeqCst);
        } else if hung {
            // Set `is_unreconciled` before clearing `is_disk_stalled`. A thread that sees the disk as
            // recovered then also sees that the node's shards still need checking.
            self.is_unreconciled.store(true, Ordering::SeqCst);
            self.is_disk_stalled.store(false, Ordering::SeqCst);
            return NodeHealthEvent::Returned;
        }
        NodeHealthEvent::None
    }

    fn poll_status(&self, limit: Duration) -> NodeHealthEvent {
        let sent = self.sent.load(Ordering::Relaxed);
        match self.client.status(limit).and_then(|status| self.refuse_rival(status)) {
            Ok(status) => {
                *lock(&self.last_response) = Instant::now();
                *lock(&self.outage) = None;
                self.sent.fetch_sub(sent, Ordering::Relaxed);
                let before = std::mem::replace(&mut *lock(&self.status), status);
                let was_lost = self.is_out.swap(false, Ordering::Relaxed);
                self.is_written_off.store(false, Ordering::Relaxed);
                if self.is_reachable() && !was_lost && before.incarnation == status.incarnation {
                    return NodeHealthEvent::None;
                }
                // Ignore errors here, because nodes that run older versions cannot report their host name or
                // rack.
                if let Ok(host) = self.client.hostname(SHORT_TIMEOUT) {
                    *lock(&self.host) = host;
                }
                if let Ok(rack) = self.client.describe(MachinePart::Rack, SHORT_TIMEOUT) {
                    *lock(&self.rack) = Some(rack).filter(|rack| is_valid_rack(rack)).map(Arc::from);
                }
                let version = match self.client.describe(MachinePart::Version, SHORT_TIMEOUT) {
                    // Only release 0.1.0 does not know this request.
                    Err(e) if e.kind() == Kind::Invalid => Some("0.1.0".to_owned()),
                    version => version.ok(),
                };
                *lock(&self.version) = version;
                self.is_unreferenced.store(false, Ordering::Relaxed);
                // Set `is_unreconciled` before `is_reachable`. A thread that sees the node as reachable then
                // also sees that the node's shards still need checking.
                self.is_unreconciled.store(true, Ordering::SeqCst);
                self.is_reachable.store(true, Ordering::SeqCst);
                NodeHealthEvent::Returned
            }
            Err(e) => {
                self.record_outage(&e);
                let answered = self.is_reachable.swap(false, Ordering::Relaxed);
                self.client.close_connections();
                if lock(&self.last_response).elapsed() < self.rebuild_delay {
                    return if answered { NodeHealthEvent::Unreachable } else { NodeHealthEvent::None };
                }
                if self.is_out.swap(true, Ordering::Relaxed) {
                    NodeHealthEvent::None
                } else {
                    NodeHealthEvent::Out
                }
            }
        }
    }

    /// Fails if a node that has just returned belongs to a separately recovered cluster. Both clusters may allocate
    /// the same stripe IDs, so they would overwrite each other's shards.
    fn refuse_rival(&self, status: ShardStatus) -> Result<ShardStatus> {
        if self.cluster_ids.len() < 2
            || self.is_reachable() && lock(&self.status).incarnation == status.incarnation
        {
            return Ok(status);
        }
        let is_rival = match self.client.exchange_peers(PeerAnnouncement::default(), SHORT_TIMEOUT) {
            // The node has not joined any cluster yet.
            Err(e) if matches!(e.kind(), Kind::Unsupported | Kind::Invalid) => false,
            peer => kos_replication::are_rivals(&self.cluster_ids, &peer?.clusters),
        };
        self.is_rival.store(is_rival, Ordering::Relaxed);
        if is_rival { Err(Error::new(Kind::Stale, "it was recovered separately")) } else { Ok(status) }
    }

    fn record_outage(&self, e: &Error) {
        let mut outage = lock(&self.outage);
        let now = || SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let since = outage.as_ref().map_or_else(now, |outage| outage.since);
        // Strip the node number and the failed step from the message, leaving only the cause.
        let why = e.step().splitn(3, ": ").last().unwrap_or_default().to_owned();
        *outage = Some(NodeOutage { since, why });
    }

    /// Returns since when and why the node is down, or `None` if it is reachable.
    pub(crate) fn outage(&self) -> Option<NodeOutage> {
        lock(&self.outage).clone()
    }

    /// Records that the leader has finished comparing the node's shards with the metadata. This comparison is
    /// needed each time the node comes back from an outage.
    pub(crate) fn mark_reconciled(&self) {
        self.is_unreconciled.store(false, Ordering::SeqCst);
    }

    /// Gives up on this node if it has been unreachable for too long (see the `is_out` field). Nothing waits
    /// for the node after that.
    ///
    /// When the node's health changes, the leader first rechecks the redundancy of all stripes, and then
    /// calls this.
    pub(crate) fn mark_reassessed(&self) {
        self.is_written_off.store(self.is_out.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Waits until the node's response starts to arrive. The `limit` callback returns the current timeout.
    /// Fails with `TimedOut` if that timeout expires or the node becomes unreachable.
    fn await_response(&self, request: &PendingShardResponse<'_>, limit: impl Fn() -> Duration) -> Result<()> {
        let begun = Instant::now();
        while !request.wait(CHECK_INTERVAL.min(limit())) {
            if !self.is_reachable() || begun.elapsed() >= limit() {
                return Err(Error::new(Kind::TimedOut, format!("node {}: no answer", self.client.node().0)));
            }
        }
        Ok(())
    }

    /// Whether the node's disk is stalled or has recently delayed a sync.
    pub(super) fn is_straggler(&self) -> bool {
        self.is_disk_stalled()
            || lock(&self.straggled_at).is_some_and(|since| since.elapsed() < STRAGGLER_PERIOD)
    }

    /// Returns how long a read from this node may take before it falls back to other shards.
    fn read_timeout(&self) -> Duration {
        (Duration::from_micros(self.read_latency_micros.load(Ordering::Relaxed)) * SLOW_TIMES)
            .clamp(SLOW_MIN, SLOW_MAX)
    }
}

/// A shard write that has been sent to a node but not yet acknowledged.
pub(crate) struct PendingShardWrite<'a> {
    node: &'a RemoteNode,
    request: PendingShardResponse<'a>,
    name: ShardName,
    sent: Instant,
}

impl PendingShardWrite<'_> {
    /// Waits for the node's acknowledgement, and returns the shard's location.
    pub(crate) fn wait(self) -> Result<ShardLocation> {
        // Start the timeout at the moment when the shard was sent. The caller may wait for several writes to
        // one node in turn, and their timeouts must not add up.
        let waited = self.sent.elapsed();
        let limit = || match (self.node.is_disk_stalled(), self.node.is_lagging()) {
            (true, _) => Duration::ZERO,
            (false, true) => LAGGING_PUT_TIMEOUT,
            (false, false) => PUT_TIMEOUT,
        };
        let answered = self.node.await_response(&self.request, || limit().saturating_sub(waited));
        answered
            .inspect_err(|_| self.node.is_disk_stalled.store(self.node.is_reachable(), Ordering::Relaxed))?;
        self.request.done()?;
        Ok(ShardLocation::remote(self.node.client.node(), self.name))
    }
}

/// All other nodes that store shards, ordered by id. Empty on a standalone node.
#[derive(Default)]
pub(crate) struct RemoteNodes {
    all: Vec<RemoteNode>,
    /// True if the leader shares its storage with one of these nodes. That is the case if the leader's
    /// directory is inside that node's data directory.
    ///
    /// The leader then stores no shards itself. Otherwise one failure would lose both the leader's shards and
    /// that node's shards.
    is_colocated: bool,
    /// Determines what `NodeId::FIRST` means in a stripe record. If true, it is the ID of one of these remote
    /// nodes. If false, it stands for the leader's own disks and memory.
    first_id_is_remote: bool,
    machines: Machines,
    /// The rack of this machine.
    rack: Rack,
}

impl RemoteNodes {
    /// Creates a client for each cluster member, and polls each member's status once. The poll has a very
    /// short timeout if the member is already known to be unreachable. The argument `own` is the leader's
    /// data directory.
    pub(crate) fn new(
        members: &[MemberEntry],
        own: &Path,
        identity: &Identity,
        unreachable: Option<NodeId>,
        leadership: Option<ClusterTerm>,
        cluster_ids: &[u64],
    ) -> Result<Self> {
        let nodes = members
            .iter()
            .map(|member| RemoteNode::new(member, identity, leadership, cluster_ids))
            .collect::<Result<Vec<_>>>()?;
        // Poll in parallel, so that the timeouts of nodes that are down do not add up. A node that misses
        // this short timeout is soon polled again by its monitor thread.
        thread::scope(|scope| {
            for node in &nodes {
                scope.spawn(|| {
                    node.poll_status(if unreachable == Some(node.client.node()) {
                        UNREACHABLE_POLL_TIMEOUT
                    } else {
                        FIRST_POLL_TIMEOUT
                    });
                    // Cancel the shard check that the poll has just requested. A first successful poll looks
                    // like the end of an outage, so it requests a check of the node's shards. That is
                    // unnecessary here, because startup checks all stripes anyway.
                    node.mark_reconciled();
                });
            }
        });
        let is_colocated = members
            .iter()
            .any(|member| member.state.as_deref().is_some_and(|state| own.parent() == Some(state)));
        let first_id_is_remote = members.iter().any(|member| member.id == NodeId::FIRST.0);
        let rack = rack(own).map(Arc::from);
        let machines = if is_colocated { Machines::new(members) } else { Machines::default() };
        Ok(Self { all: nodes, machines, is_colocated, first_id_is_remote, rack })
    }

    /// Returns the nodes that are currently unreachable.
    pub(crate) fn unreachable(&self) -> BTreeSet<NodeId> {
        self.all.iter().filter(|node| !node.is_reachable()).map(|node| node.client.node()).collect()
    }

    /// Gives up on the given nodes immediately, instead of waiting for them to come back. The caller must
    /// know that they hold no shards. An example is a node that was drained and then switched off.
    pub(crate) fn write_off(&self, empty: &BTreeSet<NodeId>) {
        for node in self.all.iter().filter(|node| empty.contains(&node.client.node())) {
            node.is_out.store(true, Ordering::Relaxed);
            node.set_unreferenced();
            node.mark_reassessed();
        }
    }

    pub(crate) const fn is_standalone(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn all(&self) -> &[RemoteNode] {
        &self.all
    }

    pub(crate) fn find(&self, node: NodeId) -> Result<&RemoteNode> {
        let found = self.all.iter().find(|other| other.client.node() == node);
        found.ok_or_else(|| Error::new(Kind::TimedOut, format!("node {}: not a member", node.0)))
    }

    /// Returns the node with this id, or `TimedOut` if it is unreachable.
    fn find_reachable(&self, node: NodeId) -> Result<&RemoteNode> {
        let unreachable = || Error::new(Kind::TimedOut, format!("node {}: it does not answer", node.0));
        Some(self.find(node)?).filter(|node| node.is_reachable()).ok_or_else(unreachable)
    }

    /// Asks a node to describe one part of its machine, such as its CPUs or disks.
    pub(crate) fn describe(&self, node: NodeId, part: MachinePart) -> Result<String> {
        self.find_reachable(node)?.client.describe(part, SHORT_TIMEOUT)
    }

    /// Asks a node to drain one of its GPUs, or to return the GPU to service.
    pub(crate) fn drain_gpu(&self, node: NodeId, minor: u32, drains: bool) -> Result<()> {
        self.find_reachable(node)?.client.drain_gpu(minor, drains, SHORT_TIMEOUT)
    }

    /// Whether any node is waiting to have its shards compared with the metadata. This check is needed after
    /// a node comes back from an outage.
    pub(crate) fn has_unreconciled(&self) -> bool {
        self.all.iter().any(|node| node.is_unreconciled.load(Ordering::SeqCst))
    }

    pub(crate) const fn machines(&self) -> &Machines {
        &self.machines
    }

    /// Counts the machines that have a node for which `selects` returns true.
    fn count_machines(&self, selects: impl Fn(&RemoteNode) -> bool) -> usize {
        self.machines.count(self.all.iter().filter(|node| selects(node)).map(|node| node.client.node()))
    }

    /// Returns the number of other machines that the cluster still relies on, and how many of those have a node that
    /// accepts no shards. An unreachable node counts until the leader gives up on it. A drained node does not count.
    pub(crate) fn counted(&self) -> (usize, usize) {
        let counts = |node: &RemoteNode| !node.is_written_off.load(Ordering::Relaxed) && !node.is_removable();
        (self.count_machines(counts), self.count_machines(|node| counts(node) && !node.accepts_shards()))
    }

    /// The number of other machines that currently accept shards.
    pub(crate) fn working(&self) -> usize {
        self.count_machines(RemoteNode::accepts_shards)
    }

    /// Interprets a node ID from a stripe record. Returns the ID unchanged if it names a remote node. Returns
    /// `None` if it stands for the leader's own storage or marks a missing shard.
    pub(crate) fn remote_id(&self, node: NodeId) -> Option<NodeId> {
        (node != NodeId::NONE && (node != NodeId::FIRST || self.first_id_is_remote)).then_some(node)
    }

    /// Whether the leader shares its storage with another node on the same machine. That is the case if the
    /// leader's directory is inside that node's data directory. The other node then stores all of this
    /// machine's shards.
    pub(crate) const fn is_colocated(&self) -> bool {
        self.is_colocated
    }

    /// The number of machines that are meant to hold shards, whether they are reachable or not.
    pub(crate) fn members(&self) -> usize {
        let own = usize::from(!self.is_colocated);
        own + self.count_machines(|node| !node.is_drained())
    }

    /// Schedules a reconciliation of the node's shards with the metadata.
    pub(crate) fn request_reconcile(&self, node: NodeId) {
        if let Ok(node) = self.find(node) {
            node.reconcile_requested.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a read should wait for the given node. This is always true for a reachable node.
    ///
    /// Reads also wait for an unreachable node, because it may just be restarting. They stop waiting once the
    /// leader declares the node's shards missing. For data of the `scratch` storage class, reads wait at most
    /// `SCRATCH_GRACE`.
    pub(crate) fn is_awaited(&self, node: NodeId, class: Class) -> bool {
        self.find(node).is_ok_and(|node| {
            let may_return = class != Class::Scratch || lock(&node.last_response).elapsed() < SCRATCH_GRACE;
            node.is_reachable() || may_return && !node.is_out.load(Ordering::Relaxed)
        })
    }

    /// Whether new shards must go only to other nodes, and not to the leader's own tiers.
    pub(crate) fn remote_only(&self) -> bool {
        self.is_colocated && self.working() > 0
    }

    /// The number of machines across which stripes are spread, including the leader if it stores shards.
    pub(crate) fn spread_width(&self) -> usize {
        self.count_machines(|_| true) + if self.is_colocated { 0 } else { 1 }
    }

    /// Returns the nodes that are being drained.
    pub(crate) fn drained(&self) -> Vec<NodeId> {
        self.all.iter().filter(|node| node.is_drained()).map(|node| node.client.node()).collect()
    }

    /// Returns the nodes that could store a shard, grouped by machine, best first. `None` stands for the local node.
    ///
    /// Machines that hold the fewest shards of the same stripe come first. The next criterion is the number of
    /// those shards in the machine's rack. Remaining ties are broken round-robin, starting at a position derived
    /// from the stripe id and the shard number.
    pub(crate) fn placement_order(
        &self,
        (stripe, index): ShardName,
        siblings: &[ShardLocation],
    ) -> Vec<Vec<Option<NodeId>>> {
        let others = self.all.iter().filter(|node| node.accepts_shards());
        let others = others.map(|node| (Some(node.client.node()), node.rack()));
        let local = (!self.remote_only()).then(|| (None, self.rack.clone()));
        let machine_of = |node: Option<NodeId>| node.map(|node| self.machines.of(node));
        let (mut machines, mut groups) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        for (node, rack) in local.into_iter().chain(others) {
            let group = groups.entry(machine_of(node)).or_default();
            if group.is_empty() {
                machines.push((machine_of(node), rack));
            }
            group.push(node);
        }
        let (turn, count) = ((stripe.0 as usize).wrapping_add(usize::from(index)), machines.len().max(1));
        machines.rotate_left(turn % count);
        for group in groups.values_mut() {
            let first = turn / count % group.len();
            group.rotate_left(first);
        }
        let have: Vec<_> =
            siblings.iter().map(|location| machine_of(location.as_remote().map(|(node, _)| node))).collect();
        rank_nodes(machines, &have).iter().filter_map(|machine| groups.remove(machine)).collect()
    }

    /// Chooses the node for each of a new stripe's shards, and also returns the number of available machines.
    pub(crate) fn place_stripe(&self, id: StripeId, shards: usize) -> (Vec<Option<NodeId>>, usize) {
        let machines = self.placement_order((id, 0), &[]);
        let turns = machines.iter().cycle().take(shards).enumerate();
        (turns.map(|(index, nodes)| nodes[index / machines.len() % nodes.len()]).collect(), machines.len())
    }

    /// Sends a shard to a node without waiting for the acknowledgement.
    pub(crate) fn put(
        &self,
        node: NodeId,
        name: ShardName,
        policy: Policy,
        parts: &[&[u8]],
    ) -> Result<PendingShardWrite<'_>> {
        let node = self.find_reachable(node)?;
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        node.sent.fetch_add(bytes as u64, Ordering::Relaxed);
        let request = node.client.put(name, (policy.class, policy.pin), parts, PUT_TIMEOUT)?;
        Ok(PendingShardWrite { node, request, name, sent: Instant::now() })
    }

    /// Has the nodes move their shards of `ids` to the given tier, if any. Returns the bytes that each stripe then
    /// occupies in each tier. Nodes that are unreachable or stalled, or that run release 0.1.0, are left out.
    pub(super) fn move_to_tier(&self, ids: &[StripeId], to: Option<TierMove>) -> Result<Vec<TierBytes>> {
        let nodes =
            self.all.iter().filter(|node| !ids.is_empty() && node.is_reachable() && !node.is_disk_stalled());
        let requests: Vec<_> =
            nodes.map(|node| (node, node.client.move_to_tier(ids.to_vec(), to, MOVE_TIMEOUT))).collect();
        let mut sums = vec![TierBytes::default(); ids.len()];
        for (node, request) in requests {
            let request = request?;
            let found =
                match node.await_response(&request, || MOVE_TIMEOUT).and_then(|()| request.tier_bytes()) {
                    Err(e) if e.kind() == Kind::Invalid => continue,
                    found => found?,
                };
            for (sum, bytes) in sums.iter_mut().zip(found) {
                *sum = TierBytes { memory: sum.memory + bytes.memory, disk: sum.disk + bytes.disk };
            }
        }
        Ok(sums)
    }

    /// Accounts for a shard that a mount has sent directly to `node`.
    pub(crate) fn record_sent(&self, node: NodeId, bytes: u64) {
        if let Ok(node) = self.find(node) {
            node.sent.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Whether a remote shard is presumed to exist. This stays true during a short outage of the shard's
    /// node. It becomes false once the node has been unreachable for so long that its shards must be rebuilt.
    pub(crate) fn holds(&self, location: &ShardLocation) -> bool {
        let node = location.as_remote().and_then(|(node, _)| self.find(node).ok());
        node.is_some_and(|node| !node.is_out.load(Ordering::Relaxed))
    }

    /// Reads part of a shard from another node into `out`. `at` is the offset within the shard.
    pub(crate) fn read(&self, location: &ShardLocation, at: u64, out: &mut [u8]) -> Result<()> {
        let Some((node, name)) = location.as_remote() else {
            return Err(Error::new(Kind::Invalid, "read: the shard is local, not on another node"));
        };
        let node = self.find_reachable(node)?;
        let begun = Instant::now();
        let request = node.client.read(name, at, out.len(), SLOW_MAX)?;
        let read = node.await_response(&request, || node.read_timeout()).and_then(|()| request.bytes(out));
        // Update the moving average with a weight of 1/8. Concurrent reads may lose a sample, which is
        // harmless.
        let (average, now) =
            (node.read_latency_micros.load(Ordering::Relaxed), begun.elapsed().as_micros() as u64);
        node.read_latency_micros.store(average - average / 8 + now / 8, Ordering::Relaxed);
        read
    }

    /// Frees the given shards on other nodes, and ignores any local shards in the list. If a node is
    /// unreachable, its shards are freed after it comes back, when the leader compares them with the
    /// metadata.
    pub(crate) fn free(&self, locations: &[ShardLocation]) {
        let mut shards: BTreeMap<NodeId, Vec<ShardName>> = BTreeMap::new();
        for (node, name) in locations.iter().filter_map(ShardLocation::as_remote) {
            shards.entry(node).or_default().push(name);
        }
        for (node, shards) in shards {
            let Ok(node) = self.find_reachable(node) else { continue };
            let limit = if node.is_straggler() { CHECK_INTERVAL } else { SHORT_TIMEOUT };
            if let Err(e) = node.client.free(&shards, limit) {
                kos_types::log!("fabricd: {e}; the node will free {} shards when it is back", shards.len());
                node.reconcile_requested.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Keeps old removal requests that are still in transit from deleting these shards. After this call, the
    /// shards' nodes reject any removal request that was sent before it.
    ///
    /// An old request may already have arrived and deleted a shard. The caller must therefore sync the shards
    /// afterward, which confirms that they still exist.
    pub(super) fn fence(&self, locations: &[ShardLocation]) -> Result<()> {
        let nodes: BTreeSet<_> =
            locations.iter().filter_map(|location| Some(location.as_remote()?.0)).collect();
        nodes.into_iter().try_for_each(|node| self.find_reachable(node)?.client.fence(PUT_TIMEOUT))
    }

    /// Makes remote shards durable. It takes two callbacks:
    /// - `meanwhile` is other work to run while the nodes are syncing.
    /// - `can_lack` receives the shards that are not confirmed yet. It returns true if the caller can proceed
    ///   without them. The sync then gives up on slow nodes early.
    ///
    /// Returns the result of `meanwhile`, the shards that may not be durable, and the error for one of those
    /// shards.
    pub(crate) fn sync<T>(
        &self,
        shards: BTreeMap<NodeId, Vec<ShardName>>,
        meanwhile: impl FnOnce() -> T,
        can_lack: impl Fn(&T, &BTreeSet<ShardName>) -> bool,
    ) -> (T, BTreeSet<ShardName>, Option<Error>) {
        let (mut waiting, mut missing, mut error) = (Vec::new(), BTreeSet::new(), None);
        for (node, shards) in shards {
            match self
                .find_reachable(node)
                .and_then(|node| Ok((node, node.client.sync(shards.clone(), SYNC_TIMEOUT)?)))
            {
                Ok((node, request)) => waiting.push((node, request, shards)),
                Err(e) => {
                    missing.extend(shards);
                    error = Some(e);
                }
            }
        }
        let done = meanwhile();
        let (begun, mut stragglers) = (Instant::now(), Stragglers::default());
        while let Some((_, first, _)) = waiting.first() {
            if !first.wait(CHECK_INTERVAL) {
                let lacking = waiting.iter().flat_map(|(.., shards)| shards).chain(&missing);
                stragglers.update(begun.elapsed(), can_lack(&done, &lacking.copied().collect()));
            }
            let is_over = |(node, request, _): &mut (&RemoteNode, PendingShardResponse<'_>, _)| {
                request.wait(Duration::ZERO)
                    || !node.is_reachable()
                    || !stragglers.is_awaited(node.is_straggler())
            };
            for (node, request, shards) in waiting.extract_if(.., is_over) {
                match node.await_response(&request, || Duration::ZERO).and_then(|()| request.shards()) {
                    Ok(gone) if gone.is_empty() => {}
                    Ok(gone) => {
                        missing.extend(gone);
                        error = Some(Error::new(Kind::Io, "sync: a node has lost shards"));
                    }
                    Err(e) => {
                        if stragglers.have_stalled() {
                            *lock(&node.straggled_at) = Some(Instant::now());
                        }
                        missing.extend(shards);
                        error = Some(e);
                    }
                }
            }
        }
        (done, missing, error)
    }

    /// Converts a node ID to a `Destination`, the type that says where a new shard is placed.
    pub(crate) const fn destination(node: NodeId) -> Destination {
        (TierId::Nodes, node.0 as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placement_minimizes_shards_per_rack() {
        let node = |id: u16, rack: Option<&str>| ((id > 1).then_some(NodeId(id)), rack.map(Arc::from));
        let racks = ["a", "a", "a", "b", "b", "b", "c", "c", "c"].map(Some);
        let nodes: Vec<_> = (1..).zip(racks).map(|(id, rack)| node(id, rack)).collect();
        for first in 0..nodes.len() {
            let mut nodes = nodes.clone();
            nodes.rotate_left(first);
            let chosen = rank_nodes(nodes.clone(), &[]);
            for rack in ["a", "b", "c"] {
                let is_in = |id: &Option<NodeId>| nodes.contains(&(*id, Some(Arc::from(rack))));
                assert_eq!(chosen[..6].iter().filter(|id| is_in(id)).count(), 2, "{rack} of {chosen:?}");
            }
            // When one shard is lost, its replacement goes to a node that holds no other shard of the stripe.
            let rest = &chosen[1..6];
            assert!(!rest.contains(&rank_nodes(nodes, rest)[0]));
        }
        let alone = [node(2, None), node(3, Some("a")), node(4, None), node(5, Some("a"))];
        let ids = |ids: [u16; 4]| ids.map(|id| Some(NodeId(id))).to_vec();
        assert_eq!(rank_nodes(alone.to_vec(), &[]), ids([2, 3, 4, 5]), "each has its own domain");
        assert_eq!(rank_nodes(alone.to_vec(), &[Some(NodeId(3))]), ids([2, 4, 5, 3]));
    }
}
