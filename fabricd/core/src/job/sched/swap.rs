//! Improves data locality by swapping equivalent tasks that are adjacent in the queue.
//!
//! Suppose that a node is free, but has not cached the next task's input. If it has cached the input of a
//! later, equivalent task, that task starts there instead. A swap leaves no core idle, and does not delay
//! unrelated tasks.

use super::memory::LocalityWait;
use super::pass::SchedulingPass;
use super::view::{SchedRequest, SchedState};

/// The maximum number of queued tasks to examine as candidates for a swap. The search looks for a task with
/// cached input on the free node.
const LOOKAHEAD_MAX: usize = 64;
/// Limits how long a task can be passed over in favor of tasks with better data locality. The limit is the
/// task's expected run time multiplied by this factor. After that, the task starts on any free node.
const DELAY_FACTOR_MAX: u64 = 2;

/// Returns true if two jobs look identical to the scheduler, apart from their input data.
fn is_interchangeable(one: &SchedRequest, other: &SchedRequest) -> bool {
    let names =
        |of: &SchedRequest| (of.name == one.name, of.workload == one.workload, of.job_type == one.job_type);
    let kind = |of: &SchedRequest| (of.uid, of.gid, of.need, of.priority, of.limit_ms, of.preempt);
    names(other) == (true, true, true) && kind(one) == kind(other) && one.constraints == other.constraints
}

impl SchedulingPass<'_> {
    /// Tries to improve data locality by letting a later task overtake the task `items[at]`. The argument
    /// `free` is the index of a free node. The later task starts there if that node has cached its input, but
    /// not the input of `items[at]`. Returns true if a later task was started.
    pub(super) fn swap_for_locality(&mut self, at: usize, free: usize) -> bool {
        let Some((other, wait)) = self.find_swap(at, free) else { return false };
        self.locality.waits.push((self.items[at].request.job, wait));
        self.started_early.insert(other);
        self.start_on(other, free);
        true
    }

    /// Looks for a queued task to swap with the current task, so that both can run where their input is
    /// cached. `at` is the current task's index. `free` is the index of a free node.
    ///
    /// A swap has three conditions:
    ///
    /// - The two tasks are equivalent, apart from their input.
    /// - The free node has cached the other task's input.
    /// - A different node has cached the current task's input.
    ///
    /// Returns the other task's index, and a record of which node the current task now waits for.
    fn find_swap(&mut self, at: usize, free: usize) -> Option<(usize, LocalityWait)> {
        let (request, items, now_ms) = (self.items[at].request, self.items, self.now_ms);
        let locations = self.locality.locations(request);
        let home = (0..locations.cached.len()).find(|&node| locations.is_best_node(node))?;
        let runs_ms =
            self.locality.memory.learned_ms(&request.workload).filter(|_| !locations.is_best_node(free))?;
        let since_ms = self.locality.waits_since_ms(request.job, now_ms);
        let until_ms = since_ms + runs_ms * DELAY_FACTOR_MAX;
        // Stop searching at the first task that is not interchangeable with this one. Starting a task from
        // further back in the queue would delay that unrelated task.
        let others = self.later.iter().take(if now_ms < until_ms { LOOKAHEAD_MAX } else { 0 });
        let others = others.take_while(|&&other| {
            items[other].state == SchedState::Queued && is_interchangeable(request, items[other].request)
        });
        let mut others = others.filter(|other| {
            !self.started_early.contains(other) && !self.gangs.contains_key(&items[**other].request.job)
        });
        let &other =
            others.find(|&&other| self.locality.locations(items[other].request).is_best_node(free))?;
        let node = self.nodes[home].name.clone();
        Some((other, LocalityWait { since_ms, until_ms, node, seen_ms: now_ms }))
    }
}
