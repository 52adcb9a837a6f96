//! Read-only queries for jobs, their tasks and the scheduling policy.

use alloc::string::String;
use alloc::vec::Vec;

use kos_types::{Error, Ino, JOBS, Job, JobId, JobTask, Kind, Result};

use super::record::{self, JobCounters};
use super::sched::SchedulingPolicy;
use super::spec::{self, Spec};
use crate::{MetadataRead, keys, read};

fn not_found(id: JobId) -> Error {
    Error::new(Kind::NotFound, alloc::format!("job {} does not exist", id.0))
}

/// Returns the record of job `id`.
///
/// # Errors
/// `NotFound` if the job does not exist.
pub fn job<T: MetadataRead>(tables: &T, id: JobId) -> Result<Job> {
    let bytes = tables.get(&keys::job(id))?.ok_or_else(|| not_found(id))?;
    record::decode(id, &bytes)
}

/// Returns the Slurm array job that contains a task. `id` is the task's own ID: in a Slurm array, each task
/// gets a separate job ID.
pub(super) fn of_task<T: MetadataRead>(tables: &T, id: JobId) -> Result<Option<JobId>> {
    // Find the job with the highest ID that does not exceed `id`. Only that job can contain the task, because
    // an array's tasks use the IDs directly after the array job's own ID.
    let Some((key, _)) = tables.last(&keys::job(JobId(1)), &keys::job(id))? else { return Ok(None) };
    let of = JobId(keys::field(&key, 1));
    let job = job(tables, of);
    Ok(job.is_ok_and(|job| id.0 - of.0 <= job.reserved_ids.into()).then_some(of))
}

/// Returns a job's specification as it was submitted.
///
/// # Errors
/// `NotFound` if the job does not exist.
pub fn text<T: MetadataRead>(tables: &T, id: JobId) -> Result<Vec<u8>> {
    tables.get(&keys::job_text(id))?.ok_or_else(|| not_found(id))
}

/// Returns a job's parsed specification. If the job was split across several machines, the result has the
/// resources per machine.
///
/// # Errors
/// `NotFound` if the job does not exist. `Invalid` if a different kosfs version accepted the specification
/// and this version cannot parse it.
pub fn spec<T: MetadataRead>(tables: &T, job: &Job) -> Result<Spec> {
    let mut spec = spec::parse(&text(tables, job.id)?)?;
    spec::apply_update(&mut spec, &stored_update(tables, job)?.unwrap_or_default())?;
    let machines = if spec.array.is_none() { job.tasks.total } else { 1 };
    Ok(spec::split_across_machines(&spec, machines).unwrap_or(spec))
}

/// Returns the changes that were made to a job's settings after its submission.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn stored_update<T: MetadataRead>(tables: &T, job: &Job) -> Result<Option<Vec<u8>>> {
    match read::xattr(tables, job.dir, spec::UPDATE_ATTRIBUTE) {
        Err(e) if matches!(e.kind(), Kind::NoAttr | Kind::NotFound) => Ok(None),
        value => value.map(Some),
    }
}

/// Returns a task's record. A record exists only if the task is running, is waiting for a retry, has failed
/// or was cancelled.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn task<T: MetadataRead>(tables: &T, id: JobId, index: u32) -> Result<Option<JobTask>> {
    let record = tables.get(&keys::job_task(id, index))?;
    record.map(|record| record::decode_task(index, &record)).transpose()
}

/// Returns up to `max` task records, starting at index `from`. See [`task`] for which tasks have records.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn tasks<T: MetadataRead>(tables: &T, id: JobId, from: u32, max: usize) -> Result<Vec<JobTask>> {
    let end = keys::prefix_end(&keys::job_task(id, u32::MAX));
    let found = tables.scan(&keys::job_task(id, from), &end, max)?;
    found.iter().map(|(key, value)| record::decode_task(keys::last_u32(key), value)).collect()
}

/// Returns the scheduling policy.
///
/// # Errors
/// `Io` if the metadata cannot be read. `Invalid` if a different kosfs version stored the policy and this
/// version cannot parse it.
pub fn policy<T: MetadataRead>(tables: &T) -> Result<SchedulingPolicy> {
    let text = tables.get(keys::POLICY)?.unwrap_or_default();
    SchedulingPolicy::parse(&String::from_utf8_lossy(&text))
}

