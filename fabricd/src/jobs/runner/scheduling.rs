//! Calls the scheduler, and starts, freezes and preempts tasks as it decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kos_core::job;
use kos_core::job::plan::ActiveAttempt;
use kos_core::job::sched::{CachedInput, NodeView, QueueOrder, SchedAction, SchedRequest, SchedState};
use kos_kernels::{Attempt, AttemptCommand, Ended, ExecutorEvent, GpuShare, Task};
use kos_types::crash_guard::{self, Suspect};
use kos_types::{Job, JobId, JobOp, JobState, Result, Usage};

use super::{AttemptOutcome, RunnerState, RunningAttempt, TaskKey, attempt, id, run, stop};
use crate::jobs::active_jobs::millis;
use crate::jobs::ranks::Ranks;
use crate::jobs::schedule::{Delay, ScheduledTask};
use crate::jobs::task::{build_task, require_signature};
use crate::jobs::workers::Worker;

/// The exit status of a task that could not be started, following the shell convention.
const EXIT_CANNOT_RUN: i32 = 126;

/// In each round, the scheduler sees at most `cores + QUEUE_LOOKAHEAD` queued tasks of each job, where
/// `cores` is the number of cores in the cluster.
const QUEUE_LOOKAHEAD: usize = 8;
/// How often the runner checks whether the name service has answered.
const ACCOUNT_POLL_MS: u64 = 200;

/// A decision of the scheduler: the task, the action, and the ID of the shared GPU on which the task starts.
pub(super) type TaskDecision = (TaskKey, SchedAction, Option<u32>);

impl RunnerState {
    /// Sets the task count of jobs whose size depends on the cluster. A job that fits on no single node is
    /// spread across several nodes. A compute kernel with `parts = "auto"` gets one task for each worker that
    /// has a free core.
    pub(super) fn split_jobs(&mut self) -> Result<()> {
        let nodes = || self.workers().views().into_iter().map(|(_, node)| node).collect();
        for (id, parts) in self.active.to_spread(nodes) {
            if self.propose(JobOp::SetTaskCount(id, parts))?.is_some() {
                // The job's resource request has changed, so drop it from the cache and let the next round
                // reload it.
                self.active.jobs.remove(&id);
            }
        }
        let parts = self.workers().count_with_free_slot();
        for id in self.active.to_divide(parts) {
            let job = self.propose(JobOp::SetTaskCount(id, parts))?;
            if let (Some(job), Some(entry)) = (job, self.active.jobs.get_mut(&id)) {
                entry.job = job;
            }
        }
        Ok(())
    }

    /// Returns the workers' IDs, and the workers as the scheduler sees them.
    fn node_views(&self) -> (Vec<u64>, Vec<NodeView>) {
        let (ids, mut nodes): (Vec<_>, Vec<_>) = self.workers().views().into_iter().unzip();
        self.describe_gpus(&ids, &mut nodes);
        for (id, node) in ids.iter().zip(&mut nodes) {
            node.draining |= self.replaced.values().any(|worker| worker == id);
        }
        (ids, nodes)
    }

