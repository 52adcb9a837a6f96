//! The job runner's scheduling round: records the results that workers have reported, calls the scheduler,
//! and starts the tasks that it has placed.

mod gpus;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use kos_core::job;
use kos_core::job::plan::{ActiveAttempt, AttemptAction};
use kos_core::job::sched::{
    CachedInput, QueueOrder, SchedAction, SchedRequest, SchedState, SchedulingPolicy,
};
use kos_kernels::{Attempt, AttemptCommand, Ended, ExecutorEvent, GpuShare};
use kos_types::{EndCause, Job, JobId, JobOp, JobState, Kind, NodeId, Op, Reply, Result, Usage, limits};

use super::active_jobs::{ActiveJob, ActiveJobs, millis, or_default};
use super::inputs::InputLocator;
use super::ranks::Ranks;
use super::schedule::{Delay, ScheduledTask};
use super::services::{Instance, ServiceManager};
use super::{PERIOD, RunnerOptions, task::build_task};
use crate::committer::NodeState;
use crate::jobs::agent_protocol::{EXIT_LOST, GPU_LOST, OUTPUT_LOST, idle_timeout, takeover_wait};
use crate::jobs::workers::{Worker, WorkerEvent, Workers};

/// The longest time for which a mount buffers a write before committing it.
///
/// A task may have lost output if its mount was fenced (barred from writing) within this time before the task
/// ended. The runner checks for that only if the task's agent runs release 0.1.0. Newer agents detect lost
/// output themselves.
const WRITE_BUFFER_AGE_MAX: Duration = Duration::from_secs(15);

/// The exit status of a task that could not be started, following the shell convention.
const EXIT_CANNOT_RUN: i32 = 126;
/// How long shutdown waits for the agents on this machine to stop their tasks. An agent needs one second for
/// that, plus the time that Linux takes to end the processes.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
const SHUTDOWN_POLL: Duration = Duration::from_millis(5);
/// If the wall clock gets this far ahead of the runner's monotonic clock, the runner treats the difference as
/// a clock jump.
const DRIFT_MS: u64 = 1000;
/// In each round, the scheduler sees at most `cores + QUEUE_LOOKAHEAD` queued tasks of each job, where
/// `cores` is the number of cores in the cluster.
const QUEUE_LOOKAHEAD: usize = 8;

/// Identifies a task by its job and its index.
type TaskKey = (JobId, u32);

/// A decision of the scheduler: the task, the action, and the ID of the shared GPU on which the task starts.
type TaskDecision = (TaskKey, SchedAction, Option<u32>);

/// An attempt that is assigned to a connected worker.
struct RunningAttempt {
    run: ActiveAttempt,
    worker: u64,
    /// The scheduler's ID for the GPU of which the attempt has a fraction.
    shared_gpu: Option<u32>,
}

/// An attempt (one execution of a task) that may still be running on a worker that is not connected. The
/// worker has either disconnected, or has not connected since this runner started.
struct DisconnectedAttempt {
    run: ActiveAttempt,
    worker: String,
    since: Instant,
    /// The time at which the worker's lease expires. After that, the attempt counts as lost. This deadline is
    /// ignored for a worker that has a lock file on this machine, because the lock shows whether its tasks
    /// are alive.
    until: Instant,
    /// True if an earlier leader started the attempt. In that case this leader does not know how long the
    /// attempt has been frozen; only the worker does.
    is_inherited: bool,
}

