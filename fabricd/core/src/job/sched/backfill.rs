//! Backfill scheduling with the EASY algorithm. When the scheduler first reaches a queued task that does not
//! fit, it reserves nodes for that task. A later task may use those nodes only if it will finish before the
//! waiting task could start.

use alloc::vec::Vec;
use core::cmp::Reverse;

use super::forecast::Forecast;
use super::gang;
use super::pass::SchedulingPass;
use super::view::{NodeView, SchedAction, SchedRequest, SchedState, SchedTask};

impl SchedulingPass<'_> {
    /// Reserves nodes and quota for a task that did not fit in this round. `at` is the task's index in
    /// `self.items`. `tasks` is the number of the job's tasks that must start together.
    pub(super) fn reserve_nodes(&mut self, at: usize, tasks: usize) {
        if !self.reserved_until.contains(&None) {
            return;
        }
        let (item, request) = (&self.items[at], self.items[at].request);
        let need = request.need.amount();
        let eligible = |(node, view): (usize, &NodeView)| {
            !view.draining && self.allocator.admits(request, node, view.capacity.amount())
        };
        let eligible: Vec<bool> = self.nodes.iter().enumerate().map(eligible).collect();
        let could = self.nodes.iter().zip(&eligible).filter(|(_, eligible)| **eligible);
        let could = could.map(|(view, _)| need.times_in(&view.capacity.amount()));
        // Reserve nothing in two cases:
        // - The job would not fit even on idle nodes.
        // - The job's tasks must start together, and the job has already kept nodes reserved for too long.
        if could.sum::<usize>() < tasks
            || tasks > 1 && !gang::reservation_phase(self.policy, item, self.now_ms).0
        {
            return;
        }
        self.accounts.reserve(request, tasks);
        let newly: Vec<_> = (0..eligible.len())
            .filter(|&node| eligible[node] && self.reserved_until[node].is_none())
            .collect();
        let until = if self.policy.backfill && !newly.is_empty() {
            self.earliest_start(request, tasks, &eligible)
        } else {
            None
        };
        for node in newly {
            self.reserved_until[node] = Some(until.unwrap_or(0));
        }
    }

    /// Returns the earliest time at which the given number of the job's tasks can start together. Assumes
    /// that each running task runs until its time limit. Returns `None` if the time cannot be predicted.
    fn earliest_start(&self, request: &SchedRequest, tasks: usize, eligible: &[bool]) -> Option<u64> {
        let ends = |item: &SchedTask<'_>, since_ms: u64| {
            Some(since_ms + item.request.limit_ms?.saturating_sub(item.ran_ms))
        };
        let mut runs: Vec<_> = self
            .items
            .iter()
            .map(|item| match item.state {
                SchedState::Running { node, since_ms } => Some((ends(item, since_ms)?, node)),
                SchedState::Queued | SchedState::Frozen { .. } => None,
            })
            .collect();
        for decision in &self.decisions {
            let item = &self.items[decision.item];
            runs[decision.item] = match (decision.action, item.state) {
                (SchedAction::Start { node }, _) | (SchedAction::Thaw, SchedState::Frozen { node }) => {
                    ends(item, self.now_ms).map(|ends| (ends, node))
                }
                _ => None,
            };
        }
        let ends = runs.iter().zip(self.items);
        let ends = ends.filter_map(|(run, item)| {
            run.map(|(ends, node)| Reverse((ends, node, item.request.need.amount())))
        });
        let mut forecast =
            Forecast { now_ms: self.now_ms, free: self.allocator.free.clone(), ends: ends.collect() };
        (0..tasks)
            .map(|_| forecast.start(request.need.amount(), None, |node| eligible[node]))
            .last()
            .flatten()
    }
}
