//! Acts on the changes in a node's health that `failure_detector` finds. When a node returns, its shards are
//! reconciled with the metadata. The monitor also tracks the node's drain.

use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use kos_rpc::StripeRange;
use kos_types::Result;

use super::failure_detector;
use crate::committer::NodeState;
use crate::storage::nodes::{NodeHealth, RemoteNode};
use crate::storage::reconcile::Reconciliation;
use crate::sync::thread::{Stop, Worker};

/// The timeout for sending the leader's address to a node.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a new leader may need after startup to load the list of drained nodes. Until the list is loaded,
/// a drained node wrongly appears to be in normal use.
const DRAIN_LIST_LOAD_TIME: Duration = Duration::from_secs(3);

/// Interval between routine comparisons of a node's shards with the metadata. The comparison frees orphaned
/// shards, such as a shard that a mount delivered after the leader had abandoned the write.
const RECONCILE_INTERVAL: Duration = Duration::from_hours(24);
/// The minimum pause between these comparisons while orphaned shards keep a drain from completing.
const DRAIN_RECONCILE_PAUSE: Duration = Duration::from_secs(5);

/// While a node drains, the leader repeatedly scans for stripes that still have shards on the node. To limit
/// the cost, the leader pauses after each scan. The pause lasts this many times as long as the scan took.
/// The same applies to a step of the cleanup of unreferenced shards that has achieved nothing.
const SEARCH_PAUSE_TIMES: u32 = 10;
const CLEANUP_PAUSE_MAX: Duration = Duration::from_secs(20);

/// Owns the failure detector and the monitor of one node. The fields are dropped in order: closing the channel wakes an
/// idle monitor, and the detector stops last, so that it can abort the monitor's request to a stalled node.
pub(super) struct MonitorThreads {
    _polled: Arc<mpsc::SyncSender<()>>,
    _monitor: Worker,
    _detector: Worker,
}

/// Starts the failure detector and the monitor of a remote node. `port` is where the leader accepts connections from
/// other machines.
pub(super) fn start(
    state: Arc<NodeState>,
    node: Arc<RemoteNode>,
    port: Option<u16>,
) -> Result<MonitorThreads> {
    let (polled, polls) = mpsc::sync_channel(1);
    let polled = Arc::new(polled);
    // Copy the health before the first poll, so that the monitor misses no change.
    let health = node.health();
    let detector = failure_detector::start(Arc::clone(&state), Arc::clone(&node), Arc::downgrade(&polled))?;
    let monitor = Worker::start("node-watch", move |stop| {
        let mut watch = NodeMonitor::new(&state, &node, health);
        while polls.recv().is_ok() && !stop.is_set() {
            watch.schedule_work();
            if let Some(port) = port {
                watch.announce_leader(port);
            }
            watch.reconcile(stop);
            watch.track_drain();
            watch.report_spilling();
        }
    })?;
    Ok(MonitorThreads { _polled: polled, _monitor: monitor, _detector: detector })
}

/// The leader's monitor of one remote node, with the work that is pending for that node.
struct NodeMonitor<'a> {
    state: &'a NodeState,
    node: &'a RemoteNode,
    /// The node's health at the start of the current round.
    health: NodeHealth,
    /// The node has received the leader's address.
    knows_leader: bool,
    /// The node's list of shards must be reconciled with the metadata.
    must_reconcile: bool,
    reconciled_at: Instant,
    started: Instant,
    /// The ranges in which this node may have unreferenced shards, and that the current cleanup has yet to examine.
    unexamined: BTreeSet<StripeRange>,
    /// The ranges with unreferenced shards that could not be freed yet. The next cleanup examines them again.
    undecided: BTreeSet<StripeRange>,
    /// The earliest time of the cleanup's next step.
    cleanup_at: Instant,
    /// The earliest time of the next scan for stripes that reference the draining node.
    search_at: Instant,
    /// The time of the last "spilling" event, and the bytes that the node had spilled by then.
    spill_event: Option<(Instant, u64)>,
}

impl<'a> NodeMonitor<'a> {
    fn new(state: &'a NodeState, node: &'a RemoteNode, health: NodeHealth) -> Self {
        Self {
            state,
            node,
            health,
            knows_leader: false,
            // Start by comparing the node's shards with the metadata. The node may have freed or lost shards
            // before this leader started.
            must_reconcile: true,
            reconciled_at: Instant::now(),
            started: Instant::now(),
            unexamined: BTreeSet::new(),
            undecided: BTreeSet::new(),
            cleanup_at: Instant::now(),
            search_at: Instant::now(),
            spill_event: None,
        }
    }

    fn log_event(&self, what: &str) {
        self.state.events.add("node", &format!("{} {what}", self.node));
    }

    /// Schedules the work that the changes since the previous round require.
    fn schedule_work(&mut self) {
        let before = std::mem::replace(&mut self.health, self.node.health());
        let has_returned = self.health.has_returned_since(before);
        self.knows_leader &= !has_returned;
        self.undecided.append(&mut self.node.take_reconcile_requests());
        if self.unexamined.is_empty() {
            self.unexamined.append(&mut self.undecided);
        }
        self.must_reconcile |= has_returned || self.reconciled_at.elapsed() > RECONCILE_INTERVAL;
    }

