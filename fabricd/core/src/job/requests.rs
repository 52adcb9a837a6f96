//! Users' requests to running tasks. A request is stored as the task's `reason`, where the job runner finds it.

use alloc::borrow::ToOwned;
use alloc::format;

use kos_types::{Error, Job, JobId, JobState, JobTask, Kind, Result, limits};

use super::read;
use super::state::put_task;
use crate::MetadataRead;
use crate::clock::ClockStep;
use crate::txn::Txn;

/// The task is stopped like a cancelled task, but then runs again.
const REQUEUED: &str = "it is to begin again";
/// Like `REQUEUED`. The deadline follows, in seconds since 1970, so that a new leader keeps it.
const MOVING: &str = "it moves by Unix time ";
const ENTERED: &str = "it serves steps";
/// The deadline of a move that is further away than this does not follow a step of the clock.
const GRACE_SECS_USUAL_MAX: u64 = 24 * 3600;

pub(super) fn is_requeued(task: &JobTask) -> bool {
    task.cancel && task.reason == REQUEUED || move_deadline(task).is_some()
}

/// If the task is being moved, returns the deadline of its checkpoint, in seconds since 1970.
#[must_use]
pub fn move_deadline(task: &JobTask) -> Option<i64> {
    task.reason.strip_prefix(MOVING).filter(|_| task.cancel)?.parse().ok()
}

pub(super) fn convert_move_deadline(task: &mut JobTask, step: ClockStep) {
    if let Some(deadline) = move_deadline(task) {
        task.reason = format!("{MOVING}{}", step.convert(deadline, GRACE_SECS_USUAL_MAX));
    }
}

#[must_use]
pub fn is_entered(task: &JobTask) -> bool {
    task.state == JobState::Running && task.reason == ENTERED
}

/// Restarts a job's running tasks. `index` selects a single task, and `None` selects all of them.
pub(super) fn requeue<T: MetadataRead>(txn: &mut Txn<'_, T>, id: JobId, index: Option<u32>) -> Result<Job> {
    record(txn, id, index, REQUEUED)
}

pub(super) fn move_tasks<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    id: JobId,
    index: Option<u32>,
    grace_secs: u32,
) -> Result<Job> {
    let spec = read::spec(&txn.tables, &read::job(&txn.tables, id)?)?;
    if !spec.restart {
        return Err(Error::new(Kind::Invalid, "cannot move a job that must not be restarted"));
    }
    let deadline = txn.now.secs + i64::from(grace_secs) + i64::from(grace_secs > 0 && txn.now.nanos > 0);
    record(txn, id, index.filter(|_| spec.ranks.is_none()), &format!("{MOVING}{deadline}"))
}

pub(super) fn enter<T: MetadataRead>(txn: &mut Txn<'_, T>, id: JobId, index: u32) -> Result<Job> {
    if read::task(&txn.tables, id, index)?.is_none_or(|task| task.state != JobState::Running || task.cancel) {
        return Err(Error::new(Kind::Invalid, format!("task {index} is not running")));
    }
    record(txn, id, Some(index), ENTERED)
}

fn record<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    id: JobId,
    index: Option<u32>,
    request: &str,
) -> Result<Job> {
    let job = read::job(&txn.tables, id)?;
    if job.tasks.running == 0 {
        return Err(Error::new(
            Kind::Invalid,
            format!("cannot requeue the job: no task is running, and the job is {}", job.state),
        ));
    }
    let tasks = match index {
        Some(index) => read::task(&txn.tables, id, index)?.into_iter().collect(),
        None => read::tasks(&txn.tables, id, 0, limits::JOB_TASKS_MAX as usize)?,
    };
    for task in tasks
        .into_iter()
        .filter(|task| task.state == JobState::Running && (!task.cancel || move_deadline(task).is_some()))
    {
        put_task(txn, id, &JobTask { cancel: request != ENTERED, reason: request.to_owned(), ..task });
    }
    Ok(job)
}
