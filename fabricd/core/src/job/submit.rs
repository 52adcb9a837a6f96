//! Creates jobs from submitted job files, and stores job records.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use kos_types::{
    Cred, FileKind, Ino, JOBS, Job, JobId, JobState, Result, Submitter, TaskCounts, Time, Usage,
};

use super::read::{self, job};
use super::record::{JobCounters, decode, encode};
use super::tree::{self, INBOX, add_name_link, create_inode};
use super::{accounting, address, admission, callback, dependencies, environment, image, privacy, spec};
use crate::extents::{self, CommitParts};
use crate::txn::Txn;
use crate::{MetadataRead, keys, namespace};

/// The name of the file that lists where each task (rank) of a distributed job runs. The file is in the job's
/// directory.
pub(super) const HOSTS: &[u8] = b"hosts";
/// The name of the file that holds a service's address. The file is in the job's directory.
pub(super) const ADDRESS: &[u8] = b"address";

/// Stores a job's record. If the job's state has changed, also does the following:
///
/// - Moves the job's symbolic link to the directory for the new state, such as `jobs/running`.
/// - Updates the index of queued jobs.
/// - Submits the job's HTTP callback, if the job has finished and has one.
pub(super) fn put<T: MetadataRead>(txn: &mut Txn<'_, T>, job: Job) -> Result<Job> {
    let was = txn.tables.get(&keys::job(job.id))?.map(|record| decode(job.id, &record)).transpose()?;
    let was = was.map(|job| job.state);
    let had_ended = was.is_some_and(JobState::is_ended);
    tree::move_state_link(txn, &job, was, Some(job.state))?;
    admission::update_queued_index(txn, &job, was, Some(job.state));
    txn.tables.put(keys::job(job.id), encode(txn.seq(), &job));
    if job.state.is_ended() {
        txn.tables.delete(keys::job_active(job.id));
        if !had_ended {
            callback::submit_callback(txn, &job)?;
        }
    }
    Ok(job)
}

/// Creates a job and its directory from a specification. Does not check the limits on the number of jobs; the
/// function `admission::admit` does that.
pub(super) fn submit<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    dropped: &[u8],
    submitter: &Submitter,
    mode: u32,
    text: &[u8],
) -> Result<Job> {
    let text = &*spec::marked(text);
    let spec = spec::parse(text)?;
    admission::refuse_fetcher(&spec, "submit")?;
    create(txn, dropped, submitter, mode, (text, &spec))
}

/// Like [`submit`], but takes a job file that is already parsed. It also accepts fetchers, the internal
/// download and upload jobs that users may not submit.
pub(super) fn create<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    dropped: &[u8],
    submitter: &Submitter,
    mode: u32,
    (text, spec): (&[u8], &spec::Spec),
) -> Result<Job> {
    let JobCounters { last, stored } = read::counters(&txn.tables)?;
    let (id, numbers) = (JobId(last + 1), spec.task_id_count());
    let counters = JobCounters { last: id.0 + u64::from(numbers), stored: stored + 1 };
    txn.tables.put(keys::JOBS.to_vec(), counters.encode());
    privacy::note_new_ids(txn, last, counters.last)?;
    let mut job = Job { reserved_ids: numbers, ..new_job(id, dropped, submitter, txn.now) };
    // Resolve the job's dependencies before adding its symbolic link to `jobs/by-name`. Dependencies are
    // looked up by name in that directory. The new link would hide the previous job with the same file name.
    apply_spec(txn, &mut job, spec, (text, &submitter.env))?;

    // Users who may read the submitted file may also enter the job's directory, where they see the job's status.
    create_dir(txn, &mut job, spec, spec.readers.dir_mode() | mode & 0o044 | (mode & 0o044) >> 2)?;
    super::replace::inherit_messages(txn, &job, spec)?;
    environment::store_umask(txn, &job, kos_types::JobOp::umask_in(mode));
    add_name_link(txn, &job)?;

    txn.tables.put(keys::job_active(id), Vec::new());
    put(txn, job)
}

pub(super) fn new_job(id: JobId, file_name: &[u8], submitter: &Submitter, now: Time) -> Job {
    Job {
        id,
        state: JobState::New,
        cancel: false,
        pause: false,
        file_name: file_name.to_vec(),
        name: Vec::new(),
        submitter: Submitter { env: Vec::new(), ..submitter.clone() },
        dir: Ino(0),
        tasks: TaskCounts::default(),
        after: Vec::new(),
        attempt: 0,
        exit: None,
        reason: String::new(),
        node: String::new(),
        data: String::new(),
        submitted: now,
        started: None,
        ended: None,
        usage: Usage::default(),
        failures: 0,
        reserved_ids: 0,
    }
}