    /// Calls the scheduler and carries out its decisions. Returns the time at which the scheduler must run
    /// again, if any.
    pub(super) fn schedule(&mut self) -> Result<Option<u64>> {
        let now_ms = self.now_ms();
        // Retries and requested start times refer to the wall clock, which the runner's clock does not follow backwards.
        let wall_ms = millis(crate::committer::now());
        let (ids, mut nodes) = self.node_views();
        self.active.size_exclusive_jobs(&nodes);
        let mut tasks: Vec<ScheduledTask> = Vec::new();
        let (mut later, mut again_ms) = (BTreeMap::new(), None::<u64>);
        let cores: u32 = nodes.iter().map(|node| node.capacity.cpus).sum();
        let (mut fetchers, without_account) = (Vec::new(), self.look_up_accounts()?);
        for (&job, entry) in &self.active.jobs {
            if entry.spec.upstream.is_some() {
                if !self.place_fetchers(entry, (&ids, &nodes), &mut fetchers) {
                    later.insert(job, (Arc::clone(&entry.request), Delay::NoWorker));
                }
                continue;
            }
            let task = |index, state, ran_ms| ScheduledTask {
                request: Arc::clone(&entry.request),
                index,
                state,
                ran_ms,
            };
            for (&(_, index), assigned) in self.runs.range((job, 0)..=(job, u32::MAX)) {
                let Some(node) = ids.iter().position(|&id| id == assigned.worker) else { continue };
                let run = &assigned.run;
                if run.is_preempted && !entry.job.cancel {
                    // Report a preempted task to the scheduler as queued, even if it has not exited yet. The
                    // scheduler may then give its resources to other tasks. This is safe because the
                    // `held_back` method delays those tasks until the preempted task has exited.
                    tasks.push(task(index, SchedState::Queued, 0));
                    continue;
                }
                if run.paused || run.terminate_sent_ms.is_some() {
                    // Hide a paused or terminating task from the scheduler. Account for it by reducing the
                    // worker's capacity instead. For a paused task, subtract the memory and GPUs but not the
                    // cores, which other tasks may use.
                    let (mut need, capacity) = (entry.request.need, &mut nodes[node].capacity);
                    need.cpus = if run.paused { 0 } else { need.cpus };
                    capacity.mem_bytes = capacity.mem_bytes.saturating_sub(need.mem_bytes);
                    capacity.gpu_milli = capacity.gpu_milli.saturating_sub(need.exclusive().gpu_milli);
                    capacity.net_mbit = capacity.net_mbit.saturating_sub(need.net_mbit);
                    capacity.cpus = capacity.cpus.saturating_sub(need.cpus);
                    nodes[node].held.push((Arc::clone(&entry.request), need));
                    continue;
                }
                let state = match run.since_ms {
                    Some(since_ms) => SchedState::Running { node, since_ms },
                    None => SchedState::Frozen { node },
                };
                tasks.push(task(index, state, run.ran_ms));
            }
            let max = self.services.may_start(job).unwrap_or(cores as usize + QUEUE_LOOKAHEAD);
            let (queued, at_ms) = entry.queued(wall_ms, max);
            again_ms = again_ms.into_iter().chain(at_ms.map(|at| now_ms.saturating_add(at - wall_ms))).min();
            if let Some(until_ms) = at_ms.filter(|_| queued.is_empty() && entry.job.state == JobState::Ready)
            {
                later.insert(job, (Arc::clone(&entry.request), Delay::until(&entry.job, until_ms)));
            }
            if let Some(delay) = self.active.delay(entry).filter(|_| !queued.is_empty()) {
                later.insert(job, (Arc::clone(&entry.request), delay));
                continue;
            }
            if entry.spec.has_element_jobs() {
                continue;
            }
            if !queued.is_empty() && without_account.contains(&job) {
                later.insert(job, (Arc::clone(&entry.request), Delay::Account));
                again_ms = again_ms.into_iter().chain([now_ms + ACCOUNT_POLL_MS]).min();
                continue;
            }
            if !entry.spec.reads.is_empty() && entry.job.started.is_none() && !queued.is_empty() {
                let find = || self.inputs.upstream(&entry.job, &entry.spec);
                let prefetch = |ino, ticket| self.node.upstreams.prefetch(&self.node.db, ino, ticket);
                if let Some(bytes) = self.upstream_inputs.poll(job, now_ms, find, prefetch) {
                    later.insert(job, (Arc::clone(&entry.request), Delay::Fetch(bytes)));
                    continue;
                }
            }
            // The scheduler does not see a terminating rank, and would restart the others without it.
            let is_leaving = |(_, rank): (_, &RunningAttempt)| {
                rank.run.terminate_sent_ms.is_some() && !rank.run.is_preempted
            };
            if entry.spec.ranks.is_some() && self.runs.range((job, 0)..=(job, u32::MAX)).any(is_leaving) {
                continue;
            }
            let request = self.moves.constrain(&entry.request);
            tasks.extend(queued.into_iter().map(|index| ScheduledTask {
                request: Arc::clone(&request),
                ..task(index, SchedState::Queued, 0)
            }));
        }
        let poll_ms = self.upstream_inputs.end_round();
        let (wanted, turns_again_ms) = {
            let (copied, mut schedule) = (self.inputs.sample_prefetch(), self.node.schedule());
            if let Some((bytes, took_ms)) = copied {
                schedule.memory.record_transfer(bytes, took_ms);
            }
            let round =
                schedule.round(now_ms, tasks, later, nodes, &|request| self.input_locality(request, &ids));
            let wanted = round.decisions.iter().map(|decision| {
                let task = &schedule.tasks[decision.item];
                ((task.request.job, task.index), decision.action, decision.shared_gpu)
            });
            (wanted.chain(fetchers).collect::<Vec<_>>(), round.next_round_ms)
        };
        self.apply_decisions(now_ms, wanted, &ids)?;
        Ok(again_ms.into_iter().chain(turns_again_ms).chain(poll_ms).min())
    }

