//! The scheduler's input (tasks and nodes) and output (decisions).

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use kos_types::JobId;

use super::resources::{ResourceVector, Resources};
use super::shared_gpus::SharedGpu;

/// A job's scheduling requirements, which apply to each of its tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SchedRequest {
    pub job: JobId,
    /// The job's name, which other jobs' affinity rules refer to.
    pub name: String,
    /// A key that similar jobs have in common. The scheduler keeps one average run time per key.
    pub workload: String,
    /// The user who submitted the job.
    pub uid: u32,
    /// The submitter's primary group.
    pub gid: u32,
    /// The job's type. Each type can have its own quota.
    pub job_type: String,
    /// The resources that each task needs.
    pub need: Resources,
    /// The priority, from 1 (lowest) to 10 (highest).
    pub priority: u8,
    /// The submission time. All of the scheduler's timestamps are Unix milliseconds.
    pub submitted_ms: u64,
    /// The limit on each task's run time.
    pub limit_ms: Option<u64>,
    /// True if the job's tasks must start together or not at all.
    pub gang: bool,
    /// How the job's tasks may be preempted.
    pub preempt: Preempt,
    /// The constraints on which nodes run the job.
    pub constraints: PlacementConstraints,
}

/// How a task is preempted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preempt {
    /// The task is suspended, and later resumes on the same node. It keeps its memory and GPUs.
    Freeze,
    /// The task is terminated, and later restarts on any node.
    Requeue,
    /// The task is never preempted.
    Never,
}

/// A job's constraints and preferences for choosing nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PlacementConstraints {
    /// Labels that a node must have.
    pub labels: Vec<String>,
    /// Labels that a node must not have.
    pub avoid: Vec<String>,
    /// Affinity: this job prefers the nodes on which the named jobs are running.
    pub together: Vec<String>,
    /// Anti-affinity: the names of jobs that must not share a node with this job. Listing the job's own name
    /// puts its tasks on separate nodes.
    pub apart: Vec<String>,
    /// The port of the node's own network on which each task listens. No two tasks on a node have the same one.
    pub host_port: Option<u16>,
    /// True if each of the job's tasks must run on a different node.
    pub spread: bool,
    /// True to spread the job's tasks evenly. Each new task then goes to the node with the fewest tasks of
    /// this job.
    pub scatter: bool,
    /// True if each task takes all cores of its node.
    pub takes_all_cores: bool,
}

impl SchedRequest {
    /// Returns the resources that one task takes on a given node.
    pub(super) fn need_on(&self, node: &NodeView) -> Resources {
        let least = if self.constraints.takes_all_cores { node.capacity.cpus } else { 0 };
        Resources { cpus: self.need.cpus.max(least), ..self.need }
    }
}

/// An unfinished task, as input to a scheduling round.
#[derive(Debug, Clone, Copy)]
pub struct SchedTask<'a> {
    /// The requirements of the task's job.
    pub request: &'a SchedRequest,
    /// The task's index in its job.
    pub index: u32,
    /// Whether the task is queued, running or frozen (suspended).
    pub state: SchedState,
    /// How long the current attempt had run when it was last suspended, or 0 if it has never been suspended.
    pub ran_ms: u64,
}

/// A task's scheduling state. A node is identified by its index in the list of nodes passed to the scheduler.
/// If a task's node fails, the task's state becomes `Queued` again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SchedState {
    /// The task is waiting for a node.
    Queued,
    /// The task is running on a node.
    Running {
        node: usize,
        /// The time at which the task was last started or resumed.
        since_ms: u64,
    },
    /// The task is suspended on a node, where it keeps its memory and GPUs.
    Frozen { node: usize },
}

/// An available node, as the scheduler sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeView {
    pub name: String,
    /// The total resources that the node offers to tasks.
    pub capacity: Resources,
    /// The labels by which jobs select nodes, such as `arch=x86_64`.
    pub labels: Vec<String>,
    /// True if the node accepts no new tasks.
    pub draining: bool,
    /// The resources that paused and terminating tasks still occupy on this node. They have already been
    /// subtracted from `capacity`. They are listed here because they still count against their owners'
    /// quotas.
    pub held: Vec<(Arc<SchedRequest>, Resources)>,
    /// The node's GPUs that are currently divided among tasks. `capacity` includes these GPUs, even if the
    /// tasks that use them are paused.
    pub shared_gpus: Vec<SharedGpu>,
}

/// How much of a job's input data one node has cached or could cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CachedInput {
    /// The bytes that the node has cached or is currently fetching.
    pub cached: u64,
    /// The number of further input bytes that would fit into the node's cache. They would be cached when a
    /// task reads them.
    pub cacheable: u64,
}

impl CachedInput {
    /// Returns the node's locality score. Input bytes that are already cached count in full. Input bytes that
    /// would still fit into the cache count half. They count less because the first task must fetch them, and
    /// only later tasks benefit.
    pub(super) const fn score(self) -> u64 {
        self.cached.saturating_add(self.cacheable / 2)
    }
}

/// An action that the scheduler has chosen for one task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decision {
    /// The task's index in the task list that was passed to the scheduler.
    pub item: usize,
    pub action: SchedAction,
    /// If the decision starts a task on a fraction of a GPU, the [`SharedGpu::id`] of that GPU.
    pub shared_gpu: Option<u32>,
}

/// An action that the scheduler can take on a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SchedAction {
    /// Start the task on a node.
    Start {
        /// The node's index in the node list that was passed to the scheduler.
        node: usize,
    },
    /// Suspend the task, so that it can resume later.
    Freeze,
    /// Resume a task that `Freeze` suspended.
    Thaw,
    /// Terminate the task and queue it again. The scheduler treats its resources as free immediately, so the
    /// caller must wait for it to exit before starting a replacement.
    Requeue,
}

/// The result of one scheduling round.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Round {
    /// The decisions, which must be applied in order so that resources are released before they are reused.
    pub decisions: Vec<Decision>,
    /// The time at which to run the next round, unless an event triggers one earlier.
    pub next_round_ms: Option<u64>,
}

impl NodeView {
    /// Returns the rest of the label that starts with `prefix`, such as `rack=`.
    pub(super) fn label_value(&self, prefix: &str) -> Option<&str> {
        self.labels.iter().find_map(|label| label.strip_prefix(prefix))
    }
}

impl SchedTask<'_> {
    pub(super) fn id(&self) -> (JobId, u32) {
        (self.request.job, self.index)
    }

    /// Returns the resources that the task still needs in order to run. A frozen (suspended) task needs only
    /// cores, because it has kept its memory and GPUs.
    pub(super) fn missing(&self) -> ResourceVector {
        let need = self.request.need.amount();
        if matches!(self.state, SchedState::Frozen { .. }) { need.cpus() } else { need }
    }

    /// Returns how long the task has run since `last_ms`, or 0 if it is not running.
    pub(super) fn ran_since(&self, last_ms: u64, now_ms: u64) -> u64 {
        match self.state {
            SchedState::Running { since_ms, .. } => now_ms.saturating_sub(since_ms.max(last_ms)),
            SchedState::Queued | SchedState::Frozen { .. } => 0,
        }
    }

    /// Returns the time since submission during which the task did not run.
    pub(super) fn waited_ms(&self, now_ms: u64) -> u64 {
        let ran = self.ran_ms + self.ran_since(0, now_ms);
        now_ms.saturating_sub(self.request.submitted_ms).saturating_sub(ran)
    }
}
