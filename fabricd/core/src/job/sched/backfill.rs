//! EASY backfill: nodes are reserved for the first task that does not fit. A later task may use them only if
//! it will finish before the reserving task could start.

use alloc::vec::Vec;
use core::cmp::Reverse;

use super::forecast::Forecast;
use super::gang;
use super::view::{Act, Item, NodeView, Request, State};
use super::walk::Walk;

impl Walk<'_> {
    /// Reserves nodes and quota for `tasks` tasks of item `at`'s job, which did not fit in this round.
    pub(super) fn keep(&mut self, at: usize, tasks: usize) {
        if !self.kept_until.contains(&None) {
            return;
        }
        let (item, request) = (&self.items[at], self.items[at].request);
        let need = request.need.amount();
        let may = |(node, view): (usize, &NodeView)| {
            !view.draining && self.room.admits(request, node, view.capacity.amount())
        };
        let may: Vec<bool> = self.nodes.iter().enumerate().map(may).collect();
        let could = self.nodes.iter().zip(&may).filter(|(_, may)| **may);
        let could = could.map(|(view, _)| need.times_in(&view.capacity.amount()));
        // Reserve nothing for a job that can never fit, or for a gang whose reservation has timed out.
        if could.sum::<usize>() < tasks || tasks > 1 && !gang::holds(self.policy, item, self.now_ms).0 {
            return;
        }
        self.accounts.keep(request, tasks);
        let newly: Vec<_> =
            (0..may.len()).filter(|&node| may[node] && self.kept_until[node].is_none()).collect();
        let until =
            if self.policy.backfill && !newly.is_empty() { self.promise(request, tasks, &may) } else { None };
        for node in newly {
            self.kept_until[node] = Some(until.unwrap_or(0));
        }
    }

    /// Returns the time at which all `tasks` tasks will fit, assuming that running tasks use their full time
    /// limits. Returns `None` if that time is unknown.
    fn promise(&self, request: &Request, tasks: usize, may: &[bool]) -> Option<u64> {
        let ends = |item: &Item<'_>, since_ms: u64| {
            Some(since_ms + item.request.limit_ms?.saturating_sub(item.ran_ms))
        };
        let mut runs: Vec<_> = self
            .items
            .iter()
            .map(|item| match item.state {
                State::Running { node, since_ms } => Some((ends(item, since_ms)?, node)),
                State::Queued | State::Frozen { .. } => None,
            })
            .collect();
        for decision in &self.decisions {
            let item = &self.items[decision.item];
            runs[decision.item] = match (decision.act, item.state) {
                (Act::Start { node }, _) | (Act::Thaw, State::Frozen { node }) => {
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
            Forecast { now_ms: self.now_ms, free: self.room.free.clone(), ends: ends.collect() };
        (0..tasks).map(|_| forecast.start(request.need.amount(), None, |node| may[node])).last().flatten()
    }
}
