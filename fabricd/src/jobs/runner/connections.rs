//! Tracks which attempts are still alive when workers connect, disconnect and exit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_core::job::LOST_TO_FLAPPING;
use kos_kernels::{Attempt, AttemptCommand};

use super::{AttemptOutcome, DisconnectedAttempt, RunnerState, RunningAttempt, attempt, id, stop};
use crate::jobs::agent_protocol::idle_timeout;

impl RunnerState {
    /// Handles the attempts that a newly connected worker reports as running. If an attempt is still assigned
    /// to that worker, the runner tracks it again. All other reported attempts are killed.
    pub(super) fn on_worker_joined(&mut self, worker_id: u64, running: &[(Attempt, Duration)]) {
        let Some(worker) = self.workers().get(worker_id) else { return };
        let name = &worker.info.name;
        if let secs @ 1.. = self.workers().backoff_left(name).as_millis().div_ceil(1000) {
            self.node.events.add(
                "worker",
                &format!("{name} keeps losing its connection, and gets no new tasks for {secs} s"),
            );
        }
        for &(attempt, frozen_for) in running {
            let is_its = |run: &DisconnectedAttempt| run.worker == *name && run.run.attempt == attempt.number;
            if self.disconnected.get(&id(attempt)).is_some_and(is_its)
                && let Some(DisconnectedAttempt { mut run, is_inherited, .. }) =
                    self.disconnected.remove(&id(attempt))
            {
                if is_inherited {
                    run.skip(u64::try_from(frozen_for.as_millis()).unwrap_or(0));
                }
                // Tell the worker whether the attempt should now be running or frozen. The worker may have it
                // frozen for a reason that no longer applies:
                //
                // - The worker's lease had expired.
                // - The attempt had to make room for another task, which has since ended.
                let how = if run.since_ms.is_some() { AttemptCommand::Thaw } else { AttemptCommand::Freeze };
                let shared_gpu =
                    worker.info.shared_gpus.iter().find(|(of, _)| *of == attempt).map(|(_, gpu)| *gpu);
                let takes_slot = !self.active.is_fetcher(run.id);
                self.runs
                    .insert(id(attempt), RunningAttempt { run, worker: worker_id, shared_gpu, takes_slot });
                self.workers().adjust_busy(worker_id, takes_slot.into());
                stop(&worker, attempt, how);
            } else {
                stop(&worker, attempt, AttemptCommand::Force);
                if !worker.info.machine.gpus.is_empty() {
                    self.replaced.insert(attempt, worker_id);
                }
            }
        }
        // Handle the attempts that are assigned to this agent but missing from its report.
        //
        // If the agent is on this machine, mark them as lost now. They cannot be running: a restarted agent
        // can acquire its lock file only after all of its old tasks have ended.
        //
        // If the agent is remote, do nothing yet. Its old tasks may still be stopping.
        if !worker.is_remote {
            self.mark_lost(|run| run.worker == *name);
        }
    }

    /// Marks the attempts of disconnected workers as lost once they can no longer be running:
    ///
    /// - If the worker has a lock file on this machine, its attempts are lost when that file is unlocked.
    /// - For any other worker, they are lost when the worker's lease has expired, unless it is trying to register.
    ///
    /// If a lock file is still locked, returns the time at which to check again.
    pub(super) fn expire_disconnected(&mut self) -> Option<u64> {
        let now = Instant::now();
        let workers: BTreeSet<String> = self.disconnected.values().map(|run| run.worker.clone()).collect();
        let locks: BTreeMap<_, _> = workers
            .into_iter()
            .filter_map(|name| Some((name.clone(), self.workers().is_alive(&name)?)))
            .collect();
        let workers = Arc::clone(&self.options.workers);
        let is_silent = |run: &DisconnectedAttempt| {
            run.until <= now && !workers.is_claimed(&run.worker, attempt(&run.run))
        };
        self.mark_lost(|run| locks.get(&run.worker).map_or_else(|| is_silent(run), |is_held| !is_held));
        let waited =
            self.disconnected.values().filter(|run| locks.contains_key(&run.worker)).map(|run| run.since);
        let waited_ms = waited.map(|since| now.saturating_duration_since(since).as_millis()).min()?;
        Some(self.now_ms() + u64::try_from(waited_ms / 4).unwrap_or(u64::MAX))
    }

    fn mark_lost(&mut self, is_lost: impl Fn(&DisconnectedAttempt) -> bool) {
        let mut lost = BTreeMap::<String, usize>::new();
        for (_, DisconnectedAttempt { run, worker, .. }) in
            self.disconnected.extract_if(.., |_, run| is_lost(run))
        {
            let why = if self.options.workers.is_flapping(&worker) {
                LOST_TO_FLAPPING
            } else {
                "its worker was lost"
            };
            self.outcomes.push_back(AttemptOutcome::Lost(attempt(&run), why));
            *lost.entry(worker).or_default() += 1;
        }
        lost.into_iter().for_each(|(name, count)| self.log_worker_loss(&name, count));
    }

    fn log_worker_loss(&self, name: &str, count: usize) {
        self.node.events.add("worker", &format!("{name} is gone; running attempts lost: {count}"));
    }

    /// Handles a worker's disconnection. Its attempts stay assigned to it until it reconnects or is known to
    /// be dead.
    pub(super) fn on_worker_disconnected(&mut self, id: u64, last_contact: Instant) {
        let Some(worker) = self.workers().remove(id) else { return };
        let (since, until) = (Instant::now(), last_contact + idle_timeout(worker.is_remote));
        for (id, RunningAttempt { run, .. }) in self.runs.extract_if(.., |_, assigned| assigned.worker == id)
        {
            self.disconnected.insert(
                id,
                DisconnectedAttempt {
                    run,
                    worker: worker.info.name.clone(),
                    since,
                    until,
                    is_inherited: false,
                },
            );
        }
    }

    pub(super) fn on_worker_switching(&mut self, id: u64) {
        self.workers().remove(id);
        let assigned = self.runs.values().filter(|assigned| assigned.worker == id);
        self.outcomes.extend(assigned.map(|assigned| AttemptOutcome::Declined(attempt(&assigned.run))));
    }

    pub(super) fn on_worker_exited(&mut self, id: u64) {
        let Some(worker) = self.workers().remove(id) else { return };
        let attempts = self
            .runs
            .values()
            .filter(|assigned| assigned.worker == id)
            .map(|assigned| attempt(&assigned.run));
        let attempts: Vec<_> = attempts.collect();
        self.log_worker_loss(&worker.info.name, attempts.len());
        self.outcomes
            .extend(attempts.into_iter().map(|attempt| AttemptOutcome::Lost(attempt, "its worker was lost")));
    }
}
