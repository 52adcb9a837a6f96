//! The state that the scheduler keeps between rounds. It is safe to lose: tasks return to the top queue
//! level, fair-share usage restarts at zero, and run-time estimates are learned again.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::string::String;

use kos_types::JobId;

use super::fair::FairShareUsage;
use super::mlfq::TaskHistory;
use super::policy::{QueueOrder, SchedulingPolicy};
use super::view::{Decision, NodeView, SchedAction, SchedTask};

/// Records that a job is waiting for a busy node that has cached the job's input. During the wait, the job
/// does not start on other nodes, even if they are free.
#[derive(Debug, Clone)]
pub(super) struct LocalityWait {
    /// The time at which the job started waiting for a node that has cached its input.
    pub(super) since_ms: u64,
    pub(super) until_ms: u64,
    pub(super) node: String,
    pub(super) seen_ms: u64,
}

/// The maximum number of stored run-time averages. There is one average for each workload (group of similar
/// jobs). A cluster normally has far fewer workloads.
const LEARNED_MAX: usize = 4096;

/// The state that the scheduler keeps between rounds:
///
/// - each task's level in the multi-level feedback queue;
/// - each user's past usage, for fair-share scheduling;
/// - the average run times of tasks;
/// - the jobs that are waiting for a node that has cached their input.
#[derive(Debug, Clone, Default)]
pub struct SchedulerMemory {
    /// The time of the last scheduling round.
    pub(super) last_ms: u64,
    pub(super) task_history: BTreeMap<(JobId, u32), TaskHistory>,
    pub(super) boosted_ms: u64,
    pub(super) usage: FairShareUsage,
    learned: BTreeMap<String, u64>,
    /// The jobs that are waiting for a node that has cached their input.
    pub(super) waits: BTreeMap<JobId, LocalityWait>,
    /// The measured transfer rate between nodes, in bytes per millisecond.
    pub(super) transfer_rate: Option<u64>,
}

impl SchedulerMemory {
    /// Adds a task's run time to the moving average of its workload (group of similar jobs). Call this only
    /// for a task that exited on its own.
    pub fn learn(&mut self, workload: &str, ran_ms: u64) {
        if let Some(known) = self.learned.get_mut(workload) {
            *known = (*known * 3 + ran_ms) / 4;
            return;
        }
        if self.learned.len() == LEARNED_MAX {
            self.learned.pop_first();
        }
        self.learned.insert(workload.to_owned(), ran_ms);
    }

    /// Returns the average task run time for a workload, which is a group of similar jobs. Returns `None` if
    /// no task of that workload has finished yet.
    #[must_use]
    pub fn learned_ms(&self, workload: &str) -> Option<u64> {
        self.learned.get(workload).copied()
    }

    /// Compensates for a forward clock jump of `ms` milliseconds, during which nothing ran. The jump is then
    /// not charged as run time.
    pub const fn skip(&mut self, ms: u64) {
        self.last_ms += ms;
    }

    /// Accounts for the time that tasks have run since the last round. The fair-share policy adds this time
    /// to each user's usage. The feedback-queue policy deducts it from each task's time slice.
    pub(super) fn account(&mut self, policy: &SchedulingPolicy, now_ms: u64, items: &[SchedTask<'_>]) {
        match &policy.order {
            QueueOrder::Fair(config) => self.usage.account(config, self.last_ms, now_ms),
            QueueOrder::Mlfq(config) => self.update_levels(config, now_ms, items),
            QueueOrder::Fifo | QueueOrder::Gang | QueueOrder::Priority(_) => {}
        }
    }

    /// Returns how often a task has been preempted and requeued.
    pub(super) fn requeued(&self, item: &SchedTask<'_>) -> u32 {
        self.task_history.get(&item.id()).map_or(0, |history| history.requeued)
    }

    /// Records the outcome of a round, and forgets tasks that no longer exist. `runs[i]` is true if item `i`
    /// runs after this round.
    pub(super) fn record_round(
        &mut self,
        now_ms: u64,
        items: &[SchedTask<'_>],
        nodes: &[NodeView],
        decisions: &[Decision],
        runs: &[bool],
    ) {
        self.usage
            .set_running(items.iter().zip(runs).filter(|(_, runs)| **runs).map(|(item, _)| item), nodes);
        for decision in decisions.iter().filter(|decision| decision.action == SchedAction::Requeue) {
            self.task_history.entry(items[decision.item].id()).or_default().requeued += 1;
        }
        if !self.task_history.is_empty() {
            for item in items {
                if let Some(history) = self.task_history.get_mut(&item.id()) {
                    history.seen_ms = now_ms;
                }
            }
            self.task_history.retain(|_, history| history.seen_ms == now_ms);
        }
        self.last_ms = now_ms;
    }
}