/// The result of an attempt, waiting to be recorded in the metadata.
#[derive(Clone)]
enum AttemptOutcome {
    /// The worker with this ID has reported the attempt's exit.
    Ended(u64, Ended),
    /// The attempt was lost for the given reason, such as the failure of its worker.
    Lost(Attempt, &'static str),
}

/// The state of the job runner thread.
pub(super) struct RunnerState {
    node: Arc<NodeState>,
    options: RunnerOptions,
    active: ActiveJobs,
    inputs: InputLocator,
    services: ServiceManager,
    runs: BTreeMap<TaskKey, RunningAttempt>,
    disconnected: BTreeMap<TaskKey, DisconnectedAttempt>,
    /// The results that still have to be recorded in the metadata, oldest first.
    outcomes: VecDeque<AttemptOutcome>,
    began: Instant,
    /// The wall-clock time that corresponds to the `began` field, in milliseconds since 1970. To get the
    /// current time, the runner adds `began.elapsed()` to this value. The runner's clock therefore never goes
    /// backwards.
    began_ms: u64,
}

const fn id(attempt: Attempt) -> TaskKey {
    (JobId(attempt.job), attempt.task)
}

impl RunnerState {
    pub(super) fn new(node: Arc<NodeState>, options: RunnerOptions) -> Result<Self> {
        node.changed_jobs.take();
        let active = ActiveJobs::read(&*node.db, &node.schedule().memory)?;
        let mut disconnected = BTreeMap::new();
        for (&job, entry) in active.jobs.iter().filter(|(_, entry)| entry.job.tasks.running > 0) {
            let tasks = job::tasks(&*node.db, job, 0, limits::JOB_TASKS_MAX as usize)?;
            for task in tasks.into_iter().filter(|task| task.state == JobState::Running) {
                // The attempt's run time counts from its original start, not from this leader's start.
                let run = run((job, task.index), millis(task.started), entry);
                let run = ActiveAttempt { attempt: task.attempt, ..run };
                let since = options.began;
                let until = since + takeover_wait(NodeId::from_name(&task.node).is_some());
                disconnected.insert(
                    (job, task.index),
                    DisconnectedAttempt { run, worker: task.node, since, until, is_inherited: true },
                );
            }
        }
        let began_ms = millis(crate::committer::now());
        let (runs, over) = (BTreeMap::new(), VecDeque::new());
        let inputs = InputLocator::new(Arc::clone(&node), options.mount.to_string_lossy().into_owned());
        let (services, began) = (ServiceManager::default(), Instant::now());
        Ok(Self {
            node,
            options,
            active,
            inputs,
            services,
            runs,
            disconnected,
            outcomes: over,
            began,
            began_ms,
        })
    }

    fn workers(&self) -> &Workers {
        &self.options.workers
    }

