//! Multi-level feedback queues (Corbató 1962; OSTEP, chapter 8).
//!
//! Higher levels run first. A task that uses up its time slice (quantum) moves to the back of the next lower
//! level, and a periodic boost returns all tasks to the top. With one level this is round-robin.

use super::memory::SchedulerMemory;
use super::view::{SchedState, SchedTask};

/// The settings of the multi-level feedback queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mlfq {
    /// The number of queue levels.
    pub levels: u32,
    /// The time slice at the top level: a task moves down one level after running for this long in total. The
    /// time slice doubles at each lower level.
    pub quantum_ms: u64,
    /// The interval at which all tasks return to the top level, or 0 for never.
    pub boost_ms: u64,
    /// The waiting time after which a task moves up one level, or 0 for never.
    pub aging_ms: u64,
}

impl Mlfq {
    fn quantum_at(&self, level: u32) -> u64 {
        self.quantum_ms.saturating_mul(1 << level.min(32))
    }
}

/// A task's scheduling history: its queue level and how often it was preempted.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TaskHistory {
    level: u32,
    /// The task's run time at its current queue level, accumulated across preemptions.
    used_ms: u64,
    /// The time at which the task joined this level's queue.
    joined_ms: u64,
    /// True if the task has just used up its time slice. It must then give way to waiting tasks.
    spent: bool,
    /// How often the task has been preempted and requeued.
    pub(super) requeued: u32,
    pub(super) seen_ms: u64,
}

impl SchedulerMemory {
    pub(super) fn update_levels(&mut self, config: &Mlfq, now_ms: u64, items: &[SchedTask<'_>]) {
        let boosts = config.boost_ms > 0 && now_ms.saturating_sub(self.boosted_ms) >= config.boost_ms;
        if boosts {
            self.boosted_ms = now_ms;
        }
        for item in items {
            let new = TaskHistory { joined_ms: item.request.submitted_ms, ..TaskHistory::default() };
            let history = self.task_history.entry(item.id()).or_insert(new);
            history.used_ms += item.ran_since(self.last_ms, now_ms);
            history.spent = history.used_ms >= config.quantum_at(history.level);
            if history.spent {
                history.level = (history.level + 1).min(config.levels - 1);
                (history.used_ms, history.joined_ms) = (0, now_ms);
            }
            let may_rise =
                config.aging_ms > 0 && history.level > 0 && !matches!(item.state, SchedState::Running { .. });
            if may_rise && now_ms.saturating_sub(history.joined_ms) >= config.aging_ms {
                history.level -= 1;
                (history.used_ms, history.joined_ms) = (0, now_ms);
            }
            if boosts {
                (history.level, history.used_ms) = (0, 0);
            }
        }
    }

    /// Returns a task's sort key; lower keys run first. Tasks are sorted by queue level. Within a level,
    /// running tasks come first if their time slice is not used up. The other tasks follow in the order in
    /// which they joined the level.
    pub(super) fn mlfq_rank(&self, item: &SchedTask<'_>) -> (u64, u64) {
        let history = self.task_history.get(&item.id()).copied().unwrap_or_default();
        let runs = matches!(item.state, SchedState::Running { .. }) && !history.spent;
        (u64::from(history.level), if runs { 0 } else { 1 + history.joined_ms })
    }

    /// Returns the time at which a task will have used up its time slice. Assumes that the task runs
    /// continuously from now on.
    pub(super) fn quantum_ends(&self, config: &Mlfq, now_ms: u64, item: &SchedTask<'_>) -> u64 {
        let history = self.task_history.get(&item.id()).copied().unwrap_or_default();
        now_ms.saturating_add(config.quantum_at(history.level).saturating_sub(history.used_ms).max(1))
    }
}