    /// Returns how much of the job's input data is cached on each worker's machine.
    fn input_locality(&self, request: &SchedRequest, workers: &[u64]) -> Vec<CachedInput> {
        // For a service, ignore where its input data is cached. A service instance runs for a long time, so
        // it can afford to fetch its data on any machine.
        let entry = self.active.jobs.get(&request.job).filter(|entry| entry.spec.service.is_none());
        let data = entry.map(|entry| self.inputs.resolve(&entry.job, &entry.spec));
        let Some(data) = data.filter(|data| data.size() > 0) else { return Vec::new() };
        let machine = |id| Some(self.inputs.machine(self.workers().get(id)?.node()?));
        let held = |machine| self.inputs.locality(&data, machine);
        workers.iter().map(|&id| machine(id).map(held).unwrap_or_default()).collect()
    }

    fn apply_decisions(&mut self, now_ms: u64, wanted: Vec<TaskDecision>, workers: &[u64]) -> Result<()> {
        let (mut started, mut logged) = (Vec::new(), Ok(()));
        for (id, ..) in wanted.iter().filter(|(_, act, _)| *act == SchedAction::Requeue) {
            // A rank that is being moved may finish its checkpoint, although its peers have exited.
            if let Some(assigned) =
                self.runs.get_mut(id).filter(|assigned| !self.moves.contains(attempt(&assigned.run)))
            {
                assigned.run.is_preempted = true;
                self.node.schedule().counters.switches += 1;
            }
        }
        let held_back = self.held_back(&wanted, workers);
        for (id, act, shared_gpu) in wanted {
            match act {
                SchedAction::Start { .. } if logged.is_err() || held_back.contains(&id) => {}
                SchedAction::Start { node } => match self.record_start(id, workers[node], shared_gpu) {
                    Ok(task) => started.extend(task),
                    Err(e) => logged = Err(e),
                },
                SchedAction::Freeze | SchedAction::Thaw => {
                    self.freeze_or_thaw(id, act == SchedAction::Freeze, now_ms)
                }
                SchedAction::Requeue => {}
            }
        }
        // Ask the preempted attempts to terminate now, rather than in the next round.
        self.control_attempts();
        if started.is_empty() {
            return logged;
        }
        // Sync the metadata, which now records these attempts as started, before launching them. Otherwise a
        // power cut could erase the record of an attempt that has already run and had side effects.
        let synced = self.node.sync();
        for (job, index, worker) in &started {
            let attempt = Attempt { job: job.id.0, task: *index, number: job.attempt };
            if synced.is_err() {
                self.outcomes.push_back(AttemptOutcome::Lost(
                    attempt,
                    "its start could not be recorded in the metadata",
                ));
            } else {
                self.dispatch(job, attempt, worker);
            }
        }
        logged.and(synced)
    }

    /// Returns the tasks in `wanted` that cannot start until a preempted attempt has exited:
    ///
    /// - tasks placed on the preempted attempt's worker;
    /// - the preempted task itself;
    /// - tasks that must start together with any of the above (a gang).
    fn held_back(&self, wanted: &[TaskDecision], workers: &[u64]) -> BTreeSet<TaskKey> {
        let preempting: BTreeSet<u64> = self
            .runs
            .values()
            .filter(|assigned| assigned.run.is_preempted)
            .map(|assigned| assigned.worker)
            .collect();
        let starts = || {
            wanted.iter().filter_map(|&(id, act, _)| match act {
                SchedAction::Start { node } => Some((id, workers[node])),
                SchedAction::Freeze | SchedAction::Thaw | SchedAction::Requeue => None,
            })
        };
        let waits = |(id, worker): &(TaskKey, u64)| preempting.contains(worker) || self.runs.contains_key(id);
        let mut held_back: BTreeSet<TaskKey> = starts().filter(waits).map(|(id, _)| id).collect();
        let is_gang = |job: JobId| {
            let entry = self.active.jobs.get(&job);
            entry.is_some_and(|entry| entry.spec.gang)
                || self.node.schedule().policy.order == QueueOrder::Gang
        };
        let gangs: BTreeSet<JobId> =
            held_back.iter().map(|&(job, _)| job).filter(|&job| is_gang(job)).collect();
        held_back.extend(starts().map(|(id, _)| id).filter(|(job, _)| gangs.contains(job)));
        held_back
    }

