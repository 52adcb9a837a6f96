//! The lifecycle of a job. It begins when the last writer closes the job file, and ends when the job
//! finishes.
//!
//! Tasks start in index order. A task has a metadata record only if it is running, is waiting for a retry,
//! has failed or was cancelled. Other tasks, including successful tasks, have no record.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;

use kos_types::{EndCause, Error, JOBS, Job, JobId, JobState, JobTask, Kind, Result, Time, Usage, limits};

use super::state::{EXIT_CANCELLED, finish_if_complete, mark_ended, put_task, recompute_state};
use super::submit::put;
use super::{accounting, address, admission, dependencies, elements, job_limits, read, spec};
use crate::txn::Txn;
use crate::{MetadataRead, keys};

/// The exit status of a job whose submission was interrupted. This happens if the daemon and its mount stop
/// while the job file is still open. The value is the status of a process killed by SIGKILL.
const EXIT_LOST: i32 = 128 + 9;

/// Services and actors restart after every failure, with a delay that grows each time. The delay is reset
/// once a task has run for this many seconds.
const BACKOFF_RESET_SECS: i64 = 600;
/// The maximum restart backoff of a service instance. It is short because clients are waiting for the
/// service.
const SERVICE_BACKOFF_SECS_MAX: u64 = 60;

/// The reason for the loss of an attempt on a machine whose link flaps. Such a loss does not count against the task.
pub const LOST_TO_FLAPPING: &str = "its worker was lost, and keeps losing its connection";
/// Later attempts count in any case, because the task itself may be what silences its machines.
const EXCUSED_ATTEMPTS_MAX: u32 = 8 * limits::JOB_ATTEMPTS_MAX;

/// The outcome of one run (attempt) of a task, as reported by the worker that ran it.
pub(super) struct AttemptEnd<'a> {
    pub(super) exit: i32,
    pub(super) reason: &'a str,
    pub(super) cause: EndCause,
    pub(super) usage: Usage,
}

/// Stores a job and, if it has finished, updates the jobs that depend on it.
fn store_and_propagate<T: MetadataRead>(txn: &mut Txn<'_, T>, mut job: Job) -> Result<Job> {
    let (id, state) = (job.id, job.state);
    if state.is_ended() {
        // A finished job no longer waits for its own dependencies.
        dependencies::unregister(txn, &mut job);
    }
    let job = put(txn, job)?;
    if state.is_ended() {
        dependencies::resolve_dependents(txn, id, state)?;
    }
    Ok(job)
}

/// Queues a job after the last writer has closed its job file.
pub(super) fn ready<T: MetadataRead>(txn: &mut Txn<'_, T>, id: JobId) -> Result<Job> {
    let mut job = read::job(&txn.tables, id)?;
    // Queue the job only if it is still new. It may have been cancelled while its job file was open.
    if job.state == JobState::New {
        job.state = JobState::Ready;
        recompute_state(&mut job);
        let queued = put(txn, job)?;
        return stop_predecessors(txn, queued);
    }
    put(txn, job)
}

/// Cancels the actors that a newly queued job replaces. Returns the job's updated record.
fn stop_predecessors<T: MetadataRead>(txn: &mut Txn<'_, T>, job: Job) -> Result<Job> {
    if job.after.is_empty() {
        return Ok(job);
    }
    match read::spec(&txn.tables, &job) {
        Ok(spec) if spec.is_replaceable() => {}
        Err(e) if e.kind() != Kind::Invalid => return Err(e),
        // A job that this version cannot parse fails when it starts.
        _ => return Ok(job),
    }
    for &id in &job.after {
        cancel(txn, id)?;
    }
    read::job(&txn.tables, job.id)
}

/// Sets a job's number of tasks. For some jobs, this number is decided only just before they start. Has no
/// effect once a task has started. For a Slurm array, sets the number of tasks of each element.
pub(super) fn set_task_count<T: MetadataRead>(txn: &mut Txn<'_, T>, id: JobId, tasks: u32) -> Result<Job> {
    let mut job = read::job(&txn.tables, id)?;
    let is_unstarted = job.tasks.started == 0 && !job.state.is_ended();
    if is_unstarted && job.reserved_ids > 0 {
        elements::split(txn, &job, tasks)?;
    } else if is_unstarted {
        job.tasks.total = tasks.clamp(1, limits::JOB_TASKS_MAX);
        // The resources per task depend on the number of tasks, so record them again.
        if let Ok(spec) = read::spec(&txn.tables, &job) {
            accounting::store_task_resources(txn, id, &spec);
        }
    }
    put(txn, job)
}

