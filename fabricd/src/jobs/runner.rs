//! The job runner's scheduling round: records the results that workers have reported, calls the scheduler,
//! and starts the tasks that it has placed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use kos_core::job;
use kos_core::job::plan::{Run, Step};
use kos_core::job::sched::{Act, Held, Order, Request, State};
use kos_kernels::{Attempt, Ended, Event, Stop};
use kos_types::{Cause, Job, JobId, JobOp, JobState, Kind, NodeId, Op, Reply, Result, Usage, limits};

use super::active_jobs::{ActiveJobs, Entry, millis, or_default};
use super::inputs::Inputs;
use super::ranks::Ranks;
use super::schedule::ScheduledTask;
use super::services::{Instance, Services};
use super::{PERIOD, RunnerOptions, task::task};
use crate::committer::NodeState;
use crate::jobs::agent_protocol::{EXIT_LOST, OUTPUT_LOST, silence, wait_for};
use crate::jobs::workers::{Worker, WorkerEvent, Workers};

/// A mount has committed any write older than this, unless it was fenced. Used to detect lost output for
/// agents of release 0.1.0, which do not verify their output.
const BUFFERED: Duration = Duration::from_secs(15);

/// The exit status of a task that could not be started, following the shell convention.
const EXIT_CANNOT_RUN: i32 = 126;
/// How long shutdown waits for the colocated agents to stop their tasks. That takes a second, plus the time
/// that the Linux kernel needs to end the processes.
const END_DEADLINE: Duration = Duration::from_secs(10);
const END_POLL: Duration = Duration::from_millis(5);
/// If the wall clock gets this far ahead of the runner's monotonic clock, the runner treats the difference as
/// a clock jump.
const DRIFT_MS: u64 = 1000;
/// The scheduler is shown at most one queued task of a job per core, plus this many.
const AHEAD: usize = 8;

/// Identifies a task by its job and its index.
type Id = (JobId, u32);

/// An attempt that is assigned to a connected worker.
struct RunningAttempt {
    run: Run,
    worker: u64,
}

/// An attempt whose worker is disconnected, or has not connected since this runner started. The attempt may
/// still be running.
struct Awaited {
    run: Run,
    worker: String,
    since: Instant,
    /// When the worker's lease has expired and the attempt counts as lost. Used only if the worker has no
    /// lock file on this machine.
    until: Instant,
    /// True if an earlier leader started the attempt. Only its worker then knows how long it was frozen.
    is_inherited: bool,
}

/// The result of an attempt, waiting to be recorded in the metadata.
#[derive(Clone)]
enum Outcome {
    /// The worker with this ID has reported the attempt's exit.
    Ended(u64, Ended),
    /// The attempt was lost for the given reason, such as the failure of its worker.
    Lost(Attempt, &'static str),
}

/// The state of the job runner thread.
pub(super) struct Work {
    node: Arc<NodeState>,
    options: RunnerOptions,
    active: ActiveJobs,
    inputs: Inputs,
    services: Services,
    runs: BTreeMap<Id, RunningAttempt>,
    awaited: BTreeMap<Id, Awaited>,
    /// The results that still have to be recorded in the metadata, oldest first.
    over: VecDeque<Outcome>,
    began: Instant,
    /// The wall-clock time of `began`, in milliseconds since 1970. The runner adds monotonic time to it, so
    /// its clock never goes backwards.
    began_ms: u64,
}

const fn id(attempt: Attempt) -> Id {
    (JobId(attempt.job), attempt.task)
}

impl Work {
    pub(super) fn new(node: Arc<NodeState>, options: RunnerOptions) -> Result<Self> {
        node.changed.take();
        let active = ActiveJobs::read(&*node.db, &node.schedule().memory)?;
        let mut awaited = BTreeMap::new();
        for (&job, entry) in active.jobs.iter().filter(|(_, entry)| entry.job.tasks.running > 0) {
            let tasks = job::tasks(&*node.db, job, 0, limits::JOB_TASKS_MAX as usize)?;
            for task in tasks.into_iter().filter(|task| task.state == JobState::Running) {
                // The attempt's run time counts from its original start, not from this leader's start.
                let run = run((job, task.index), millis(task.started), entry);
                let run = Run { attempt: task.attempt, ..run };
                let since = options.began;
                let until = since + wait_for(NodeId::of_name(&task.node).is_some());
                awaited.insert(
                    (job, task.index),
                    Awaited { run, worker: task.node, since, until, is_inherited: true },
                );
            }
        }
        let began_ms = millis(crate::committer::now());
        let (runs, over) = (BTreeMap::new(), VecDeque::new());
        let inputs = Inputs::new(Arc::clone(&node), options.mount.to_string_lossy().into_owned());
        let (services, began) = (Services::default(), Instant::now());
        Ok(Self { node, options, active, inputs, services, runs, awaited, over, began, began_ms })
    }

