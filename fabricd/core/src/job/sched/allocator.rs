//! Tracks the free resources of each node during a round, and chooses the best node for a task.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cmp::Reverse;

use kos_types::JobId;

use super::policy::SchedulingPolicy;
use super::reserve::PlacedReservation;
use super::resources::{ResourceVector, WHOLE_GPU};
use super::shared_gpus::{self, SharedGpu};
use super::view::{CachedInput, NodeView, SchedRequest, SchedState, SchedTask};

/// The strategy for choosing among the nodes on which a task fits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlacementStrategy {
    /// Choose the least utilized node, to minimize interference between tasks.
    Spread,
    /// Choose the most utilized node, to keep whole nodes free for large tasks.
    Pack,
    /// Choose the node with the fewest free resources in absolute terms. This differs from `Pack` only if
    /// nodes differ in size.
    BestFit,
}

/// The fixed-point value that represents 1.0 when nodes are scored. A node's score is a sum of fractions, one
/// per resource.
const SCALE: i64 = 1 << 20;
/// The weight of a node's cost in its score. It exceeds any sum of fractions.
const COST_WEIGHT: i128 = 1 << 90;
const ONE_GPU: ResourceVector = ResourceVector([0, 0, WHOLE_GPU as i64, 0]);

/// Tracks each node's free resources while a scheduling round places tasks. Also counts the tasks on each
/// node, for checking affinity rules.
#[derive(Debug)]
pub(super) struct NodeAllocator<'a> {
    placement: PlacementStrategy,
    now_ms: u64,
    nodes: &'a [NodeView],
    /// The free resources of each node. A GPU counts as free only if no task uses any part of it.
    pub(super) free: Vec<ResourceVector>,
    shared_gpus: Vec<Vec<SharedGpu>>,
    costs: Vec<u32>,
    /// The nodes that have free cores, as `(score, node)` with the best first.
    ranked: BTreeSet<(i128, usize)>,
    largest: ResourceVector,
    reservations: Vec<PlacedReservation<'a>>,
    /// The number of tasks for each job name and node. Maintained only if some job has affinity or
    /// anti-affinity rules.
    tasks_by_name: BTreeMap<(&'a str, usize), i32>,
    /// Tracks which jobs are barred from which nodes by anti-affinity rules. The key is `(job name, node)`.
    /// The value counts the tasks on that node that refuse to share a node with the named job.
    anti_affinity: BTreeMap<(&'a str, usize), i32>,
    has_affinity_rules: bool,
    /// The number of tasks that occupy each port of each node.
    host_ports: BTreeMap<(u16, usize), i32>,
    /// The number of tasks that each job has on each node. Only jobs that want their tasks on different nodes
    /// (`spread` or `scatter`) are counted.
    spread: BTreeMap<(JobId, usize), i32>,
}

impl<'a> NodeAllocator<'a> {
    pub(super) fn new(
        policy: &'a SchedulingPolicy,
        now_ms: u64,
        items: &[SchedTask<'a>],
        nodes: &'a [NodeView],
    ) -> Self {
        let capacity = || nodes.iter().map(|node| node.capacity.amount());
        let largest = |at: usize| capacity().map(|amount| amount.0[at]).max().unwrap_or(0);
        let constraints = |item: &SchedTask<'_>| {
            !item.request.constraints.together.is_empty() || !item.request.constraints.apart.is_empty()
        };
        let unshared =
            |node: &NodeView| node.shared_gpus.iter().fold(node.capacity.amount(), |free, _| free - ONE_GPU);
        let cost = |node: &NodeView| {
            node.label_value("cost=").and_then(|text| text.parse::<u32>().ok()).unwrap_or(0)
        };
        let mut allocator = Self {
            placement: policy.placement,
            now_ms,
            nodes,
            free: nodes.iter().map(unshared).collect(),
            shared_gpus: nodes.iter().map(|node| node.shared_gpus.clone()).collect(),
            costs: nodes.iter().map(cost).collect(),
            ranked: BTreeSet::new(),
            largest: ResourceVector([largest(0), largest(1), largest(2), largest(3)]),
            reservations: policy.reservations.iter().map(|of| PlacedReservation::new(of, nodes)).collect(),
            tasks_by_name: BTreeMap::new(),
            anti_affinity: BTreeMap::new(),
            has_affinity_rules: items.iter().any(constraints),
            spread: BTreeMap::new(),
            host_ports: BTreeMap::new(),
        };
        allocator.ranked = (0..nodes.len()).map(|node| (allocator.score(node), node)).collect();
        for (node, view) in nodes.iter().enumerate() {
            let held = view.held.iter().filter_map(|(request, _)| request.constraints.host_port);
            allocator.host_ports.extend(held.map(|port| ((port, node), 1)));
        }
        for item in items {
            let need = |node: usize| item.request.need_on(&nodes[node]).exclusive().amount();
            match item.state {
                SchedState::Queued => {}
                SchedState::Running { node, .. } => {
                    allocator.allocate(item.request, node, need(node));
                    allocator.count_tasks(item.request, node, 1);
                }
                SchedState::Frozen { node } => {
                    allocator.allocate(item.request, node, need(node) - need(node).cpus());
                    allocator.count_tasks(item.request, node, 1);
                }
            }
        }
        allocator
    }

    fn score(&self, node: usize) -> i128 {
        let total = match self.placement {
            PlacementStrategy::BestFit => self.largest,
            PlacementStrategy::Spread | PlacementStrategy::Pack => self.nodes[node].capacity.amount(),
        };
        let free = self.free[node].fractions_of(total, SCALE).iter().sum::<i128>();
        let cost = i128::from(self.costs[node]) * COST_WEIGHT;
        if self.placement == PlacementStrategy::Spread { cost - free } else { cost + free }
    }

    /// Allocates `amount` on `node`. A negative amount releases resources.
    pub(super) fn allocate(&mut self, request: &SchedRequest, node: usize, amount: ResourceVector) {
        self.ranked.remove(&(self.score(node), node));
        self.free[node] -= amount;
        if self.free[node].0[0] > 0 {
            self.ranked.insert((self.score(node), node));
        }
        for reservation in &mut self.reservations {
            reservation.charge(request, node, amount.0[0]);
        }
    }

    /// Allocates everything that a new task needs. If the task needs a fraction of a GPU, returns that GPU's ID.
    pub(super) fn start(&mut self, request: &'a SchedRequest, node: usize) -> Option<u32> {
        self.allocate(request, node, request.need_on(&self.nodes[node]).exclusive().amount());
        self.count_tasks(request, node, 1);
        if !request.need.shares_gpu() {
            return None;
        }
        let id = self
            .shared_gpu_for(request, node)
            .unwrap_or_else(|| shared_gpus::unused_id(&self.shared_gpus[node]));
        let share = SharedGpu { id, uid: request.uid, used_milli: request.need.gpu_milli };
        if share.add_to(&mut self.shared_gpus[node]) {
            self.allocate(request, node, ONE_GPU);
        }
        Some(id)
    }

    /// Reverses [`Self::start`]. `shared_gpu` is the value that the call returned.
    pub(super) fn undo_start(&mut self, request: &'a SchedRequest, node: usize, shared_gpu: Option<u32>) {
        let (mut released, shared) =
            (request.need_on(&self.nodes[node]).exclusive().amount(), &mut self.shared_gpus[node]);
        if let Some(at) = shared.iter().position(|gpu| Some(gpu.id) == shared_gpu) {
            shared[at].used_milli -= request.need.gpu_milli;
            if shared[at].used_milli == 0 {
                shared.remove(at);
                released += ONE_GPU;
            }
        }
        self.allocate(request, node, ResourceVector::default() - released);
        self.count_tasks(request, node, -1);
    }

    /// Returns the ID of a GPU on `node` that is already shared and has enough free capacity for the task.
    fn shared_gpu_for(&self, request: &SchedRequest, node: usize) -> Option<u32> {
        shared_gpus::best_fit(&self.shared_gpus[node], request.uid, request.need.gpu_milli)
    }

    /// Returns the node's free resources, including the fraction of a shared GPU that the task could take.
    pub(super) fn free_for(&self, request: &SchedRequest, node: usize) -> ResourceVector {
        let mut free = self.free[node];
        if self.shared_gpu_for(request, node).is_some() {
            free.0[2] = free.0[2].max(request.need.gpu_milli.into());
        }
        free
    }

    /// Updates the per-node task counts that the affinity rules use. `tasks` is the number of tasks added to
    /// the node, and is negative if tasks are removed.
    pub(super) fn count_tasks(&mut self, request: &'a SchedRequest, node: usize, tasks: i32) {
        if request.constraints.spread || request.constraints.scatter {
            *self.spread.entry((request.job, node)).or_default() += tasks;
        }
        if let Some(port) = request.constraints.host_port {
            *self.host_ports.entry((port, node)).or_default() += tasks;
        }
        if self.has_affinity_rules {
            *self.tasks_by_name.entry((&request.name, node)).or_default() += tasks;
            for name in &request.constraints.apart {
                *self.anti_affinity.entry((name, node)).or_default() += tasks;
            }
        }
    }

    /// Returns the best eligible node on which the task fits. `data` gives the task's cached input on each
    /// node.
    pub(super) fn best_node(
        &self,
        request: &SchedRequest,
        data: &[CachedInput],
        is_eligible: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let need = request.need.exclusive().amount();
        let suits = |node: &usize| {
            let free = self.free[*node];
            need.fits(&free) && is_eligible(*node) && self.admits(request, *node, free)
        };
        if request.constraints.scatter {
            let own = |node| self.spread.get(&(request.job, node)).copied().unwrap_or(0);
            return (0..self.nodes.len()).filter(suits).min_by_key(|&node| {
                (own(node), Reverse(self.affinity(request, data, node)), self.score(node))
            });
        }
        if request.need.shares_gpu() {
            // Fill a GPU that is already shared before taking a free GPU.
            return (0..self.nodes.len()).filter(suits).min_by_key(|&node| {
                (
                    self.shared_gpu_for(request, node).is_none(),
                    Reverse(self.affinity(request, data, node)),
                    self.score(node),
                )
            });
        }
        if need.0[0] == 0 {
            // This task needs no cores, so search all nodes. `ranked` contains only the nodes that have a
            // free core.
            return (0..self.nodes.len())
                .filter(suits)
                .min_by_key(|&node| (Reverse(self.affinity(request, data, node)), self.score(node)));
        }
        let mut nodes = self.ranked.iter().map(|(_, node)| *node).filter(suits);
        if data.is_empty() && request.constraints.together.is_empty() {
            return nodes.next();
        }
        nodes.min_by_key(|&node| Reverse(self.affinity(request, data, node)))
    }

    /// Returns a score for running a task on the given node; higher is better. The first value measures how
    /// much of the task's input is cached there. The second value breaks ties: it counts the node's tasks
    /// that match the job's affinity rules.
    fn affinity(&self, request: &SchedRequest, data: &[CachedInput], node: usize) -> (u64, i32) {
        let colocated =
            request.constraints.together.iter().filter_map(|name| self.tasks_by_name.get(&(name, node)));
        (data.get(node).map_or(0, |cached| cached.score()), colocated.sum())
    }

    /// Returns the resources that must be free on the node before the task can start. This is what the task
    /// needs, plus any cores that are reserved for other users.
    pub(super) fn needs(&self, request: &SchedRequest, node: usize) -> ResourceVector {
        let reserved = self
            .reservations
            .iter()
            .map(|reservation| reservation.withheld_from(request, node, self.now_ms))
            .sum();
        let need = request.need_on(&self.nodes[node]);
        let need = if self.shared_gpu_for(request, node).is_some() { need.exclusive() } else { need };
        need.amount() + ResourceVector([reserved, 0, 0, 0])
    }

    /// Returns true if the task can run on the node, given the free resources `free`. The task must fit, and
    /// the node must satisfy the task's placement constraints.
    pub(super) fn admits(&self, request: &SchedRequest, node: usize, free: ResourceVector) -> bool {
        let (constraints, labels) = (&request.constraints, &self.nodes[node].labels);
        let none =
            |counts: &BTreeMap<_, i32>, name| counts.get(&(name, node)).is_none_or(|count| *count == 0);
        self.needs(request, node).fits(&free)
            && constraints.labels.iter().all(|label| labels.contains(label))
            && !constraints.avoid.iter().any(|label| labels.contains(label))
            && constraints.apart.iter().all(|name| none(&self.tasks_by_name, name))
            && none(&self.anti_affinity, &request.name)
            && constraints
                .host_port
                .and_then(|port| self.host_ports.get(&(port, node)))
                .is_none_or(|&count| count == 0)
            && !(constraints.spread && self.spread.get(&(request.job, node)).is_some_and(|&count| count > 0))
    }
}
