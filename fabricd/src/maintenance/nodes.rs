//! The leader's health monitoring of the nodes that store shards. When a node returns, its shards are
//! reconciled with the metadata. When a node stays unreachable, its shards are queued for rebuilding on other
//! nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_core::record;
use kos_rpc::ShardName;
use kos_types::Result;

use crate::committer::NodeState;
use crate::storage::nodes::{News, OtherNode};
use crate::storage::shards;
use crate::sync::thread::{Stop, Worker};

/// Interval between status requests to a node.
const PERIOD: Duration = Duration::from_millis(500);
/// How long a new leader may take to load the list of drained nodes. Until then every node looks undrained.
const DRAINS_LOADED: Duration = Duration::from_secs(3);

/// Interval between routine reconciliations of a node's shards. They free orphans, such as a shard that a
/// mount delivered after the leader had abandoned the write.
const COMPARED_AGAIN: Duration = Duration::from_hours(24);

/// Limits the cost of scanning for stripes that reference a draining node: the pause after a scan is this
/// many times the scan's duration.
const SEARCH_PAUSE_TIMES: u32 = 10;

/// Starts one monitor per remote node. `port` is where the leader accepts connections from other machines.
pub(crate) fn start(node: &Arc<NodeState>, port: Option<u16>) -> Result<Vec<Worker>> {
    let watch = |nth: usize| {
        let node = Arc::clone(node);
        Worker::start("node-watch", move |stop| {
            let mut watch = Watch::new(&node, nth);
            // Run the first round without a delay, so that the node learns about the new leader immediately.
            let mut pause = Duration::ZERO;
            while stop.sleep(std::mem::replace(&mut pause, PERIOD)) {
                watch.look();
                if let Some(port) = port {
                    watch.lead(port);
                }
                watch.compare(stop);
                watch.judge(stop);
                watch.let_go();
            }
        })
    };
    (0..node.stripes.tiers().nodes.all().len()).map(watch).collect()
}

/// The leader's monitor of one remote node, with the work that is pending for that node.
struct Watch<'a> {
    state: &'a NodeState,
    node: &'a OtherNode,
    name: String,
    /// Whether the node was drained at the previous poll.
    was_drained: bool,
    /// An event has already reported that the node's disk is stalled.
    hung: bool,
    /// The node has received the leader's address.
    follows: bool,
    /// The node's list of shards must be reconciled with the metadata.
    compares: bool,
    compared_at: Instant,
    started: Instant,
    /// Shards on the node that the metadata does not reference but may still need. They are checked again in
    /// each round.
    undecided: Vec<ShardName>,
    /// The set of usable nodes has changed, so the redundancy of all stripes must be reassessed.
    judges: bool,
    /// The node has become unreachable, and its stripes are not yet counted as under-replicated.
    fell_silent: bool,
    /// The earliest time of the next scan for stripes that reference the draining node.
    search_at: Instant,
}

impl<'a> Watch<'a> {
    fn new(state: &'a NodeState, nth: usize) -> Self {
        let node = &state.stripes.tiers().nodes.all()[nth];
        Self {
            state,
            node,
            name: format!("node {} at {}", node.client.node().0, node.client.addr()),
            was_drained: false,
            hung: false,
            follows: false,
            // The node may have freed or lost shards before this leader started.
            compares: true,
            compared_at: Instant::now(),
            started: Instant::now(),
            undecided: Vec::new(),
            judges: false,
            fell_silent: false,
            search_at: Instant::now(),
        }
    }

    fn say(&self, what: &str) {
        self.state.events.add("node", &format!("{} {what}", self.name));
    }

    /// Polls the node's health, logs any change, and schedules the work that the change requires.
    fn look(&mut self) {
        self.compares |= self.node.take_has_more() || self.compared_at.elapsed() > COMPARED_AGAIN;
        let is_drained = self.node.is_drained();
        self.judges |= std::mem::replace(&mut self.was_drained, is_drained) != is_drained;
        let answered = self.node.answers();
        match self.node.look() {
            News::None => {}
            // A fully drained node is expected to disappear.
            News::Silent | News::Lost if self.node.may_go() => {}
            News::Back => {
                self.say("is reachable");
                (self.compares, self.judges, self.follows) = (true, true, false);
            }
            News::Silent => self.say("does not answer"),
            News::Lost => {
                self.say("is still unreachable: rebuilding its shards on other nodes where possible");
                self.judges = true;
            }
        }
        self.fell_silent |= answered && !self.node.answers();
        // The default erasure code depends on the number of nodes that take shards.
        self.state.policies.code_as(self.state.stripes.tiers().geometry_now());
        let hangs = self.node.hangs();
        if !std::mem::replace(&mut self.hung, hangs) && hangs {
            self.say("receives no new shards: its disk does not answer");
        }
    }

