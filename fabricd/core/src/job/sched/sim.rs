//! A simulated cluster with a virtual clock, for testing and comparing policies. Tasks use exactly the
//! resources that they request and finish after a fixed run time. The real scheduler makes all decisions.

use alloc::vec::Vec;

use super::memory::SchedulerMemory;
use super::policy::SchedulingPolicy;
use super::resources::Resources;
use super::round;
use super::shared_gpus::SharedGpu;
use super::view::{NodeView, Round, SchedAction, SchedRequest, SchedState, SchedTask};

/// The simulation gives up after this many idle rounds, and concludes that the queued tasks will never start.
/// A round is idle if no task is running and no more jobs will arrive.
const IDLE_MAX: u32 = 1000;

/// A job in the simulated workload.
#[derive(Debug, Clone)]
pub struct SimJob {
    /// The job's scheduling request.
    pub request: SchedRequest,
    /// The number of tasks in the job.
    pub tasks: u32,
    /// The run time of each task.
    pub run_ms: u64,
}

/// The state of a simulated task.
#[derive(Debug, Clone)]
pub struct SimTask {
    /// The index of the task's job in the workload.
    pub load: usize,
    /// The task's index in its job.
    pub index: u32,
    /// Whether the task is queued, running or frozen (suspended).
    pub state: SchedState,
    /// If the task needs a fraction of a GPU, the ID of the GPU on which it was last started.
    pub shared_gpu: Option<u32>,
    /// The task's run time so far, not counting the time since its latest start or resume.
    pub ran_ms: u64,
    /// The time at which the task first started.
    pub began_ms: Option<u64>,
    /// The time at which the task finished.
    pub ended_ms: Option<u64>,
}

/// An interval during which a task ran without interruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunInterval {
    /// The task's index in `Sim::tasks`.
    pub task: usize,
    /// The index of the node that ran the task.
    pub node: usize,
    pub from_ms: u64,
    pub until_ms: u64,
}

/// A simulated cluster that runs a workload in virtual time.
#[derive(Debug, Clone)]
pub struct Sim<'a> {
    loads: &'a [SimJob],
    /// The nodes. A failed node stays in the list with zero capacity.
    pub nodes: Vec<NodeView>,
    /// All tasks, in submission order.
    pub tasks: Vec<SimTask>,
    /// The indexes of the tasks that have been submitted and have not finished.
    pub active: Vec<usize>,
    arrived: usize,
    /// The current virtual time.
    pub now_ms: u64,
    next_round_ms: Option<u64>,
    /// The scheduler's state between rounds.
    pub memory: SchedulerMemory,
    /// The log of which task ran where and when.
    pub spans: Vec<RunInterval>,
    /// The number of preemptions so far.
    pub switches: usize,
}

impl<'a> Sim<'a> {
    /// Creates a simulation at time 0, before any job is submitted.
    #[must_use]
    pub fn new(loads: &'a [SimJob], nodes: Vec<NodeView>) -> Self {
        let task = |load, index| SimTask {
            load,
            index,
            state: SchedState::Queued,
            ran_ms: 0,
            began_ms: None,
            shared_gpu: None,
            ended_ms: None,
        };
        let mut tasks: Vec<_> = (0..)
            .zip(loads)
            .flat_map(|(at, load)| (0..load.tasks).map(move |index| task(at, index)))
            .collect();
        tasks.sort_by_key(|task| loads[task.load].request.submitted_ms);
        Self {
            loads,
            nodes,
            tasks,
            active: Vec::new(),
            arrived: 0,
            now_ms: 0,
            next_round_ms: None,
            memory: SchedulerMemory::default(),
            spans: Vec::new(),
            switches: 0,
        }
    }

    /// Runs the workload to completion. Returns false if some task can never start.
    pub fn run(&mut self, policy: &SchedulingPolicy) -> bool {
        let mut decide =
            |memory: &mut SchedulerMemory, now_ms, items: &[SchedTask<'_>], nodes: &[NodeView]| {
                round(policy, memory, now_ms, items, nodes)
            };
        let mut idle = 0;
        while idle < IDLE_MAX && self.step(u64::MAX, &mut decide) {
            let runs = self.active.iter().any(|&task| self.end_ms(task).is_some());
            idle = if runs || self.arrived < self.tasks.len() { 0 } else { idle + 1 };
        }
        self.active.is_empty()
    }

