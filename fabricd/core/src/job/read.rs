use alloc::string::String;
use alloc::vec::Vec;

use kos_types::{Error, Ino, JOBS, Job, JobId, JobTask, Kind, Result};

use super::record::{self, Counters};
use super::sched::Policy;
use super::spec::{self, Spec};
use crate::{Tables, keys, read};

fn none(id: JobId) -> Error {
    Error::new(Kind::NotFound, alloc::format!("job {} does not exist", id.0))
}

/// # Errors
/// `NotFound`.
pub fn job<T: Tables>(tables: &T, id: JobId) -> Result<Job> {
    let bytes = tables.get(&keys::job(id))?.ok_or_else(|| none(id))?;
    record::decode(id, &bytes)
}

/// The job whose task has this number.
pub(super) fn of_task<T: Tables>(tables: &T, id: JobId) -> Result<Option<JobId>> {
    // Between a job and its tasks there is no other.
    let Some((key, _)) = tables.last(&keys::job(JobId(1)), &keys::job(id))? else { return Ok(None) };
    let of = JobId(keys::field(&key, 1));
    let job = job(tables, of);
    Ok(job.is_ok_and(|job| id.0 - of.0 <= job.numbers.into()).then_some(of))
}

/// A job's specification, as submitted.
///
/// # Errors
/// `NotFound`.
pub fn text<T: Tables>(tables: &T, id: JobId) -> Result<Vec<u8>> {
    tables.get(&keys::job_text(id))?.ok_or_else(|| none(id))
}

/// What a job asks for, with what was decided of it since.
///
/// # Errors
/// `NotFound`; `Invalid` when another version accepted it.
pub fn spec<T: Tables>(tables: &T, job: &Job) -> Result<Spec> {
    let spec = spec::parse(&text(tables, job.id)?)?;
    Ok(spec::on_machines(&spec, job.tasks.total).unwrap_or(spec))
}

/// A task's record: it has one while it runs or waits for a retry, and after it failed.
///
/// # Errors
/// `Io`.
pub fn task<T: Tables>(tables: &T, id: JobId, index: u32) -> Result<Option<JobTask>> {
    let record = tables.get(&keys::job_task(id, index))?;
    record.map(|record| record::decode_task(index, &record)).transpose()
}

/// At most `max` tasks from `from` on that have a record, as [`task`].
///
/// # Errors
/// `Io`.
pub fn tasks<T: Tables>(tables: &T, id: JobId, from: u32, max: usize) -> Result<Vec<JobTask>> {
    let end = keys::end_of(&keys::job_task(id, u32::MAX));
    let found = tables.scan(&keys::job_task(id, from), &end, max)?;
    found.iter().map(|(key, value)| record::decode_task(keys::last_u32(key), value)).collect()
}

/// The scheduling policy.
///
/// # Errors
/// `Io`; `Invalid` when another version wrote it.
pub fn policy<T: Tables>(tables: &T) -> Result<Policy> {
    let text = tables.get(keys::POLICY)?.unwrap_or_default();
    Policy::parse(&String::from_utf8_lossy(&text))
}

/// At most `max` jobs above `after`, ended ones too, in order.
///
/// # Errors
/// `Io`.
pub fn all<T: Tables>(tables: &T, after: JobId, max: usize) -> Result<Vec<Job>> {
    let mut out = Vec::new();
    let mut from = keys::job(JobId(after.0.saturating_add(1)));
    while out.len() < max {
        // A job's other records sort behind its own.
        let Some((key, value)) = tables.scan(&from, &keys::end_of(b"J"), 1)?.pop() else { break };
        let id = JobId(keys::field(&key, 1));
        out.push(record::decode(id, &value)?);
        from = keys::job(JobId(id.0.saturating_add(1)));
    }
    Ok(out)
}

/// Whether everybody may enter a job's directory. One that is gone is being removed.
pub fn is_open<T: Tables>(tables: &T, dir: Ino) -> bool {
    const ENTERED_BY_ALL: u32 = 0o001;
    read::inode(tables, dir).is_ok_and(|dir| dir.attr.mode & ENTERED_BY_ALL != 0)
}

/// Of the last `max` jobs those whose directories everybody may enter, in order.
///
/// # Errors
/// `Io`.
pub fn newest_open<T: Tables>(tables: &T, max: u64) -> Result<Vec<Job>> {
    let (mut jobs, mut left, mut id) = (Vec::new(), max, counters(tables)?.last);
    while left > 0 && id > 0 {
        let Some(record) = tables.get(&keys::job(JobId(id)))? else {
            // It is removed, or a task's: so may be many below it.
            let below = tables.last(&keys::job(JobId(1)), &keys::job(JobId(id)))?;
            id = below.map_or(0, |(key, _)| keys::field(&key, 1));
            continue;
        };
        let job = record::decode(JobId(id), &record)?;
        if is_open(tables, job.dir) {
            jobs.push(job);
        }
        (left, id) = (left - 1, id - 1);
    }
    jobs.reverse();
    Ok(jobs)
}

/// At most `max` jobs above `after` that have not ended, in order.
///
/// # Errors
/// `Io`.
pub fn active<T: Tables>(tables: &T, after: JobId, max: usize) -> Result<Vec<Job>> {
    let from = keys::job_active(JobId(after.0.saturating_add(1)));
    let mut out = Vec::new();
    for (key, _) in tables.scan(&from, &keys::end_of(b"W"), max)? {
        // Reads do not stop the committer: it may be gone since the scan.
        match job(tables, JobId(keys::field(&key, 1))) {
            Ok(job) => out.push(job),
            Err(e) if e.kind() == Kind::NotFound => (),
            Err(e) => return Err(e),
        }
    }
    Ok(out)
}

/// The job whose directory this is: its name in the jobs' tree is the number.
///
/// # Errors
/// `Io`.
pub fn of_dir<T: Tables>(tables: &T, dir: Ino) -> Result<Option<JobId>> {
    let prefix = keys::back_link(dir, JOBS, b"");
    let found = tables.scan(&prefix, &keys::end_of(&prefix), 1)?;
    let Some((key, _)) = found.first() else { return Ok(None) };
    let Some(id) = id_of(&key[prefix.len()..]) else { return Ok(None) };
    // A dropped file may have a number for a name.
    match job(tables, id) {
        Ok(job) => Ok((job.dir == dir).then_some(id)),
        Err(e) if e.kind() == Kind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

/// How many jobs there were, and are.
pub(super) fn counters<T: Tables>(tables: &T) -> Result<Counters> {
    tables.get(keys::JOBS)?.map_or_else(|| Ok(Counters::default()), |bytes| Counters::decode(&bytes))
}

/// The counters, without the next numbers; none where there never was a job.
pub(crate) fn skip<T: Tables>(tables: &T, numbers: u64) -> Result<Option<Vec<u8>>> {
    let Counters { last, kept } = counters(tables)?;
    Ok((last > 0).then(|| Counters { last: last + numbers, kept }.encode()))
}

/// The job of a directory's name.
pub(super) fn id_of(name: &[u8]) -> Option<JobId> {
    let text = core::str::from_utf8(name).ok()?;
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok().map(JobId)
}