    fn now_ms(&self) -> u64 {
        self.began_ms.saturating_add(u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Moves the runner's clock forward if it has fallen behind the wall clock. That happens when the machine
    /// was suspended or the wall clock was set forward. The correction lets scheduled jobs start on time. The
    /// skipped time does not count as run time.
    fn follow_clock_jump(&mut self) {
        let ahead_ms = millis(crate::committer::now()).saturating_sub(self.now_ms());
        if ahead_ms >= DRIFT_MS {
            self.began_ms += ahead_ms;
            self.runs.values_mut().for_each(|assigned| assigned.run.skip(ahead_ms));
            self.node.schedule().skip(ahead_ms);
        }
    }

    /// Waits for a change to the jobs or workers, with `max` as the timeout. `seen` is the value of the
    /// change counter that the caller saw last. Returns the counter's current value.
    pub(super) fn wait(&self, seen: u64, max: Duration) -> u64 {
        self.node.jobs_changed.wait(seen, max)
    }

    /// Runs one scheduling round. Returns how long the runner may sleep if nothing changes.
    pub(super) fn round(&mut self) -> Result<Duration> {
        self.follow_clock_jump();
        for event in self.workers().take_events() {
            match event {
                WorkerEvent::Joined(id, running) => self.on_worker_joined(id, &running),
                WorkerEvent::Event(id, ExecutorEvent::Ended(ended)) => {
                    self.outcomes.push_back(AttemptOutcome::Ended(id, ended))
                }
                WorkerEvent::Event(id, ExecutorEvent::Gone) => self.on_worker_exited(id),
                // Nothing to do: an agent whose lease has expired registers again by itself.
                WorkerEvent::Event(_, ExecutorEvent::Lapsed) => {}
                WorkerEvent::Disconnected(id, last_contact) => self.on_worker_disconnected(id, last_contact),
                WorkerEvent::Devices(id, old, new) => self.log_gpu_changes(id, &old, &new),
            }
        }
        let poll_ms = self.expire_disconnected();
        self.record_outcomes()?;
        self.refresh_jobs()?;
        // Load the policy first, because it determines the public addresses of services.
        let policy = or_default(job::policy(&*self.node.db))?;
        self.node.schedule().policy = SchedulingPolicy { quotas: Arc::clone(&self.active.quotas), ..policy };
        self.update_services()?;
        self.cancel_expired()?;
        self.control_attempts();
        self.split_jobs()?;
        let again_ms = self.schedule()?;
        self.workers().restart_outdated();
        let due_ms = self.runs.values().filter_map(|assigned| assigned.run.due_ms());
        let due_ms = due_ms.chain(again_ms).chain(poll_ms).min();
        let left = due_ms.map(|due| Duration::from_millis(due.saturating_sub(self.now_ms()).max(1)));
        Ok(left.map_or(PERIOD, |left| left.min(PERIOD)))
    }

    /// Reloads the changed jobs into the cache of active jobs.
    fn refresh_jobs(&mut self) -> Result<()> {
        let (db, schedule) = (&*self.node.db, self.node.schedule());
        match self.node.changed_jobs.take() {
            Some(records) => {
                records.into_iter().try_for_each(|record| self.active.refresh(db, &schedule.memory, record))
            }
            None => ActiveJobs::read(db, &schedule.memory).map(|active| self.active = active),
        }
        // After an error some changes may be unprocessed, so reload everything in the next round.
        .inspect_err(|_| self.node.changed_jobs.mark_all())
    }

    /// Handles the attempts that a newly connected worker reports as running. If an attempt is still assigned
    /// to that worker, the runner tracks it again. All other reported attempts are killed.
    fn on_worker_joined(&mut self, worker_id: u64, running: &[(Attempt, Duration)]) {
        let Some(worker) = self.workers().get(worker_id) else { return };
        let name = &worker.info.name;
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
                self.runs.insert(id(attempt), RunningAttempt { run, worker: worker_id, shared_gpu });
                self.workers().adjust_busy(worker_id, 1);
                stop(&worker, attempt, how);
            } else {
                stop(&worker, attempt, AttemptCommand::Force);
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
    /// - For any other worker, they are lost when the worker's lease expires.
    ///
    /// If a lock file is still locked, returns the time at which to check again.
    fn expire_disconnected(&mut self) -> Option<u64> {
        let now = Instant::now();
        let workers: BTreeSet<String> = self.disconnected.values().map(|run| run.worker.clone()).collect();
        let locks: BTreeMap<_, _> = workers
            .into_iter()
            .filter_map(|name| Some((name.clone(), self.workers().is_alive(&name)?)))
            .collect();
        self.mark_lost(|run| locks.get(&run.worker).map_or(run.until <= now, |is_held| !is_held));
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
            self.outcomes.push_back(AttemptOutcome::Lost(attempt(&run), "its worker was lost"));
            *lost.entry(worker).or_default() += 1;
        }
        lost.into_iter().for_each(|(name, count)| self.log_worker_loss(&name, count));
    }

    fn log_worker_loss(&self, name: &str, count: usize) {
        self.node.events.add("worker", &format!("{name} is gone; running attempts lost: {count}"));
    }

    /// Handles a worker's disconnection. Its attempts stay assigned to it until it reconnects or is known to
    /// be dead.
    fn on_worker_disconnected(&mut self, id: u64, last_contact: Instant) {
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

    fn on_worker_exited(&mut self, id: u64) {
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

    /// Routes each service to its healthy instances, and cancels service jobs that a newer version has
    /// replaced.
    fn update_services(&mut self) -> Result<()> {
        let instances = |job| {
            let all = (job, 0)..=(job, u32::MAX);
            let known = self
                .runs
                .range(all.clone())
                .map(|(_, assigned)| Instance::of(&assigned.run, Some(assigned.worker)));
            known
                .chain(
                    self.disconnected
                        .range(all)
                        .map(|(_, disconnected)| Instance::of(&disconnected.run, None)),
                )
                .collect()
        };
        let workers = self.options.workers.with_services();
        let replaced = self.services.round(&self.active, instances, &workers, &mut self.node.schedule());
        self.cancel(replaced)
    }

    /// Cancels the jobs that have exceeded a job-wide deadline or failure limit.
    fn cancel_expired(&mut self) -> Result<()> {
        self.cancel(self.active.to_terminate(crate::committer::now()))
    }

    fn cancel(&mut self, jobs: Vec<JobId>) -> Result<()> {
        for id in jobs {
            let job = self.propose(JobOp::Cancel(id))?;
            if let (Some(job), Some(entry)) = (job, self.active.jobs.get_mut(&id)) {
                entry.job = job;
            }
        }
        Ok(())
    }

    /// Pauses, resumes, checkpoints or terminates running attempts, as their jobs' states and time limits
    /// require.
    fn control_attempts(&mut self) {
        let now_ms = self.now_ms();
        for (id, assigned) in &mut self.runs {
            let (entry, run) = (self.active.jobs.get(&id.0), &mut assigned.run);
            // `scontrol update` can shorten the time limit of a running job.
            run.limit_ms =
                run.limit_ms.into_iter().chain(entry.and_then(|entry| entry.request.limit_ms)).min();
            let is_cancelled = entry.is_some_and(|entry| entry.cancelled.contains(&id.1));
            let ends_alone = (is_cancelled || self.services.stop_reason(attempt(run)).is_some())
                && run.terminate_sent_ms.is_none();
            let step = if ends_alone {
                Some(AttemptAction::Terminate)
            } else {
                run.next_action(now_ms, entry.map(|entry| &entry.job))
            };
            let Some(step) = step else { continue };
            let how = match step {
                AttemptAction::Pause => {
                    run.paused = true;
                    run.set_frozen(true, now_ms);
                    AttemptCommand::Freeze
                }
                AttemptAction::Resume => {
                    // Clear the pause flag, but leave the attempt's processes frozen. The scheduler thaws
                    // them later, when there is capacity for them.
                    run.paused = false;
                    continue;
                }
                AttemptAction::Checkpoint => {
                    run.last_checkpoint_ms = run.ran_by(now_ms);
                    let Some(checkpoint) = entry.and_then(|entry| entry.spec.checkpoint) else { continue };
                    run.checkpoint_ms = run.checkpoint_ms.filter(|_| !checkpoint.is_once);
                    AttemptCommand::Tell(checkpoint.signal)
                }
                AttemptAction::Terminate => {
                    // A termination request also thaws the attempt, because a frozen process cannot exit.
                    run.set_frozen(false, now_ms);
                    run.terminate_sent_ms = Some(now_ms);
                    AttemptCommand::Ask
                }
                AttemptAction::Kill => {
                    run.is_killed = true;
                    AttemptCommand::Force
                }
            };
            if let Some(worker) = self.options.workers.get(assigned.worker) {
                stop(&worker, attempt(run), how);
            }
        }
    }

    /// Sets the task count of jobs whose size depends on the cluster. A job that fits on no single node is
    /// spread across several nodes. A compute kernel with `parts = "auto"` gets one task for each worker that
    /// has a free core.
    fn split_jobs(&mut self) -> Result<()> {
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

    /// Calls the scheduler and carries out its decisions. Returns the time at which the scheduler must run
    /// again, if any.
    fn schedule(&mut self) -> Result<Option<u64>> {
        let now_ms = self.now_ms();
        let (ids, mut nodes): (Vec<_>, Vec<_>) = self.workers().views().into_iter().unzip();
        self.describe_gpus(&ids, &mut nodes);
        let mut tasks: Vec<ScheduledTask> = Vec::new();
        let (mut later, mut again_ms) = (BTreeMap::new(), None::<u64>);
        let cores: u32 = nodes.iter().map(|node| node.capacity.cpus).sum();
        for (&job, entry) in &self.active.jobs {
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
            let (queued, at_ms) = entry.queued(now_ms, max);
            again_ms = again_ms.into_iter().chain(at_ms).min();
            if let Some(at_ms) = at_ms.filter(|_| queued.is_empty() && entry.job.state == JobState::Ready) {
                later.insert(
                    job,
                    (
                        Arc::clone(&entry.request),
                        Delay { until_ms: at_ms, is_retry: entry.job.started.is_some() },
                    ),
                );
            }
            tasks.extend(queued.into_iter().map(|index| task(index, SchedState::Queued, 0)));
        }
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
            (wanted.collect::<Vec<_>>(), round.next_round_ms)
        };
        self.apply_decisions(now_ms, wanted, &ids)?;
        Ok(again_ms.into_iter().chain(turns_again_ms).min())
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
            if let Some(assigned) = self.runs.get_mut(id) {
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

    /// Commits a job operation and returns the updated job. Returns `None` if the operation no longer
    /// applies, for example because the job was cancelled or removed in the meantime.
    fn propose(&self, op: JobOp) -> Result<Option<Job>> {
        match self.node.propose(Op::Job(op)).and_then(Reply::into_job) {
            Ok(job) => Ok(Some(job)),
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Busy) => Ok(None),
            Err(e) => Err(e),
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
        self.runs.insert((id, index), RunningAttempt { run, worker: worker.id, shared_gpu });
        self.workers().adjust_busy(worker.id, 1);
        self.node.schedule().counters.started += 1;
        Ok(Some((job, index, worker)))
    }

    fn dispatch(&self, job: &Job, attempt: Attempt, worker: &Worker) {
        // The lookup cannot fail, because the job's start was recorded earlier in this round.
        let entry = &self.active.jobs[&job.id];
        let submitter_env = job::environment(&*self.node.db, job.id, &entry.spec);
        if let Some(e) = entry.spec_error.as_ref().or_else(|| submitter_env.as_ref().err()) {
            let (reason, usage) = (e.to_string(), Usage::default());
            let ended = Ended { attempt, exit: EXIT_CANNOT_RUN, reason, usage };
            return self.workers().report(worker.id, ExecutorEvent::Ended(ended));
        }
        // Build the task and send it to the worker. A send error is ignored, because the loss of a worker is
        // reported as a separate event.
        let submitter_env = submitter_env.ok().flatten().unwrap_or_default();
        let target = (&*worker.info, crate::committer::now());
        let ranks = entry.spec.ranks.as_ref().map(|_| {
            let parts = || self.runs.range((job.id, 0)..=(job.id, u32::MAX)).map(|(_, part)| part);
            let workers: Vec<_> = parts().filter_map(|part| self.workers().get(part.worker)).collect();
            Ranks::new(job, &entry.spec, parts().map(|part| part.run.attempt).max().unwrap_or(1), &workers)
        });
        let mut task = build_task(job, attempt, entry.spec.clone(), target, submitter_env, ranks.as_ref());
        let shared_gpu = self.runs.get(&id(attempt)).and_then(|assigned| assigned.shared_gpu);
        task.gpu_share = shared_gpu.map(|id| GpuShare { id, milli: entry.request.need.gpu_milli });
        drop(worker.executor.start(&task));
    }

    /// Records the pending results of attempts in the metadata. After an error, the remaining results are
    /// retried in the next round.
    fn record_outcomes(&mut self) -> Result<()> {
        // Flush a task's buffered writes before recording its result, because a recorded result guarantees
        // that the output is stored. One flush covers all attempts of the same user.
        let mut flushed = BTreeMap::new();
        while let Some(over) = self.outcomes.front().cloned() {
            match over {
                AttemptOutcome::Ended(worker, ended) => {
                    let job = self.active.jobs.get(&id(ended.attempt).0);
                    let uid = job.map_or(0, |entry| entry.job.submitter.uid);
                    let about = self.workers().get(worker).map(|it| (it.is_remote, it.info.verifies_output));
                    let (is_remote, is_verified) = about.unwrap_or_default();
                    let flush = || if is_verified { Ok(()) } else { (self.options.flush)(uid, is_remote) };
                    let flushed = flushed.entry((uid, is_remote, is_verified)).or_insert_with(flush);
                    self.record_exit(worker, ended, flushed)?;
                }
                AttemptOutcome::Lost(attempt, why) => {
                    let usage = Usage::default();
                    self.commit_end(attempt, (EXIT_LOST, why.to_owned()), EndCause::Lost, usage)?;
                }
            }
            self.outcomes.pop_front();
        }
        Ok(())
    }

    fn record_exit(&mut self, worker: u64, ended: Ended, flushed: &Result<()>) -> Result<()> {
        let Ended { attempt, exit, reason, usage } = ended;
        let is_its =
            |assigned: &&RunningAttempt| assigned.worker == worker && assigned.run.attempt == attempt.number;
        if let Some(RunningAttempt { run, .. }) = self.runs.get(&id(attempt)).filter(is_its) {
            let is_clean = exit == 0 && reason.is_empty() && !run.is_preempted;
            let is_unverified = |worker: &Worker| worker.is_remote && !worker.info.verifies_output;
            let remote_node =
                self.workers().get(worker).filter(is_unverified).and_then(|worker| worker.node());
            let time = Duration::from_millis(run.ran_by(self.now_ms())).min(WRITE_BUFFER_AGE_MAX);
            let is_lost = remote_node.is_some_and(|node| (self.options.was_fenced)(node, time));
            let (exit, cause, reason) = match flushed {
                _ if (reason.starts_with(OUTPUT_LOST) || reason.starts_with(GPU_LOST))
                    && run.terminate_sent_ms.is_none() =>
                {
                    (exit, EndCause::Lost, reason)
                }
                // Override the exit status, because the program may not have noticed that its writes were
                // lost.
                _ if is_lost && run.terminate_sent_ms.is_none() => (
                    EXIT_LOST,
                    EndCause::Lost,
                    "the mount on its machine was fenced, so its last writes may be lost".to_owned(),
                ),
                Err(e) => (exit.max(1), EndCause::Exited, format!("its files could not be flushed: {e}")),
                // The runner terminated the attempt because it reached its time limit. The runner also
                // terminates cancelled attempts. They need no match arm here, because the job's record
                // already shows the cancellation.
                Ok(()) if run.terminate_sent_ms.is_some() && run.is_timed_out(self.now_ms()) => {
                    (exit, EndCause::TimeLimit, "its time was over".to_owned())
                }
                // Record the attempt as preempted, whatever its exit status. A preempted task may save its
                // state and exit with 0, although it is not finished.
                Ok(()) if run.is_preempted => {
                    (exit, EndCause::Preempted, "it was preempted by other jobs".to_owned())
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
            self.commit_end(attempt, (exit, reason), cause, usage)?;
        }
        if let Some(worker) = self.workers().get(worker) {
            worker.executor.recorded(attempt);
        }
        Ok(())
    }

    fn commit_end(
        &mut self,
        attempt: Attempt,
        (exit, reason): (i32, String),
        cause: EndCause,
        usage: Usage,
    ) -> Result<()> {
        let ((id, task), attempt) = (id(attempt), attempt.number);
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
            self.workers().adjust_busy(assigned.worker, -1);
        }
        Ok(())
    }

    /// Stops the agents on this machine, and their tasks. They would otherwise keep the mount busy.
    pub(super) fn shut_down(self) {
        let until = Instant::now() + SHUTDOWN_TIMEOUT;
        // Repeat, because an agent that is still starting must connect before it can be told to exit.
        while self.workers().stop_colocated() && Instant::now() < until {
            thread::sleep(SHUTDOWN_POLL);
        }
    }
}

/// Creates the state of a running attempt. `since_ms` is the attempt's start time. The caller must fill in
/// the attempt number.
fn run((id, task): TaskKey, since_ms: u64, entry: &ActiveJob) -> ActiveAttempt {
    ActiveAttempt {
        id,
        task,
        attempt: 0,
        limit_ms: entry.request.limit_ms,
        checkpoint_ms: entry.checkpoint_ms(),
        last_checkpoint_ms: 0,
        ran_ms: 0,
        since_ms: Some(since_ms),
        paused: false,
        is_preempted: false,
        terminate_sent_ms: None,
        is_killed: false,
    }
}

const fn attempt(run: &ActiveAttempt) -> Attempt {
    Attempt { job: run.id.0, task: run.task, number: run.attempt }
}

/// Sends a stop command to `worker`. Errors are ignored, because a lost worker is reported as a separate
/// event.
fn stop(worker: &Worker, attempt: Attempt, how: AttemptCommand) {
    drop(worker.executor.stop(attempt, how));
}
