//! Removes jobs, either when a job file is withdrawn before it is queued or when a job's directory is
//! deleted.

use alloc::string::ToString;

use kos_types::{Attr, Error, JOBS, Job, JobId, JobState, Kind, Result, limits};

use super::read::{self, job, tasks};
use super::record::Counters;
use super::submit::{ADDRESS, HOSTS, INBOX};
use super::tree::{self, drop_link, take};
use super::{after, owners};
use crate::txn::Txn;
use crate::{Tables, keys, namespace};

/// Removes a job whose job file was rejected or deleted before its last close.
pub(super) fn withdraw<T: Tables>(txn: &mut Txn<'_, T>, id: JobId) -> Result<Job> {
    let job = job(&txn.tables, id)?;
    if job.state != JobState::New {
        return Err(Error::new(Kind::Invalid, "cannot withdraw the job: it has already been queued"));
    }
    for file in [&b"stdout"[..], b"stderr", INBOX, HOSTS, ADDRESS] {
        take(txn, job.dir, file)?;
    }
    for place in ["work", "result"] {
        let gone = namespace::rmdir(txn, job.dir, place.as_bytes())?;
        namespace::reap(txn, gone.ino)?;
    }
    let gone = rmdir(txn, job.id.0.to_string().as_bytes())?;
    namespace::reap(txn, gone.ino)?;
    Ok(job)
}

/// Handles rmdir(2) of a job's directory, which also deletes the job's records.
pub(crate) fn rmdir<T: Tables>(txn: &mut Txn<'_, T>, name: &[u8]) -> Result<Attr> {
    let dir = namespace::empty_dir(txn, JOBS, name)?;
    removed(txn, name)?;
    namespace::remove_dir(txn, JOBS, name, dir)
}

fn removed<T: Tables>(txn: &mut Txn<'_, T>, name: &[u8]) -> Result<()> {
    let Some(id) = read::id_of(name) else {
        return Err(Error::new(
            Kind::NotPermitted,
            "cannot remove this directory: it is a fixed part of jobs/",
        ));
    };
    let mut job = job(&txn.tables, id)?;
    drop_link(txn, &job.dropped, Some(id))?;
    tree::follow(txn, &job, Some(job.state), None)?;
    owners::follow(txn, &job, Some(job.state), None);
    if !job.state.is_ended() {
        after::settle(txn, id, JobState::Cancelled)?;
    }
    after::leave(txn, &mut job);
    for task in tasks(&txn.tables, id, 0, limits::JOB_TASKS_MAX as usize)? {
        txn.tables.delete(keys::job_task(id, task.index));
    }
    for key in
        [keys::job(id), keys::job_text(id), keys::job_env(id), keys::job_active(id), keys::job_need(id)]
    {
        txn.tables.delete(key);
    }
    let counters = read::counters(&txn.tables)?;
    let kept = counters.kept.saturating_sub(1);
    txn.tables.put(keys::JOBS.to_vec(), Counters { kept, ..counters }.encode());
    Ok(())
}
