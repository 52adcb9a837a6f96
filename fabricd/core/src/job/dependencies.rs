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

/// The maximum number of recent jobs to search when a dependency is given as the name of a job file. The
/// search looks for the same user's newest job with that file name.
const SEARCHED_MAX: u64 = 10_000;
/// The maximum number of jobs that one job can wait for with Slurm's `--dependency=singleton`. That option
/// makes a job wait for its owner's earlier jobs of the same name.
const NAMESAKES_MAX: usize = 1000;

/// The maximum number of dependent jobs that one command updates.
const RESOLVED_MAX: usize = 500;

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
    if spec.is_replaceable() || spec.slurm.as_ref().is_some_and(|slurm| slurm.is_singleton) {
        follow_namesakes(txn, job)?;
    }
    // The job runner waits for the start of these jobs.
    for &id in spec.slurm.iter().flat_map(|slurm| &slurm.after_start) {
        if id >= job.id.0 || txn.tables.get(&keys::job(JobId(id)))?.is_none() {
            return Err(Error::new(Kind::Invalid, format!("after {id}: there is no such job")));
        }
    }
    let mut own = None;
    for (how, word) in &spec.after {
        let refused = |why: &str| Err(Error::new(Kind::Invalid, format!("after {word}: {why}")));
        let Some(id) = find(txn, job, word, &mut own)? else {
            let of_task =
                read::id_of(word.as_bytes()).map(|id| read::of_task(&txn.tables, id)).transpose()?;
            let in_notation = word.split_once('_').and_then(|(array, _)| read::id_of(array.as_bytes()));
            return refused(&of_task.flatten().or(in_notation).map_or_else(
                || "there is no such job".to_owned(),
                |id| format!("this is a task of job {}; a dependency must name the whole job", id.0),
            ));
        };
        if id >= job.id {
            return refused("a job can depend only on jobs that were submitted before it");
        }
        let other = read::job(&txn.tables, id)?;
        if !other.state.is_ended() {
            wait_for(txn, job, id, *how);
        } else if !how.allows(other.state) {
            let why = format!("that job's state is {}, so this job would never start", other.state);
            return refused(&why);
        }
    }
    Ok(())
}

/// Registers the dependencies of a job that has run before. It has met them once, so it waits only for the jobs that are
/// now running again.
pub(super) fn register_again<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    job: &mut Job,
    spec: &Spec,
) -> Result<()> {
    if spec.slurm.as_ref().is_some_and(|slurm| slurm.is_singleton) {
        follow_namesakes(txn, job)?;
    }
    let mut own = None;
    for (how, word) in &spec.after {
        if let Some(id) = find(txn, job, word, &mut own)?
            && id < job.id
            && !read::job(&txn.tables, id)?.state.is_ended()
        {
            wait_for(txn, job, id, *how);
        }
    }
    Ok(())
}

fn wait_for<T: MetadataRead>(txn: &mut Txn<'_, T>, job: &mut Job, id: JobId, how: DependencyKind) {
    txn.tables.put(keys::job_waiter(id, job.id), vec![how as u8]);
    if !job.after.contains(&id) {
        job.after.push(id);
    }
}

/// Makes a job wait for its owner's earlier unfinished jobs of the same name.
fn follow_namesakes<T: MetadataRead>(txn: &mut Txn<'_, T>, job: &mut Job) -> Result<()> {
    let mut earlier =
        read::active(&txn.tables, JobId(0), usize::try_from(limits::JOBS_MAX).unwrap_or(usize::MAX))?;
    earlier.retain(|other| is_earlier_of_owner(other, job) && other.name == job.name);
    if earlier.len() > NAMESAKES_MAX {
        let why = format!("singleton: you have more than {NAMESAKES_MAX} unfinished jobs with this name");
        return Err(Error::new(Kind::Invalid, why));
    }
    for other in earlier {
        wait_for(txn, job, other.id, DependencyKind::End);
    }
    Ok(())
}

fn is_earlier_of_owner(other: &Job, job: &Job) -> bool {
    other.id < job.id && other.submitter.uid == job.submitter.uid
}

/// Unregisters all of a job's dependencies.
pub(super) fn unregister<T: MetadataRead>(txn: &mut Txn<'_, T>, job: &mut Job) {
    for id in core::mem::take(&mut job.after) {
        txn.tables.delete(keys::job_waiter(id, job.id));
    }
}