    fn workers(&self) -> &Workers {
        &self.options.workers
    }

    fn now_ms(&self) -> u64 {
        self.began_ms.saturating_add(u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX))
    }

    /// Advances the runner's clock after a suspend or a forward jump of the wall clock. Scheduled starts then
    /// happen on time, and the jump does not count as run time.
    fn keep_time(&mut self) {
        let ahead_ms = millis(crate::committer::now()).saturating_sub(self.now_ms());
        if ahead_ms >= DRIFT_MS {
            self.began_ms += ahead_ms;
            self.runs.values_mut().for_each(|given| given.run.skip(ahead_ms));
            self.node.schedule().skip(ahead_ms);
        }
    }

    /// Wait until jobs or workers have changed since `seen`, at most `max`.
    pub(super) fn wait(&self, seen: u64, max: Duration) -> u64 {
        self.node.jobs_changed.wait(seen, max)
    }

    /// Runs one scheduling round. Returns how long the runner may sleep if nothing changes.
    pub(super) fn round(&mut self) -> Result<Duration> {
        self.keep_time();
        for news in self.workers().news() {
            match news {
                WorkerEvent::Joined(id, running) => self.joined(id, &running),
                WorkerEvent::Event(id, Event::Ended(ended)) => self.over.push_back(Outcome::Ended(id, ended)),
                WorkerEvent::Event(id, Event::Gone) => self.gone(id),
                // Nothing to do: an agent whose lease has expired registers again by itself.
                WorkerEvent::Event(_, Event::Lapsed) => {}
                WorkerEvent::Parted(id, heard) => self.parted(id, heard),
            }
        }
        let look_ms = self.look_for_awaited();
        self.record()?;
        self.look()?;
        self.serve()?;
        self.end_late()?;
        self.steer();
        self.divide()?;
        let again_ms = self.give()?;
        self.workers().renew();
        let due_ms = self.runs.values().filter_map(|given| given.run.due_ms());
        let due_ms = due_ms.chain(again_ms).chain(look_ms).min();
        let left = due_ms.map(|due| Duration::from_millis(due.saturating_sub(self.now_ms()).max(1)));
        Ok(left.map_or(PERIOD, |left| left.min(PERIOD)))
    }

    /// Reloads the changed jobs into the cache of active jobs.
    fn look(&mut self) -> Result<()> {
        let (db, schedule) = (&*self.node.db, self.node.schedule());
        match self.node.changed.take() {
            Some(records) => {
                records.into_iter().try_for_each(|record| self.active.refresh(db, &schedule.memory, record))
            }
            None => ActiveJobs::read(db, &schedule.memory).map(|active| self.active = active),
        }
        // After an error some changes may be unprocessed, so reload everything in the next round.
        .inspect_err(|_| self.node.changed.all())
    }

    /// Reconciles a newly connected worker's attempts: adopts the attempts that are still assigned to it, and
    /// kills the rest.
    fn joined(&mut self, worker_id: u64, running: &[(Attempt, Duration)]) {
        let Some(worker) = self.workers().get(worker_id) else { return };
        let name = &worker.about.name;
        for &(attempt, stood) in running {
            let is_its = |run: &Awaited| run.worker == *name && run.run.attempt == attempt.number;
            if self.awaited.get(&id(attempt)).is_some_and(is_its)
                && let Some(Awaited { mut run, is_inherited, .. }) = self.awaited.remove(&id(attempt))
            {
                if is_inherited {
                    run.skip(u64::try_from(stood.as_millis()).unwrap_or(0));
                }
                // Resend the intended state. The attempt may be frozen because the lease expired, or in
                // favour of a task that has since ended.
                let how = if run.since_ms.is_some() { Stop::Thaw } else { Stop::Freeze };
                self.runs.insert(id(attempt), RunningAttempt { run, worker: worker_id });
                self.workers().count(worker_id, 1);
                stop(&worker, attempt, how);
            } else {
                stop(&worker, attempt, Stop::Force);
            }
        }
        // A colocated agent holds the lock file, which proves that its predecessor's tasks have ended. A
        // remote predecessor's tasks may still be stopping.
        if !worker.is_far {
            self.lose_awaited(|run| run.worker == *name);
        }
    }

