//! Carries out users' requests to move or to enter a running task.

use std::collections::BTreeMap;
use std::sync::Arc;

use kos_core::job::sched::SchedRequest;
use kos_kernels::{Attempt, AttemptCommand};

use super::{RunnerState, attempt, stop};
use crate::jobs::hardware::normalize_label;

/// For this long after its end, a moved task waits for room on another node.
const AVOID_MS: u64 = 10_000;

struct Move {
    /// When the attempt is terminated.
    deadline_ms: u64,
    /// The label of the node that the task leaves.
    node: Option<String>,
    avoided_until_ms: u64,
}

#[derive(Default)]
pub(super) struct Moves(BTreeMap<Attempt, Move>);

impl Moves {
    pub(super) fn is_in_grace(&self, attempt: Attempt, now_ms: u64) -> bool {
        self.0.get(&attempt).is_some_and(|one| now_ms < one.deadline_ms)
    }

    pub(super) fn contains(&self, attempt: Attempt) -> bool {
        self.0.contains_key(&attempt)
    }

    pub(super) fn due_ms(&self, now_ms: u64) -> Option<u64> {
        self.0
            .values()
            .flat_map(|one| [one.deadline_ms, one.avoided_until_ms])
            .filter(|&at| at > now_ms)
            .min()
    }

    /// Returns the request for a job's queued tasks.
    pub(super) fn constrain(&self, request: &Arc<SchedRequest>) -> Arc<SchedRequest> {
        let (mut request, job) = (Arc::clone(request), request.job.0);
        for (_, one) in
            self.0.range(Attempt { job, task: 0, number: 0 }..).take_while(|(attempt, _)| attempt.job == job)
        {
            Arc::make_mut(&mut request).constraints.avoid.extend(one.node.clone());
        }
        request
    }
}

impl RunnerState {
    pub(super) fn forward_requests(&mut self) {
        let now_ms = self.now_ms();
        for ((job, task), assigned) in &self.runs {
            let Some(entry) = self.active.jobs.get_mut(job) else { continue };
            let (attempt, worker) = (attempt(&assigned.run), || self.options.workers.get(assigned.worker));
            let send = |command| worker().iter().for_each(|worker| stop(worker, attempt, command));
            if entry.entered.remove(task) {
                send(AttemptCommand::ENTER);
            }
            let Some(&Some(deadline)) = entry.cancelled.get(task) else {
                self.moves.0.remove(&attempt);
                continue;
            };
            let signal = entry.checkpoint_signal();
            let clock = crate::committer::now();
            let left_ms = (deadline - clock.secs) * 1000 - i64::from(clock.nanos / 1_000_000);
            let deadline_ms = now_ms + signal.map_or(0, |_| left_ms.try_into().unwrap_or(0));
            let one = self.moves.0.entry(attempt).or_insert_with(|| {
                signal.map(AttemptCommand::Tell).into_iter().for_each(send);
                let node = worker().and_then(|worker| {
                    Some(normalize_label(&format!("node={}", worker.info.labels.get("node")?)))
                });
                Move { deadline_ms, node, avoided_until_ms: 0 }
            });
            // A later request may shorten the grace period.
            (one.deadline_ms, one.avoided_until_ms) = (one.deadline_ms.min(deadline_ms), now_ms + AVOID_MS);
        }
        self.moves.0.retain(|_, one| now_ms < one.avoided_until_ms);
    }
}
