//! The job runner's scheduling round: records the results that workers have reported, calls the scheduler,
//! and starts the tasks that it has placed.
//!
//! - `accounts` looks up the jobs' users.
//! - `connections` tracks attempts as workers connect and disconnect.
//! - `elements` drives the arrays whose elements are jobs of their own.
//! - `moves` moves tasks at a user's request, and `watch` measures GPUs and stops idle and stalled jobs.
//! - `stops` ends the tasks of a machine that is about to stop.
//! - `outcomes` records the results of attempts.
//! - `rank_failures` finds the cause when a distributed job fails.
//! - `scheduling` calls the scheduler and carries out its decisions.

mod accounts;
mod connections;
mod elements;
mod fetchers;
mod gpus;
mod moves;
mod outcomes;
mod rank_failures;
mod scheduling;
mod stops;
mod watch;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use kos_core::job;
use kos_core::job::plan::{ActiveAttempt, AttemptAction};
use kos_core::job::sched::SchedulingPolicy;
use kos_kernels::{Attempt, AttemptCommand, Ended, ExecutorEvent};
use kos_types::{Job, JobId, JobOp, JobState, Kind, Op, Reply, Result, limits};

use super::active_jobs::{ActiveJob, ActiveJobs, millis, or_default};
use super::inputs::InputLocator;
use super::options::{PERIOD, RunnerOptions};
use super::services::{Instance, ServiceManager};
use super::upstream_inputs::UpstreamInputs;
use crate::committer::NodeState;
use crate::jobs::agent_protocol::takeover_wait;
use crate::jobs::workers::{Worker, WorkerEvent, Workers};
use rank_failures::RankFailure;

/// How long shutdown waits for the agents on this machine to stop their tasks. An agent needs one second for
/// that, plus the time that Linux takes to end the processes.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
const SHUTDOWN_POLL: Duration = Duration::from_millis(5);
/// A new leader normally accepts agents within this time. Any further delay is added to the time that agents have
/// for reconnecting, because they could not register during that delay.
const USUAL_TAKEOVER: Duration = Duration::from_secs(2);
/// If the wall clock gets this far ahead of the runner's monotonic clock, the runner treats the difference as
/// a clock jump.
const DRIFT_MS: u64 = 1000;

/// Identifies a task by its job and its index.
type TaskKey = (JobId, u32);

/// An attempt that is assigned to a connected worker.
struct RunningAttempt {
    run: ActiveAttempt,
    worker: u64,
    /// If the attempt uses only a fraction of a GPU, the scheduler's ID for that GPU.
    shared_gpu: Option<u32>,
    /// True if the attempt counts towards its worker's load, so that draining the worker waits for it. False
    /// for fetchers, the jobs that copy files from or to external storage.
    takes_slot: bool,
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
    /// The worker did not start the attempt, because it was switching to another version.
    Declined(Attempt),
}

/// What the runner remembers about an array whose elements are jobs, so that a round reads no records.
struct ArrayState {
    /// The indexes of the array's running tasks.
    running: BTreeSet<u32>,
    /// Whether the array's suspension has been passed on to its elements.
    is_paused: bool,
}

