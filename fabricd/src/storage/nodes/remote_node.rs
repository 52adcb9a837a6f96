//! The leader's connection to one node that stores shards, and its view of that node's health.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kos_core::flapping::OutageHistory;
use kos_rpc::TierTraffic;
use kos_rpc::{
    ClusterTerm, Identity, MachinePart, MemberEntry, PeerAnnouncement, PendingShardResponse, ShardClient,
    ShardStatus, StripeRange, is_valid_rack,
};
use kos_types::{Error, Kind, NodeId, Result, StripeId, crash_guard, lock};

use super::state::{Liveness, NodeHealth, NodeHealthEvent};
use crate::clock;
use crate::status::{NodeOutage, ReplicaCondition};
use crate::storage::rebuild_delay::RebuildHold;

/// A node counts as stalled once one of its shard writes has been running for this long. A stalled node gets
/// no new shards.
///
/// The stuck write may have come directly from a mount. This threshold is low enough that the leader notices
/// the stall before the mount's write times out.
const STALL_THRESHOLD: Duration = Duration::from_secs(3);
/// The threshold for deciding that a node's stalled disk has recovered. The disk counts as recovered when no
/// pending shard write has been running for this long.
const STALL_CLEAR_THRESHOLD: Duration = Duration::from_millis(500);
/// A node's status is outdated after this time. Its failure detector normally polls it twice a second.
const POLL_AGE_MAX: Duration = Duration::from_secs(30);
/// A node with less free space than this can hold up writes.
const SCARCE_BYTES: u64 = 64 << 20;
/// How long a read of the metrics waits for a node's counters.
const TRAFFIC_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a node is treated as slow after it fails to answer a sync request in time. During this period,
/// syncs do not wait for the node if the other nodes hold enough shards.
const STRAGGLER_PERIOD: Duration = Duration::from_secs(10);
/// Timeout for small requests, such as status polls.
pub(super) const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often to check that a node is still reachable while waiting for its response.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for reading from a node, as a multiple of that node's average read latency. The result is
/// clamped to `SLOW_MIN..=SLOW_MAX`. After the timeout, the read uses other shards instead.
const SLOW_TIMES: u32 = 32;
const SLOW_MIN: Duration = Duration::from_millis(100);
pub(super) const SLOW_MAX: Duration = Duration::from_secs(2);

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
    health: Mutex<NodeHealth>,
    /// The ranges in which the node may be storing shards that should have been freed.
    reconcile_requests: Mutex<BTreeSet<StripeRange>>,
    /// When a sync last gave up waiting for the node.
    pub(super) straggled_at: Mutex<Option<Instant>>,
    /// Whether the node's metadata replica is lagging behind the leader.
    is_lagging: AtomicBool,
    /// When the node last responded to a status poll. Until its first response, this is the time at which the
    /// leader started.
    pub(super) last_response: Mutex<Instant>,
    outages: Mutex<OutageHistory>,
    /// Whether the node is known to have announced its current outage.
    pub(super) has_stopped: AtomicBool,
    /// How much longer the rebuild of the node's shards waits, as of the last poll.
    hold_left: Mutex<Duration>,
    outage: Mutex<Option<NodeOutage>>,
    transports: Mutex<Option<BTreeMap<String, String>>>,
    /// Set once the node has answered that it uses only TCP, which cannot change until it restarts.
    uses_only_tcp: AtomicBool,
    /// The moving average of the node's read latency, in microseconds.
    pub(super) read_latency_micros: AtomicU64,
    status: Mutex<ShardStatus>,
    /// The data directories that accept no shards, as the node last described them.
    failed_disks: Mutex<BTreeSet<String>>,
    /// The condition of the node's metadata replica, or `None` if the node's release does not report it.
    replica: Mutex<Option<ReplicaCondition>>,
    /// The number of the node's data directories, as of its last start or change of disks.
    disk_count: AtomicUsize,
    /// The node's counters at the last call of `poll_traffic`.
    traffic: Mutex<TierTraffic>,
    /// The host name of the node's machine. Empty until the node has reported it.
    host: Mutex<String>,
    /// The node's kosfs version and commit, if it has reported them.
    version: Mutex<Option<String>>,
    /// The node's rack. Nodes in the same rack may fail together.
    rack: Mutex<Rack>,
    has_told_rack: AtomicBool,
    /// The shard bytes sent to the node since its last status report.
    pub(super) sent: AtomicU64,
}

