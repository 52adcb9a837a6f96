//! Decides who may read a job's specification, output and directories, and closes the jobs that release 0.4.0 left
//! open to all users.
//!
//! The job's directory itself stays open, because its other files describe the job's row in the queue.

use kos_types::{Attr, FileKind, JOBS_REJECTED, Job, JobId, Kind, Result, SetAttr, limits};

use super::read;
use super::spec::{self, Readers, Spec};
use crate::txn::Txn;
use crate::{MetadataRead, keys, namespace};

/// The entries of a job's directory that only the job's readers may open.
const PRIVATE_ENTRIES: [&[u8]; 5] = [b"stdout", b"stderr", b"inbox", b"work", b"result"];
/// The maximum number of jobs that one command closes.
const CLOSED_MAX: usize = 500;

impl Readers {
    /// Returns the mode of a file that the readers may read and only the owner may write.
    pub(super) const fn file_mode(self) -> u32 {
        match self {
            Self::Owner => 0o600,
            Self::Group => 0o640,
            Self::All => 0o644,
        }
    }

    /// Like [`Self::file_mode`], for a directory.
    pub(super) const fn dir_mode(self) -> u32 {
        self.file_mode() | (self.file_mode() & 0o444) >> 2
    }
}

/// Parses a stored job file only if it may have the key `readers`, which few jobs have.
fn spec_with_readers(text: &[u8]) -> Option<Spec> {
    const KEY: &[u8] = b"readers";
    text.windows(KEY.len()).any(|word| word == KEY).then(|| spec::parse(text).ok())?
}

/// Returns the mode of a job's file `spec`. A job file with variables or a callback URL is never shared, because both
/// often hold secrets.
#[must_use]
pub fn spec_mode(text: &[u8]) -> u32 {
    let shared = spec_with_readers(text).filter(|spec| spec.env.is_empty() && spec.callback.is_none());
    shared.map_or(Readers::Owner, |spec| spec.readers).dir_mode() & 0o555
}

/// Returns the ID up to which all jobs have the right permissions.
fn checked<T: MetadataRead>(tables: &T) -> Result<u64> {
    Ok(tables.get(keys::CHECKED_JOBS)?.map_or(0, |id| keys::field(&id, 0)))
}

fn set_checked<T: MetadataRead>(txn: &mut Txn<'_, T>, id: u64) {
    txn.tables.put(keys::CHECKED_JOBS.to_vec(), id.to_be_bytes().to_vec());
}

/// Records that the job IDs after `before`, up to `last`, need no check. A mode that the owner sets later then stays.
pub(super) fn note_new_ids<T: MetadataRead>(txn: &mut Txn<'_, T>, before: u64, last: u64) -> Result<()> {
    if checked(&txn.tables)? == before {
        set_checked(txn, last);
    }
    Ok(())
}

/// Whether a leader of release 0.4.0 may have created jobs that are still open. That can happen again during an
/// upgrade, whenever such a leader takes over.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn has_unchecked_jobs<T: MetadataRead>(tables: &T) -> Result<bool> {
    Ok(checked(tables)? < read::counters(tables)?.last)
}

/// Closes the next unchecked jobs. Call this only before mounts connect, because it recalls no cached attributes.
pub(crate) fn close_unchecked_jobs<T: MetadataRead>(txn: &mut Txn<'_, T>) -> Result<()> {
    let jobs = read::all(&txn.tables, JobId(checked(&txn.tables)?), CLOSED_MAX)?;
    jobs.iter().try_for_each(|job| close_job(txn, job))?;
    let last = read::counters(&txn.tables)?.last;
    set_checked(txn, jobs.get(CLOSED_MAX - 1).map_or(last, |job| job.id.0));
    Ok(())
}

fn close_job<T: MetadataRead>(txn: &mut Txn<'_, T>, job: &Job) -> Result<()> {
    let text = txn.tables.get(&keys::job_text(job.id))?.unwrap_or_default();
    let readers = spec_with_readers(&text).map_or(Readers::Owner, |spec| spec.readers);
    for name in PRIVATE_ENTRIES {
        let entry = match crate::read::lookup(&txn.tables, job.dir, name) {
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => continue,
            entry => entry?,
        };
        // The owner may have replaced the entry with a link to another user's file.
        if entry.uid == job.submitter.uid {
            restrict(txn, &entry, readers)?;
        }
    }
    Ok(())
}

/// Closes the rejected job files, which a mount of release 0.4.0 leaves open.
pub(super) fn close_rejected<T: MetadataRead>(txn: &mut Txn<'_, T>) -> Result<()> {
    let entries = crate::read::list(&txn.tables, JOBS_REJECTED, 0, limits::LIST_ENTRIES_MAX)?;
    entries.iter().try_for_each(|entry| restrict(txn, &entry.attr, Readers::Owner))
}

/// Removes the permissions of everybody but the owner and `readers`.
fn restrict<T: MetadataRead>(txn: &mut Txn<'_, T>, entry: &Attr, readers: Readers) -> Result<()> {
    let surplus = entry.mode & 0o077 & !readers.dir_mode();
    if surplus == 0 || entry.kind == FileKind::Symlink {
        return Ok(());
    }
    let set = SetAttr { mode: Some(entry.mode & !surplus), ..SetAttr::default() };
    match namespace::set_attr(txn, entry.ino, &set) {
        // Root has made the entry immutable, which includes its mode.
        Err(e) if e.kind() == Kind::NotPermitted => Ok(()),
        changed => changed.map(drop),
    }
}
