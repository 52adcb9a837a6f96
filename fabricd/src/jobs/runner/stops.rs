//! Ends the tasks of a machine that is about to stop. Each task gets its checkpoint signal and a grace period, and then
//! runs again elsewhere without having used up an attempt.

use std::collections::BTreeMap;

use kos_kernels::{Attempt, AttemptCommand};
use kos_types::{EndCause, JobOp, Result};

use super::{RunnerState, attempt, id, stop};

/// The reason for the end of a task that must not be restarted.
pub(super) const MACHINE_STOPPED: &str = "its machine was stopped";

/// The longest time between SIGTERM and SIGKILL once the grace period of the stop is over.
const EXIT_MS: u64 = 5000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Moves,
    /// The attempt must not be restarted, and is terminated at this time.
    EndsAt(u64),
    Terminated,
}

/// The attempts that have been notified of a stop.
#[derive(Default)]
pub(super) struct Stops(BTreeMap<Attempt, Phase>);

impl Stops {
    pub(super) fn due_ms(&self) -> Option<u64> {
        self.0.values().filter_map(|phase| if let Phase::EndsAt(at) = phase { Some(*at) } else { None }).min()
    }

    /// Whether a stop ends the attempt for good. Such a task may save its state and exit with 0, although it is not
    /// finished.
    pub(super) fn ends(&self, attempt: Attempt) -> bool {
        self.0.get(&attempt).is_some_and(|phase| *phase != Phase::Moves)
    }
}

impl RunnerState {
    pub(super) fn end_tasks_of_stopping_machines(&mut self) -> Result<()> {
        let (stopping, now_ms) = (self.workers().stopping(), self.now_ms());
        self.stops.0.retain(|notified, _| {
            self.runs.get(&id(*notified)).is_some_and(|assigned| attempt(&assigned.run) == *notified)
        });
        // The ranks of a distributed job stop together, so those on other machines need the grace period too.
        let gangs: BTreeMap<_, _> = self
            .runs
            .iter()
            .filter_map(|((job, _), assigned)| Some((*job, stopping.get(&assigned.worker)?)))
            .filter(|(job, _)| self.active.jobs.get(job).is_some_and(|entry| entry.spec.ranks.is_some()))
            .collect();
        let mut moves = Vec::new();
        for (&(job, task), assigned) in self.runs.iter_mut().filter(|(_, assigned)| assigned.takes_slot) {
            let left = stopping.get(&assigned.worker).or_else(|| gangs.get(&job).copied());
            let (Some(left), Some(entry)) = (left, self.active.jobs.get(&job)) else { continue };
            let attempt = attempt(&assigned.run);
            if self.stops.0.contains_key(&attempt) {
                continue;
            }
            assigned.run.spared_until_ms = now_ms + left.as_millis() as u64;
            assigned.run.grace_ms = assigned.run.grace_ms.min(EXIT_MS);
            if entry.spec.restart {
                moves.push((
                    attempt,
                    JobOp::Move { id: job, task: Some(task), grace_secs: left.as_secs() as u32 },
                ));
                continue;
            }
            let signal = entry.checkpoint_signal().zip(self.options.workers.get(assigned.worker));
            signal.iter().for_each(|(signal, worker)| stop(worker, attempt, AttemptCommand::Tell(*signal)));
            let ends_at = if signal.is_some() { assigned.run.spared_until_ms } else { now_ms };
            self.stops.0.insert(attempt, Phase::EndsAt(ends_at));
        }
        for (attempt, phase) in &mut self.stops.0 {
            if matches!(*phase, Phase::EndsAt(at) if at <= now_ms) {
                self.watch.stopped.insert(*attempt, (EndCause::Lost, MACHINE_STOPPED.to_owned()));
                *phase = Phase::Terminated;
            }
        }
        for (attempt, op) in moves {
            self.propose(op)?;
            self.stops.0.insert(attempt, Phase::Moves);
        }
        Ok(())
    }
}
