//! The main pass of a scheduling round, which visits the tasks in scheduling order.
//!
//! Each task takes free resources, or preempts tasks that are later in the order. A task that still does not
//! fit reserves nodes. Later tasks may use a reserved node only if they will finish before it is needed
//! (backfill).

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec;
use alloc::vec::Vec;

use kos_types::JobId;

use super::accounts::QuotaAccounts;
use super::allocator::NodeAllocator;
use super::gang::{self, Gangs};
use super::locality::LocalityState;
use super::memory::LocalityWait;
use super::policy::SchedulingPolicy;
use super::resources::ResourceVector;
use super::view::{
    Decision, NodeView, PlacementConstraints, Preempt, SchedAction, SchedRequest, SchedState, SchedTask,
};

/// A task's *shape*: the properties that determine whether the task fits on a node. They are:
///
/// - the resources that it needs;
/// - its time limit;
/// - its user, but only if the policy reserves cores for some users or the task shares a GPU;
/// - its job, but only if the job has placement constraints or its tasks must start together.
///
/// Data locality is not included, because it does not affect whether a task fits.
///
/// If a task does not fit, the scheduler skips later tasks of the same shape. This saves work, because even a
/// long queue has few distinct shapes.
type Shape = (ResourceVector, Option<u64>, Option<u32>, Option<JobId>);

/// The limit on frozen (suspended) tasks per node. At the limit, the scheduler no longer makes room for new
/// tasks by freezing running ones. The limit exists because each frozen task keeps its processes and memory.
const FROZEN_MAX: usize = 512;

pub(super) struct SchedulingPass<'a> {
    pub(super) policy: &'a SchedulingPolicy,
    pub(super) now_ms: u64,
    pub(super) items: &'a [SchedTask<'a>],
    pub(super) nodes: &'a [NodeView],
    pub(super) allocator: NodeAllocator<'a>,
    pub(super) accounts: QuotaAccounts<'a>,
    pub(super) locality: LocalityState<'a>,
    pub(super) gangs: Gangs,
    /// Each running task's position in the scheduling order. This list has the same indexes as `items`.
    positions: Vec<usize>,
    /// For each node, the running tasks that can still be preempted, in scheduling order. A task may preempt
    /// only tasks that come after it in that order. The last task in the list is preempted first.
    preemptible: Vec<VecDeque<usize>>,
    /// For each node, the resources that preempting all tasks in `preemptible` would release.
    reclaimable: Vec<ResourceVector>,
    /// The number of frozen (suspended) tasks on each node.
    frozen: Vec<usize>,
    /// For each node, the time at which a waiting task needs the node, or `None` if the node is not reserved.
    /// Another task may start on a reserved node only if it will finish by that time.
    pub(super) reserved_until: Vec<Option<u64>>,
    /// The requirements (`Shape`) of tasks that did not fit on any node. Later tasks with the same
    /// requirements are skipped.
    unfit_shapes: BTreeSet<Shape>,
    /// The tasks that come after the current task in the scheduling order, as indexes into `items`.
    pub(super) later: &'a [usize],
    pub(super) started_early: BTreeSet<usize>,
    pub(super) decisions: Vec<Decision>,
}

pub(super) fn run_pass<'a>(
    policy: &'a SchedulingPolicy,
    now_ms: u64,
    items: &'a [SchedTask<'a>],
    nodes: &'a [NodeView],
    order: &'a [usize],
    data: LocalityState<'a>,
) -> (Vec<Decision>, Vec<(JobId, LocalityWait)>) {
    let accounts = QuotaAccounts::new(&policy.quotas, items, nodes);
    let mut pass = SchedulingPass {
        policy,
        now_ms,
        items,
        nodes,
        allocator: NodeAllocator::new(policy, now_ms, items, nodes),
        gangs: gang::gangs(policy, items, nodes, &accounts),
        accounts,
        locality: data,
        positions: vec![0; items.len()],
        preemptible: vec![VecDeque::new(); nodes.len()],
        reclaimable: vec![ResourceVector::default(); nodes.len()],
        frozen: vec![0; nodes.len()],
        reserved_until: nodes.iter().map(|node| node.draining.then_some(0)).collect(),
        unfit_shapes: BTreeSet::new(),
        later: order,
        started_early: BTreeSet::new(),
        decisions: Vec::new(),
    };
    for (position, &at) in order.iter().enumerate() {
        if let SchedState::Frozen { node } = items[at].state {
            pass.frozen[node] += 1;
        }
        if let SchedState::Running { node, .. } = items[at].state {
            pass.positions[at] = position;
            pass.preemptible[node].push_back(at);
            pass.reclaimable[node] += freed(items[at].request, &nodes[node]);
            if items[at].request.preempt == Preempt::Freeze {
                pass.accounts.charge_cpus(items[at].request, -1);
            }
        }
    }
    pass.requeue_broken_gangs();
    for &at in order {
        pass.later = &pass.later[1..];
        match items[at].state {
            SchedState::Running { node, .. } => pass.visit_running(at, node),
            SchedState::Frozen { node } => pass.thaw(at, node),
            SchedState::Queued => pass.visit_queued(at),
        }
    }
    // Move the decisions that freeze (suspend) tasks to the front. Their cores are then released before other
    // tasks get them.
    pass.decisions.sort_by_key(|decision| decision.action != SchedAction::Freeze);
    (pass.decisions, pass.locality.waits)
}