    /// Freezes an attempt so that other tasks can run. If `freezes` is false, thaws the attempt instead.
    fn freeze_or_thaw(&mut self, id: TaskKey, freezes: bool, now_ms: u64) {
        let Some(assigned) = self.runs.get_mut(&id) else { return };
        assigned.run.set_frozen(freezes, now_ms);
        self.node.schedule().counters.switches += u64::from(freezes);
        if let Some(worker) = self.options.workers.get(assigned.worker) {
            stop(
                &worker,
                attempt(&assigned.run),
                if freezes { AttemptCommand::Freeze } else { AttemptCommand::Thaw },
            );
        }
    }

    fn record_start(
        &mut self,
        (id, index): TaskKey,
        worker: u64,
        shared_gpu: Option<u32>,
    ) -> Result<Option<(Job, u32, Worker)>> {
        let (Some(worker), Some(entry)) = (self.workers().get(worker), self.active.jobs.get(&id)) else {
            return Ok(None);
        };
        // A job's tasks must start in index order. If the scheduler has skipped a task that has never run,
        // start that task instead. Retries are exempt from this rule, and may start in any order.
        let index = index.min(entry.job.tasks.started);
        let run = run((id, index), self.now_ms(), entry);
        let (inputs, node) = (self.inputs.resolve(&entry.job, &entry.spec), worker.node());
        let (held, whole) =
            (node.map_or(0, |node| inputs.bytes_on(self.inputs.machine(node))), inputs.size());
        let data = job::describe_cached_share(held, whole);
        let start = JobOp::Start { id, task: index, node: worker.info.name.clone(), data };
        let Some(job) = self.propose(start)? else { return Ok(None) };
        // Prefetch the missing input data while the task starts.
        if let Some(node) = node.filter(|_| held < whole) {
            self.inputs.prefetch(id, &inputs, node);
        }
        if let Some(entry) = self.active.jobs.get_mut(&id) {
            entry.job = job.clone();
        }
        let run = ActiveAttempt { attempt: job.attempt, ..run };
        let takes_slot = !self.active.is_fetcher(id);
        self.runs.insert((id, index), RunningAttempt { run, worker: worker.id, shared_gpu, takes_slot });
        self.workers().adjust_busy(worker.id, takes_slot.into());
        self.node.schedule().counters.started += 1;
        Ok(Some((job, index, worker)))
    }

    fn dispatch(&self, job: &Job, attempt: Attempt, worker: &Worker) {
        match self.task(job, attempt, worker) {
            // A send error is ignored, because the loss of a worker is reported as a separate event.
            Ok(task) => drop(worker.executor.start(&task)),
            Err(e) => {
                let (reason, usage) = (e.to_string(), Usage::default());
                let ended = Ended { attempt, exit: EXIT_CANNOT_RUN, reason, usage, lasted_ms: None };
                self.workers().report(worker.id, ExecutorEvent::Ended(ended));
            }
        }
    }

    fn task(&self, job: &Job, attempt: Attempt, worker: &Worker) -> Result<Task> {
        // The lookup cannot fail, because the job's start was recorded earlier in this round.
        let _guard = crash_guard::enter(Suspect::job(job.id));
        let entry = &self.active.jobs[&job.id];
        if let Some(e) = &entry.spec_error {
            return Err(e.clone());
        }
        let submitter_env = job::environment(&*self.node.db, job.id, &entry.spec)?.unwrap_or_default();
        let isolation = self.node.schedule().policy.isolation.clone();
        let target = (&*worker.info, &isolation, crate::committer::now());
        let ranks = entry.spec.ranks.as_ref().map(|_| {
            let parts = || self.runs.range((job.id, 0)..=(job.id, u32::MAX)).map(|(_, part)| part);
            let workers: Vec<_> = parts().filter_map(|part| self.workers().get(part.worker)).collect();
            Ranks::new(job, &entry.spec, parts().map(|part| part.run.attempt).max().unwrap_or(1), &workers)
        });
        let submitter = (self.user_of(entry)?, submitter_env);
        let mut task = build_task(job, attempt, entry.spec.clone(), target, submitter, ranks.as_ref())?;
        let shared_gpu = self.runs.get(&id(attempt)).and_then(|assigned| assigned.shared_gpu);
        task.gpu_share = shared_gpu.map(|id| GpuShare { id, milli: entry.request.need.gpu_milli });
        if job::signed::needs_signature(&*self.node.db, &entry.spec)? {
            return require_signature(task, &entry.spec, &worker.info);
        }
        Ok(task)
    }
}
