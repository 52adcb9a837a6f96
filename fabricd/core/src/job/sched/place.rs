//! Tracks the free resources of each node during a round, and chooses the best node for a task.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cmp::Reverse;

use kos_types::JobId;

use super::policy::Policy;
use super::reserve::Hold;
use super::resources::Amount;
use super::view::{Held, Item, NodeView, Request, State};

/// The strategy for choosing among the nodes on which a task fits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    /// Choose the least utilized node, to minimize interference between tasks.
    Spread,
    /// Choose the most utilized node, to keep whole nodes free for large tasks.
    Pack,
    /// Choose the node with the fewest free resources in absolute terms. This differs from `Pack` only if
    /// nodes differ in size.
    BestFit,
}

/// The fixed-point scale of the resource fractions that are summed into a node's score.
const SCALE: i64 = 1 << 20;

/// The free resources and affinity counts of all nodes, updated as a round places tasks.
#[derive(Debug)]
pub(super) struct Room<'a> {
    placement: Placement,
    now_ms: u64,
    nodes: &'a [NodeView],
    pub(super) free: Vec<Amount>,
    /// The nodes that have free cores, as `(score, node)` with the best first.
    ranked: BTreeSet<(i128, usize)>,
    largest: Amount,
    holds: Vec<Hold<'a>>,
    /// The number of tasks for each job name and node. Maintained only if some job has affinity or
    /// anti-affinity rules.
    beside: BTreeMap<(&'a str, usize), i32>,
    /// For each job name and node, the number of tasks on the node that refuse to share it with that job.
    shuns: BTreeMap<(&'a str, usize), i32>,
    watched: bool,
    /// The number of tasks for each job and node, for jobs that set `spread` or `scatter`.
    spread: BTreeMap<(JobId, usize), i32>,
}

impl<'a> Room<'a> {
    pub(super) fn new(policy: &'a Policy, now_ms: u64, items: &[Item<'a>], nodes: &'a [NodeView]) -> Self {
        let capacity = || nodes.iter().map(|node| node.capacity.amount());
        let largest = |at: usize| capacity().map(|amount| amount.0[at]).max().unwrap_or(0);
        let wishes = |item: &Item<'_>| {
            !item.request.wishes.together.is_empty() || !item.request.wishes.apart.is_empty()
        };
        let mut room = Self {
            placement: policy.placement,
            now_ms,
            nodes,
            free: capacity().collect(),
            ranked: BTreeSet::new(),
            largest: Amount([largest(0), largest(1), largest(2)]),
            holds: policy.reservations.iter().map(|of| Hold::new(of, nodes)).collect(),
            beside: BTreeMap::new(),
            shuns: BTreeMap::new(),
            watched: items.iter().any(wishes),
            spread: BTreeMap::new(),
        };
        room.ranked = (0..nodes.len()).map(|node| (room.score(node), node)).collect();
        for item in items {
            let need = item.request.need.amount();
            match item.state {
                State::Queued => {}
                State::Running { node, .. } => {
                    room.take(item.request, node, need);
                    room.settle(item.request, node, 1);
                }
                State::Frozen { node } => {
                    room.take(item.request, node, need - need.cpus());
                    room.settle(item.request, node, 1);
                }
            }
        }
        room
    }

    fn score(&self, node: usize) -> i128 {
        let whole = match self.placement {
            Placement::BestFit => self.largest,
            Placement::Spread | Placement::Pack => self.nodes[node].capacity.amount(),
        };
        let free = self.free[node].parts(whole, SCALE).iter().sum::<i128>();
        if self.placement == Placement::Spread { -free } else { free }
    }

    /// Allocates `amount` on `node`. A negative amount releases resources.
    pub(super) fn take(&mut self, request: &Request, node: usize, amount: Amount) {
        self.ranked.remove(&(self.score(node), node));
        self.free[node] -= amount;
        if self.free[node].0[0] > 0 {
            self.ranked.insert((self.score(node), node));
        }
        for hold in &mut self.holds {
            hold.settle(request, node, amount.0[0]);
        }
    }

    /// Updates the affinity counts when `tasks` tasks arrive on `node`, or leave it if negative.
    pub(super) fn settle(&mut self, request: &'a Request, node: usize, tasks: i32) {
        if request.wishes.spread || request.wishes.scatter {
            *self.spread.entry((request.job, node)).or_default() += tasks;
        }
        if self.watched {
            *self.beside.entry((&request.name, node)).or_default() += tasks;
            for name in &request.wishes.apart {
                *self.shuns.entry((name, node)).or_default() += tasks;
            }
        }
    }

    /// Returns the best eligible node on which the task fits. `data` gives the task's cached input on each
    /// node.
    pub(super) fn best(
        &self,
        request: &Request,
        data: &[Held],
        may: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let need = request.need.amount();
        let suits = |node: &usize| {
            let free = self.free[*node];
            need.fits(&free) && may(*node) && self.admits(request, *node, free)
        };
        if request.wishes.scatter {
            let own = |node| self.spread.get(&(request.job, node)).copied().unwrap_or(0);
            return (0..self.nodes.len())
                .filter(suits)
                .min_by_key(|&node| (own(node), Reverse(self.draws(request, data, node)), self.score(node)));
        }
        if need.0[0] == 0 {
            // A task that needs no cores can also use the nodes that `ranked` omits for having none free.
            return (0..self.nodes.len())
                .filter(suits)
                .min_by_key(|&node| (Reverse(self.draws(request, data, node)), self.score(node)));
        }
        let mut nodes = self.ranked.iter().map(|(_, node)| *node).filter(suits);
        if data.is_empty() && request.wishes.together.is_empty() {
            return nodes.next();
        }
        nodes.min_by_key(|&node| Reverse(self.draws(request, data, node)))
    }

    /// Returns how strongly a task prefers `node`: first by cached input, then by the number of tasks that it
    /// wants to run with.
    fn draws(&self, request: &Request, data: &[Held], node: usize) -> (u64, i32) {
        let beside = request.wishes.together.iter().filter_map(|name| self.beside.get(&(name, node)));
        (data.get(node).map_or(0, |held| held.draws()), beside.sum())
    }

    /// Returns the resources that must be free on `node` for the task to start: its own, plus the cores
    /// reserved for other users.
    pub(super) fn needs(&self, request: &Request, node: usize) -> Amount {
        let kept = self.holds.iter().map(|hold| hold.kept_from(request, node, self.now_ms)).sum();
        request.need.amount() + Amount([kept, 0, 0])
    }

    /// Returns true if the task fits into `free`, and `node` satisfies its placement constraints.
    pub(super) fn admits(&self, request: &Request, node: usize, free: Amount) -> bool {
        let (wishes, labels) = (&request.wishes, &self.nodes[node].labels);
        let none =
            |counts: &BTreeMap<_, i32>, name| counts.get(&(name, node)).is_none_or(|count| *count == 0);
        self.needs(request, node).fits(&free)
            && wishes.labels.iter().all(|label| labels.contains(label))
            && !wishes.avoid.iter().any(|label| labels.contains(label))
            && wishes.apart.iter().all(|name| none(&self.beside, name))
            && none(&self.shuns, &request.name)
            && !(wishes.spread && self.spread.get(&(request.job, node)).is_some_and(|&count| count > 0))
    }
}
