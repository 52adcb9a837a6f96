//! Records the results of finished and lost attempts in the metadata.

use std::collections::BTreeMap;

use kos_core::job::plan::ActiveAttempt;
use kos_kernels::{Attempt, Ended};
use kos_types::{EndCause, JobOp, Result, Usage};

use super::stops::MACHINE_STOPPED;
use super::{AttemptOutcome, RunnerState, RunningAttempt, id};
use crate::jobs::active_jobs::millis;
use crate::jobs::agent_protocol::{EXIT_LOST, GPU_LOST, OUTPUT_LOST};

/// A smaller difference between the leader's and the worker's measurement can come from the delays of messages.
const CLOCK_ERROR_MS_MAX: u64 = 60_000;

impl RunnerState {
    /// Records the pending results of attempts in the metadata. After an error, the remaining results are
    /// retried in the next round.
    pub(super) fn record_outcomes(&mut self) -> Result<()> {
        // Flush a task's buffered writes before recording its result, because a recorded result guarantees
        // that the output is stored. One flush covers all attempts of the same user.
        let mut flushed = BTreeMap::new();
        while let Some(over) = self.outcomes.front().cloned() {
            match over {
                AttemptOutcome::Ended(worker, ended) => {
                    let job = self.active.jobs.get(&id(ended.attempt).0);
                    let uid = job.map_or(0, |entry| entry.job.submitter.uid);
                    let is_verified = self.workers().get(worker).is_some_and(|it| it.info.verifies_output);
                    let flush = || if is_verified { Ok(()) } else { (self.options.flush)(uid) };
                    let flushed = flushed.entry((uid, is_verified)).or_insert_with(flush);
                    self.record_exit(worker, ended, flushed)?;
                }
                AttemptOutcome::Lost(attempt, why) => {
                    let usage = Usage::default();
                    self.commit_end(attempt, (EXIT_LOST, why.to_owned()), EndCause::Lost, usage)?;
                }
                AttemptOutcome::Declined(attempt) => {
                    // Other ranks may have started, so the key `restart` decides whether their job runs again.
                    let job = self.active.jobs.get(&id(attempt).0);
                    let has_ranks =
                        job.is_some_and(|entry| entry.spec.ranks.is_some() && entry.job.tasks.total > 1);
                    let cause = if has_ranks { EndCause::Lost } else { EndCause::Preempted };
                    let why = "its worker was being upgraded".to_owned();
                    self.commit_end(attempt, (EXIT_LOST, why), cause, Usage::default())?;
                }
            }
            self.outcomes.pop_front();
        }
        Ok(())
    }