    /// Marks the attempts of disconnected workers as lost once the worker's lock is free or its lease has
    /// expired. Returns when to poll again, if any lock is still held.
    fn look_for_awaited(&mut self) -> Option<u64> {
        let now = Instant::now();
        let workers: BTreeSet<String> = self.awaited.values().map(|run| run.worker.clone()).collect();
        let locks: BTreeMap<_, _> = workers
            .into_iter()
            .filter_map(|name| Some((name.clone(), self.workers().is_held(&name)?)))
            .collect();
        self.lose_awaited(|run| locks.get(&run.worker).map_or(run.until <= now, |is_held| !is_held));
        let waited = self.awaited.values().filter(|run| locks.contains_key(&run.worker)).map(|run| run.since);
        let waited_ms = waited.map(|since| now.saturating_duration_since(since).as_millis()).min()?;
        Some(self.now_ms() + u64::try_from(waited_ms / 4).unwrap_or(u64::MAX))
    }

    fn lose_awaited(&mut self, is_lost: impl Fn(&Awaited) -> bool) {
        let mut lost = BTreeMap::<String, usize>::new();
        for (_, Awaited { run, worker, .. }) in self.awaited.extract_if(.., |_, run| is_lost(run)) {
            self.over.push_back(Outcome::Lost(attempt(&run), "its worker was lost"));
            *lost.entry(worker).or_default() += 1;
        }
        lost.into_iter().for_each(|(name, count)| self.tell_of_loss(&name, count));
    }

    fn tell_of_loss(&self, name: &str, count: usize) {
        self.node.events.add("worker", &format!("{name} is gone; running attempts lost: {count}"));
    }

    /// Handles a worker's disconnection. Its attempts stay assigned to it until it reconnects or is known to
    /// be dead.
    fn parted(&mut self, id: u64, heard: Instant) {
        let Some(worker) = self.workers().remove(id) else { return };
        let (since, until) = (Instant::now(), heard + silence(worker.is_far));
        for (id, RunningAttempt { run, .. }) in self.runs.extract_if(.., |_, given| given.worker == id) {
            self.awaited.insert(
                id,
                Awaited { run, worker: worker.about.name.clone(), since, until, is_inherited: false },
            );
        }
    }

    fn gone(&mut self, id: u64) {
        let Some(worker) = self.workers().remove(id) else { return };
        let its = self.runs.values().filter(|given| given.worker == id).map(|given| attempt(&given.run));
        let its: Vec<_> = its.collect();
        self.tell_of_loss(&worker.about.name, its.len());
        self.over.extend(its.into_iter().map(|attempt| Outcome::Lost(attempt, "its worker was lost")));
    }

    /// Routes each service to its healthy instances, and cancels service jobs that a newer version has
    /// replaced.
    fn serve(&mut self) -> Result<()> {
        let copies = |job| {
            let all = (job, 0)..=(job, u32::MAX);
            let known =
                self.runs.range(all.clone()).map(|(_, given)| Instance::of(&given.run, Some(given.worker)));
            known
                .chain(self.awaited.range(all).map(|(_, awaited)| Instance::of(&awaited.run, None)))
                .collect()
        };
        let workers = self.options.workers.with_services();
        let replaced = self.services.round(&self.active, copies, &workers, &mut self.node.schedule());
        self.cancel(replaced)
    }

