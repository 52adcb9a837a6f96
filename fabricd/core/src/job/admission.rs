//! Limits that are checked at submission: the number of queued jobs per user and group, and the allowed job
//! types. The scheduler enforces the limits on running jobs.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use kos_types::limits::{JOBS_MAX, SharedLimit};
use kos_types::{Error, Job, JobId, JobState, Kind, Result, Submitter};

use super::spec::Spec;
use crate::quotas::{DEFAULT_JOB_TYPE, QuotaOwner, quotas};
use crate::txn::Txn;
use crate::{MetadataRead, keys};

const fn is_queued(state: JobState) -> bool {
    matches!(state, JobState::New | JobState::Ready | JobState::Waiting | JobState::Suspended)
}

/// Adds a job to the index of queued jobs, or removes it, after the job's state has changed. The index lists
/// each job under its user and under its group. `new` is `None` if the job was removed.
pub(super) fn update_queued_index<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    job: &Job,
    old: Option<JobState>,
    new: Option<JobState>,
) {
    let (old, new) = (old.is_some_and(is_queued), new.is_some_and(is_queued));
    if old == new {
        return;
    }
    for (is_group, id) in [(false, job.submitter.uid), (true, job.submitter.gid)] {
        let key = keys::queued(is_group, id, job.id);
        if new { txn.tables.put(key, Vec::new()) } else { txn.tables.delete(key) }
    }
}

/// Counts the queued jobs of a user or a group, up to `max`.
fn count_queued<T: MetadataRead>(tables: &T, (is_group, id): (bool, u32), max: usize) -> Result<usize> {
    let [from, to] = [0, u64::MAX].map(|job| keys::queued(is_group, id, JobId(job)));
    Ok(tables.scan(&from, &to, max)?.len())
}

/// Rejects a submission if the cluster has too many unfinished jobs, or if the user holds too many of them.
fn check_unfinished<T: MetadataRead>(tables: &T, uid: u32) -> Result<()> {
    let max = JOBS_MAX as usize;
    // Counting is slow, and the number of stored jobs is an upper bound.
    if super::read::counters(tables)?.stored < SharedLimit::free_for_all(max) as u64 {
        return Ok(());
    }
    let used = tables.scan_prefix(keys::ACTIVE_JOBS, max)?.len();
    let held = count_queued(tables, (false, uid), max)?;
    SharedLimit { max, used }.admit(uid, held, "unfinished jobs").map_err(|why| {
        Error::new(Kind::Busy, format!("{why}; cancel some jobs, or try again after some have finished"))
    })
}

/// Rejects a submission if the cluster, its user or its group has reached a limit on the number of jobs.
pub(super) fn admit<T: MetadataRead>(txn: &Txn<'_, T>, submitter: &Submitter) -> Result<()> {
    check_unfinished(&txn.tables, submitter.uid)?;
    let quotas = quotas(&txn.tables)?;
    let Submitter { uid, gid, .. } = *submitter;
    for (is_group, id, owner) in [(false, uid, QuotaOwner::User(uid)), (true, gid, QuotaOwner::Group(gid))] {
        let Some(limit) = quotas.queued(owner) else { continue };
        if count_queued(&txn.tables, (is_group, id), limit as usize)? >= limit as usize {
            let whose = if is_group { "group" } else { "user" };
            let why = format!(
                "{whose} {id} has reached the limit of {limit} waiting jobs in sched/quotas; try again \
                 after some have started"
            );
            return Err(Error::new(Kind::QuotaExceeded, why));
        }
    }
    Ok(())
}

pub(super) fn check_type<T: MetadataRead>(txn: &Txn<'_, T>, spec: &Spec) -> Result<()> {
    let Some(name) = &spec.job_type else { return Ok(()) };
    let quotas = quotas(&txn.tables)?;
    if quotas.has_type(name) {
        return Ok(());
    }
    let types: Vec<_> = quotas.types().collect();
    Err(Error::new(
        Kind::Invalid,
        format!("unknown job type {name}; sched/quotas defines {}", types.join(", ")),
    ))
}

/// Returns the memory type that the job's type prescribes for `work/`.
pub(super) fn memory_type<T: MetadataRead>(tables: &T, spec: &Spec) -> Result<Option<String>> {
    // The default quotas prescribe none, so they need not be parsed.
    if spec.upstream.is_some() || tables.get(keys::QUOTAS)?.is_none() {
        return Ok(None);
    }
    Ok(quotas(tables)?.memory_type(spec.job_type.as_deref().unwrap_or(DEFAULT_JOB_TYPE)).map(String::from))
}

/// Fails if `spec` describes a fetcher (an internal download or upload job). `action` names what the user
/// tried to do, such as "submit", for the error message.
pub(super) fn refuse_fetcher(spec: &Spec, action: &str) -> Result<()> {
    if spec.upstream.is_none() {
        return Ok(());
    }
    let why = format!(
        "cannot {action} a job with the key `upstream`: kosfs manages these jobs; see `kos upstream --help`"
    );
    Err(Error::new(Kind::Invalid, why))
}
