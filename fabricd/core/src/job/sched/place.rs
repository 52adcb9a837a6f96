//! What is free on which node, and which node suits a task best.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cmp::Reverse;

use kos_types::JobId;

use super::policy::Policy;
use super::reserve::Hold;
use super::resources::Amount;
use super::view::{Held, Item, NodeView, Request, State};

/// Which of the nodes with room is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    /// The one that is used least: tasks disturb each other least.
    Spread,
    /// The one that is used most: whole nodes stay free for large tasks.
    Pack,
    /// The one on which least is left: as pack, where nodes are of different sizes.
    BestFit,
}

/// Scores are sums of parts in so many.
const SCALE: i64 = 1 << 20;

/// The nodes as they are filled in a round.
#[derive(Debug)]
pub(super) struct Room<'a> {
    placement: Placement,
    now_ms: u64,
    nodes: &'a [NodeView],
    pub(super) free: Vec<Amount>,
    /// Nodes with free cores, the best first.
    ranked: BTreeSet<(i128, usize)>,
    largest: Amount,
    holds: Vec<Hold<'a>>,
    /// How many tasks of a job are on a node, where somebody has a wish about it.
    beside: BTreeMap<(&'a str, usize), i32>,
    /// How many tasks on a node want no task of that job there.
    shuns: BTreeMap<(&'a str, usize), i32>,
    watched: bool,
    /// Jobs that have a task on a node, of those whose tasks are to be spread or scattered.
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

    /// Take from a node, or give back what is below zero.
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

    /// Count tasks that came to a node, or left it.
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

    /// The best node that has room and where the task may go. `data` says what each has of its data.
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
            // Nodes without a free core are not ranked.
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

    /// What draws a task to a node: its data, then tasks it wants to be beside.
    fn draws(&self, request: &Request, data: &[Held], node: usize) -> (u64, i32) {
        let beside = request.wishes.together.iter().filter_map(|name| self.beside.get(&(name, node)));
        (data.get(node).map_or(0, |held| held.draws()), beside.sum())
    }

    /// What must be free for a task: its need, and what is reserved for others.
    pub(super) fn needs(&self, request: &Request, node: usize) -> Amount {
        let kept = self.holds.iter().map(|hold| hold.kept_from(request, node, self.now_ms)).sum();
        request.need.amount() + Amount([kept, 0, 0])
    }

    /// Whether a task may start on a node on which so much is free.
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
