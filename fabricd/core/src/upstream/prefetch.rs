//! Finds the ranges (pieces) of a file or a directory tree that have not been downloaded yet, a few at a
//! time.

use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use kos_types::upstream::{PIECE_BYTES, PrefetchProgress, RemoteObject};
use kos_types::{Attr, Dirent, FileKind, Ino, Result};

/// The maximum number of file ranges (pieces) that one prefetch queues for download. This is enough to keep
/// 64 download tasks busy.
const WANTED_MAX: usize = 1024;
/// The maximum number of steps in one call to `Prefetch::advance`. A step checks one file range or lists one
/// page of a directory.
const STEPS_MAX: usize = 1024;

/// A range of a file that is downloaded from remote storage with one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Piece {
    pub ino: Ino,
    /// The offset in the file at which the range starts. It is a multiple of `PIECE_BYTES`.
    pub off: u64,
}

/// The metadata queries that are needed to decide what to download into one upstream directory (a mirror of
/// remote storage).
pub trait PieceSource {
    /// Whether this range of a file has been downloaded, and is stored on nodes that can be reached.
    fn is_present(&self, piece: Piece) -> Result<bool>;
    /// Returns the remote object that the file `ino` mirrors, or `None` if the file was removed or replaced.
    fn object(&self, ino: Ino) -> Result<Option<RemoteObject>>;
    /// Returns the page of a directory's entries that follows the position `after`. Returns no entries if the
    /// directory was removed.
    fn list(&self, dir: Ino, after: u64) -> Result<Vec<Dirent>>;
}

#[derive(Debug, Default)]
pub(super) struct Prefetch {
    /// The directories that are left to list, each with the position at which to continue.
    dirs: Vec<(Ino, u64)>,
    /// The file ranges that have not yet been checked for missing data.
    pub(super) ranges: VecDeque<(Ino, Range<u64>)>,
    /// The file ranges that must be downloaded, each with its length in bytes, in download order.
    pub(super) wanted: VecDeque<(Piece, u64)>,
    pub(super) progress: PrefetchProgress,
    /// The time at which the client last polled this prefetch's progress. The prefetch is dropped if the
    /// polling stops.
    pub(super) asked_at: u64,
}

impl Prefetch {
    pub(super) fn add(&mut self, attr: &Attr) {
        if attr.kind == FileKind::Dir {
            self.dirs.push((attr.ino, 0));
        } else {
            self.ranges.push_back((attr.ino, 0..attr.size));
        }
    }

    pub(super) fn advance(&mut self, source: &impl PieceSource) -> Result<()> {
        for _ in 0..STEPS_MAX {
            match self.ranges.front_mut() {
                _ if self.wanted.len() >= WANTED_MAX => break,
                Some((_, range)) if range.start >= range.end => _ = self.ranges.pop_front(),
                Some((ino, range)) => {
                    let (piece, len) =
                        (Piece { ino: *ino, off: range.start }, PIECE_BYTES.min(range.end - range.start));
                    if source.is_present(piece)? {
                        self.progress.bytes_done += len;
                    } else {
                        self.wanted.push_back((piece, len));
                    }
                    range.start += len;
                }
                None => {
                    let Some(&(dir, after)) = self.dirs.last() else {
                        self.progress.is_finished = self.wanted.is_empty();
                        break;
                    };
                    let entries = source.list(dir, after)?;
                    self.dirs.pop();
                    self.dirs.extend(entries.last().map(|last| (dir, last.cookie)));
                    entries.iter().for_each(|entry| self.add(&entry.attr));
                }
            }
        }
        Ok(())
    }

    /// Records that the download of `piece` has succeeded or failed. A failure ends the whole prefetch.
    pub(super) fn piece_ended(&mut self, piece: Piece, error: Option<&str>) {
        let position = self.wanted.iter().position(|(wanted, _)| *wanted == piece);
        match (position.and_then(|at| self.wanted.remove(at)), error) {
            (Some(_), Some(error)) => self.fail(error.into()),
            (Some((_, len)), None) => self.progress.bytes_done += len,
            (None, _) => {}
        }
    }

    pub(super) fn fail(&mut self, error: String) {
        let progress = PrefetchProgress { is_finished: true, error: Some(error), ..self.progress };
        *self = Self { progress, asked_at: self.asked_at, ..Self::default() };
    }
}
