//! Selects the files to flush, and groups them into batches.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kos_types::{Error, Fabric, Ino, Kind, Result};

use super::{FileTable, OpenFile, flush};

/// Small files are flushed in batches of about this many bytes, and of at most `BATCH_FILES` files.
const BATCH_BYTES: usize = 16 << 20;

const BATCH_FILES: usize = 1024;

impl<F: Fabric> FileTable<F> {
    /// Flushes `files`, which must be sorted by inode, and returns the files that failed.
    ///
    /// If the leader has deleted a file that is still open here, the file's buffered writes can never be
    /// committed. They are discarded and reported as lost.
    fn flush_batch<'a>(&self, files: impl Iterator<Item = &'a OpenFile>) -> Vec<(&'a OpenFile, Error)> {
        self.flush_through(files, &|ops| self.fabric.propose_all(ops))
    }

    fn flush_through<'a>(
        &self,
        files: impl Iterator<Item = &'a OpenFile>,
        send: flush::SendCommits<'_>,
    ) -> Vec<(&'a OpenFile, Error)> {
        let downloads = self.expects_download().then_some(&*self.read_cache.ahead);
        let (windows, deadline) = (&self.write_windows, self.deadline());
        let context = flush::FlushContext { fabric: &*self.fabric, windows, deadline, send, downloads };
        let (released, mut failed) = flush::flush(&context, files);
        self.dirty.fetch_sub(released, Ordering::Relaxed);
        for (file, e) in &mut failed {
            if flush::is_deleted(&*self.fabric, file, e) {
                *e = Error::new(Kind::Io, "the leader deleted the file while it was still open");
                self.discard(file.ino(), e);
            }
        }
        failed
    }

    pub(super) fn flush_file(&self, file: &OpenFile) -> Result<()> {
        let failed = self.flush_batch(std::iter::once(file));
        failed.into_iter().next().map_or(Ok(()), |(_, e)| Err(e))
    }

    /// Commits a file's buffered writes.
    pub(crate) fn flush(&self, ino: Ino) -> Result<()> {
        self.find(ino).map_or(Ok(()), |file| self.flush_file(&file))
    }

    /// Commits a file's buffered writes, and makes the leader sync its log in the same round trip. Returns
    /// the outcome of the sync, or `None` if there was nothing to commit and therefore no sync.
    pub(crate) fn flush_and_sync(&self, ino: Ino) -> Result<Option<Result<()>>> {
        let (file, synced) = (self.find(ino), std::cell::Cell::new(None));
        let send = |ops: Vec<_>| {
            if ops.is_empty() {
                return Vec::new();
            }
            let (replies, outcome) = self.fabric.propose_all_and_sync(ops);
            synced.set(Some(synced.take().unwrap_or(Ok(())).and(outcome)));
            replies
        };
        let failed = self.flush_through(file.as_deref().into_iter(), &send);
        failed.into_iter().next().map_or_else(|| Ok(synced.take()), |(_, e)| Err(e))
    }

    /// Flushes the file if it has buffered attribute changes, so that they reach the leader before any later
    /// change does.
    pub(crate) fn commit_attributes(&self, ino: Ino) -> Result<()> {
        self.find(ino)
            .filter(|file| file.state().attrs.is_some())
            .map_or(Ok(()), |file| self.flush_file(&file))
    }

    /// Flushes every file, even if some flushes fail, and returns the first error. If a user ID is given,
    /// errors are returned only for the files that the user owns or has opened for writing. All files are still flushed.
    pub(crate) fn flush_all(&self, user: Option<u32>) -> Result<()> {
        let reports_error = |file: &OpenFile| {
            let has_written = |uid| file.state().written_by.contains(&uid);
            user.is_none_or(|uid| {
                has_written(uid) || self.fabric.attr(file.ino()).map_or(true, |attr| attr.uid == uid)
            })
        };
        self.flush_matching(|_| true, reports_error)
    }

    /// Flushes a selection of files, and returns the first error. It takes two callbacks:
    /// - `wanted` selects the files to flush.
    /// - `reports_error` selects the files whose errors may be returned.
    pub(super) fn flush_matching(
        &self,
        wanted: impl Fn(&OpenFile) -> bool,
        reports_error: impl Fn(&OpenFile) -> bool + Sync,
    ) -> Result<()> {
        let all: Vec<(Ino, Arc<OpenFile>)> = self.select(|file| Some((file.ino(), Arc::clone(file))));
        let (mut due, idle): (Vec<_>, Vec<_>) = all.into_iter().partition(|(_, file)| wanted(file));
        due.sort_unstable_by_key(|(ino, _)| *ino);
        let batches = batches(&due);
        let errors =
            kos_types::map_unordered(&batches, kos_types::sizing::Sizing::local().batch_flushers, |batch| {
                let failed = self.flush_batch(batch.iter().map(|(_, file)| &**file));
                failed.into_iter().find(|(file, _)| reports_error(file)).map(|(_, e)| e)
            });
        drop(batches);
        for (ino, file) in due.into_iter().chain(idle) {
            drop(file);
            self.evict_if_idle(ino);
        }
        errors.into_iter().flatten().next().map_or(Ok(()), Err)
    }
}

/// Splits files into batches of about [`BATCH_BYTES`], so that small files share stripes, commits and syncs.
fn batches(files: &[(Ino, Arc<OpenFile>)]) -> Vec<&[(Ino, Arc<OpenFile>)]> {
    let mut batches = Vec::new();
    let (mut start, mut bytes) = (0, 0);
    for (at, (_, file)) in files.iter().enumerate() {
        bytes += file.state().bytes();
        if bytes >= BATCH_BYTES || at + 1 - start == BATCH_FILES {
            batches.push(&files[start..=at]);
            (start, bytes) = (at + 1, 0);
        }
    }
    if start < files.len() {
        batches.push(&files[start..]);
    }
    batches
}
