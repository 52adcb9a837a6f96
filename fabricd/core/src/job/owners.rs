//! Limits that are checked at submission: the number of queued jobs per user and group, and the allowed job
//! types. The scheduler enforces the limits on running jobs.

use alloc::format;
use alloc::vec::Vec;

use kos_types::{Error, Job, JobId, JobState, Kind, Result, Submitter};

use super::spec::Spec;
use crate::site::{Owner, quotas};
use crate::txn::Txn;
use crate::{Tables, keys};

const fn waits(state: JobState) -> bool {
    matches!(state, JobState::New | JobState::Ready | JobState::Waiting | JobState::Suspended)
}

/// Updates the per-user and per-group index of queued jobs after a state change. The new state is `None` for
/// a removed job.
pub(super) fn follow<T: Tables>(
    txn: &mut Txn<'_, T>,
    job: &Job,
    was: Option<JobState>,
    is: Option<JobState>,
) {
    let (was, is) = (was.is_some_and(waits), is.is_some_and(waits));
    if was == is {
        return;
    }
    for (is_group, id) in [(false, job.submitter.uid), (true, job.submitter.gid)] {
        let key = keys::queued(is_group, id, job.id);
        if is { txn.tables.put(key, Vec::new()) } else { txn.tables.delete(key) }
    }
}

/// Rejects a submission if its user or group has reached the limit of queued jobs.
pub(super) fn admit<T: Tables>(txn: &Txn<'_, T>, submitter: &Submitter) -> Result<()> {
    let quotas = quotas(&txn.tables)?;
    let Submitter { uid, gid, .. } = *submitter;
    for (is_group, id, owner) in [(false, uid, Owner::User(uid)), (true, gid, Owner::Group(gid))] {
        let Some(most) = quotas.queued(owner) else { continue };
        let [from, to] = [0, u64::MAX].map(|job| keys::queued(is_group, id, JobId(job)));
        if txn.tables.scan(&from, &to, most as usize)?.len() >= most as usize {
            let whose = if is_group { "group" } else { "user" };
            let why = format!(
                "{whose} {id} has reached the limit of {most} waiting jobs in sched/quotas; try again \
                 after some have started"
            );
            return Err(Error::new(Kind::QuotaExceeded, why));
        }
    }
    Ok(())
}

pub(super) fn check_type<T: Tables>(txn: &Txn<'_, T>, spec: &Spec) -> Result<()> {
    let Some(name) = &spec.of_type else { return Ok(()) };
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