/// The name of a node's rack, if one is configured.
pub(super) type Rack = Option<Arc<str>>;

impl fmt::Display for RemoteNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} at {}", self.client.node().0, self.client.addr())
    }
}

impl RemoteNode {
    pub(super) fn new(
        member: &MemberEntry,
        identity: &Identity,
        leadership: Option<ClusterTerm>,
        cluster_ids: &[u64],
    ) -> Result<Self> {
        Ok(Self {
            client: ShardClient::new(NodeId(member.id), member.addr, identity)?.with_leader(leadership),
            device: member.state.as_ref().and_then(|state| kos_types::mounts::disk_of(state).ok()),
            is_local: member.state.is_some(),
            cluster_ids: cluster_ids.to_vec(),
            is_rival: AtomicBool::new(false),
            health: Mutex::default(),
            reconcile_requests: Mutex::default(),
            straggled_at: Mutex::default(),
            is_lagging: AtomicBool::new(false),
            last_response: Mutex::new(Instant::now()),
            outages: Mutex::default(),
            has_stopped: AtomicBool::new(false),
            hold_left: Mutex::default(),
            outage: Mutex::default(),
            transports: Mutex::default(),
            uses_only_tcp: AtomicBool::new(false),
            read_latency_micros: AtomicU64::new(0),
            status: Mutex::default(),
            failed_disks: Mutex::default(),
            replica: Mutex::default(),
            disk_count: AtomicUsize::new(0),
            traffic: Mutex::default(),
            host: Mutex::default(),
            version: Mutex::default(),
            rack: Mutex::default(),
            has_told_rack: AtomicBool::new(false),
            sent: AtomicU64::new(0),
        })
    }

    /// Returns a copy of the node's current health.
    pub(crate) fn health(&self) -> NodeHealth {
        *lock(&self.health)
    }

    pub(crate) fn is_reachable(&self) -> bool {
        lock(&self.health).liveness() == Liveness::Up
    }

    /// Whether the node has been unreachable for so long that its shards count as missing.
    pub(super) fn is_out(&self) -> bool {
        matches!(lock(&self.health).liveness(), Liveness::Out | Liveness::WrittenOff)
    }

    /// Whether the leader has given up on this unreachable node.
    pub(crate) fn is_written_off(&self) -> bool {
        lock(&self.health).liveness() == Liveness::WrittenOff
    }

    pub(super) fn write_off(&self) {
        lock(&self.health).write_off();
    }

    pub(super) fn mark_write_stuck(&self) {
        lock(&self.health).on_stuck_write();
    }

    /// Closes the connections to this node, so that no request keeps waiting for it. Called when the node has
    /// left the cluster or has a new address.
    pub(super) fn disconnect(&self) {
        lock(&self.health).on_silence();
        self.client.close_connections();
    }

    pub(super) fn request_reconcile(&self, id: StripeId) {
        lock(&self.reconcile_requests).insert(StripeRange::of(id));
    }

    pub(crate) fn take_reconcile_requests(&self) -> BTreeSet<StripeRange> {
        std::mem::take(&mut lock(&self.reconcile_requests))
    }

    /// Returns how long an unreachable node counts as absent. If its link flaps, that includes its recent outages.
    pub(crate) fn absence(&self) -> Option<Duration> {
        let silence = self.silence()?;
        Some(lock(&self.outages).absence(clock::monotonic(), silence))
    }

    /// Records a response to a poll. A node that has restarted begins a new history.
    fn record_response(&self, status: ShardStatus) {
        if lock(&self.status).incarnation != status.incarnation {
            *lock(&self.outages) = OutageHistory::default();
        } else if let Some(silence) = self.silence() {
            lock(&self.outages).record_return(clock::monotonic(), silence);
        }
        *lock(&self.last_response) = Instant::now();
    }