/// Skips tasks that were cancelled before they started. `job.tasks.started` is the index of the next task to
/// start, and this function advances it past such tasks.
fn skip_cancelled<T: MetadataRead>(txn: &Txn<'_, T>, job: &mut Job) -> Result<()> {
    while job.tasks.started < job.tasks.total && read::task(&txn.tables, job.id, job.tasks.started)?.is_some()
    {
        job.tasks.started += 1;
    }
    Ok(())
}

/// Returns the record of a task that has not been attempted yet.
pub(super) const fn new_task(index: u32, now: Time) -> JobTask {
    JobTask {
        index,
        state: JobState::Ready,
        attempt: 0,
        failures: 0,
        losses: 0,
        exit: None,
        reason: String::new(),
        node: String::new(),
        started: now,
        not_before: now,
        cancel: false,
    }
}

pub(super) fn start<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    id: JobId,
    index: u32,
    (node, data): (&str, &str),
) -> Result<Job> {
    let mut job = read::job(&txn.tables, id)?;
    let refused = |why: String| Err(Error::new(Kind::Busy, format!("start: {why}")));
    if !matches!(job.state, JobState::Ready | JobState::Running) || job.cancel {
        return refused(format!("the job is {}", job.state));
    }
    let task = match read::task(&txn.tables, id, index)? {
        Some(task) if task.state == JobState::Ready => {
            job.tasks.requeued -= 1;
            JobTask { attempt: task.attempt + 1, ..task }
        }
        None if index == job.tasks.started && index < job.tasks.total => {
            job.tasks.started += 1;
            skip_cancelled(txn, &mut job)?;
            JobTask { attempt: 1, ..new_task(index, txn.now) }
        }
        Some(task) => return refused(format!("task {index} is {}", task.state)),
        None => return refused(format!("task {index} is not the next one")),
    };
    let task = JobTask { state: JobState::Running, node: node.to_owned(), started: txn.now, ..task };
    put_task(txn, id, &task);
    if node == elements::OWN_JOB {
        elements::start(txn, &job, index)?;
    }
    job.tasks.running += 1;
    job.attempt = task.attempt;
    (job.node, job.data) = (task.node, data.to_owned());
    job.started.get_or_insert(txn.now);
    recompute_state(&mut job);
    put(txn, job)
}

