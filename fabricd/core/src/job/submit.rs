//! Creates jobs from submitted job files, and stores job records.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use kos_types::{
    Cred, Error, FileKind, Ino, JOBS, JOBS_BY_NAME, Job, JobId, JobState, Kind, Result, Submitter, Tasks,
    Usage, limits,
};

use super::read::{self, job};
use super::record::{Counters, decode, encode};
use super::tree::{self, drop_link, make};
use super::{address, after, callback, environment, image, owners, spec, used};
use crate::extents::{self, Puts};
use crate::txn::Txn;
use crate::{Tables, keys, namespace};

/// The file in an actor's job directory that receives its messages.
pub(super) const INBOX: &[u8] = b"inbox";
/// The file in a distributed job's directory that lists where each rank runs.
pub(super) const HOSTS: &[u8] = b"hosts";
/// The file in a service's job directory that holds the service's address.
pub(super) const ADDRESS: &[u8] = b"address";

/// Stores a job's record. If its state changed, also moves its symbolic link, updates the index of queued
/// jobs, and submits any callback.
pub(super) fn put<T: Tables>(txn: &mut Txn<'_, T>, job: Job) -> Result<Job> {
    let was = txn.tables.get(&keys::job(job.id))?.map(|record| decode(job.id, &record)).transpose()?;
    let was = was.map(|job| job.state);
    let had_ended = was.is_some_and(JobState::is_ended);
    tree::follow(txn, &job, was, Some(job.state))?;
    owners::follow(txn, &job, was, Some(job.state));
    txn.tables.put(keys::job(job.id), encode(txn.seq(), &job));
    if job.state.is_ended() {
        txn.tables.delete(keys::job_active(job.id));
        if !had_ended {
            callback::tell(txn, &job)?;
        }
    }
    Ok(job)
}

/// Rejects a submission that would exceed the total job limit or the submitter's limit of queued jobs.
pub(super) fn admit<T: Tables>(txn: &Txn<'_, T>, submitter: &Submitter) -> Result<()> {
    let Counters { kept, .. } = read::counters(&txn.tables)?;
    if kept >= limits::JOBS_MAX {
        let what = format!(
            "the limit of {kept} jobs, including finished jobs, has been reached; remove some with `kos rm`"
        );
        return Err(Error::new(Kind::Busy, what));
    }
    owners::admit(txn, submitter)
}

/// Creates a job and its directory from a specification, without checking the limits of `admit`.
pub(super) fn submit<T: Tables>(
    txn: &mut Txn<'_, T>,
    dropped: &[u8],
    submitter: &Submitter,
    mode: u32,
    text: &[u8],
) -> Result<Job> {
    let spec = spec::parse(text)?;
    let Counters { last, kept } = read::counters(&txn.tables)?;
    let (id, numbers) = (JobId(last + 1), spec.numbers());
    let counters = Counters { last: id.0 + u64::from(numbers), kept: kept + 1 };
    txn.tables.put(keys::JOBS.to_vec(), counters.encode());
    let mut job = Job {
        id,
        state: JobState::New,
        cancel: false,
        pause: false,
        dropped: dropped.to_vec(),
        name: Vec::new(),
        submitter: Submitter { env: Vec::new(), ..submitter.clone() },
        dir: Ino(0),
        tasks: Tasks::default(),
        after: Vec::new(),
        attempt: 0,
        exit: None,
        reason: String::new(),
        node: String::new(),
        data: String::new(),
        submitted: txn.now,
        started: None,
        ended: None,
        usage: Usage::default(),
        failures: 0,
        numbers,
    };
    // Resolve dependencies before `by-name` points to this job, while the link still names the previous job.
    specify(txn, &mut job, &spec, (text, &submitter.env))?;

    // Users who can read the job file can also read the job's files. Only the owner can write to them.
    let file_mode = 0o600 | mode & 0o044;
    let dir_mode = file_mode | 0o100 | (mode & 0o044) >> 2;
    let cred = Cred { uid: submitter.uid, gid: submitter.gid };
    let new = |kind, mode| namespace::New { kind, mode, umask: 0, cred, rdev: 0, target: &[] };
    let name = id.0.to_string();
    job.dir = make(txn, JOBS, name.as_bytes(), new(FileKind::Dir, dir_mode))?.ino;
    for output in ["stdout", "stderr"] {
        make(txn, job.dir, output.as_bytes(), new(FileKind::File, file_mode))?;
    }
    for place in ["work", "result"] {
        make(txn, job.dir, place.as_bytes(), new(FileKind::Dir, dir_mode))?;
    }
    furnish(txn, &job, &spec)?;
    drop_link(txn, dropped, None)?;
    let target = format!("../{name}").into_bytes();
    make(txn, JOBS_BY_NAME, dropped, namespace::New { target: &target, ..new(FileKind::Symlink, 0o777) })?;

    txn.tables.put(keys::job_active(id), Vec::new());
    put(txn, job)
}