    /// Returns the time since the last response of a node that is unreachable.
    fn silence(&self) -> Option<Duration> {
        (!self.is_reachable()).then(|| lock(&self.last_response).elapsed())
    }

    /// Makes the shards of an unreachable node count as missing. Returns the hold if that is news.
    pub(crate) fn mark_out(&self, (hold, left): (RebuildHold, Duration)) -> Option<RebuildHold> {
        *lock(&self.hold_left) = left;
        lock(&self.health).on_overdue(hold).then_some(hold)
    }

    /// Says which of the node's missing shards are not rebuilt yet, and for how much longer.
    pub(crate) fn rebuild_hold(&self) -> (RebuildHold, Duration) {
        (self.health().hold().unwrap_or_default(), *lock(&self.hold_left))
    }

    /// Starts draining the node, or cancels the drain if `drains` is false.
    pub(crate) fn drain(&self, drains: bool) {
        lock(&self.health).drain(drains);
    }

    pub(crate) fn is_drained(&self) -> bool {
        lock(&self.health).is_drained()
    }

    /// Whether the node's drain is complete, so that it can be removed without losing any shard.
    pub(crate) fn is_removable(&self) -> bool {
        lock(&self.health).is_removable()
    }

    /// Whether the node appears to store no shards. This is true in two cases:
    /// - The node has reported that it is empty.
    /// - The leader has given up on the node after a long outage.
    ///
    /// This does not prove that the node can be removed. A node's report omits shards on a hung or unmounted
    /// disk.
    pub(crate) fn seems_empty(&self) -> bool {
        lock(&self.health).seems_empty()
    }

    /// Records that the metadata no longer references any shard on this node.
    pub(crate) fn set_unreferenced(&self, before: NodeHealth) {
        lock(&self.health).on_unreferenced(before);
    }

    /// Asks a node that is being drained whether it still has shards, and records the answer.
    pub(crate) fn check_empty(&self, before: NodeHealth) -> Result<()> {
        let is_empty = self.client.list(None, 1, SHORT_TIMEOUT)?.is_empty();
        lock(&self.health).on_listing(before, is_empty);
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
        lock(&self.health).accepts_shards()
    }