pub(super) fn end<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    id: JobId,
    (index, attempt): (u32, u32),
    end: &AttemptEnd<'_>,
) -> Result<Job> {
    let mut job = read::job(&txn.tables, id)?;
    let running = read::task(&txn.tables, id, index)?.filter(|task| task.state == JobState::Running);
    let Some(mut task) = running.filter(|task| task.attempt == attempt) else {
        let why = format!("end: attempt {attempt} of task {index} is not under way in a {} job", job.state);
        return Err(Error::new(Kind::Busy, why));
    };
    job.tasks.running -= 1;
    job.usage = job.usage.combine(end.usage);
    // Charge the job's owner for this run of the task. Charge nothing if the worker was lost, because the run
    // then has no known end time and produced no result. An element that is a job has been charged itself.
    if end.cause != EndCause::Lost && task.node != elements::OWN_JOB {
        accounting::charge_attempt(txn, &job, task.started, end.usage)?;
    }
    let begins_again = super::requests::is_requeued(&task) && !job.cancel;
    let cause = if begins_again { EndCause::Preempted } else { end.cause };
    task.cancel &= !begins_again;
    end.reason.clone_into(&mut task.reason);
    task.exit = Some(end.exit);
    let (mut exit, mut reason) = (end.exit, end.reason);
    let is_done = end.exit == 0 && end.reason.is_empty() && cause == EndCause::Exited;
    let is_cancelled = job.cancel || task.cancel;
    let may_be_rank = (2..=spec::RANKS_MAX).contains(&job.tasks.total);
    // Parse the job file only if the code below needs the job's settings. Parsing can fail if a different
    // kosfs version accepted the job. If it fails, the task is not retried.
    let needs_spec = !is_done || is_cancelled || may_be_rank;
    let spec = if needs_spec { read::spec(&txn.tables, &job).ok() } else { None };
    let is_rank = may_be_rank && spec.as_ref().is_some_and(|spec| spec.ranks.is_some());
    let has_steps = spec.as_ref().and_then(|spec| spec.ranks.as_ref()).is_some_and(|ranks| ranks.has_steps);
    let (is_done, cause) = if is_rank && has_steps && index > 0 && read::task(&txn.tables, id, 0)?.is_none() {
        // In a multi-node Slurm job, task 0 runs the script, and the other tasks only execute the script's
        // `srun` commands. Task 0 has already succeeded, so count this task as successful whatever its exit
        // status.
        (exit, reason) = (0, "");
        (true, EndCause::Exited)
    } else if is_rank && job.tasks.requeued > 0 && !is_cancelled {
        // This task belongs to a distributed job, and other tasks of that job are already waiting to restart.
        // Treat this task as preempted, so that it restarts with them.
        (false, EndCause::Preempted)
    } else if is_done && is_cancelled && !is_rank && !spec.as_ref().is_some_and(spec::Spec::is_long_running) {
        // A program that saves a checkpoint on SIGTERM often exits with 0, although its work is unfinished.
        if !job.cancel {
            (exit, reason) = (EXIT_CANCELLED, "a task was cancelled");
        }
        (false, cause)
    } else {
        (is_done, cause)
    };
    job.failures += u32::from(!is_done && cause == EndCause::Exited && !is_cancelled);
    let mut exceeded = spec.as_ref().and_then(|spec| job_limits::exceeded_limit(spec, &job, txn.now));
    let may_retry = !is_done && !is_cancelled && exceeded.is_none();
    let retry_at =
        spec.as_ref().filter(|_| may_retry).and_then(|spec| schedule_retry(spec, &mut task, cause, txn.now));
    if let Some(spec) = spec.filter(|_| is_rank && may_retry && retry_at.is_none()) {
        // Fail the whole distributed job. This task (rank) will not be retried, and the other tasks are
        // useless without it.
        job.failures = spec.retries + 1;
        exceeded = job_limits::exceeded_limit(&spec, &job, txn.now);
    }
    if let Some(at) = retry_at {
        (task.state, task.not_before) = (JobState::Ready, at);
        job.tasks.requeued += 1;
        put_task(txn, id, &task);
        if is_rank {
            restart_finished_ranks(txn, &mut job, task.attempt)?;
        }
    } else {
        // When one rank (task) of a distributed job fails, the other ranks are stopped. Ignore their exit
        // statuses, so that the job reports the original failure.
        let is_ended_by_others = is_rank && job.cancel;
        job.exit = job.exit.max((job.exit.is_none() || !is_ended_by_others).then_some(exit));
        if job.reason.is_empty() {
            reason.clone_into(&mut job.reason);
        }
        if is_done {
            job.tasks.done += 1;
            txn.tables.delete(keys::job_task(id, index));
        } else {
            task.state = match cause {
                _ if is_cancelled && exceeded.is_none() => JobState::Cancelled,
                EndCause::Lost => JobState::Lost,
                EndCause::Exited | EndCause::TimeLimit | EndCause::Preempted => JobState::Failed,
            };
            put_task(txn, id, &task);
        }
    }
    // The first rank that fails gives the job its reason.
    let first = if job.cancel { &job.reason } else { reason };
    let exceeded = exceeded
        .map(|why| if is_rank && job.failures > 0 && !first.is_empty() { first } else { why }.to_owned());
    job.cancel |= exceeded.is_some();
    finish_if_complete(&mut job, task.state, txn.now);
    if let Some(why) = &exceeded {
        fail(&mut job, why);
    }
    store_and_propagate(txn, job)
}