    fn load(&self, task: usize) -> &'a SimJob {
        &self.loads[self.tasks[task].load]
    }

    /// Returns the time at which a task will finish, or `None` if it is not running.
    fn end_ms(&self, task: usize) -> Option<u64> {
        match self.tasks[task].state {
            SchedState::Running { since_ms, .. } => {
                Some(since_ms + self.load(task).run_ms - self.tasks[task].ran_ms)
            }
            SchedState::Queued | SchedState::Frozen { .. } => None,
        }
    }

    /// Advances the clock to the next event, runs one scheduling round, and applies its decisions. The
    /// callback `decide` is the scheduler. Returns false if no event is due by the time `until_ms`.
    pub fn step(
        &mut self,
        until_ms: u64,
        decide: &mut impl FnMut(&mut SchedulerMemory, u64, &[SchedTask<'_>], &[NodeView]) -> Round,
    ) -> bool {
        let arrival = self.tasks.get(self.arrived).map(|task| self.loads[task.load].request.submitted_ms);
        let ends = self.active.iter().filter_map(|&task| self.end_ms(task));
        let next = ends.chain(arrival).chain(self.next_round_ms).min().filter(|next| *next <= until_ms);
        let Some(next) = next else { return false };
        self.now_ms = self.now_ms.max(next);
        let due = |task: &SimTask| self.loads[task.load].request.submitted_ms <= self.now_ms;
        let arrived = self.arrived + self.tasks[self.arrived..].iter().take_while(|task| due(task)).count();
        self.active.extend(self.arrived..arrived);
        self.arrived = arrived;
        for task in self.active.clone() {
            if self.end_ms(task).is_some_and(|end| end <= self.now_ms) {
                self.stop(task, SchedState::Queued);
                self.tasks[task].ended_ms = Some(self.now_ms);
                let load = self.load(task);
                self.memory.learn(&load.request.workload, load.run_ms);
            }
        }
        self.active.retain(|&task| self.tasks[task].ended_ms.is_none());
        self.update_shared_gpus();
        let item = |&task: &usize| {
            let SimTask { index, state, ran_ms, .. } = self.tasks[task];
            SchedTask { request: &self.load(task).request, index, state, ran_ms }
        };
        let items: Vec<_> = self.active.iter().map(item).collect();
        let round = decide(&mut self.memory, self.now_ms, &items, &self.nodes);
        self.next_round_ms = round.next_round_ms;
        for decision in round.decisions {
            let task = self.active[decision.item];
            self.tasks[task].shared_gpu = decision.shared_gpu.or(self.tasks[task].shared_gpu);
            self.act(task, decision.action);
        }
        true
    }

    /// Recomputes each node's shared GPUs from the tasks that are on the node.
    fn update_shared_gpus(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.shared_gpus.clear());
        for task in self.active.iter().map(|&task| &self.tasks[task]) {
            if let (Some(id), SchedState::Running { node, .. } | SchedState::Frozen { node }) =
                (task.shared_gpu, task.state)
            {
                let request = &self.loads[task.load].request;
                SharedGpu { id, uid: request.uid, used_milli: request.need.gpu_milli }
                    .add_to(&mut self.nodes[node].shared_gpus);
            }
        }
    }

    fn act(&mut self, task: usize, act: SchedAction) {
        let now_ms = self.now_ms;
        match (act, self.tasks[task].state) {
            (SchedAction::Start { node }, SchedState::Queued)
            | (SchedAction::Thaw, SchedState::Frozen { node }) => {
                self.tasks[task].state = SchedState::Running { node, since_ms: now_ms };
                self.tasks[task].began_ms.get_or_insert(now_ms);
            }
            (SchedAction::Freeze, SchedState::Running { node, .. }) => {
                self.stop(task, SchedState::Frozen { node });
                self.switches += 1;
            }
            (SchedAction::Requeue, SchedState::Running { .. } | SchedState::Frozen { .. }) => {
                self.stop(task, SchedState::Queued);
                self.tasks[task].ran_ms = 0;
                self.switches += 1;
                // Run another scheduling round at once. Requeuing a task terminates it, and a task's exit
                // always triggers a round.
                self.next_round_ms = Some(now_ms);
            }
            (act, state) => unreachable!("{act:?} of a task that is {state:?}"),
        }
    }

    /// Stops a task, and records the interval for which it ran. `state` is the task's new state.
    fn stop(&mut self, task: usize, state: SchedState) {
        if let SchedState::Running { node, since_ms } = self.tasks[task].state {
            self.tasks[task].ran_ms += self.now_ms - since_ms;
            self.spans.push(RunInterval { task, node, from_ms: since_ms, until_ms: self.now_ms });
        }
        self.tasks[task].state = state;
    }

    /// Simulates the failure of a node. Its tasks lose their progress and are queued again.
    pub fn fail_node(&mut self, node: usize) {
        for task in self.active.clone() {
            match self.tasks[task].state {
                SchedState::Running { node: on, .. } | SchedState::Frozen { node: on } if on == node => {
                    self.stop(task, SchedState::Queued);
                    self.tasks[task].ran_ms = 0;
                }
                _ => {}
            }
        }
        self.nodes[node].capacity = Resources::default();
        self.next_round_ms = Some(self.now_ms);
    }

    /// Simulates a node that joins the cluster or returns after a failure. The node gets the given capacity.
    pub fn add_node(&mut self, node: usize, capacity: Resources) {
        self.nodes[node].capacity = capacity;
        self.next_round_ms = Some(self.now_ms);
    }

    /// Returns the statistics of the simulation so far.
    #[must_use]
    pub fn report(&self) -> SimReport {
        let done = self.tasks.iter().filter_map(|task| {
            let load = &self.loads[task.load];
            let turnaround = task.ended_ms? - load.request.submitted_ms;
            Some((
                turnaround - load.run_ms.min(turnaround),
                turnaround,
                task.began_ms? - load.request.submitted_ms,
            ))
        });
        let done: Vec<_> = done.collect();
        let count = done.len().max(1);
        let mean = |of: fn(&(u64, u64, u64)) -> u64| done.iter().map(of).sum::<u64>() / count as u64;
        let mut waits: Vec<_> = done.iter().map(|task| task.0).collect();
        waits.sort_unstable();
        let first = self.loads.iter().map(|load| load.request.submitted_ms).min().unwrap_or(0);
        let last = self.tasks.iter().filter_map(|task| task.ended_ms).max().unwrap_or(first);
        let cpus: u64 = self.nodes.iter().map(|node| u64::from(node.capacity.cpus)).sum();
        let busy = |span: &RunInterval| {
            u64::from(self.load(span.task).request.need.cpus) * (span.until_ms - span.from_ms)
        };
        SimReport {
            ended: done.len(),
            wait_ms: mean(|task| task.0),
            wait_p95_ms: waits.get((count * 95).div_ceil(100) - 1).copied().unwrap_or(0),
            response_ms: mean(|task| task.2),
            turnaround_ms: mean(|task| task.1),
            makespan_ms: last - first,
            switches: self.switches,
            busy_permille: self.spans.iter().map(busy).sum::<u64>() * 1000 / (cpus * (last - first)).max(1),
        }
    }
}

/// The statistics of a simulation. Averages are over the finished tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SimReport {
    /// The number of finished tasks.
    pub ended: usize,
    /// The mean time that a task spent not running, between submission and completion.
    pub wait_ms: u64,
    /// The 95th percentile of the tasks' waiting times.
    pub wait_p95_ms: u64,
    /// The mean time from a task's submission to its first start.
    pub response_ms: u64,
    /// The mean time from a task's submission to its completion.
    pub turnaround_ms: u64,
    /// The time from the first submission to the last completion.
    pub makespan_ms: u64,
    /// The number of preemptions.
    pub switches: usize,
    /// The utilization of all cores, in thousandths.
    pub busy_permille: u64,
}