/// Returns the resources that preempting a task releases. A task that is merely suspended (`Freeze`) releases
/// only its cores. A fraction of a GPU is not counted, because other tasks may still be using that GPU.
fn freed(request: &SchedRequest, node: &NodeView) -> ResourceVector {
    match request.preempt {
        Preempt::Freeze => request.need_on(node).amount().cpus(),
        Preempt::Requeue | Preempt::Never => request.need_on(node).exclusive().amount(),
    }
}

impl SchedulingPass<'_> {
    fn decide(&mut self, item: usize, act: SchedAction) {
        match (act, self.items[item].state) {
            (SchedAction::Freeze, SchedState::Running { node, .. }) => self.frozen[node] += 1,
            (SchedAction::Thaw, SchedState::Frozen { node }) => self.frozen[node] -= 1,
            _ => {}
        }
        self.decisions.push(Decision { item, action: act, shared_gpu: None });
    }

    /// Returns true if a gang is only partly running. A gang is a job whose tasks must run together. If some
    /// of its tasks are on nodes while others are queued, all of them must be requeued to restart together.
    fn is_broken(&self, request: &SchedRequest) -> bool {
        let gang = self.gangs.get(&request.job).filter(|_| request.gang);
        gang.is_some_and(|(waiting, begun)| *begun && !waiting.is_empty())
    }

    fn requeue_broken_gangs(&mut self) {
        let rest = (0..self.items.len()).filter(|&at| {
            self.items[at].state != SchedState::Queued && self.is_broken(self.items[at].request)
        });
        self.decisions =
            rest.map(|item| Decision { item, action: SchedAction::Requeue, shared_gpu: None }).collect();
    }

    /// Decides whether a running task keeps running. Freezes the task if its owner's core quota is used up.
    /// Does nothing if the task was already preempted in this round.
    fn visit_running(&mut self, at: usize, node: usize) {
        if self.preemptible[node].front() != Some(&at) {
            return;
        }
        let request = self.items[at].request;
        self.preemptible[node].pop_front();
        self.reclaimable[node] -= freed(request, &self.nodes[node]);
        if request.preempt != Preempt::Freeze {
            return;
        }
        if self.accounts.allows_resume(request) {
            self.accounts.charge_cpus(request, 1);
        } else {
            self.allocator.allocate(
                request,
                node,
                ResourceVector::default() - freed(request, &self.nodes[node]),
            );
            self.decide(at, SchedAction::Freeze);
            self.unfit_shapes.clear();
        }
    }

    fn thaw(&mut self, at: usize, node: usize) {
        let request = self.items[at].request;
        if self.is_broken(request) {
            return;
        }
        let is_within_quota = self.accounts.allows_resume(request);
        let cpus = request.need_on(&self.nodes[node]).amount().cpus();
        if is_within_quota && cpus.fits(&(self.allocator.free[node] + self.reclaimable[node])) {
            self.preempt(node, cpus);
            self.allocator.allocate(request, node, cpus);
            self.accounts.charge_cpus(request, 1);
            self.decide(at, SchedAction::Thaw);
            return;
        }
        // This frozen (suspended) task cannot resume yet, so reserve cores for it. The reservation keeps new
        // tasks from starting, but lets other frozen tasks resume. Those tasks hold memory that a waiting
        // task may need, and they must finish in order to release it.
        self.accounts.reserve_cpus(request);
        if is_within_quota {
            self.reserved_until[node].get_or_insert(0);
        }
    }

    fn visit_queued(&mut self, at: usize) {
        let request = self.items[at].request;
        if self.is_broken(request) {
            return;
        }
        // Collect the tasks to start. Normally that is just this task. If the job's tasks must start
        // together, take the whole list of its queued tasks. This empties the list, so the job's other tasks
        // are not handled a second time.
        let tasks =
            self.gangs.get_mut(&request.job).map_or_else(|| vec![at], |gang| core::mem::take(&mut gang.0));
        let alone = tasks.len() == 1 && request.constraints == PlacementConstraints::default();
        let uid = (!self.policy.reservations.is_empty() || request.need.shares_gpu()).then_some(request.uid);
        let shape = (request.need.amount(), request.limit_ms, uid, (!alone).then_some(request.job));
        if tasks.is_empty()
            || self.started_early.contains(&at)
            || self.unfit_shapes.contains(&shape)
            || !self.accounts.admit_or_reserve(request, tasks.len())
        {
            return;
        }
        let before = self.decisions.len();
        let is_placed =
            self.start_in_one_rack(&tasks) || tasks.iter().all(|&at| self.start(at, tasks.len() == 1));
        if !(is_placed && self.balance(&tasks, before)) {
            self.undo(before);
            self.unfit_shapes.insert(shape);
            self.reserve_nodes(at, tasks.len());
        }
    }

    /// Redistributes a gang (tasks that must start together) evenly over the nodes that were chosen for it.
    /// Only a gang whose tasks prefer to share nodes needs this, because it was placed by filling one node
    /// after another. Each node gets a consecutive range of tasks.
    ///
    /// `before` is the index of the gang's first entry in `self.decisions`. Returns false if the tasks no
    /// longer fit.
    fn balance(&mut self, tasks: &[usize], before: usize) -> bool {
        let request = self.items[tasks[0]].request;
        if !(request.gang && request.constraints.together.contains(&request.name)) {
            return true;
        }
        let mut counts = BTreeMap::new();
        for decision in &self.decisions[before..] {
            // Do not redistribute the tasks if placing them required a preemption, because another placement
            // could require more preemptions.
            let SchedAction::Start { node } = decision.action else { return true };
            counts.insert(node, 0_u32);
        }
        if tasks.len() < 2 || counts.len() < 2 {
            return true;
        }
        self.undo(before);
        for &at in tasks {
            let open = counts
                .iter_mut()
                .filter(|(node, _)| self.allocator.admits(request, **node, self.allocator.free[**node]));
            let Some((&node, count)) = open.min_by_key(|(_, count)| **count) else { return false };
            *count += 1;
            self.start_on(at, node);
        }
        let starts = &mut self.decisions[before..];
        starts.sort_by_key(
            |start| if let SchedAction::Start { node } = start.action { Some(node) } else { None },
        );
        starts.iter_mut().zip(tasks).for_each(|(start, &at)| start.item = at);
        true
    }

    /// Tries to start the task `items[at]`. Returns false if the task fits on no node. Returns true if the
    /// task was started, or was deliberately delayed to wait for a node that has cached its input.
    ///
    /// A task is delayed only if `is_alone` is true, which means that it need not start together with other
    /// tasks.
    fn start(&mut self, at: usize, is_alone: bool) -> bool {
        let request = self.items[at].request;
        let mut free = self.free_node(request);
        while is_alone && free.is_some_and(|free| self.swap_for_locality(at, free)) {
            free = self.free_node(request).filter(|_| self.accounts.admit_or_reserve(request, 1));
            if free.is_none() {
                return true;
            }
        }
        if is_alone && free.is_some_and(|free| self.waits_for_data(at, free)) {
            return true;
        }
        let Some(node) = free.or_else(|| self.preemption_node(request)) else { return false };
        self.preempt(node, self.allocator.needs(request, node));
        self.start_on(at, node);
        true
    }

    /// Allocates resources for the task `items[at]` on the given node, and records the decision to start it.
    /// The caller must have checked that the task fits.
    pub(super) fn start_on(&mut self, at: usize, node: usize) {
        let request = self.items[at].request;
        let shared_gpu = self.allocator.start(request, node);
        self.accounts.start(request, 1);
        self.decisions.push(Decision { item: at, action: SchedAction::Start { node }, shared_gpu });
    }

    /// Returns true if no reservation keeps the given task off the node. A node can be reserved for another
    /// task that is waiting. The given task may then start there only if it would reach its time limit before
    /// the reservation is due.
    pub(super) fn reservation_allows(&self, request: &SchedRequest, node: usize) -> bool {
        let ends_ms = request.limit_ms.map(|limit| self.now_ms.saturating_add(limit));
        self.reserved_until[node].is_none_or(|until| ends_ms.is_some_and(|ends| ends <= until))
    }

    /// Returns the best node on which the task fits without preempting other tasks. To save work, the
    /// function first checks that any node has room. Only then does it look up where the task's input is
    /// cached.
    pub(super) fn free_node(&mut self, request: &SchedRequest) -> Option<usize> {
        let any = self.allocator.best_node(request, &[], |node| self.reservation_allows(request, node))?;
        let cached = self.locality.locations(request).cached;
        if cached.is_empty() {
            return Some(any);
        }
        self.allocator.best_node(request, &cached, |node| self.reservation_allows(request, node))
    }

    /// Chooses a node on which preempting other tasks would make room for this task. If several nodes
    /// qualify, chooses the one that runs the least important preemptible task. That is the task that comes
    /// last in the scheduling order.
    fn preemption_node(&self, request: &SchedRequest) -> Option<usize> {
        let would_fit = |&node: &usize| {
            let free = self.allocator.free[node] + self.reclaimable[node];
            !self.preemptible[node].is_empty()
                && (self.frozen[node] < FROZEN_MAX || !self.freezes(node))
                && self.reservation_allows(request, node)
                && self.allocator.admits(request, node, free)
        };
        (0..self.preemptible.len())
            .filter(would_fit)
            .max_by_key(|&node| self.preemptible[node].back().map(|&at| self.positions[at]))
    }

    /// Looks at the task that would be preempted first on the given node. Returns true if preemption would
    /// freeze (suspend) that task instead of requeuing it.
    fn freezes(&self, node: usize) -> bool {
        self.preemptible[node].back().is_some_and(|&at| self.items[at].request.preempt == Preempt::Freeze)
    }

    /// Preempts tasks on the node until enough resources are free. `need` is the required amount. The caller
    /// must have checked that preemption can release that much.
    fn preempt(&mut self, node: usize, need: ResourceVector) {
        while !need.fits(&self.allocator.free[node]) {
            let Some(at) = self.preemptible[node].pop_back() else { return };
            let request = self.items[at].request;
            self.reclaimable[node] -= freed(request, &self.nodes[node]);
            self.allocator.allocate(
                request,
                node,
                ResourceVector::default() - freed(request, &self.nodes[node]),
            );
            if request.preempt == Preempt::Freeze {
                self.decide(at, SchedAction::Freeze);
            } else {
                self.allocator.count_tasks(request, node, -1);
                self.decide(at, SchedAction::Requeue);
            }
            // Forget which kinds of task did not fit. The preemption may have released more than was needed,
            // so they may fit now.
            self.unfit_shapes.clear();
        }
    }

    /// Rolls back the decisions in `self.decisions[before..]`. This is needed when a job's tasks must start
    /// together, but only some of them fit.
    pub(super) fn undo(&mut self, before: usize) {
        for Decision { item: at, action: act, shared_gpu } in
            self.decisions.split_off(before).into_iter().rev()
        {
            let request = self.items[at].request;
            let victim_node = match (act, self.items[at].state) {
                (SchedAction::Start { node }, _) => {
                    self.allocator.undo_start(request, node, shared_gpu);
                    self.accounts.start(request, -1);
                    continue;
                }
                (SchedAction::Freeze | SchedAction::Requeue, SchedState::Running { node, .. }) => node,
                (SchedAction::Freeze | SchedAction::Requeue | SchedAction::Thaw, _) => continue,
            };
            self.frozen[victim_node] -= usize::from(act == SchedAction::Freeze);
            self.allocator.allocate(request, victim_node, freed(request, &self.nodes[victim_node]));
            self.reclaimable[victim_node] += freed(request, &self.nodes[victim_node]);
            self.preemptible[victim_node].push_back(at);
            if act == SchedAction::Requeue {
                self.allocator.count_tasks(request, victim_node, 1);
            }
        }
    }
}
