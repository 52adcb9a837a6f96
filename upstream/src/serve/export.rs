//! Runs an export *pass*, which walks an export directory and uploads the files that have changed.
//!
//! The *record* is a file, stored next to the owner's credentials, that lists the fingerprints of the files
//! already uploaded. It is only a cache: if a file is not in the record, the pass asks the server whether the
//! file needs uploading. A pass removes the record before it changes any object, so a crash cannot leave an
//! outdated record.

use super::directory::LinkedDir;
use super::export_file::{ChangedFile, Exporter, Fingerprint, fingerprint, hash};
use crate::error::{Error, Result};
use crate::remote::bucket::Bucket;
use crate::remote::client::Client;
use crate::remote::retry::{PATIENCE, Retry};
use kos_link::keys::export_record_name;
use kos_link::tree::{self, TreeEntry};
use kos_types::upstream::{FetchFailure, LinkStatus, SyncSummary};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, statat};
use rustix::io::Errno;
use std::fs::File;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::{io, mem, thread};

/// A file is uploaded once it has been unchanged for this long.
const QUIET_MILLISECONDS: u64 = 10_000;
/// The number of files that are uploaded at the same time.
const UPLOADERS: usize = 8;
/// The maximum number of files that are remembered as already uploaded. Each file beyond this limit costs one
/// request to the server whenever the directory is scanned.
const RECORDED_FILES_MAX: usize = 2_000_000;
/// A pass stops uploading after the server has refused this many files in a row.
const REFUSALS_MAX: u32 = 100;

#[derive(Default)]
struct PassTotals {
    summary: SyncSummary,
    exported: Vec<Fingerprint>,
    failures: u64,
    first_error: Option<Error>,
    refusals: u32,
    is_server_down: bool,
}

impl PassTotals {
    fn add_exported(&mut self, fingerprint: Fingerprint, size: u64) {
        self.summary.files += 1;
        self.summary.bytes += size;
        if self.exported.len() < RECORDED_FILES_MAX {
            self.exported.push(fingerprint);
        }
    }

    fn add_failure(&mut self, path: &str, error: Error) {
        self.failures += 1;
        self.refusals += u32::from(error.failure == FetchFailure::Denied);
        self.is_server_down |= error.is_transient() || self.refusals >= REFUSALS_MAX;
        self.first_error.get_or_insert_with(|| error.context(path));
    }
}

struct ExportPass<'a> {
    dir: &'a LinkedDir,
    bucket: &'a Bucket,
    /// True for the directory's first scan. That scan uploads nothing, so that `kos export` learns quickly
    /// whether the bucket is accessible.
    is_first: bool,
    record_name: String,
    /// The sorted fingerprints of the files that are known to be uploaded already.
    recorded: &'a [Fingerprint],
    totals: Mutex<PassTotals>,
}

pub(super) fn run(dir: &LinkedDir, status: &LinkStatus) -> Result<SyncSummary> {
    let client = dir.reload_client()?;
    let Client::Bucket(bucket) = &*client else {
        return Err(Error::other("an export needs an s3:// address"));
    };
    let retry = Retry { patience: PATIENCE, warn: &|error| dir.warn(error) };
    let (is_first, record_name) = (status.synced.is_none(), export_record_name(status.root));
    if is_first {
        retry.first_contact().run(|| bucket.page(None))?;
        dir.keys_dir.remove(&record_name)?;
    }
    // Load the fingerprints of the files already uploaded. The list ends with a hash of the bucket's address,
    // and is ignored if that address has changed.
    let (record, address) = (dir.keys_dir.read(&record_name)?.unwrap_or_default(), hash(&status.remote));
    let recorded = record.strip_suffix(&address).unwrap_or_default().as_chunks().0;
    let pass = ExportPass { dir, bucket, is_first, record_name, recorded, totals: Mutex::default() };
    let exporter =
        Exporter::new(&dir.top, bucket, retry).map_err(|error| error.context("cannot mark the directory"))?;
    let (sender, queue) = sync_channel(UPLOADERS);
    let queue = Mutex::new(queue);
    let has_changes = thread::scope(|scope| {
        for _ in 0..UPLOADERS {
            scope.spawn(|| pass.upload(&exporter, &queue));
        }
        pass.walk(sender)
    })?;
    let mut totals = pass.totals.into_inner();
    if has_changes {
        totals.exported.sort_unstable();
        totals.exported.push(address);
        if let Err(error) = dir.keys_dir.write(&pass.record_name, totals.exported.as_flattened()) {
            dir.warn(&Error::from(error).context("cannot record which files are exported"));
        }
    }
    match (totals.first_error, totals.failures) {
        (None, _) => Ok(totals.summary),
        (Some(error), 1) => Err(error),
        (Some(error), count) => Err(error.context(format_args!("{count} files have failed; the first"))),
    }
}