/// Prepares the restart of a distributed job by requeuing its successful tasks. All tasks (ranks) of such a
/// job must run again, even those that had already succeeded.
fn restart_finished_ranks<T: MetadataRead>(txn: &mut Txn<'_, T>, job: &mut Job, attempt: u32) -> Result<()> {
    for index in 0..job.tasks.started {
        if read::task(&txn.tables, job.id, index)?.is_none() {
            put_task(txn, job.id, &JobTask { attempt, ..new_task(index, txn.now) });
            (job.tasks.done, job.tasks.requeued) = (job.tasks.done - 1, job.tasks.requeued + 1);
        }
    }
    Ok(())
}

/// Marks a job as failing because it exceeded a job-wide limit, such as its deadline. Its tasks are stopped
/// as for a cancellation, but its final state is failed.
fn fail(job: &mut Job, why: &str) {
    why.clone_into(&mut job.reason);
    if job.state == JobState::Cancelled {
        job.state = JobState::Failed;
        job.exit = job.exit.filter(|&exit| exit != 0).or(Some(EXIT_CANCELLED));
    }
}

/// Records a failed run of a task, and decides whether to retry the task. Returns the earliest time for the
/// retry, or `None` if there will be no retry.
fn schedule_retry(spec: &spec::Spec, task: &mut JobTask, cause: EndCause, now: Time) -> Option<Time> {
    let is_long_running = spec.is_long_running();
    match cause {
        EndCause::Exited => {
            if is_long_running && now.secs - task.started.secs > BACKOFF_RESET_SECS {
                task.failures = 0;
            }
            let max =
                if spec.service.is_some() { SERVICE_BACKOFF_SECS_MAX } else { limits::JOB_BACKOFF_SECS_MAX };
            let wait = spec.backoff_secs.saturating_mul(1 << task.failures.min(32)).min(max);
            task.failures += 1;
            // The cast is safe because `wait` is at most an hour.
            (is_long_running || task.failures <= spec.retries)
                .then(|| Time { secs: now.secs + wait as i64, ..now })
        }
        EndCause::Lost => {
            task.losses += u32::from(task.reason != LOST_TO_FLAPPING || task.attempt > EXCUSED_ATTEMPTS_MAX);
            (is_long_running || spec.restart && task.losses < limits::JOB_ATTEMPTS_MAX).then_some(now)
        }
        EndCause::Preempted => Some(now),
        EndCause::TimeLimit => None,
    }
}

pub(super) fn pause<T: MetadataRead>(txn: &mut Txn<'_, T>, id: JobId, pause: bool) -> Result<Job> {
    let mut job = read::job(&txn.tables, id)?;
    if !job.state.is_ended() {
        if pause && let Ok(spec) = read::spec(&txn.tables, &job) {
            admission::refuse_fetcher(&spec, "suspend")?;
        }
        job.pause = pause;
        recompute_state(&mut job);
    }
    put(txn, job)
}

pub(super) fn cancel<T: MetadataRead>(txn: &mut Txn<'_, T>, id: JobId) -> Result<Job> {
    let mut job = read::job(&txn.tables, id)?;
    if job.state.is_ended() {
        return Ok(job);
    }
    job.cancel = true;
    if job.tasks.running == 0 {
        let why = if job.started.is_none() { "cancelled before it started" } else { "cancelled" };
        let successor =
            address::successor(&txn.tables, id)?.map(|successor| format!("replaced by job {}", successor.0));
        let why = successor.as_deref().unwrap_or(why);
        let spec = spec::parse(&read::text(&txn.tables, id)?).ok();
        let exceeded = spec.and_then(|spec| job_limits::exceeded_limit(&spec, &job, txn.now));
        mark_ended(&mut job, JobState::Cancelled, EXIT_CANCELLED, why, txn.now);
        if let Some(why) = exceeded {
            fail(&mut job, why);
        }
    }
    store_and_propagate(txn, job)
}

