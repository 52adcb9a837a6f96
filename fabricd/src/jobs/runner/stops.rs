//! Ends the tasks of a machine that is about to stop. Each task gets its checkpoint signal and a grace period, and then
//! runs again elsewhere without having used up an attempt.

use std::collections::BTreeMap;

use kos_kernels::{Attempt, AttemptCommand};
use kos_types::{EndCause, JobOp, Result};

use super::{RunnerState, attempt, id, stop};

/// The reason for the end of a task that must not be restarted.
pub(super) const MACHINE_STOPPED: &str = "its machine was stopped";

/// The attempts that have been told of a stop. An attempt that cannot move has the time at which it is terminated.
#[derive(Default)]
pub(super) struct Stops(BTreeMap<Attempt, Option<u64>>);

impl Stops {
    pub(super) fn due_ms(&self) -> Option<u64> {
        self.0.values().flatten().copied().min()
    }
}

impl RunnerState {
    pub(super) fn end_tasks_of_stopping_machines(&mut self) -> Result<()> {
        let (stopping, now_ms) = (self.workers().stopping(), self.now_ms());
        self.stops.0.retain(|told, _| {
            self.runs.get(&id(*told)).is_some_and(|assigned| attempt(&assigned.run) == *told)
        });
        let mut moves = Vec::new();
        for (&(job, task), assigned) in self.runs.iter_mut().filter(|(_, assigned)| assigned.takes_slot) {
            let (Some(left), Some(entry)) = (stopping.get(&assigned.worker), self.active.jobs.get(&job))
            else {
                continue;
            };
            let attempt = attempt(&assigned.run);
            if self.stops.0.contains_key(&attempt) {
                continue;
            }
            assigned.run.spared_until_ms = now_ms + left.as_millis() as u64;
            if entry.spec.restart {
                moves.push((
                    attempt,
                    JobOp::Move { id: job, task: Some(task), grace_secs: left.as_secs() as u32 },
                ));
                continue;
            }
            let signal = entry.checkpoint_signal().zip(self.options.workers.get(assigned.worker));
            signal.iter().for_each(|(signal, worker)| stop(worker, attempt, AttemptCommand::Tell(*signal)));
            self.stops
                .0
                .insert(attempt, Some(if signal.is_some() { assigned.run.spared_until_ms } else { now_ms }));
        }
        for (attempt, due) in self.stops.0.iter_mut().filter(|(_, due)| due.is_some_and(|at| at <= now_ms)) {
            self.watch.stopped.insert(*attempt, (EndCause::Lost, MACHINE_STOPPED.to_owned()));
            *due = None;
        }
        for (attempt, op) in moves {
            self.propose(op)?;
            self.stops.0.insert(attempt, None);
        }
        Ok(())
    }
}