    /// Cancels the jobs that have exceeded a job-wide deadline or failure limit.
    fn end_late(&mut self) -> Result<()> {
        self.cancel(self.active.over(crate::committer::now()))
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
    fn steer(&mut self) {
        let now_ms = self.now_ms();
        for (id, given) in &mut self.runs {
            let (entry, run) = (self.active.jobs.get(&id.0), &mut given.run);
            let is_cancelled = entry.is_some_and(|entry| entry.cancelled.contains(&id.1));
            let ends_alone =
                (is_cancelled || self.services.ends(attempt(run)).is_some()) && run.asked_ms.is_none();
            let step =
                if ends_alone { Some(Step::Ask) } else { run.step(now_ms, entry.map(|entry| &entry.job)) };
            let Some(step) = step else { continue };
            let how = match step {
                Step::Pause => {
                    run.paused = true;
                    run.stands(true, now_ms);
                    Stop::Freeze
                }
                Step::Resume => {
                    // The attempt stays frozen until the scheduler has capacity to thaw it.
                    run.paused = false;
                    continue;
                }
                Step::Checkpoint => {
                    run.saved_ms = run.ran_by(now_ms);
                    let Some(checkpoint) = entry.and_then(|entry| entry.spec.checkpoint) else { continue };
                    run.checkpoint_ms = run.checkpoint_ms.filter(|_| !checkpoint.is_once);
                    Stop::Tell(checkpoint.signal)
                }
                Step::Ask => {
                    // A termination request also thaws the attempt, because a frozen process cannot exit.
                    run.stands(false, now_ms);
                    run.asked_ms = Some(now_ms);
                    Stop::Ask
                }
                Step::Force => {
                    run.forced = true;
                    Stop::Force
                }
            };
            if let Some(worker) = self.options.workers.get(given.worker) {
                stop(&worker, attempt(run), how);
            }
        }
    }

    /// Splits jobs into tasks: spreads jobs that fit on no single node, and gives automatically sized compute
    /// kernels one task per worker with a free slot.
    fn divide(&mut self) -> Result<()> {
        let nodes = || self.workers().views().into_iter().map(|(_, node)| node).collect();
        for (id, parts) in self.active.to_spread(nodes) {
            if self.propose(JobOp::Divide(id, parts))?.is_some() {
                // The job's resource request has changed, so drop it from the cache and let the next round
                // reload it.
                self.active.jobs.remove(&id);
            }
        }
        let parts = self.workers().with_room();
        for id in self.active.to_divide(parts) {
            let job = self.propose(JobOp::Divide(id, parts))?;
            if let (Some(job), Some(entry)) = (job, self.active.jobs.get_mut(&id)) {
                entry.job = job;
            }
        }
        Ok(())
    }

    /// Calls the scheduler and carries out its decisions. Returns the time at which the scheduler must run
    /// again, if any.
    fn give(&mut self) -> Result<Option<u64>> {
        let now_ms = self.now_ms();
        let (ids, mut nodes): (Vec<_>, Vec<_>) = self.workers().views().into_iter().unzip();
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
            for (&(_, index), given) in self.runs.range((job, 0)..=(job, u32::MAX)) {
                let Some(node) = ids.iter().position(|&id| id == given.worker) else { continue };
                let run = &given.run;
                if run.gives_way && !entry.job.cancel {
                    // A preempted task counts as queued even while it is still exiting. `held_back` keeps
                    // other tasks from starting in its place until then.
                    tasks.push(task(index, State::Queued, 0));
                    continue;
                }
                if run.paused || run.asked_ms.is_some() {
                    // A paused or terminating task is not scheduled, but its resources stay reserved. A
                    // paused task releases only its cores.
                    let (mut need, room) = (entry.request.need, &mut nodes[node].capacity);
                    need.cpus = if run.paused { 0 } else { need.cpus };
                    room.mem_bytes = room.mem_bytes.saturating_sub(need.mem_bytes);
                    room.gpus = room.gpus.saturating_sub(need.gpus);
                    room.cpus = room.cpus.saturating_sub(need.cpus);
                    nodes[node].held.push((Arc::clone(&entry.request), need));
                    continue;
                }
                let state = match run.since_ms {
                    Some(since_ms) => State::Running { node, since_ms },
                    None => State::Frozen { node },
                };
                tasks.push(task(index, state, run.ran_ms));
            }
            let max = self.services.may_start(job).unwrap_or(cores as usize + AHEAD);
            let (queued, at_ms) = entry.queued(now_ms, max);
            again_ms = again_ms.into_iter().chain(at_ms).min();
            if let Some(at_ms) = at_ms.filter(|_| queued.is_empty() && entry.job.state == JobState::Ready) {
                later.insert(job, (Arc::clone(&entry.request), at_ms));
            }
            tasks.extend(queued.into_iter().map(|index| task(index, State::Queued, 0)));
        }
        let (wanted, turns_again_ms) = {
            let (copied, mut schedule) = (self.inputs.copied(), self.node.schedule());
            if let Some((bytes, took_ms)) = copied {
                schedule.memory.learn_copied(bytes, took_ms);
            }
            schedule.policy = or_default(job::policy(&*self.node.db))?;
            schedule.policy.quotas = Arc::clone(&self.active.quotas);
            let round = schedule.round(now_ms, tasks, later, nodes, &|request| self.data_of(request, &ids));
            let wanted = round.decisions.iter().map(|decision| {
                let task = &schedule.tasks[decision.item];
                ((task.request.job, task.index), decision.act)
            });
            (wanted.collect::<Vec<_>>(), round.again_ms)
        };
        self.act(now_ms, wanted, &ids)?;
        Ok(again_ms.into_iter().chain(turns_again_ms).min())
    }