/// The state of the job runner thread.
pub(super) struct RunnerState {
    node: Arc<NodeState>,
    options: RunnerOptions,
    active: ActiveJobs,
    inputs: InputLocator,
    upstream_inputs: UpstreamInputs,
    services: ServiceManager,
    runs: BTreeMap<TaskKey, RunningAttempt>,
    disconnected: BTreeMap<TaskKey, DisconnectedAttempt>,
    /// The replaced attempts that workers with GPUs have been told to kill, each with the worker's ID. Such a worker
    /// gets no tasks until the attempt has ended, because the attempt may still occupy a GPU.
    replaced: BTreeMap<Attempt, u64>,
    /// The results that still have to be recorded in the metadata, oldest first.
    outcomes: VecDeque<AttemptOutcome>,
    rank_failures: BTreeMap<JobId, RankFailure>,
    arrays: BTreeMap<JobId, ArrayState>,
    moves: moves::Moves,
    stops: stops::Stops,
    watch: watch::JobWatch,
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
        let has_attempts = |entry: &ActiveJob| entry.job.tasks.running > 0 && !entry.spec.has_element_jobs();
        for (&job, entry) in active.jobs.iter().filter(|(_, entry)| has_attempts(entry)) {
            let tasks = job::tasks(&*node.db, job, 0, limits::JOB_TASKS_MAX as usize)?;
            for task in tasks.into_iter().filter(|task| task.state == JobState::Running) {
                // The attempt's run time counts from its original start, not from this leader's start.
                let run = run((job, task.index), millis(task.started), entry);
                let run = ActiveAttempt { attempt: task.attempt, ..run };
                let since = options.began + options.began.elapsed().saturating_sub(USUAL_TAKEOVER);
                let until = since + takeover_wait();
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
            upstream_inputs: UpstreamInputs::default(),
            services,
            runs,
            disconnected,
            replaced: BTreeMap::new(),
            outcomes: over,
            rank_failures: BTreeMap::new(),
            arrays: BTreeMap::new(),
            moves: moves::Moves::default(),
            stops: stops::Stops::default(),
            watch: watch::JobWatch::default(),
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
    /// was suspended or the wall clock was set forward. The skipped time does not count as run time.
    fn follow_clock_jump(&mut self) {
        let ahead_ms = millis(crate::committer::now()).saturating_sub(self.now_ms());
        if ahead_ms >= DRIFT_MS {
            self.began_ms += ahead_ms;
            self.runs.values_mut().for_each(|assigned| assigned.run.skip(ahead_ms));
            self.disconnected.values_mut().for_each(|disconnected| disconnected.run.skip(ahead_ms));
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
        // Time limits must be enforced even while the metadata cannot be written.
        if let Err(e) =
            self.node.keep_time(self.active.jobs.values().any(|entry| entry.job.tasks.started > 0))
        {
            kos_types::log!("fabricd: jobs: cannot store the time: {e}; retrying in the next round");
        }
        for event in self.workers().take_events() {
            match event {
                WorkerEvent::Joined(id, running) => self.on_worker_joined(id, &running),
                WorkerEvent::Event(id, ExecutorEvent::Ended(ended)) => {
                    self.replaced.remove(&ended.attempt);
                    self.on_attempt_ended(id, ended);
                }
                WorkerEvent::Event(id, ExecutorEvent::Gone) => self.on_worker_exited(id),
                WorkerEvent::Switching(id) => self.on_worker_switching(id),
                // Nothing to do: an agent whose lease has expired registers again by itself.
                WorkerEvent::Event(_, ExecutorEvent::Lapsed) => {}
                WorkerEvent::Disconnected(id, last_contact) => self.on_worker_disconnected(id, last_contact),
                WorkerEvent::Devices(id, old, new) => self.log_gpu_changes(id, &old, &new),
            }
        }
        self.replaced.retain(|_, worker| self.options.workers.get(*worker).is_some());
        let poll_ms = self.expire_disconnected();
        self.release_rank_failures();
        self.record_outcomes()?;
        self.refresh_jobs()?;
        // Load the policy first, because it determines the public addresses of services.
        let policy = or_default(job::policy(&*self.node.db))?;
        self.node.schedule().policy = SchedulingPolicy { quotas: Arc::clone(&self.active.quotas), ..policy };
        self.update_services()?;
        self.cancel_expired()?;
        if self.drive_arrays()? {
            self.refresh_jobs()?;
        }
        self.watch_jobs()?;
        self.end_tasks_of_stopping_machines()?;
        self.forward_requests();
        self.control_attempts();
        self.split_jobs()?;
        let again_ms = self.schedule()?;
        self.workers().restart_outdated(|id| self.runs.values().all(|assigned| assigned.worker != id));
        let due_ms = self.runs.values().filter_map(|assigned| assigned.run.due_ms());
        let due_ms = due_ms
            .chain(self.moves.due_ms(self.now_ms()))
            .chain(self.stops.due_ms())
            .chain(self.watch.due_ms())
            .chain(again_ms)
            .chain(poll_ms)
            .min();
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
            // `scontrol update` can change the time limit, and with it the time of the signal that warns of it.
            if let Some(entry) = entry {
                run.limit_ms = entry.request.limit_ms;
                run.checkpoint_ms = run.checkpoint_ms.and_then(|_| entry.checkpoint_ms());
            }
            let is_cancelled = entry.is_some_and(|entry| entry.cancelled.contains_key(&id.1))
                && !self.moves.is_in_grace(attempt(run), now_ms)
                || self.watch.stopped.contains_key(&attempt(run));
            let has_failed_peer =
                self.rank_failures.get(&id.0).is_some_and(|failure| failure.awaited.contains(&attempt(run)));
            let ends_alone =
                (is_cancelled || has_failed_peer || self.services.stop_reason(attempt(run)).is_some())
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
                    // A termination request also resumes a frozen (paused) attempt, because its processes
                    // could not exit otherwise.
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

    /// Commits a job operation and returns the updated job. Returns `None` if the operation no longer
    /// applies, for example because the job was cancelled or removed in the meantime.
    fn propose(&self, op: JobOp) -> Result<Option<Job>> {
        match self.node.propose(Op::Job(op)).and_then(Reply::into_job) {
            Ok(job) => Ok(Some(job)),
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Busy) => Ok(None),
            Err(e) => Err(e),
        }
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
        grace_ms: entry.grace_ms(),
        spared_until_ms: 0,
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
