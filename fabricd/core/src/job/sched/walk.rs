//! The main pass of a scheduling round, which visits the tasks in scheduling order.
//!
//! Each task takes free resources, or preempts tasks that are later in the order. If neither is enough, it
//! reserves nodes, which later tasks may use only for backfill.

use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec;
use alloc::vec::Vec;

use kos_types::JobId;

use super::accounts::Accounts;
use super::data::Data;
use super::gang::{self, Gangs};
use super::memory::Wait;
use super::place::Room;
use super::policy::Policy;
use super::resources::Amount;
use super::view::{Act, Decision, Item, NodeView, Preempt, Request, State, Wishes};

/// The properties that determine whether a task fits: its resources, its time limit, its user (if
/// reservations exist) and its job (if it has constraints or is a gang). Data locality is irrelevant. Even a
/// long queue has few distinct shapes, so failures are cached by shape.
type Shape = (Amount, Option<u64>, Option<u32>, Option<JobId>);

/// Once a node has this many frozen tasks, no more are frozen there to start new tasks, because each frozen
/// task keeps its processes and memory.
const FROZEN_MAX: usize = 512;

pub(super) struct Walk<'a> {
    pub(super) policy: &'a Policy,
    pub(super) now_ms: u64,
    pub(super) items: &'a [Item<'a>],
    pub(super) nodes: &'a [NodeView],
    pub(super) room: Room<'a>,
    pub(super) accounts: Accounts<'a>,
    pub(super) data: Data<'a>,
    pub(super) gangs: Gangs,
    /// Each running task's position in the scheduling order, indexed by item.
    places: Vec<usize>,
    /// For each node, the running tasks that are later in the order than the current task. They can be
    /// preempted, last first.
    behind: Vec<VecDeque<usize>>,
    /// For each node, the resources that preempting all tasks in `behind` would release.
    spare: Vec<Amount>,
    /// The number of frozen tasks on each node.
    frozen: Vec<usize>,
    /// For each node that is reserved for a waiting task, the time by which a backfilled task must finish.
    pub(super) kept_until: Vec<Option<u64>>,
    /// The task shapes that are known not to fit on any node.
    missed: BTreeSet<Shape>,
    /// The tasks that this pass has not visited yet.
    pub(super) later: &'a [usize],
    pub(super) begun: BTreeSet<usize>,
    pub(super) decisions: Vec<Decision>,
}

pub(super) fn walk<'a>(
    policy: &'a Policy,
    now_ms: u64,
    items: &'a [Item<'a>],
    nodes: &'a [NodeView],
    order: &'a [usize],
    data: Data<'a>,
) -> (Vec<Decision>, Vec<(JobId, Wait)>) {
    let accounts = Accounts::new(&policy.quotas, items, nodes);
    let mut walk = Walk {
        policy,
        now_ms,
        items,
        nodes,
        room: Room::new(policy, now_ms, items, nodes),
        gangs: gang::gangs(policy, items, nodes, &accounts),
        accounts,
        data,
        places: vec![0; items.len()],
        behind: vec![VecDeque::new(); nodes.len()],
        spare: vec![Amount::default(); nodes.len()],
        frozen: vec![0; nodes.len()],
        kept_until: nodes.iter().map(|node| node.draining.then_some(0)).collect(),
        missed: BTreeSet::new(),
        later: order,
        begun: BTreeSet::new(),
        decisions: Vec::new(),
    };
    for (place, &at) in order.iter().enumerate() {
        if let State::Frozen { node } = items[at].state {
            walk.frozen[node] += 1;
        }
        if let State::Running { node, .. } = items[at].state {
            walk.places[at] = place;
            walk.behind[node].push_back(at);
            walk.spare[node] += freed(items[at].request);
            if items[at].request.preempt == Preempt::Freeze {
                walk.accounts.turn(items[at].request, -1);
            }
        }
    }
    walk.break_up();
    for &at in order {
        walk.later = &walk.later[1..];
        match items[at].state {
            State::Running { node, .. } => walk.pass(at, node),
            State::Frozen { node } => walk.thaw(at, node),
            State::Queued => walk.queued(at),
        }
    }
    // Put freezes first, so that cores are released before they are reused.
    walk.decisions.sort_by_key(|decision| decision.act != Act::Freeze);
    (walk.decisions, walk.data.waits)
}