impl ExportPass<'_> {
    /// Queues the changed files, and returns whether there were any.
    fn walk(&self, queue: SyncSender<ChangedFile>) -> io::Result<bool> {
        let mut has_changes = false;
        tree::walk(&self.dir.top, &mut |path, entry| {
            let changed = match entry {
                TreeEntry::File { parent, name } if self.bucket.key(path).is_ok() => {
                    self.examine(parent, name, path)
                }
                TreeEntry::File { .. } | TreeEntry::Skipped => {
                    self.totals.lock().summary.skipped += 1;
                    Ok(None)
                }
                TreeEntry::Directory => Ok(None),
                TreeEntry::Unreadable(error) => Err(error),
            };
            match changed {
                Ok(Some(file)) => {
                    if !mem::replace(&mut has_changes, true) {
                        self.dir.keys_dir.remove(&self.record_name)?;
                    }
                    queue.send(file).map_err(io::Error::other)?;
                }
                Ok(None) => {}
                Err(error) => self.totals.lock().add_failure(path, error.into()),
            }
            Ok(())
        })?;
        Ok(has_changes)
    }

    /// Opens a file if it should be uploaded now. Otherwise, counts the file as exported or pending, and
    /// returns `None`.
    fn examine(&self, parent: &File, name: &str, path: &str) -> io::Result<Option<ChangedFile>> {
        let stat = match statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
            // The file has disappeared, perhaps through a rename. Count it as pending, so that the directory
            // is scanned again.
            Err(Errno::NOENT) => {
                self.totals.lock().summary.pending += 1;
                return Ok(None);
            }
            stat => stat?,
        };
        let (size, fingerprint) = (stat.st_size as u64, fingerprint(path, &stat));
        if self.recorded.binary_search(&fingerprint).is_ok() {
            self.totals.lock().add_exported(fingerprint, size);
            return Ok(None);
        }
        // Upload only files that have not changed recently. Use the absolute time difference, so that a ctime
        // far in the future, from a wrong clock, does not delay the upload.
        let changed = stat.st_ctime * 1000 + (stat.st_ctime_nsec / 1_000_000) as i64;
        let is_quiet = chrono::Utc::now().timestamp_millis().abs_diff(changed) >= QUIET_MILLISECONDS;
        let file = if is_quiet && !self.is_first { tree::open_entry(parent, name)? } else { None };
        self.totals.lock().summary.pending += u64::from(file.is_none());
        Ok(file.map(|file| ChangedFile { file, path: path.to_owned(), size, fingerprint }))
    }

    fn upload(&self, exporter: &Exporter<'_>, queue: &Mutex<Receiver<ChangedFile>>) {
        loop {
            let Ok(file) = queue.lock().recv() else { return };
            let result = if self.totals.lock().is_server_down { Ok(false) } else { exporter.export(&file) };
            let mut totals = self.totals.lock();
            match result {
                Ok(true) => {
                    totals.refusals = 0;
                    totals.add_exported(file.fingerprint, file.size);
                }
                Ok(false) => totals.summary.pending += 1,
                Err(error) => totals.add_failure(&file.path, error),
            }
        }
    }
}