    fn record_exit(&mut self, worker: u64, ended: Ended, flushed: &Result<()>) -> Result<()> {
        let Ended { attempt, exit, reason, usage, lasted_ms } = ended;
        let is_its =
            |assigned: &&RunningAttempt| assigned.worker == worker && assigned.run.attempt == attempt.number;
        if let Some(RunningAttempt { run, .. }) = self.runs.get(&id(attempt)).filter(is_its) {
            let is_clean = exit == 0
                && reason.is_empty()
                && !run.is_preempted
                && !self.moves.contains(attempt)
                && !self.stops.ends(attempt)
                && !self.watch.stopped.contains_key(&attempt);
            let is_timed_out =
                |run: &ActiveAttempt| run.terminate_sent_ms.is_some() && run.is_timed_out(self.now_ms());
            let (exit, cause, reason) = match flushed {
                _ if (reason.starts_with(OUTPUT_LOST) || reason.starts_with(GPU_LOST))
                    && run.terminate_sent_ms.is_none() =>
                {
                    (exit, EndCause::Lost, reason)
                }
                Err(e) => (exit.max(1), EndCause::Exited, format!("its files could not be flushed: {e}")),
                // The runner terminated the attempt because it reached its time limit. The runner also
                // terminates cancelled attempts. They need no match arm here, because the job's record
                // already shows the cancellation.
                Ok(()) if is_timed_out(run) || !is_clean && self.any_rank(run, is_timed_out) => {
                    (exit, EndCause::TimeLimit, "its time was over".to_owned())
                }
                // Record the attempt as preempted, whatever its exit status. A preempted task may save its
                // state and exit with 0, although it is not finished.
                Ok(()) if run.is_preempted || !is_clean && self.any_rank(run, |rank| rank.is_preempted) => {
                    (exit, EndCause::Preempted, "it was preempted by other jobs".to_owned())
                }
                Ok(()) if self.moves.contains(attempt) => {
                    (exit, EndCause::Preempted, "it was moved".to_owned())
                }
                Ok(()) if self.stops.ends(attempt) => (EXIT_LOST, EndCause::Lost, MACHINE_STOPPED.to_owned()),
                Ok(()) if let Some((cause, why)) = self.watch.stopped.get(&attempt) => {
                    (exit, *cause, why.clone())
                }
                Ok(()) => {
                    let entry = self.active.jobs.get(&id(attempt).0);
                    let (cause, reason) = self.services.why_ended(attempt, entry, (exit, reason));
                    (exit, cause, reason)
                }
            };
            if let (true, Some(entry)) = (is_clean, self.active.jobs.get(&id(attempt).0)) {
                self.node.schedule().memory.learn(&entry.request.workload, run.ran_by(self.now_ms()));
            }
            lasted_ms.map_or(Ok(()), |ms| self.correct_start(attempt, ms))?;
            self.commit_end(attempt, (exit, reason), cause, usage)?;
        }
        if let Some(worker) = self.workers().get(worker) {
            worker.executor.recorded(attempt);
        }
        Ok(())
    }

    /// Keeps a clock that was set while an attempt ran from changing what its owner is charged.
    fn correct_start(&self, attempt: Attempt, lasted_ms: u64) -> Result<()> {
        let (id, task) = id(attempt);
        let Some(record) = kos_core::job::task(&*self.node.db, id, task)? else { return Ok(()) };
        let ended_ms = millis(record.started).saturating_add(lasted_ms);
        if ended_ms.abs_diff(millis(crate::committer::now())) > CLOCK_ERROR_MS_MAX {
            self.propose(JobOp::CorrectStart { id, task, lasted_ms })?;
        }
        Ok(())
    }

    /// Whether `test` holds for any rank of the attempt's job. A rank often dies of losing a peer that was stopped.
    fn any_rank(&self, run: &ActiveAttempt, test: impl Fn(&ActiveAttempt) -> bool) -> bool {
        self.active.jobs.get(&run.id).is_some_and(|entry| entry.spec.ranks.is_some())
            && self.runs.range((run.id, 0)..=(run.id, u32::MAX)).any(|(_, rank)| test(&rank.run))
    }

    fn commit_end(
        &mut self,
        attempt: Attempt,
        (exit, reason): (i32, String),
        cause: EndCause,
        usage: Usage,
    ) -> Result<()> {
        let ((id, task), attempt) = (id(attempt), attempt.number);
        self.store_gpu_usage(id)?;
        let ended = self.propose(JobOp::End { id, task, attempt, exit, reason, cause, usage })?;
        if let Some(job) = ended.filter(|job| job.state.is_ended()) {
            let since = |from, to: Option<_>| to.map_or(0, |to| millis(to).saturating_sub(millis(from)));
            let sums = &mut self.node.schedule().counters;
            sums.ended += 1;
            sums.wait_ms += since(job.submitted, job.started);
            sums.turnaround_ms += since(job.submitted, job.ended);
        }
        if self.runs.get(&(id, task)).is_some_and(|assigned| assigned.run.attempt == attempt)
            && let Some(assigned) = self.runs.remove(&(id, task))
        {
            self.workers().adjust_busy(assigned.worker, -isize::from(assigned.takes_slot));
        }
        Ok(())
    }
}