    /// Whether the node is reachable and this machine is certainly still the leader. A deposed leader must
    /// send no commands, because its successor's metadata may reference shards that it does not know.
    fn is_led(&self) -> bool {
        self.node.answers() && self.state.db.leads()
    }

    /// Notifies the node that this machine is the leader and listens on `port`, unless the node already
    /// knows.
    fn lead(&mut self, port: u16) {
        if !self.follows && self.is_led() {
            self.follows = self.node.client.lead(port, PERIOD * 4).is_ok();
        }
    }

    /// Reconciles the node's shards with the metadata if necessary: frees unreferenced shards and records
    /// missing ones.
    fn compare(&mut self, stop: &Stop) {
        if !self.compares && self.undecided.is_empty() || !self.is_led() {
            return;
        }
        let (state, node) = (self.state, self.node);
        let go_on = || !stop.is_set() && node.answers();
        let compared = if self.compares {
            state.stripes.compare(node, state.ids.newest(), state, go_on)
        } else {
            state.stripes.decide(node, &self.undecided, state)
        };
        match compared {
            Ok(compared) => {
                if self.compares {
                    (self.compares, self.compared_at) = (!go_on(), Instant::now());
                }
                if compared.freed + compared.lacking > 0 {
                    self.say(&format!("freed {} shards and lacks {}", compared.freed, compared.lacking));
                }
                self.undecided = compared.undecided;
            }
            Err(e) => kos_types::log!("fabricd: {}: cannot check its shards: {e}; retrying", self.name),
        }
    }

    /// Reassesses stripes after the node's state has changed, which queues missing shards for rebuilding and
    /// badly placed shards for moving.
    fn judge(&mut self, stop: &Stop) {
        if self.judges || self.fell_silent {
            let (all, node) = (self.judges, self.node.client.node());
            let is_affected = |stripe: &record::Stripe| {
                all || (0..)
                    .take(stripe.policy.geometry.n())
                    .any(|index| stripe.placement.node(index) == node)
            };
            match self.state.stripes.rejudge_where(is_affected, || !stop.is_set()) {
                Ok(()) => {
                    (self.judges, self.fell_silent) = (false, false);
                    self.node.is_judged();
                }
                Err(e) => kos_types::log!("fabricd: cannot check the redundancy of stripes: {e}; retrying"),
            }
        }
        if !self.compares && !self.judges {
            self.node.is_known();
        }
    }

    /// Tracks the node's drain, and logs an event when it completes.
    fn let_go(&mut self) {
        // A drained machine keeps its replica and its vote until its shards have moved.
        if let Some(lead) = self.state.db.leadership()
            && (self.node.may_go() || !self.node.is_drained() && self.started.elapsed() > DRAINS_LOADED)
        {
            lead.set_drained(self.node.client.node(), self.node.may_go());
        }
        if self.was_drained && !self.judges {
            match self.check_drain() {
                Ok(true) if self.state.db.is_elected() => {
                    self.say("is empty; `kos status` shows when it can be removed")
                }
                Ok(true) => self.say("is drained and can be removed"),
                Ok(false) => {}
                Err(e) => kos_types::log!(
                    "fabricd: {}: cannot check whether it is drained: {e}; retrying",
                    self.name
                ),
            }
        }
    }

    /// Checks the progress of the node's drain. Returns true if the drain has just completed.
    fn check_drain(&mut self) -> Result<bool> {
        let was_complete = self.node.may_go();
        if self.node.answers() {
            self.node.look_for_shards()?;
        }
        let began = Instant::now();
        if self.node.seems_empty() && !self.node.may_go() && began >= self.search_at {
            let unreferenced =
                shards::without_any(&self.state.db, BTreeSet::from([self.node.client.node()]))?;
            self.search_at = Instant::now() + began.elapsed() * SEARCH_PAUSE_TIMES;
            if !unreferenced.is_empty() {
                self.node.set_unreferenced();
            }
        }
        Ok(!was_complete && self.node.may_go())
    }
}