/// Cancels one task, so that it is neither started nor retried. The whole job is cancelled instead in two
/// cases: the job has only this task, or the job is one distributed program (`ranks`).
pub(super) fn cancel_task<T: MetadataRead>(txn: &mut Txn<'_, T>, id: JobId, index: u32) -> Result<Job> {
    let mut job = read::job(&txn.tables, id)?;
    if index >= job.tasks.total {
        return Err(Error::new(
            Kind::Invalid,
            format!("there is no task {index}: the job's task count is {}", job.tasks.total),
        ));
    }
    if job.tasks.total == 1 {
        return cancel(txn, id);
    }
    if job.state == JobState::New {
        return Err(Error::new(
            Kind::Busy,
            "the job file is still open, so its tasks are not known yet; try again after it is closed",
        ));
    }
    if read::spec(&txn.tables, &job).is_ok_and(|spec| spec.ranks.is_some()) {
        return cancel(txn, id);
    }
    let task = match read::task(&txn.tables, id, index)? {
        _ if job.state.is_ended() => return Ok(job),
        None if index < job.tasks.started => return Ok(job),
        None => new_task(index, txn.now),
        Some(task) if task.state == JobState::Running => {
            put_task(txn, id, &JobTask { cancel: true, reason: String::new(), ..task });
            return Ok(job);
        }
        Some(task) if task.state == JobState::Ready => {
            job.tasks.requeued -= 1;
            task
        }
        Some(_) => return Ok(job),
    };
    let why = "cancelled before it started";
    let (exit, reason) = (Some(EXIT_CANCELLED), why.to_owned());
    put_task(txn, id, &JobTask { state: JobState::Cancelled, cancel: true, exit, reason, ..task });
    skip_cancelled(txn, &mut job)?;
    job.exit = job.exit.max(exit);
    if job.reason.is_empty() {
        job.reason = format!("task {index} was {why}");
    }
    finish_if_complete(&mut job, JobState::Cancelled, txn.now);
    store_and_propagate(txn, job)
}

/// Recovers a job whose job file was still open when the daemon restarted. `resumes` is true if the mount
/// survived the restart.
///
/// - If the mount survived, the job is queued once the file is closed.
/// - If the mount did not survive, the job is marked as lost.
///
/// Running tasks need no recovery here, because their workers report them to the restarted daemon.
pub(super) fn recover<T: MetadataRead>(txn: &mut Txn<'_, T>, mut job: Job, resumes: bool) -> Result<()> {
    if job.state != JobState::New {
        return Ok(());
    }
    if !resumes {
        let why = "the node stopped before the job file was closed; submit the file again";
        mark_ended(&mut job, JobState::Lost, EXIT_LOST, why, txn.now);
        return store_and_propagate(txn, job).map(drop);
    }
    // Queue the job if its job file has already been closed. The last close removes the file from `jobs/`, so
    // a missing file means that it was closed.
    match crate::read::dentry(&txn.tables, JOBS, &job.file_name)? {
        Some(_) => Ok(()),
        None => ready(txn, job.id).map(drop),
    }
}

/// Fails a job whose file must never be parsed again. The file's text stays readable as a comment. Running tasks
/// are cancelled.
pub(super) fn quarantine<T: MetadataRead>(txn: &mut Txn<'_, T>, id: JobId) -> Result<Job> {
    const HEADER: &[u8] = b"#!/bin/sh\nexit 126 # The following job file crashed the kosfs daemon.\n";
    const WHY: &str = "the job crashed the kosfs daemon";
    let (mut job, text) = (read::job(&txn.tables, id)?, read::text(&txn.tables, id)?);
    if text.starts_with(HEADER) {
        return Err(Error::new(Kind::Exists, "the job is already disabled"));
    }
    let comment = text.split_inclusive(|&byte| byte == b'\n').flat_map(|line| [b"#| ", line].concat());
    txn.tables.put(keys::job_text(id), HEADER.iter().copied().chain(comment).collect());
    txn.tables.delete(keys::xattr(job.dir, spec::UPDATE_ATTRIBUTE));
    if job.state.is_ended() {
        return Ok(job);
    }
    job.cancel = true;
    if job.tasks.running == 0 {
        mark_ended(&mut job, JobState::Cancelled, EXIT_CANCELLED, WHY, txn.now);
    }
    fail(&mut job, WHY);
    store_and_propagate(txn, job)
}