/// Returns up to `max` jobs with IDs above `after`, in order, including finished jobs.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn all<T: MetadataRead>(tables: &T, after: JobId, max: usize) -> Result<Vec<Job>> {
    let mut out = Vec::new();
    let mut from = keys::job(JobId(after.0.saturating_add(1)));
    while out.len() < max {
        // Read one key at a time, and then seek to the next job. Each job has several records, and only its
        // first record is needed here.
        let Some((key, value)) = tables.scan(&from, &keys::prefix_end(b"J"), 1)?.pop() else { break };
        let id = JobId(keys::field(&key, 1));
        // A removed job keeps the keys of its dependents for as long as it is in the backlog.
        if key == keys::job(id) {
            out.push(record::decode(id, &value)?);
        }
        from = keys::job(JobId(id.0.saturating_add(1)));
    }
    Ok(out)
}

/// Returns true if all users may enter a job's directory. Returns false if the directory is missing because
/// the job is being removed.
pub fn is_public<T: MetadataRead>(tables: &T, dir: Ino) -> bool {
    const ENTERED_BY_ALL: u32 = 0o001;
    read::inode(tables, dir).is_ok_and(|dir| dir.attr.mode & ENTERED_BY_ALL != 0)
}

/// Examines the newest `max` jobs and returns the public ones, oldest first. A job is public if all users may
/// enter its directory.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn newest_public<T: MetadataRead>(tables: &T, max: u64) -> Result<Vec<Job>> {
    newest_matching(tables, max, |job| is_public(tables, job.dir))
}

/// Returns the recent jobs that match a filter, oldest first. `max` is the number of recent jobs to examine.
pub(super) fn newest_matching<T: MetadataRead>(
    tables: &T,
    max: u64,
    matches: impl Fn(&Job) -> bool,
) -> Result<Vec<Job>> {
    let (mut jobs, mut left, mut id) = (Vec::new(), max, counters(tables)?.last);
    while left > 0 && id > 0 {
        let Some(record) = tables.get(&keys::job(JobId(id)))? else {
            // No job record has this ID: the job was removed, or the ID belongs to an array task. Many
            // consecutive IDs can lack a record, so seek directly to the previous job.
            let below = tables.last(&keys::job(JobId(1)), &keys::job(JobId(id)))?;
            id = below.map_or(0, |(key, _)| keys::field(&key, 1));
            continue;
        };
        let job = record::decode(JobId(id), &record)?;
        if matches(&job) {
            jobs.push(job);
        }
        (left, id) = (left - 1, id - 1);
    }
    jobs.reverse();
    Ok(jobs)
}

/// Returns up to `max` unfinished jobs with IDs above `after`, in order.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn active<T: MetadataRead>(tables: &T, after: JobId, max: usize) -> Result<Vec<Job>> {
    let from = keys::job_active(JobId(after.0.saturating_add(1)));
    let mut out = Vec::new();
    for (key, _) in tables.scan(&from, &keys::prefix_end(keys::ACTIVE_JOBS), max)? {
        // Skip a job that no longer exists. Reads run concurrently with commits, so it may have been removed
        // since its key was scanned.
        match job(tables, JobId(keys::field(&key, 1))) {
            Ok(job) => out.push(job),
            Err(e) if e.kind() == Kind::NotFound => (),
            Err(e) => return Err(e),
        }
    }
    Ok(out)
}

/// Returns the ID of the job that the given directory belongs to. A job's directory is named after the job's
/// ID.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn of_dir<T: MetadataRead>(tables: &T, dir: Ino) -> Result<Option<JobId>> {
    let prefix = keys::back_link(dir, JOBS, b"");
    let found = tables.scan_prefix(&prefix, 1)?;
    let Some((key, _)) = found.first() else { return Ok(None) };
    let Some(id) = id_of(&key[prefix.len()..]) else { return Ok(None) };
    // Check that this inode really is the job's directory. It could also be a job file in `jobs/` whose name
    // happens to be a number.
    match job(tables, id) {
        Ok(job) => Ok((job.dir == dir).then_some(id)),
        Err(e) if e.kind() == Kind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

/// Returns the last allocated job ID and the number of stored jobs.
pub(super) fn counters<T: MetadataRead>(tables: &T) -> Result<JobCounters> {
    tables.get(keys::JOBS)?.map_or_else(|| Ok(JobCounters::default()), |bytes| JobCounters::decode(&bytes))
}

/// Skips job IDs, so that they are never allocated. `numbers` is how many IDs to skip. Returns the updated
/// counter record, which the caller must store. Returns `None` if no job was ever submitted.
pub(crate) fn skip_job_ids<T: MetadataRead>(tables: &T, numbers: u64) -> Result<Option<Vec<u8>>> {
    let JobCounters { last, stored } = counters(tables)?;
    Ok((last > 0).then(|| JobCounters { last: last + numbers, stored }.encode()))
}

/// Parses the name of a job's directory as a job ID.
pub(super) fn id_of(name: &[u8]) -> Option<JobId> {
    let text = core::str::from_utf8(name).ok()?;
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok().map(JobId)
}
