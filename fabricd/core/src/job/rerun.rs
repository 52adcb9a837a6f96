//! Queues a finished job again. The job keeps its ID, its directory and the environment that it has inherited.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use kos_types::{Error, Job, JobId, JobState, JobTask, Kind, Result, TaskCounts, Usage};

use super::lifecycle::new_task;
use super::state::{put_task, recompute_state};
use super::submit::put;
use super::{admission, dependencies, read, spec};
use crate::txn::Txn;
use crate::{MetadataRead, keys};

/// Handles a user's request to run a job again. With `only_failed`, the successful tasks of an array are not repeated.
pub(super) fn rerun<T: MetadataRead>(txn: &mut Txn<'_, T>, id: JobId, only_failed: bool) -> Result<Job> {
    let mut job = read::job(&txn.tables, id)?;
    let spec = read::spec(&txn.tables, &job)?;
    admission::refuse_fetcher(&spec, "rerun")?;
    let refusals = [
        (!job.state.is_ended(), "it has not finished"),
        (spec.is_long_running(), "it is a service or an actor; submit it again"),
        (
            job.state == JobState::Lost && job.started.is_none(),
            "its job file may be incomplete; submit it again",
        ),
        (only_failed && job.tasks.done == job.tasks.total, "all its tasks have succeeded"),
    ];
    if let Some((_, why)) = refusals.into_iter().find(|(applies, _)| *applies) {
        return Err(Error::new(Kind::Invalid, format!("cannot rerun job {}: {why}", id.0)));
    }
    if txn.tables.get(&keys::backlog(keys::BACKLOG_JOBS, id.0))?.is_some() {
        return Err(Error::new(Kind::Busy, "the job's dependents are still being updated; try again"));
    }
    admission::admit(txn, &job.submitter)?;
    if job.started.is_none() {
        dependencies::register(txn, &mut job, &spec)?;
    } else {
        dependencies::register_again(txn, &mut job, &spec)?;
    }
    // The ranks of a distributed job can only run together.
    requeue_tasks(txn, job, only_failed && spec.ranks.is_none())
}

/// Queues the tasks of a finished job again, and forgets their failures and any hold.
///
/// The tasks' attempt numbers are not reset. A disconnected worker may still report an attempt of the earlier
/// run, which must not be mistaken for a new attempt.
pub(super) fn requeue_tasks<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    mut job: Job,
    only_failed: bool,
) -> Result<Job> {
    let TaskCounts { total, started, .. } = job.tasks;
    let recorded = read::tasks(&txn.tables, job.id, 0, total as usize)?;
    let attempt = recorded.iter().map(|task| task.attempt).fold(job.attempt, u32::max);
    let unsuccessful: BTreeSet<u32> = recorded.iter().map(|task| task.index).collect();
    // These tasks were cancelled before their turn.
    for &index in unsuccessful.range(started..) {
        txn.tables.delete(keys::job_task(job.id, index));
    }
    let mut requeued = 0;
    for index in (0..started).filter(|index| !only_failed || unsuccessful.contains(index)) {
        put_task(txn, job.id, &JobTask { attempt, ..new_task(index, txn.now) });
        requeued += 1;
    }
    job.tasks = TaskCounts { total, started, requeued, running: 0, done: started - requeued };
    (job.state, job.cancel, job.pause, job.exit, job.failures) = (JobState::Ready, false, false, None, 0);
    (job.submitted, job.started, job.ended) = (txn.now, None, None);
    (job.reason, job.node, job.usage) = (String::new(), String::new(), Usage::default());
    if let Some(update) = read::stored_update(&txn.tables, &job)? {
        let released = String::from_utf8_lossy(&update).replace(spec::HOLD_UPDATE, "");
        txn.put_xattr(job.dir, spec::UPDATE_ATTRIBUTE, released.as_bytes());
    }
    recompute_state(&mut job);
    txn.tables.put(keys::job_active(job.id), Vec::new());
    put(txn, job)
}
