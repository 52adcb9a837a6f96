//! Records the buffered writes that this mount has discarded, so that no loss goes unreported.
//!
//! Each loss is reported in three ways:
//! - The next fsync of the file fails.
//! - The next fsync of the mount's root, as issued by `kos sync`, fails.
//! - The extended attribute [`kos_types::xattr::LOSSES`] lists the file's path and the time of the loss. `kos
//!   sync` uses the path, and the job agent uses the time.

use std::collections::{HashMap, VecDeque};
use std::time::Instant;

use kos_types::{Error, Ino, Kind, Loss, Losses as Report, Result};

use crate::arena::Note;

/// The maximum number of unreported losses that the mount remembers across a crash of its process.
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

#[derive(Debug, Default)]
pub(crate) struct LossLog {
    unsynced: HashMap<Ino, Note>,
    /// The latest losses, oldest first.
    listed: VecDeque<(Instant, String)>,
    total: u64,
    /// The total number of losses at each of the last two fsyncs of the mount's root, older first. These
    /// values are used to count the losses since either fsync.
    reported: (u64, u64),
}

impl LossLog {
    pub(crate) fn add(&mut self, ino: Ino, path: Option<String>, note: Note) {
        if self.unsynced.len() < UNSYNCED_MAX {
            let note = if self.unsynced.len() < NOTES_MAX { note } else { Note::default() };
            self.unsynced.insert(ino, note);
        }
        let mut path = path.unwrap_or_else(|| format!("inode {}", ino.0)).replace('\n', "?");
        path.truncate(path.floor_char_boundary(PATH_BYTES_MAX));
        if self.listed.len() == LISTED_MAX {
            self.listed.pop_front();
        }
        self.listed.push_back((Instant::now(), path));
        self.total += 1;
    }

    pub(super) fn is_unsynced(&self, ino: Ino) -> bool {
        self.unsynced.contains_key(&ino)
    }

    /// Returns the files whose lost writes have not been reported by an fsync yet.
    pub(crate) fn unsynced(&self) -> Vec<Ino> {
        self.unsynced.keys().copied().collect()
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
        self.reported = (before, self.total);
        match self.total - before {
            0 => Ok(()),
            count => {
                Err(Error::new(Kind::Io, format!("sync: buffered writes of {count} files were discarded")))
            }
        }
    }

    pub(crate) fn report(&self) -> Report {
        let loss = |(at, path): &(Instant, String)| Loss { age: at.elapsed(), path: path.clone() };
        Report { since_sync: self.total - self.reported.0, latest: self.listed.iter().map(loss).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_loss_fails_one_fsync_of_the_file_and_one_of_the_mount() {
        let mut losses = LossLog::default();
        assert_eq!(losses.check_mount(), Ok(()));
        (0..2 * LISTED_MAX as u64)
            .for_each(|nth| losses.add(Ino(nth), Some("é".repeat(PATH_BYTES_MAX)), Note::default()));
        assert!(losses.check_file(Ino(0)).is_err() && losses.check_file(Ino(0)).is_ok());
        assert!(losses.check_mount().is_err());
        let text = losses.report().to_string();
        let report = Report::parse(&text).expect("a report");
        assert!(text.len() < 64 << 10);
        assert_eq!((report.since_sync, report.latest.len()), (2 * LISTED_MAX as u64, LISTED_MAX));
        assert_eq!((losses.check_mount(), losses.report().since_sync), (Ok(()), 0));
    }
}
