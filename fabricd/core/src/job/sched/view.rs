//! The scheduler's input, tasks and nodes, and its output, decisions.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use kos_types::JobId;

use super::resources::{Amount, Resources};

/// What a job asks for each of its tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The job.
    pub job: JobId,
    /// The name by which others refer to it.
    pub name: String,
    /// The name under which its run time is learned.
    pub workload: String,
    /// Whose it is.
    pub uid: u32,
    /// The first group of its user.
    pub gid: u32,
    /// Of which type it is: its quota.
    pub of_type: String,
    /// What each task needs.
    pub need: Resources,
    /// From 1 to 10; 10 goes first.
    pub priority: u8,
    /// When it was accepted. All times are milliseconds since 1970.
    pub submitted_ms: u64,
    /// How long each task may run.
    pub limit_ms: Option<u64>,
    /// Its tasks start together or not at all.
    pub gang: bool,
    /// How its tasks are preempted.
    pub preempt: Preempt,
    /// Where it wants to run.
    pub wishes: Wishes,
}

/// How a task is preempted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preempt {
    /// It is stopped and later continued on the same node; it keeps its memory and GPUs.
    Freeze,
    /// It is ended, and later restarted on any node.
    Requeue,
    /// Not at all.
    Never,
}

/// Where a job wants to run.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Wishes {
    /// Labels that a node must have.
    pub labels: Vec<String>,
    /// Labels that it must not have.
    pub avoid: Vec<String>,
    /// Names of jobs it would like to be beside.
    pub together: Vec<String>,
    /// Names of jobs that must not be on its node; its own name spreads its tasks.
    pub apart: Vec<String>,
    /// Each of its tasks on another node.
    pub spread: bool,
    /// Each of its tasks on a node that has the fewest of them.
    pub scatter: bool,
}

/// One task that has not ended.
#[derive(Debug, Clone, Copy)]
pub struct Item<'a> {
    /// Its job's request.
    pub request: &'a Request,
    /// Its number in the job.
    pub index: u32,
    /// Where it is.
    pub state: State,
    /// How long this attempt ran before it was last started or thawed.
    pub ran_ms: u64,
}

/// Where a task is. A node is its index in the list of nodes; a task whose node is gone is queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Nowhere.
    Queued,
    /// On a node, and running.
    Running {
        /// The node.
        node: usize,
        /// Since it was last started or thawed.
        since_ms: u64,
    },
    /// On a node, and stopped.
    Frozen {
        /// The node.
        node: usize,
    },
}

/// A node that is up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeView {
    /// Its name.
    pub name: String,
    /// What it has, for all tasks together.
    pub capacity: Resources,
    /// Its labels.
    pub labels: Vec<String>,
    /// It takes no new tasks.
    pub draining: bool,
    /// What paused and ending tasks hold there, beside its capacity: it counts for their owners.
    pub held: Vec<(Arc<Request>, Resources)>,
}

/// Of a job's data, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Held {
    /// What a node has, or is about to have.
    pub there: u64,
    /// What it has room to keep of the rest, once a task has read that there.
    pub room: u64,
}

impl Held {
    /// What draws a task there: bytes that need not be copied now, and to a lesser degree those that need not be copied again.
    pub(super) const fn draws(self) -> u64 {
        self.there.saturating_add(self.room / 2)
    }
}

/// One thing to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decision {
    /// The index of the item.
    pub item: usize,
    /// The action.
    pub act: Act,
}

/// What is done to a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Act {
    /// Start it on a node.
    Start {
        /// Which one.
        node: usize,
    },
    /// Stop it, to go on later.
    Freeze,
    /// Let it go on.
    Thaw,
    /// End it, and queue it again. It counts as queued at once, so whatever starts in its place must wait for its end.
    Requeue,
}

/// The decisions of one round.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Round {
    /// In this order: room is made before it is used.
    pub decisions: Vec<Decision>,
    /// When to run the next round if nothing happens before.
    pub again_ms: Option<u64>,
}

impl Item<'_> {
    pub(super) fn id(&self) -> (JobId, u32) {
        (self.request.job, self.index)
    }

    /// What it needs to start or to continue.
    pub(super) fn missing(&self) -> Amount {
        let need = self.request.need.amount();
        if matches!(self.state, State::Frozen { .. }) { need.cpus() } else { need }
    }

    /// How long it ran since `last_ms`.
    pub(super) fn ran_since(&self, last_ms: u64, now_ms: u64) -> u64 {
        match self.state {
            State::Running { since_ms, .. } => now_ms.saturating_sub(since_ms.max(last_ms)),
            State::Queued | State::Frozen { .. } => 0,
        }
    }

    /// How long it has waited in all.
    pub(super) fn waited_ms(&self, now_ms: u64) -> u64 {
        let ran = self.ran_ms + self.ran_since(0, now_ms);
        now_ms.saturating_sub(self.request.submitted_ms).saturating_sub(ran)
    }
}
