//! Finds the cause when a distributed job fails.
//!
//! The first exit that is recorded decides whether such a job fails or restarts. When kosfs loses or stops one rank, or
//! a GPU breaks, another rank often exits first, because it loses its peer. The runner therefore stops the other ranks
//! and waits for their outcomes before it records any exit. An outcome that the program has not caused is recorded
//! first.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use kos_kernels::{Attempt, Ended};
use kos_types::JobId;

use super::{AttemptOutcome, RunnerState, attempt, id};
use crate::jobs::agent_protocol::{GPU_LOST, OUTPUT_LOST};

/// How long the runner delays recording a failed rank's exit while it waits for the job's other ranks. The
/// time is enough to kill those ranks and to check their GPUs, or for the lease of a dead agent to expire.
const WAIT_MAX: Duration = Duration::from_mins(1);

/// The exits that the runner holds back after one rank of a distributed job has failed, until it knows the cause. There
/// is at most one exit for each rank.
pub(super) struct RankFailure {
    since: Instant,
    /// The exits in order of arrival, each with the ID of the worker that reported it.
    exits: Vec<(u64, Ended)>,
    /// The job's attempts that have not exited yet. The runner terminates them.
    pub(super) awaited: BTreeSet<Attempt>,
}

impl RankFailure {
    /// Returns the position of the first exit that a faulty GPU or a failed mount caused.
    fn machine_fault(&self) -> Option<usize> {
        self.exits
            .iter()
            .position(|(_, ended)| [GPU_LOST, OUTPUT_LOST].iter().any(|why| ended.reason.starts_with(why)))
    }

    fn is_decided(&self, now: Instant) -> bool {
        self.awaited.is_empty() || self.machine_fault().is_some() || now >= self.since + WAIT_MAX
    }
}

impl RunnerState {
    /// Queues an attempt's exit for recording, unless the exit must wait for the job's other ranks.
    pub(super) fn on_attempt_ended(&mut self, worker: u64, ended: Ended) {
        let key @ (job, _) = id(ended.attempt);
        let has_ranks = self.active.jobs.get(&job).is_some_and(|entry| entry.spec.ranks.is_some());
        let is_unexpected = self.runs.get(&key).is_some_and(|assigned| {
            attempt(&assigned.run) == ended.attempt && assigned.run.terminate_sent_ms.is_none()
        });
        if has_ranks && is_unexpected && !self.is_being_stopped(ended.attempt) && ended.exit != 0 {
            let awaited = self.ranks_of(job).collect();
            self.rank_failures.entry(job).or_insert_with(|| RankFailure {
                since: Instant::now(),
                exits: Vec::new(),
                awaited,
            });
        }
        if let Some(failure) = self.rank_failures.get_mut(&job) {
            if failure.awaited.remove(&ended.attempt) {
                return failure.exits.push((worker, ended));
            }
            // An agent reports its exits again when it reconnects. It then has a new worker ID, so update
            // only that ID.
            if let Some(exit) = failure.exits.iter_mut().find(|(_, known)| known.attempt == ended.attempt) {
                exit.0 = worker;
                return;
            }
        }
        self.outcomes.push_back(AttemptOutcome::Ended(worker, ended));
    }

    /// Returns a job's attempts whose outcomes are not recorded yet, including those of disconnected workers.
    fn ranks_of(&self, job: JobId) -> impl Iterator<Item = Attempt> {
        let all = (job, 0)..=(job, u32::MAX);
        let connected = self.runs.range(all.clone()).map(|(_, rank)| attempt(&rank.run));
        connected.chain(self.disconnected.range(all).map(|(_, rank)| attempt(&rank.run)))
    }

    /// Whether an attempt ends because it is requeued or moved, or because its machine stops.
    fn is_being_stopped(&self, rank: Attempt) -> bool {
        let entry = self.active.jobs.get(&id(rank).0);
        entry.is_some_and(|entry| entry.cancelled.contains_key(&rank.task)) || self.stops.ends(rank)
    }

    /// Queues the held-back exits of a failed distributed job for recording, once the runner has finished
    /// waiting for the job's other tasks. The loss of a worker is never held back, so it is recorded before them.
    pub(super) fn release_rank_failures(&mut self) {
        let now = Instant::now();
        for (job, mut failure) in std::mem::take(&mut self.rank_failures) {
            failure.awaited = self.ranks_of(job).filter(|rank| failure.awaited.contains(rank)).collect();
            if !failure.is_decided(now) {
                self.rank_failures.insert(job, failure);
                continue;
            }
            if let Some(at) = failure.machine_fault() {
                failure.exits.swap(0, at);
                // That attempt must count as lost rather than as terminated on request, so
                // clear the record of the termination request.
                let cause = failure.exits[0].1.attempt;
                if let Some(assigned) = self.runs.get_mut(&id(cause)).filter(|own| attempt(&own.run) == cause)
                {
                    assigned.run.terminate_sent_ms = None;
                }
            } else {
                failure.exits.sort_by_key(|(_, ended)| !self.is_being_stopped(ended.attempt));
            }
            self.outcomes.extend(
                failure.exits.into_iter().map(|(worker, ended)| AttemptOutcome::Ended(worker, ended)),
            );
        }
    }
}
