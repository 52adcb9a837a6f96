//! Records the buffered writes that this mount has discarded, so that no loss goes unreported.
//!
//! Each loss is reported in three ways:
//! - The next fsync of the file fails.
//! - The next fsync of the mount's root, as issued by `kos sync`, fails.
//! - The extended attribute [`kos_types::xattr::LOSSES`] lists the file's path and the time of the loss. `kos
//!   sync` uses the path, and the job agent uses the time.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;
use std::time::{Duration, UNIX_EPOCH};

use kos_types::{Error, Ino, Kind, Loss, Losses as Report, Result};

use crate::arena::{BufferPool, Note};

/// The maximum number of files whose unreported lost writes are saved in shared memory, so that fsync can
/// still report them after a crash.
const NOTES_MAX: usize = 1 << 16;

/// The maximum number of files that the mount marks as having lost writes. The next fsync of a marked file
/// fails, on any descriptor.
///
/// Beyond this limit, files are not marked. Their loss is then reported only on descriptors that were open
/// when it happened.
const UNSYNCED_MAX: usize = 1 << 20;
/// Number of recent losses whose paths are recorded. The list must fit into one extended attribute of 64 KiB.
const LISTED_MAX: usize = 100;
/// Recorded paths are truncated to this length.
const PATH_BYTES_MAX: usize = 512;

#[derive(Debug)]
pub(crate) struct LossLog {
    buffers: Arc<BufferPool>,
    /// A marker in shared memory, which tells the mount's next process that `kos sync` has already reported
    /// all earlier lost writes.
    synced: Note,
    unsynced: HashMap<Ino, Note>,
    /// The latest losses, oldest first.
    listed: VecDeque<(Instant, String, Note)>,
    total: u64,
    /// The total number of losses at each of the last two fsyncs of the mount's root, older first. These
    /// values are used to count the losses since either fsync.
    reported: (u64, u64),
    /// The total number of losses at the last syncfs(2) or sync(2).
    seen_by_syncfs: u64,
}

fn fail_if_any(count: u64) -> Result<()> {
    match count {
        0 => Ok(()),
        count => Err(Error::new(Kind::Io, format!("sync: buffered writes of {count} files were discarded"))),
    }
}

fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

impl LossLog {
    pub(super) fn new(buffers: Arc<BufferPool>) -> Self {
        Self {
            buffers,
            synced: Note::default(),
            unsynced: HashMap::new(),
            listed: VecDeque::new(),
            total: 0,
            reported: (0, 0),
            seen_by_syncfs: 0,
        }
    }

    /// Records in shared memory that a file's buffered writes are about to be discarded. Keep the returned
    /// note until [`Self::add`] has run, so that the next process reports the loss if this one crashes in
    /// between.
    pub(super) fn announce(&self, ino: Ino) -> Note {
        Note::new(&self.buffers, &format!("lost {0}\nloss {1} inode {0}\n", ino.0, unix_time().as_micros()))
    }

    pub(crate) fn add(&mut self, ino: Ino, path: Option<String>) {
        self.mark_unsynced(ino);
        let mut path = path.unwrap_or_else(|| format!("inode {}", ino.0)).replace('\n', "?");
        path.truncate(path.floor_char_boundary(PATH_BYTES_MAX));
        self.list(unix_time(), path);
    }

    /// Makes the file's next fsync fail.
    pub(super) fn mark_unsynced(&mut self, ino: Ino) {
        if self.unsynced.len() < UNSYNCED_MAX {
            let note = (self.unsynced.len() < NOTES_MAX)
                .then(|| Note::new(&self.buffers, &format!("lost {}\n", ino.0)));
            self.unsynced.insert(ino, note.unwrap_or_default());
        }
    }

    fn list(&mut self, time: Duration, path: String) {
        if self.listed.len() == LISTED_MAX {
            self.listed.pop_front();
        }
        let at = Instant::now().checked_sub(unix_time().saturating_sub(time)).unwrap_or_else(Instant::now);
        let note = Note::new(&self.buffers, &format!("loss {} {path}\n", time.as_micros()));
        self.listed.push_back((at, path, note));
        self.total += 1;
    }

    /// Restores one entry of the log of lost writes, from the text that the mount's previous process saved.
    /// Returns `None` if the text is malformed.
    pub(crate) fn inherit(&mut self, note: &str) -> Option<()> {
        match note.split_once(' ') {
            Some((micros, path)) => self.list(Duration::from_micros(micros.parse().ok()?), path.to_owned()),
            None => self.mark_reported(self.total),
        }
        Some(())
    }

    fn mark_reported(&mut self, before: u64) {
        self.reported = (before, self.total);
        if self.total > 0 {
            self.synced = Note::new(&self.buffers, "loss synced\n");
        }
    }

    /// Returns the files whose lost writes have been neither reported by an fsync nor noted in shared memory.
    pub(crate) fn unsaved(&self) -> impl Iterator<Item = Ino> {
        self.unsynced.iter().filter(|(_, note)| note.is_empty()).map(|(&ino, _)| ino)
    }

    /// Whether the next fsync of the mount's root will report a loss.
    pub(crate) const fn has_unreported(&self) -> bool {
        self.total > self.reported.1
    }

    /// Whether the next fsync of this file will report a loss.
    pub(crate) fn is_unsynced(&self, ino: Ino) -> bool {
        self.unsynced.contains_key(&ino)
    }

    /// Fails if the file has lost buffered writes since it was last checked.
    pub(crate) fn check_file(&mut self, ino: Ino) -> Result<()> {
        if self.unsynced.remove(&ino).is_some() {
            return Err(Error::new(Kind::Io, "fsync: buffered writes of the file were discarded"));
        }
        Ok(())
    }

    /// Fails if any file has lost buffered writes since the last call.
    pub(crate) fn check_mount(&mut self) -> Result<()> {
        let before = self.reported.1;
        self.mark_reported(before);
        fail_if_any(self.total - before)
    }

    /// Fails if any file has lost buffered writes since the last call or [`Self::check_mount`]. The losses do not
    /// count as reported, because the caller may be sync(2), which ignores errors.
    pub(crate) fn check_syncfs(&mut self) -> Result<()> {
        let seen = std::mem::replace(&mut self.seen_by_syncfs, self.total);
        fail_if_any(self.total - seen.max(self.reported.1))
    }

    pub(crate) fn report(&self) -> Report {
        let loss = |(at, path, _): &(Instant, String, Note)| Loss { age: at.elapsed(), path: path.clone() };
        Report { since_sync: self.total - self.reported.0, latest: self.listed.iter().map(loss).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_loss_fails_one_fsync_of_the_file_and_one_of_the_mount() {
        let mut losses = LossLog::new(crate::file::dirty::tests::owner().buffers);
        assert_eq!(losses.check_mount(), Ok(()));
        (0..2 * LISTED_MAX as u64).for_each(|nth| losses.add(Ino(nth), Some("é".repeat(PATH_BYTES_MAX))));
        assert!(losses.check_file(Ino(0)).is_err() && losses.check_file(Ino(0)).is_ok());
        assert!(losses.check_syncfs().is_err() && losses.check_syncfs().is_ok());
        assert!(losses.check_mount().is_err());
        let text = losses.report().to_string();
        let report = Report::parse(&text).expect("a report");
        assert!(text.len() < 64 << 10);
        assert_eq!((report.since_sync, report.latest.len()), (2 * LISTED_MAX as u64, LISTED_MAX));
        assert_eq!((losses.check_mount(), losses.report().since_sync), (Ok(()), 0));
    }
}
