//! Watches over the other nodes that keep shards: one that is back is asked what it still has, and what one had that is
//! away for long is written anew.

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

/// Between two questions to a node.
const PERIOD: Duration = Duration::from_millis(500);
/// How long a new leader may take to load the list of drained nodes. Until then every node looks undrained.
const DRAINS_LOADED: Duration = Duration::from_secs(3);

/// What a mount sent after it was given up is found, and freed, after so long.
const COMPARED_AGAIN: Duration = Duration::from_hours(24);

/// After a search for stripes that name a drained node, the next search waits this many times as long as that one took.
const SEARCH_PAUSE_TIMES: u32 = 10;

/// A worker for each node. At `port` the first one listens for other machines.
pub(crate) fn start(node: &Arc<NodeState>, port: Option<u16>) -> Result<Vec<Worker>> {
    let watch = |nth: usize| {
        let node = Arc::clone(node);
        Worker::start("node-watch", move |stop| {
            let mut watch = Watch::new(&node, nth);
            // Others learn at once who leads.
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

/// One of them, and what is still to be done about it.
struct Watch<'a> {
    state: &'a NodeState,
    node: &'a OtherNode,
    name: String,
    /// It looks after the first node as well, as one of them does.
    has_first: bool,
    /// This one, and the first node.
    were_drained: (bool, bool),
    /// That its disk hangs is said.
    hung: bool,
    /// It knows who leads.
    follows: bool,
    /// It is to say what it has.
    compares: bool,
    compared_at: Instant,
    started: Instant,
    /// Of what it has, shards that something may be about to name.
    undecided: Vec<ShardName>,
    /// Stripes are to be looked at, as there are other nodes than before.
    judges: bool,
    /// The node has become unreachable, and its stripes are not yet counted as under-replicated.
    fell_silent: bool,
    /// The earliest time of the next search for stripes that name the drained node.
    search_at: Instant,
}

impl<'a> Watch<'a> {
    fn new(state: &'a NodeState, nth: usize) -> Self {
        let node = &state.stripes.tiers().nodes.all()[nth];
        Self {
            state,
            node,
            name: format!("node {} at {}", node.client.node().0, node.client.addr()),
            has_first: nth == 0,
            were_drained: (false, false),
            hung: false,
            follows: false,
            // Nobody knows what it has freed or lost since it was last asked.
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

    /// See how it is, and what follows from that.
    fn look(&mut self) {
        self.compares |= self.node.take_has_more() || self.compared_at.elapsed() > COMPARED_AGAIN;
        let first = &self.state.stripes.tiers().nodes;
        let are_drained = (self.node.is_drained(), self.has_first && first.is_drained());
        self.judges |= std::mem::replace(&mut self.were_drained, are_drained) != are_drained;
        let answered = self.node.answers();
        match self.node.look() {
            News::None => {}
            // It was drained, and has gone.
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

    /// Whether it can be told what to do: where another machine may lead, its tables may name what these do not.
    fn is_led(&self) -> bool {
        self.node.answers() && self.state.db.leads()
    }

    /// Tell it who leads, and at which port.
    fn lead(&mut self, port: u16) {
        if !self.follows && self.is_led() {
            self.follows = self.node.client.lead(port, PERIOD * 4).is_ok();
        }
    }

    /// Have it free what nothing names, and see what it lacks.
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

    /// Have what is missing now written anew, and what lies badly moved.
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

    /// Say when one that is drained is empty.
    fn let_go(&mut self) {
        // A drained machine keeps its replica and its vote until its shards have moved.
        if let Some(lead) = self.state.db.leadership()
            && (self.node.may_go() || !self.node.is_drained() && self.started.elapsed() > DRAINS_LOADED)
        {
            lead.set_drained(self.node.client.node(), self.node.may_go());
        }
        if self.were_drained.0 && !self.judges {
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
