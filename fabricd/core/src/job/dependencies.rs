//! Dependencies between jobs. A job depends only on jobs with lower numbers, so that there are no cycles.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;

use kos_types::{Error, JOBS_BY_NAME, Job, JobId, JobState, Kind, Result, limits};

use super::spec::{DependencyKind, Spec};
use super::submit::put;
use super::{read, state};
use crate::txn::Txn;
use crate::{MetadataRead, keys};

impl DependencyKind {
    const ALL: [Self; 3] = [Self::End, Self::Done, Self::NotDone];

    const fn allows(self, end: JobState) -> bool {
        match self {
            Self::End => true,
            Self::Done => matches!(end, JobState::Done),
            Self::NotDone => !matches!(end, JobState::Done),
        }
    }

    const fn description(self) -> &'static str {
        match self {
            Self::End => "has ended",
            Self::Done => "has succeeded",
            Self::NotDone => "has failed",
        }
    }
}

/// Registers a job's dependencies. Fails if a dependency can no longer be satisfied.
pub(super) fn register<T: MetadataRead>(txn: &mut Txn<'_, T>, job: &mut Job, spec: &Spec) -> Result<()> {
    unregister(txn, job);
    for (how, word) in &spec.after {
        let refused = |why: &str| Err(Error::new(Kind::Invalid, format!("after {word}: {why}")));
        let Some(id) = find(txn, job, word)? else {
            let of_task =
                read::id_of(word.as_bytes()).map(|id| read::of_task(&txn.tables, id)).transpose()?;
            return refused(&of_task.flatten().map_or_else(
                || "there is no such job".to_owned(),
                |id| format!("this is a task of job {}; a dependency must name the whole job", id.0),
            ));
        };
        if id >= job.id {
            return refused("a job can depend only on jobs that were submitted before it");
        }
        let other = read::job(&txn.tables, id)?;
        if !other.state.is_ended() {
            txn.tables.put(keys::job_waiter(id, job.id), vec![*how as u8]);
            if !job.after.contains(&id) {
                job.after.push(id);
            }
        } else if !how.allows(other.state) {
            let why = format!("that job's state is {}, so this job would never start", other.state);
            return refused(&why);
        }
    }
    Ok(())
}

/// Unregisters all of a job's dependencies.
pub(super) fn unregister<T: MetadataRead>(txn: &mut Txn<'_, T>, job: &mut Job) {
    for id in core::mem::take(&mut job.after) {
        txn.tables.delete(keys::job_waiter(id, job.id));
    }
}

/// Resolves a dependency, which is a job ID or the file name of the newest job submitted under that name. The
/// job's own file name never matches, because its target changes whenever the file is written.
fn find<T: MetadataRead>(txn: &Txn<'_, T>, job: &Job, word: &str) -> Result<Option<JobId>> {
    let id = match read::id_of(word.as_bytes()) {
        Some(id) => id,
        None if word.as_bytes() == job.file_name => return Ok(None),
        None => {
            let Some(link) = crate::read::dentry(&txn.tables, JOBS_BY_NAME, word.as_bytes())? else {
                return Ok(None);
            };
            let target = txn.inode(link.ino)?.target;
            let Some(id) = target.strip_prefix(b"../").and_then(read::id_of) else { return Ok(None) };
            id
        }
    };
    Ok(txn.tables.get(&keys::job(id))?.map(|_| id))
}

/// Unblocks or cancels the jobs that depend on job `id`, which has finished or is being removed.
/// Cancellations cascade.
pub(super) fn resolve_dependents<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    id: JobId,
    end: JobState,
) -> Result<()> {
    let mut ends = vec![(id, end)];
    while let Some((id, end)) = ends.pop() {
        for (waiter, how) in waiters(txn, id)? {
            txn.tables.delete(keys::job_waiter(id, waiter));
            let mut job = match read::job(&txn.tables, waiter) {
                Ok(job) if !job.state.is_ended() => job,
                Err(e) if e.kind() != Kind::NotFound => return Err(e),
                _ => continue,
            };
            job.after.retain(|other| *other != id);
            if how.allows(end) {
                state::recompute_state(&mut job);
            } else {
                let why = format!(
                    "dependency not met: job {} is {end}, but this job starts only if that job {}",
                    id.0,
                    how.description()
                );
                unregister(txn, &mut job);
                state::mark_ended(&mut job, JobState::Cancelled, state::EXIT_CANCELLED, &why, txn.now);
                ends.push((waiter, JobState::Cancelled));
            }
            put(txn, job)?;
        }
    }
    Ok(())
}

fn waiters<T: MetadataRead>(txn: &Txn<'_, T>, id: JobId) -> Result<Vec<(JobId, DependencyKind)>> {
    let from = keys::job_waiter(id, JobId(0));
    let end = keys::prefix_end(&keys::job_waiter(id, JobId(u64::MAX)));
    let max = usize::try_from(limits::JOBS_MAX).unwrap_or(usize::MAX);
    let found = txn.tables.scan(&from, &end, max)?;
    let how = |value: &[u8]| value.first().and_then(|&at| DependencyKind::ALL.get(usize::from(at)).copied());
    let found = found.iter().map(|(key, value)| {
        let how = how(value).ok_or_else(|| Error::new(Kind::Io, "job record: unknown wish"))?;
        Ok((JobId(keys::field(key, from.len() - 8)), how))
    });
    found.collect()
}