    /// Whether the node's disk is stalled, although the node itself responds.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        lock(&self.health).is_disk_stalled()
    }

    /// Returns the node's last reported status, with its free space reduced by the bytes sent since then.
    pub(crate) fn status(&self) -> ShardStatus {
        let status = *lock(&self.status);
        ShardStatus { bytes_free: self.part_of_free_space(1), ..status }
    }

    /// Returns the free space of a node that shares its disk among `parts` nodes.
    pub(super) fn part_of_free_space(&self, parts: u64) -> u64 {
        (lock(&self.status).bytes_free / parts).saturating_sub(self.sent.load(Ordering::Relaxed))
    }

    /// Asks a nearly full node for its free space without waiting for the next poll, because a write may be waiting for
    /// the space that was just freed there.
    pub(super) fn refresh_scarce_space(&self, limit: Duration) {
        if self.status().bytes_free < SCARCE_BYTES
            && let Ok(ShardStatus { bytes_free, .. }) = self.client.status(limit)
        {
            // The next poll resets the count of sent bytes.
            lock(&self.status).bytes_free = bytes_free;
        }
    }

    /// Returns the node's traffic since the previous call. If the node does not answer, a later call returns it.
    pub(crate) fn poll_traffic(&self) -> TierTraffic {
        let mut known = lock(&self.traffic);
        let Some(Ok(now)) = self.is_reachable().then(|| self.client.traffic(TRAFFIC_TIMEOUT)) else {
            return TierTraffic::default();
        };
        let before = std::mem::replace(&mut *known, now);
        // A counter decreases when the node restarts.
        let growth = |of: fn(TierTraffic) -> u64| of(now).checked_sub(of(before)).unwrap_or_else(|| of(now));
        TierTraffic {
            spilled: growth(|traffic| traffic.spilled),
            read_from_disk: growth(|traffic| traffic.read_from_disk),
            read_from_memory: growth(|traffic| traffic.read_from_memory),
        }
    }

    /// Returns the bytes that the node had spilled at the last call of `poll_traffic`.
    pub(crate) fn spilled_bytes(&self) -> u64 {
        lock(&self.traffic).spilled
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

    /// Polls the node's status and disk, and returns how its health has changed. Calls must not overlap.
    pub(crate) fn poll(&self) -> NodeHealthEvent {
        match self.poll_status(SHORT_TIMEOUT) {
            NodeHealthEvent::None if self.is_reachable() => self.poll_disk(),
            event => event,
        }
    }

    /// Finds a restart that was too quick for the polls. A node that does not answer at once is left to them.
    pub(crate) fn check_for_restart(&self) {
        if self.is_reachable()
            && let Ok(status) = self.client.status(TRAFFIC_TIMEOUT)
        {
            self.note_restart(status);
        }
    }

    fn note_restart(&self, status: ShardStatus) {
        let has_restarted = lock(&self.status).incarnation != status.incarnation;
        let mut health = lock(&self.health);
        if has_restarted && health.liveness() == Liveness::Up {
            health.on_return();
        }
    }

    fn poll_disk(&self) -> NodeHealthEvent {
        let was_stalled = self.is_disk_stalled();
        let oldest_write_age = match self.client.oldest_write_age(SHORT_TIMEOUT) {
            Ok(age) => age,
            Err(e) if e.kind() == Kind::TimedOut => return self.mark_unreachable(&e),
            // Another error is no sign of a stalled disk.
            Err(_) => Duration::ZERO,
        };
        if oldest_write_age >= STALL_THRESHOLD {
            self.mark_write_stuck();
        } else if was_stalled && oldest_write_age < STALL_CLEAR_THRESHOLD {
            return lock(&self.health).on_disk_recovery();
        }
        NodeHealthEvent::None
    }

    /// Records a failed poll, and aborts the requests that are waiting for the node.
    fn mark_unreachable(&self, cause: &Error) -> NodeHealthEvent {
        self.record_outage(cause);
        let event = lock(&self.health).on_silence();
        self.client.close_connections();
        event
    }

    pub(super) fn poll_status(&self, limit: Duration) -> NodeHealthEvent {
        let sent = self.sent.load(Ordering::Relaxed);
        match self.client.status(limit).and_then(|status| self.admit(status)) {
            Ok(status) => {
                self.record_response(status);
                *lock(&self.outage) = None;
                self.has_stopped.store(false, Ordering::Relaxed);
                self.sent.fetch_sub(sent, Ordering::Relaxed);
                self.note_restart(status);
                let before = std::mem::replace(&mut *lock(&self.status), status);
                let is_known = self.is_reachable() && before.incarnation == status.incarnation;
                if !is_known || !self.uses_only_tcp.load(Ordering::Relaxed) {
                    self.poll_transports();
                }
                self.poll_failed_disks(
                    status.failed_dirs,
                    is_known && before.failed_dirs == status.failed_dirs,
                );
                if !is_known || !self.has_told_rack.load(Ordering::Relaxed) {
                    self.poll_rack();
                }
                if !is_known || lock(&self.replica).is_some() {
                    self.poll_replica(limit);
                }
                if is_known {
                    return NodeHealthEvent::None;
                }
                // After an error, the previous host name stays in use.
                if let Ok(host) = self.client.hostname(SHORT_TIMEOUT) {
                    *lock(&self.host) = host;
                }
                // Only the leader's machine can be the last one of its cluster.
                if self.is_local
                    && let Ok(disks) = self.client.describe(MachinePart::Disks, SHORT_TIMEOUT)
                {
                    self.disk_count.store(crate::machine::count_disks(&disks), Ordering::Relaxed);
                }
                // If this node crashed as the leader, its clients are about to send the same request here.
                if let Ok(crashes) = self.client.describe(MachinePart::Crashes, SHORT_TIMEOUT) {
                    crash_guard::learn(serde_json::from_str::<Vec<_>>(&crashes).unwrap_or_default());
                }
                lock(&self.health).on_return()
            }
            Err(e) => self.mark_unreachable(&e),
        }
    }

    /// After an error, the previous rack stays in use, and the next poll asks again.
    fn poll_rack(&self) {
        let told = self.client.describe(MachinePart::Rack, SHORT_TIMEOUT);
        self.has_told_rack.store(told.is_ok(), Ordering::Relaxed);
        if let Ok(rack) = told {
            *lock(&self.rack) = Some(rack).filter(|rack| is_valid_rack(rack)).map(Arc::from);
        }
    }

    fn poll_replica(&self, limit: Duration) {
        let answer = self.client.describe(MachinePart::Replica, limit);
        let mut known = lock(&self.replica);
        *known = match answer {
            // The next poll asks again.
            Err(e) if e.kind() == Kind::TimedOut => Some(known.unwrap_or_default()),
            answer => answer.ok().and_then(|text| serde_json::from_str(&text).ok()),
        };
    }

    /// Returns what a reachable node has last reported about its metadata replica.
    pub(crate) fn replica_condition(&self) -> ReplicaCondition {
        let reported = *lock(&self.replica);
        reported.filter(|_| self.is_reachable()).unwrap_or_default()
    }

    /// Asks the node which of its disks have failed, unless the last answer still holds.
    fn poll_failed_disks(&self, failed_dirs: u32, is_unchanged: bool) {
        if failed_dirs == 0 || !is_unchanged {
            lock(&self.failed_disks).clear();
        }
        // After an error, the next poll asks again.
        if failed_dirs > 0
            && self.failed_disks().is_empty()
            && let Ok(text) = self.client.describe(MachinePart::Disks, SHORT_TIMEOUT)
        {
            *lock(&self.failed_disks) = crate::machine::failed_disks(&text);
        }
    }

    pub(super) fn disk_count(&self) -> usize {
        self.disk_count.load(Ordering::Relaxed)
    }

    pub(crate) fn failed_disks(&self) -> BTreeSet<String> {
        lock(&self.failed_disks).clone()
    }

    /// Whether the node counts as reachable although no poll has confirmed that recently.
    pub(crate) fn is_unpolled(&self) -> bool {
        self.is_reachable() && lock(&self.last_response).elapsed() > POLL_AGE_MAX
    }

    fn poll_transports(&self) {
        let answer = self.client.describe(MachinePart::Transports, SHORT_TIMEOUT);
        if answer.as_ref().is_err_and(|e| e.kind() == Kind::TimedOut) {
            // Keep the last report, and ask again at the next poll.
            return self.uses_only_tcp.store(false, Ordering::Relaxed);
        }
        let transports = answer.ok().and_then(|text| serde_json::from_str(&text).ok()?);
        self.uses_only_tcp.store(transports.is_none(), Ordering::Relaxed);
        *lock(&self.transports) = transports;
    }

    /// Fails if a node that has just returned is too old, or belongs to a separately recovered cluster. Both
    /// clusters may allocate the same stripe IDs, so they would overwrite each other's shards.
    fn admit(&self, status: ShardStatus) -> Result<ShardStatus> {
        if self.is_reachable() && lock(&self.status).incarnation == status.incarnation {
            return Ok(status);
        }
        *lock(&self.version) = match self.client.version(SHORT_TIMEOUT) {
            Err(e) if e.kind() == Kind::Unsupported => return Err(e),
            version => version.ok(),
        };
        if self.cluster_ids.len() < 2 {
            return Ok(status);
        }
        let is_rival = match self.client.exchange_peers(PeerAnnouncement::default(), SHORT_TIMEOUT) {
            // The node has not joined any cluster yet, so it cannot belong to a conflicting one.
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

    pub(crate) fn transports(&self) -> Option<BTreeMap<String, String>> {
        lock(&self.transports).clone()
    }

    /// Records that the leader has finished comparing the node's shards with the metadata. This comparison is
    /// needed each time the node comes back from an outage.
    pub(crate) fn mark_listed(&self, before: NodeHealth) {
        lock(&self.health).on_listed(before);
    }

    /// Gives up on this node if it has been unreachable for too long (see `Liveness::Out`). Nothing waits
    /// for the node after that.
    ///
    /// When the node's health changes, the leader first rechecks the redundancy of all stripes, and then
    /// calls this.
    pub(crate) fn mark_reassessed(&self, before: NodeHealth) {
        lock(&self.health).on_reassessed(before);
    }

    /// Waits until the node's response starts to arrive. The `limit` callback returns the current timeout.
    /// Fails with `TimedOut` if that timeout expires or the node becomes unreachable. The second check covers a request
    /// that connected just after `mark_unreachable` had aborted the others.
    pub(super) fn await_response(
        &self,
        request: &PendingShardResponse,
        limit: impl Fn() -> Duration,
    ) -> Result<()> {
        let begun = Instant::now();
        while !request.wait(CHECK_INTERVAL.min(limit())) {
            if !self.is_reachable() || begun.elapsed() >= limit() {
                return Err(Error::new(Kind::TimedOut, format!("node {}: no answer", self.client.node().0)));
            }
        }
        Ok(())
    }

    /// Whether the node's disk is stalled or has recently delayed a sync.
    pub(crate) fn is_straggler(&self) -> bool {
        self.is_disk_stalled()
            || lock(&self.straggled_at).is_some_and(|since| since.elapsed() < STRAGGLER_PERIOD)
    }

    /// Returns how long a read from this node may take before it falls back to other shards.
    pub(super) fn read_timeout(&self) -> Duration {
        (Duration::from_micros(self.read_latency_micros.load(Ordering::Relaxed)) * SLOW_TIMES)
            .clamp(SLOW_MIN, SLOW_MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::thread;

    use kos_rpc::CertificateAuthority;

    use super::*;

    /// Returns a node that accepts connections, but never answers.
    fn silent_node() -> (RemoteNode, TcpListener) {
        let dir = tempfile::tempdir().expect("a directory");
        let authority = CertificateAuthority::open_or_create(dir.path()).expect("an authority");
        authority.issue_credentials(NodeId::FIRST, dir.path()).expect("credentials");
        let identity = Identity::load(dir.path()).expect("an identity");
        let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
        let member = MemberEntry { id: 2, addr: silent.local_addr().expect("an address"), state: None };
        let node = RemoteNode::new(&member, &identity, None, &[]).expect("a node");
        (node, silent)
    }

    #[test]
    fn absence_continues_after_a_return_unless_the_node_has_restarted() {
        let (node, _listener) = silent_node();
        let outage = Duration::from_secs(20);
        let status = ShardStatus::default();
        let restarted = ShardStatus { incarnation: status.incarnation + 1, ..status };
        for (returns_with, outages) in [(status, 1), (status, 2), (restarted, 3), (status, 1)] {
            *lock(&node.last_response) = Instant::now() - outage;
            assert_eq!(node.absence().map(|absence| absence.as_secs() / outage.as_secs()), Some(outages));
            node.record_response(returns_with);
        }
    }

    #[test]
    fn unanswered_disk_query_ends_the_requests_to_the_node() {
        let (node, silent) = silent_node();
        lock(&node.health).on_return();
        thread::scope(|scope| {
            let listing = scope.spawn(|| node.client.list(None, 1, Duration::from_mins(1)));
            let _connection = silent.accept().expect("the listing connects");
            assert_eq!(node.poll_disk(), NodeHealthEvent::Unreachable);
            let error = listing.join().expect("no panic").expect_err("the listing fails");
            assert!(error.step().contains("end of file"), "the listing was not aborted: {error}");
        });
        assert!(!node.accepts_shards() && node.outage().is_some());
    }
}