    /// Returns, for each of `workers`, how much of the job's input data its machine caches.
    fn data_of(&self, request: &Request, workers: &[u64]) -> Vec<Held> {
        // Locality is ignored for services, because their instances run long enough to fetch their data
        // anywhere.
        let entry = self.active.jobs.get(&request.job).filter(|entry| entry.spec.service.is_none());
        let data = entry.map(|entry| self.inputs.of(&entry.job, &entry.spec));
        let Some(data) = data.filter(|data| data.size() > 0) else { return Vec::new() };
        let machine = |id| Some(self.inputs.machine(self.workers().get(id)?.node()?));
        let held = |machine| self.inputs.held(&data, machine);
        workers.iter().map(|&id| machine(id).map(held).unwrap_or_default()).collect()
    }

    fn act(&mut self, now_ms: u64, wanted: Vec<(Id, Act)>, workers: &[u64]) -> Result<()> {
        let (mut started, mut logged) = (Vec::new(), Ok(()));
        for (id, _) in wanted.iter().filter(|(_, act)| *act == Act::Requeue) {
            if let Some(given) = self.runs.get_mut(id) {
                given.run.gives_way = true;
                self.node.schedule().sums.switches += 1;
            }
        }
        let held_back = self.held_back(&wanted, workers);
        for (id, act) in wanted {
            match act {
                Act::Start { .. } if logged.is_err() || held_back.contains(&id) => {}
                Act::Start { node } => match self.log_start(id, workers[node]) {
                    Ok(task) => started.extend(task),
                    Err(e) => logged = Err(e),
                },
                Act::Freeze | Act::Thaw => self.freeze_or_thaw(id, act == Act::Freeze, now_ms),
                Act::Requeue => {}
            }
        }
        // Ask the preempted attempts to terminate now, rather than in the next round.
        self.steer();
        if started.is_empty() {
            return logged;
        }
        // Sync the start records before running anything, so that a power cut cannot erase the record of an
        // attempt that had side effects.
        let synced = self.node.sync();
        for (job, index, worker) in &started {
            let attempt = Attempt { job: job.id.0, task: *index, number: job.attempt };
            if synced.is_err() {
                self.over
                    .push_back(Outcome::Lost(attempt, "its start could not be recorded in the metadata"));
            } else {
                self.begin(job, attempt, worker);
            }
        }
        logged.and(synced)
    }

    /// Returns the starts that must wait for a preempted attempt to exit: any start on that attempt's worker,
    /// the preempted task's own restart, and the rest of any gang affected by those.
    fn held_back(&self, wanted: &[(Id, Act)], workers: &[u64]) -> BTreeSet<Id> {
        let making_room: BTreeSet<u64> =
            self.runs.values().filter(|given| given.run.gives_way).map(|given| given.worker).collect();
        let starts = || {
            wanted.iter().filter_map(|&(id, act)| match act {
                Act::Start { node } => Some((id, workers[node])),
                Act::Freeze | Act::Thaw | Act::Requeue => None,
            })
        };
        let waits = |(id, worker): &(Id, u64)| making_room.contains(worker) || self.runs.contains_key(id);
        let mut held_back: BTreeSet<Id> = starts().filter(waits).map(|(id, _)| id).collect();
        let is_gang = |job: JobId| {
            let entry = self.active.jobs.get(&job);
            entry.is_some_and(|entry| entry.spec.gang) || self.node.schedule().policy.order == Order::Gang
        };
        let gangs: BTreeSet<JobId> =
            held_back.iter().map(|&(job, _)| job).filter(|&job| is_gang(job)).collect();
        held_back.extend(starts().map(|(id, _)| id).filter(|(job, _)| gangs.contains(job)));
        held_back
    }