    fn report_spilling(&mut self) {
        let kos_rpc::ShardStatus { ram_used, ram_total, .. } = self.node.status();
        let is_due =
            self.spill_event.is_none_or(|(time, _)| time.elapsed() >= crate::local::spill::EVENT_INTERVAL);
        if !is_due || ram_used <= ram_total / 2 || !self.state.db.is_elected() {
            return;
        }
        self.state.stripes.collect_traffic(self.node);
        let spilled = self.node.spilled_bytes();
        if spilled > 0 && self.spill_event.is_none_or(|(_, reported)| reported != spilled) {
            self.spill_event = Some((Instant::now(), spilled));
            self.state
                .events
                .add("spilling", &format!("{} has moved its least recently used data to disk", self.node));
        }
    }

    /// Whether this machine may send commands to the node. The node must be reachable, and this machine must
    /// be certain that it is still the leader. A former leader has outdated metadata, so its commands could
    /// free shards that are still in use.
    fn may_command(&self) -> bool {
        self.node.is_reachable() && self.state.db.has_lease()
    }

    /// Notifies the node that this machine is the leader and listens on `port`, unless the node already
    /// knows.
    fn announce_leader(&mut self, port: u16) {
        if !self.knows_leader && self.may_command() {
            self.knows_leader = self.node.client.announce_leader(port, ANNOUNCE_TIMEOUT).is_ok();
        }
    }

    /// Reconciles the node's shards with the metadata if necessary: frees unreferenced shards and records
    /// missing ones.
    fn reconcile(&mut self, stop: &Stop) {
        let began = Instant::now();
        let is_cleanup_due = !self.unexamined.is_empty() && began >= self.cleanup_at;
        if !(self.must_reconcile || is_cleanup_due) || !self.may_command() {
            return;
        }
        let (state, node) = (self.state, self.node);
        let should_continue = || !stop.is_set() && node.is_reachable();
        let reconciliation = Reconciliation::new(&state.stripes, node, state);
        let outcome = if self.must_reconcile {
            self.unexamined.clear();
            reconciliation.compare_all(state.ids.newest(), should_continue)
        } else {
            reconciliation.clean_up_ranges(&mut self.unexamined)
        };
        match outcome {
            Ok(mut outcome) => {
                if self.must_reconcile {
                    (self.must_reconcile, self.reconciled_at) = (!should_continue(), Instant::now());
                } else if outcome.freed + outcome.adopted == 0 {
                    self.cleanup_at =
                        Instant::now() + (began.elapsed() * SEARCH_PAUSE_TIMES).min(CLEANUP_PAUSE_MAX);
                }
                if !self.must_reconcile {
                    node.mark_listed(self.health);
                }
                if outcome.freed + outcome.missing > 0 {
                    self.log_event(&format!("freed {} shards and lacks {}", outcome.freed, outcome.missing));
                }
                self.undecided.append(&mut outcome.undecided);
            }
            Err(e) => {
                // The ranges that were examined before the error may not be settled.
                self.must_reconcile = true;
                kos_types::log!("fabricd: {}: cannot check its shards: {e}; retrying", self.node);
            }
        }
    }

    /// Tracks the node's drain, and logs an event when it completes.
    fn track_drain(&mut self) {
        // Report the node's drain state to the replication layer. The node is reported as drained only after
        // all its shards have moved. Until then, its machine keeps its metadata replica and its Raft vote.
        if let Some(lead) = self.state.db.leadership()
            && (self.node.is_removable()
                || !self.node.is_drained() && self.started.elapsed() > DRAIN_LIST_LOAD_TIME)
        {
            lead.set_drained(self.node.client.node(), self.node.is_removable());
        }
        if self.health.is_drained() && self.state.stripes.pending_assessment().is_none() {
            match self.check_drain() {
                Ok(true) if self.state.db.is_elected() => {
                    self.log_event("is empty; `kos status` shows when it can be removed")
                }
                Ok(true) => self.log_event("is drained and can be removed"),
                Ok(false) => {}
                Err(e) => kos_types::log!(
                    "fabricd: {}: cannot check whether it is drained: {e}; retrying",
                    self.node
                ),
            }
        }
    }

    /// Checks the progress of the node's drain. Returns true if the drain has just completed.
    fn check_drain(&mut self) -> Result<bool> {
        let was_complete = self.node.is_removable();
        if self.node.is_reachable() {
            self.node.check_empty(self.health)?;
        }
        let began = Instant::now();
        let is_due = if self.node.seems_empty() { !self.node.is_removable() } else { self.is_drain_idle() };
        if is_due && began >= self.search_at {
            let unreferenced = crate::storage::remote_shards::unreferenced_nodes(
                &self.state.db,
                BTreeSet::from([self.node.client.node()]),
                |id| self.state.stripes.defects.is_harmless_loss(id),
            )?;
            self.search_at = Instant::now() + began.elapsed() * SEARCH_PAUSE_TIMES;
            match (unreferenced.contains(&self.node.client.node()), self.node.seems_empty()) {
                (true, true) => self.node.set_unreferenced(self.health),
                // Only orphaned shards are left, and only a reconciliation frees them.
                (true, false) => self.must_reconcile = true,
                (false, _) => {}
            }
        }
        Ok(!was_complete && self.node.is_removable())
    }

    /// Whether no queued repair and no recent or pending reconciliation can still remove shards from the node.
    fn is_drain_idle(&self) -> bool {
        let (_, queued_repairs) = self.state.stripes.defects.backlog();
        queued_repairs == 0
            && !self.must_reconcile
            && self.unexamined.is_empty()
            && self.undecided.is_empty()
            && self.reconciled_at.elapsed() >= DRAIN_RECONCILE_PAUSE
    }
}