/// Creates a job's directory with the mode `row_mode`, and the stored files in it.
pub(super) fn create_dir<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    job: &mut Job,
    spec: &spec::Spec,
    row_mode: u32,
) -> Result<()> {
    let (file_mode, dir_mode) = (spec.readers.file_mode(), spec.readers.dir_mode());
    let cred = Cred { uid: job.submitter.uid, gid: job.submitter.gid };
    let new = |kind, mode| namespace::NewInode { kind, mode, umask: 0, cred, rdev: 0, target: &[] };
    let name = job.id.0.to_string();
    job.dir = create_inode(txn, JOBS, name.as_bytes(), new(FileKind::Dir, row_mode))?.ino;
    for output in ["stdout", "stderr"] {
        create_inode(txn, job.dir, output.as_bytes(), new(FileKind::File, file_mode))?;
    }
    let work = create_inode(txn, job.dir, b"work", new(FileKind::Dir, dir_mode))?;
    if let Some(memory_type) = admission::memory_type(&txn.tables, spec)? {
        txn.put_xattr(work.ino, kos_types::xattr::TYPE, memory_type.as_bytes());
    }
    create_inode(txn, job.dir, b"result", new(FileKind::Dir, dir_mode))?;
    create_special_file(txn, job, spec)
}

/// Validates a specification against the current metadata, and stores it for `job`.
fn apply_spec<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    job: &mut Job,
    spec: &spec::Spec,
    (text, env): (&[u8], &[u8]),
) -> Result<()> {
    let text = spec::normalize(text)?;
    spec::check_placement(&text)?;
    spec::check_bounds(spec)?;
    job.name = spec.name.clone().map_or_else(|| printable(&job.file_name), String::into_bytes);
    job.pause |= spec.slurm.as_ref().is_some_and(|slurm| slurm.is_held);
    dependencies::register(txn, job, spec)?;
    admission::check_type(txn, spec)?;
    if spec.sandbox == Some(kos_types::Sandbox::Host) {
        read::policy(&txn.tables)?.isolation.sandbox_of(spec)?;
    }

    spec.kubernetes.as_ref().map_or(Ok(()), |options| options.identity.check(&job.submitter))?;
    image::check(&txn.tables, spec, &job.submitter)?;
    environment::store(txn, job.id, spec, env)?;
    accounting::store_task_resources(txn, job.id, spec);
    // Store the job file as UTF-8 with Unix line endings. If the file is a script, this stored copy is the
    // one that runs.
    txn.tables.put(keys::job_text(job.id), text.into_owned());
    address::check_listen(&txn.tables, job, spec)?;
    job.tasks = TaskCounts { total: spec.tasks().batches(), ..TaskCounts::default() };
    Ok(())
}

/// Replaces each control character in a file name with `?`. Otherwise a name could inject line breaks or
/// escape sequences into job listings.
fn printable(file_name: &[u8]) -> Vec<u8> {
    String::from_utf8_lossy(file_name).replace(char::is_control, "?").into_bytes()
}

/// Creates the extra file that some kinds of job have in their directory. An actor gets `inbox`, a
/// distributed job gets `hosts`, and a service gets `address`.
fn create_special_file<T: MetadataRead>(txn: &mut Txn<'_, T>, job: &Job, spec: &spec::Spec) -> Result<()> {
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
    let mode = match name {
        INBOX => spec.readers.file_mode(),
        _ => txn.inode(job.dir)?.attr.mode & if name == ADDRESS { 0o444 } else { 0o666 },
    };
    let new = namespace::NewInode { kind: FileKind::File, mode, umask: 0, cred, rdev: 0, target: &[] };
    let file = create_inode(txn, job.dir, name, new)?;
    if name == ADDRESS {
        let inline = &[(0, format!("127.0.0.1:{}\n", address::assign_port(txn, job, spec)?).into_bytes())];
        extents::commit(txn, file.ino, &CommitParts { inline, ..CommitParts::default() }, (0, None))?;
    }
    Ok(())
}

/// Replaces a job's specification. This happens when the job file is rewritten while it is still open.
///
/// The tasks of a Slurm array use the job IDs directly after the job's own ID. If the array has grown, other
/// jobs may already have taken the IDs that it now needs. The function then returns `None`, and the caller
/// must submit the file as a new job. The same applies if the job's directory must be set up differently.
pub(super) fn resubmit<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    id: JobId,
    text: &[u8],
    env: &[u8],
) -> Result<Option<Job>> {
    let text = &*spec::marked(text);
    let spec = spec::parse(text)?;
    admission::refuse_fetcher(&spec, "submit")?;
    let mut job = job(&txn.tables, id)?;
    if job.state == JobState::New {
        let old = read::spec(&txn.tables, &job)?;
        if old.is_replaceable()
            || spec.is_replaceable()
            || old.readers != spec.readers
            || admission::memory_type(&txn.tables, &old)? != admission::memory_type(&txn.tables, &spec)?
        {
            return Ok(None);
        }
        let counters = read::counters(&txn.tables)?;
        if spec.task_id_count() > job.reserved_ids {
            if counters.last != id.0 + u64::from(job.reserved_ids) {
                return Ok(None);
            }
            let last = id.0 + u64::from(spec.task_id_count());
            txn.tables.put(keys::JOBS.to_vec(), JobCounters { last, ..counters }.encode());
            privacy::note_new_ids(txn, counters.last, last)?;
        }
        // Record how many job IDs the job's tasks now use. If that number has shrunk, the surplus IDs stay
        // unused, because job IDs are never reused.
        job.reserved_ids = spec.task_id_count();
        apply_spec(txn, &mut job, &spec, (text, env))?;
        create_special_file(txn, &job, &spec)?;
    }
    put(txn, job).map(Some)
}
