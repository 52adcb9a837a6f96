//! Priority scheduling: higher priorities run first, and equal priorities run in submission order.

use super::view::SchedTask;

/// The settings of the priority policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PriorityConfig {
    /// True if tasks may preempt running tasks of lower priority.
    pub preemptive: bool,
    /// A task's priority rises by one each time the task has waited this long. The value 0 disables this, so
    /// low-priority tasks can starve.
    pub aging_ms: u64,
}

/// The highest priority.
pub(super) const PRIORITY_MAX: u64 = 10;

impl PriorityConfig {
    /// Returns a task's sort key; lower keys run first.
    ///
    /// A task's priority rises while the task waits, and stays raised after it starts. If the priority
    /// dropped back at the start, two tasks could keep preempting each other.
    pub(super) fn rank(&self, now_ms: u64, item: &SchedTask<'_>) -> u64 {
        let risen = item.waited_ms(now_ms).checked_div(self.aging_ms).unwrap_or(0);
        PRIORITY_MAX.saturating_sub(u64::from(item.request.priority).saturating_add(risen))
    }
}