/// Validates a specification against the current metadata, and stores it for `job`.
fn specify<T: Tables>(
    txn: &mut Txn<'_, T>,
    job: &mut Job,
    spec: &spec::Spec,
    (text, env): (&[u8], &[u8]),
) -> Result<()> {
    after::follow(txn, job, spec)?;
    owners::check_type(txn, spec)?;
    image::check(&txn.tables, spec, &job.submitter)?;
    environment::keep(txn, job.id, spec, env)?;
    used::remember(txn, job.id, spec);
    // Store the normalized text, because scripts are executed from this record.
    txn.tables.put(keys::job_text(job.id), spec::plain(text)?.into_owned());
    job.name = spec.name.clone().map_or_else(|| job.dropped.clone(), String::into_bytes);
    job.tasks = Tasks { total: spec.array.batches(), ..Tasks::default() };
    Ok(())
}

/// Creates the extra file that some jobs have: `inbox` for an actor, `hosts` for ranks, or `address` for a
/// service.
fn furnish<T: Tables>(txn: &mut Txn<'_, T>, job: &Job, spec: &spec::Spec) -> Result<()> {
    let name = match (&spec.actor, &spec.ranks) {
        (Some(_), _) => INBOX,
        (None, Some(_)) => HOSTS,
        (None, None) if spec.service.is_some() => ADDRESS,
        (None, None) => return Ok(()),
    };
    if crate::read::dentry(&txn.tables, job.dir, name)?.is_some() {
        return Ok(());
    }
    let cred = Cred { uid: job.submitter.uid, gid: job.submitter.gid };
    let mode = txn.inode(job.dir)?.attr.mode & if name == ADDRESS { 0o444 } else { 0o666 };
    let new = namespace::New { kind: FileKind::File, mode, umask: 0, cred, rdev: 0, target: &[] };
    let file = make(txn, job.dir, name, new)?;
    if name == ADDRESS {
        let inline = &[(0, format!("127.0.0.1:{}\n", address::give(txn, job)?).into_bytes())];
        extents::commit(txn, file.ino, &Puts { inline, ..Puts::default() }, (0, None))?;
    }
    Ok(())
}

/// Replaces a job's specification after its file was rewritten before the last close. Returns `None` if the
/// job now needs more task IDs but the following IDs are taken, in which case it must be submitted as a new
/// job.
pub(super) fn resubmit<T: Tables>(
    txn: &mut Txn<'_, T>,
    id: JobId,
    text: &[u8],
    env: &[u8],
) -> Result<Option<Job>> {
    let spec = spec::parse(text)?;
    let mut job = job(&txn.tables, id)?;
    if job.state == JobState::New {
        let counters = read::counters(&txn.tables)?;
        if spec.numbers() > job.numbers {
            if counters.last != id.0 + u64::from(job.numbers) {
                return Ok(None);
            }
            let last = id.0 + u64::from(spec.numbers());
            txn.tables.put(keys::JOBS.to_vec(), Counters { last, ..counters }.encode());
        }
        // Job IDs are never reused, so IDs that the job no longer needs stay unused.
        job.numbers = spec.numbers();
        specify(txn, &mut job, &spec, (text, env))?;
        furnish(txn, &job, &spec)?;
    }
    put(txn, job).map(Some)
}