/// Returns the resources that preempting a task releases. A frozen task releases only its cores.
fn freed(request: &Request) -> Amount {
    match request.preempt {
        Preempt::Freeze => request.need.amount().cpus(),
        Preempt::Requeue | Preempt::Never => request.need.amount(),
    }
}

impl Walk<'_> {
    fn decide(&mut self, item: usize, act: Act) {
        match (act, self.items[item].state) {
            (Act::Freeze, State::Running { node, .. }) => self.frozen[node] += 1,
            (Act::Thaw, State::Frozen { node }) => self.frozen[node] -= 1,
            _ => {}
        }
        self.decisions.push(Decision { item, act });
    }

    /// Returns true if a running gang has lost a task. The whole gang must then be requeued and restart
    /// together.
    fn is_broken(&self, request: &Request) -> bool {
        let gang = self.gangs.get(&request.job).filter(|_| request.gang);
        gang.is_some_and(|(waiting, begun)| *begun && !waiting.is_empty())
    }

    fn break_up(&mut self) {
        let rest = (0..self.items.len())
            .filter(|&at| self.items[at].state != State::Queued && self.is_broken(self.items[at].request));
        self.decisions = rest.map(|item| Decision { item, act: Act::Requeue }).collect();
    }

    /// Visits a running task. Unless an earlier task has preempted it, it keeps running, or is frozen if its
    /// owner's core quota is used up.
    fn pass(&mut self, at: usize, node: usize) {
        if self.behind[node].front() != Some(&at) {
            return;
        }
        let request = self.items[at].request;
        self.behind[node].pop_front();
        self.spare[node] -= freed(request);
        if request.preempt != Preempt::Freeze {
            return;
        }
        if self.accounts.lets_go_on(request) {
            self.accounts.turn(request, 1);
        } else {
            self.room.take(request, node, Amount::default() - freed(request));
            self.decide(at, Act::Freeze);
            self.missed.clear();
        }
    }

    fn thaw(&mut self, at: usize, node: usize) {
        let request = self.items[at].request;
        if self.is_broken(request) {
            return;
        }
        let is_let = self.accounts.lets_go_on(request);
        let cpus = request.need.amount().cpus();
        if is_let && cpus.fits(&(self.room.free[node] + self.spare[node])) {
            self.displace(node, cpus);
            self.room.take(request, node, cpus);
            self.accounts.turn(request, 1);
            self.decide(at, Act::Thaw);
            return;
        }
        // The reservation blocks only new tasks. Other frozen tasks may still resume, because a waiting task
        // may need them to finish and free their memory.
        self.accounts.keep_turn(request);
        if is_let {
            self.kept_until[node].get_or_insert(0);
        }
    }

    fn queued(&mut self, at: usize) {
        let request = self.items[at].request;
        if self.is_broken(request) {
            return;
        }
        // Schedule all of a gang's tasks when the pass reaches its first task.
        let tasks =
            self.gangs.get_mut(&request.job).map_or_else(|| vec![at], |gang| core::mem::take(&mut gang.0));
        let alone = tasks.len() == 1 && request.wishes == Wishes::default();
        let uid = (!self.policy.reservations.is_empty()).then_some(request.uid);
        let shape = (request.need.amount(), request.limit_ms, uid, (!alone).then_some(request.job));
        if tasks.is_empty()
            || self.begun.contains(&at)
            || self.missed.contains(&shape)
            || !self.accounts.let_start(request, tasks.len())
        {
            return;
        }
        let before = self.decisions.len();
        if !tasks.iter().all(|&at| self.start(at, tasks.len() == 1)) {
            self.undo(before);
            self.missed.insert(shape);
            self.keep(at, tasks.len());
        }
    }

    /// Starts a task. A task outside a gang may instead be left waiting for data locality. Returns false only
    /// if the task fits nowhere.
    fn start(&mut self, at: usize, is_alone: bool) -> bool {
        let request = self.items[at].request;
        let mut free = self.free_node(request);
        while is_alone && free.is_some_and(|free| self.lets_go_first(at, free)) {
            free = self.free_node(request).filter(|_| self.accounts.let_start(request, 1));
            if free.is_none() {
                return true;
            }
        }
        if is_alone && free.is_some_and(|free| self.waits_for_data(at, free)) {
            return true;
        }
        let Some(node) = free.or_else(|| self.weakest(request)) else { return false };
        self.displace(node, self.room.needs(request, node));
        self.begin(at, node);
        true
    }

    /// Allocates resources for item `at` on `node`, where it must fit, and records the decision to start it.
    pub(super) fn begin(&mut self, at: usize, node: usize) {
        let request = self.items[at].request;
        self.room.take(request, node, request.need.amount());
        self.room.settle(request, node, 1);
        self.accounts.start(request, 1);
        self.decide(at, Act::Start { node });
    }

    /// Returns true if `node` is not reserved, or the task would finish before the reservation is needed.
    pub(super) fn may(&self, request: &Request, node: usize) -> bool {
        let ends_ms = request.limit_ms.map(|limit| self.now_ms.saturating_add(limit));
        self.kept_until[node].is_none_or(|until| ends_ms.is_some_and(|ends| ends <= until))
    }

    /// Returns the best node on which the task fits without preemption. Data locality is looked up only if
    /// such a node exists.
    pub(super) fn free_node(&mut self, request: &Request) -> Option<usize> {
        let any = self.room.best(request, &[], |node| self.may(request, node))?;
        let held = self.data.places(request).held;
        if held.is_empty() {
            return Some(any);
        }
        self.room.best(request, &held, |node| self.may(request, node))
    }

    /// Among the nodes on which preemption would make the task fit, returns the node whose first victim is
    /// latest in the order.
    fn weakest(&self, request: &Request) -> Option<usize> {
        let has_room = |&node: &usize| {
            let free = self.room.free[node] + self.spare[node];
            !self.behind[node].is_empty()
                && (self.frozen[node] < FROZEN_MAX || !self.freezes(node))
                && self.may(request, node)
                && self.room.admits(request, node, free)
        };
        (0..self.behind.len())
            .filter(has_room)
            .max_by_key(|&node| self.behind[node].back().map(|&at| self.places[at]))
    }

    /// Returns true if the first task to be preempted on `node` would be frozen rather than requeued.
    fn freezes(&self, node: usize) -> bool {
        self.behind[node].back().is_some_and(|&at| self.items[at].request.preempt == Preempt::Freeze)
    }

    /// Preempts tasks on `node` until `need` fits. The caller has checked that enough can be released.
    fn displace(&mut self, node: usize, need: Amount) {
        while !need.fits(&self.room.free[node]) {
            let Some(at) = self.behind[node].pop_back() else { return };
            let request = self.items[at].request;
            self.spare[node] -= freed(request);
            self.room.take(request, node, Amount::default() - freed(request));
            if request.preempt == Preempt::Freeze {
                self.decide(at, Act::Freeze);
            } else {
                self.room.settle(request, node, -1);
                self.decide(at, Act::Requeue);
            }
            // The preemption may have released more than was needed, so shapes that did not fit may fit now.
            self.missed.clear();
        }
    }

    /// Rolls back the decisions from index `before` on, for a gang that fits only partly.
    fn undo(&mut self, before: usize) {
        for Decision { item: at, act } in self.decisions.split_off(before).into_iter().rev() {
            let request = self.items[at].request;
            let gave_way = match (act, self.items[at].state) {
                (Act::Start { node }, _) => {
                    self.room.take(request, node, Amount::default() - request.need.amount());
                    self.room.settle(request, node, -1);
                    self.accounts.start(request, -1);
                    continue;
                }
                (Act::Freeze | Act::Requeue, State::Running { node, .. }) => node,
                (Act::Freeze | Act::Requeue | Act::Thaw, _) => continue,
            };
            self.frozen[gave_way] -= usize::from(act == Act::Freeze);
            self.room.take(request, gave_way, freed(request));
            self.spare[gave_way] += freed(request);
            self.behind[gave_way].push_back(at);
            if act == Act::Requeue {
                self.room.settle(request, gave_way, 1);
            }
        }
    }
}