/// Resolves one dependency of a job to a job ID. `word` is the dependency as the user wrote it: a job ID or
/// the name of a job file.
///
/// A name refers to the submitter's newest job with that file name.
///
/// Returns `None` if the job lists its own file name as a dependency. That name would mean a different job
/// each time the file is written.
///
/// `own` caches the list of the submitter's jobs between calls, so that the list is built at most once per
/// submission.
fn find<T: MetadataRead>(
    txn: &Txn<'_, T>,
    job: &Job,
    word: &str,
    own: &mut Option<Vec<Job>>,
) -> Result<Option<JobId>> {
    let if_stored = |id| Ok(txn.tables.get(&keys::job(id))?.map(|_| id));
    let name = word.as_bytes();
    if let Some(id) = read::id_of(name) {
        return if_stored(id);
    }
    if name == job.file_name {
        return Ok(None);
    }
    let link_named = |name: &[u8]| crate::read::dentry(&txn.tables, JOBS_BY_NAME, name);
    let displaced =
        kos_types::displaced_link_name(job.submitter.uid, name).map(|name| link_named(&name)).transpose()?;
    let link = displaced.flatten().or(link_named(name)?);
    let link = link.map(|link| txn.inode(link.ino)).transpose()?;
    if let Some(link) = link.filter(|link| link.attr.uid == job.submitter.uid) {
        return link.target.strip_prefix(b"../").and_then(read::id_of).map_or(Ok(None), if_stored);
    }
    if own.is_none() {
        *own =
            Some(read::newest_matching(&txn.tables, SEARCHED_MAX, |other| is_earlier_of_owner(other, job))?);
    }
    Ok(own.iter().flatten().rfind(|other| other.file_name == name).map(|other| other.id))
}

/// Updates the jobs that wait for the given job. Call this when that job has finished or is being removed.
///
/// Each dependency requires a certain outcome, such as success. If the outcome matches, the dependency is
/// satisfied. Otherwise the waiting job is cancelled, and its own dependents are updated in turn.
pub(super) fn resolve_dependents<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    id: JobId,
    end: JobState,
) -> Result<()> {
    resolve(txn, vec![(id, end)])
}

/// Continues where [`resolve_dependents`] has reached its limit.
pub(crate) fn resolve_backlog<T: MetadataRead>(txn: &mut Txn<'_, T>) -> Result<()> {
    let mut ends = Vec::new();
    for (key, value) in txn.tables.scan_prefix(keys::BACKLOG_JOBS, RESOLVED_MAX)? {
        ends.push((
            JobId(keys::field(&key, keys::BACKLOG_JOBS.len())),
            super::record::state(&mut crate::record::RecordReader(&value))?,
        ));
        txn.tables.delete(key);
    }
    resolve(txn, ends)
}

fn resolve<T: MetadataRead>(txn: &mut Txn<'_, T>, mut ends: Vec<(JobId, JobState)>) -> Result<()> {
    let mut left = RESOLVED_MAX;
    while let Some((id, end)) = ends.pop() {
        let (mut found, key) = (waiters(txn, id, left + 1)?, keys::backlog(keys::BACKLOG_JOBS, id.0));
        // If the job is in the backlog, the recorded outcome holds, even if the job is being removed.
        if found.is_empty() || txn.tables.get(&key)?.is_some() {
            continue;
        }
        if found.len() > left {
            let mut value = Vec::new();
            super::record::put_state(&mut value, end);
            txn.tables.put(key, value);
            found.truncate(left);
        }
        left -= found.len();
        for (waiter, how) in found {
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

fn waiters<T: MetadataRead>(txn: &Txn<'_, T>, id: JobId, max: usize) -> Result<Vec<(JobId, DependencyKind)>> {
    let from = keys::job_waiter(id, JobId(0));
    let end = keys::prefix_end(&keys::job_waiter(id, JobId(u64::MAX)));

    let found = txn.tables.scan(&from, &end, max)?;
    let how = |value: &[u8]| value.first().and_then(|&at| DependencyKind::ALL.get(usize::from(at)).copied());
    let found = found.iter().map(|(key, value)| {
        let how = how(value).ok_or_else(|| Error::new(Kind::Io, "job record: unknown wish"))?;
        Ok((JobId(keys::field(key, from.len() - 8)), how))
    });
    found.collect()
}