    /// Freezes an attempt in favour of other tasks if `still` is set, and otherwise thaws it.
    fn freeze_or_thaw(&mut self, id: Id, still: bool, now_ms: u64) {
        let Some(given) = self.runs.get_mut(&id) else { return };
        given.run.stands(still, now_ms);
        self.node.schedule().sums.switches += u64::from(still);
        if let Some(worker) = self.options.workers.get(given.worker) {
            stop(&worker, attempt(&given.run), if still { Stop::Freeze } else { Stop::Thaw });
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

    fn log_start(&mut self, (id, index): Id, worker: u64) -> Result<Option<(Job, u32, Worker)>> {
        let (Some(worker), Some(entry)) = (self.workers().get(worker), self.active.jobs.get(&id)) else {
            return Ok(None);
        };
        // New tasks start in index order, whichever of them the scheduler chose.
        let index = index.min(entry.job.tasks.begun);
        let run = run((id, index), self.now_ms(), entry);
        let (inputs, node) = (self.inputs.of(&entry.job, &entry.spec), worker.node());
        let (held, whole) = (node.map_or(0, |node| inputs.on(self.inputs.machine(node))), inputs.size());
        let data = job::part_of_data(held, whole);
        let start = JobOp::Start { id, task: index, node: worker.about.name.clone(), data };
        let Some(job) = self.propose(start)? else { return Ok(None) };
        // Prefetch the missing input data while the task starts.
        if let Some(node) = node.filter(|_| held < whole) {
            self.inputs.want(id, &inputs, node);
        }
        if let Some(entry) = self.active.jobs.get_mut(&id) {
            entry.job = job.clone();
        }
        let run = Run { attempt: job.attempt, ..run };
        self.runs.insert((id, index), RunningAttempt { run, worker: worker.id });
        self.workers().count(worker.id, 1);
        self.node.schedule().sums.started += 1;
        Ok(Some((job, index, worker)))
    }

    fn begin(&self, job: &Job, attempt: Attempt, worker: &Worker) {
        // The lookup cannot fail, because the job's start was recorded earlier in this round.
        let entry = &self.active.jobs[&job.id];
        let theirs = job::environment(&*self.node.db, job.id, &entry.spec);
        if let Some(e) = entry.refused.as_ref().or_else(|| theirs.as_ref().err()) {
            let (reason, usage) = (e.to_string(), Usage::default());
            let ended = Ended { attempt, exit: EXIT_CANNOT_RUN, reason, usage };
            return self.workers().report(worker.id, Event::Ended(ended));
        }
        // A failure to send the task below is ignored, because a lost worker is reported as a separate event.
        let theirs = theirs.ok().flatten().unwrap_or_default();
        let place = (&*worker.about, crate::committer::now());
        let ranks = entry.spec.ranks.as_ref().map(|_| {
            let parts = || self.runs.range((job.id, 0)..=(job.id, u32::MAX)).map(|(_, part)| part);
            let workers: Vec<_> = parts().filter_map(|part| self.workers().get(part.worker)).collect();
            Ranks::new(job, parts().map(|part| part.run.attempt).max().unwrap_or(1), &workers)
        });
        let task = task(job, attempt, entry.spec.clone(), place, theirs, ranks.as_ref());
        drop(worker.executor.start(&task));
    }

    /// Records the pending results of attempts in the metadata. After an error, the remaining results are
    /// retried in the next round.
    fn record(&mut self) -> Result<()> {
        // A recorded result promises that the task's output is stored, so flush first. One flush covers all
        // attempts of a user.
        let mut flushed = BTreeMap::new();
        while let Some(over) = self.over.front().cloned() {
            match over {
                Outcome::Ended(worker, ended) => {
                    let job = self.active.jobs.get(&id(ended.attempt).0);
                    let uid = job.map_or(0, |entry| entry.job.submitter.uid);
                    let about = self.workers().get(worker).map(|it| (it.is_far, it.about.verifies_output));
                    let (is_far, is_verified) = about.unwrap_or_default();
                    let flush = || if is_verified { Ok(()) } else { (self.options.flush)(uid, is_far) };
                    let flushed = flushed.entry((uid, is_far, is_verified)).or_insert_with(flush);
                    self.log_end(worker, ended, flushed)?;
                }
                Outcome::Lost(attempt, why) => {
                    let usage = Usage::default();
                    self.end(attempt, (EXIT_LOST, why.to_owned()), Cause::Lost, usage)?;
                }
            }
            self.over.pop_front();
        }
        Ok(())
    }

    fn log_end(&mut self, worker: u64, ended: Ended, flushed: &Result<()>) -> Result<()> {
        let Ended { attempt, exit, reason, usage } = ended;
        let is_its = |given: &&RunningAttempt| given.worker == worker && given.run.attempt == attempt.number;
        if let Some(RunningAttempt { run, .. }) = self.runs.get(&id(attempt)).filter(is_its) {
            let is_clean = exit == 0 && reason.is_empty() && !run.gives_way;
            let is_unverified = |worker: &Worker| worker.is_far && !worker.about.verifies_output;
            let far = self.workers().get(worker).filter(is_unverified).and_then(|worker| worker.node());
            let time = Duration::from_millis(run.ran_by(self.now_ms())).min(BUFFERED);
            let is_lost = far.is_some_and(|node| (self.options.has_lost)(node, time));
            let (exit, cause, reason) = match flushed {
                _ if reason.starts_with(OUTPUT_LOST) && run.asked_ms.is_none() => (exit, Cause::Lost, reason),
                // Override the exit status, because the program may not have noticed that its writes were
                // lost.
                _ if is_lost && run.asked_ms.is_none() => (
                    EXIT_LOST,
                    Cause::Lost,
                    "the mount on its machine was fenced, so its last writes may be lost".to_owned(),
                ),
                Err(e) => (exit.max(1), Cause::Itself, format!("its files could not be flushed: {e}")),
                // The time limit was reached. A cancellation needs no case here, because the job's record
                // already shows it.
                Ok(()) if run.asked_ms.is_some() && run.is_over(self.now_ms()) => {
                    (exit, Cause::Time, "its time was over".to_owned())
                }
                // The exit status does not matter: a preempted task that saves its state and exits with 0 is
                // not finished.
                Ok(()) if run.gives_way => {
                    (exit, Cause::Preempted, "it was preempted by other jobs".to_owned())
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
            self.end(attempt, (exit, reason), cause, usage)?;
        }
        if let Some(worker) = self.workers().get(worker) {
            worker.executor.recorded(attempt);
        }
        Ok(())
    }

    fn end(
        &mut self,
        attempt: Attempt,
        (exit, reason): (i32, String),
        cause: Cause,
        usage: Usage,
    ) -> Result<()> {
        let ((id, task), attempt) = (id(attempt), attempt.number);
        let ended = self.propose(JobOp::End { id, task, attempt, exit, reason, cause, usage })?;
        if let Some(job) = ended.filter(|job| job.state.is_ended()) {
            let since = |from, to: Option<_>| to.map_or(0, |to| millis(to).saturating_sub(millis(from)));
            let sums = &mut self.node.schedule().sums;
            sums.ended += 1;
            sums.wait_ms += since(job.submitted, job.started);
            sums.turnaround_ms += since(job.submitted, job.ended);
        }
        if self.runs.get(&(id, task)).is_some_and(|given| given.run.attempt == attempt)
            && let Some(given) = self.runs.remove(&(id, task))
        {
            self.workers().count(given.worker, -1);
        }
        Ok(())
    }

    /// Stops the colocated agents and their tasks, which would otherwise keep the mount busy.
    pub(super) fn finish(self) {
        let until = Instant::now() + END_DEADLINE;
        // Repeat, because an agent that is still starting must connect before it can be told to exit.
        while self.workers().end() && Instant::now() < until {
            thread::sleep(END_POLL);
        }
    }
}

/// Creates the state of an attempt that has been running from `since_ms` on. The caller sets the attempt
/// number.
fn run((id, task): Id, since_ms: u64, entry: &Entry) -> Run {
    Run {
        id,
        task,
        attempt: 0,
        limit_ms: entry.request.limit_ms,
        checkpoint_ms: entry.checkpoint_ms(),
        saved_ms: 0,
        ran_ms: 0,
        since_ms: Some(since_ms),
        paused: false,
        gives_way: false,
        asked_ms: None,
        forced: false,
    }
}

const fn attempt(run: &Run) -> Attempt {
    Attempt { job: run.id.0, task: run.task, number: run.attempt }
}

/// Sends a stop command to `worker`. Errors are ignored, because a lost worker is reported as a separate
/// event.
fn stop(worker: &Worker, attempt: Attempt, how: Stop) {
    drop(worker.executor.stop(attempt, how));
}
