//! Finds the missing pieces of a file or a directory tree, a few at a time.

use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use kos_types::upstream::{PIECE_BYTES, PrefetchProgress, RemoteObject};
use kos_types::{Attr, Dirent, FileKind, Ino, Result};

/// The maximum number of missing pieces that one prefetch tracks. It keeps 64 fetchers busy.
const WANTED_MAX: usize = 1024;
/// The maximum number of pieces and directory pages that one call examines.
const STEPS_MAX: usize = 1024;

/// A range of a file that is fetched with one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Piece {
    pub ino: Ino,
    /// A multiple of `PIECE_BYTES`.
    pub off: u64,
}

/// The metadata of one upstream directory, as far as fetching needs it.
pub trait PieceSource {
    /// Whether the piece is stored in the cluster, on nodes that can be reached.
    fn is_present(&self, piece: Piece) -> Result<bool>;
    /// Returns the object that a file stands for, or `None` if the file was removed or replaced.
    fn object(&self, ino: Ino) -> Result<Option<RemoteObject>>;
    /// Returns the next page of a directory's entries. A removed directory is empty.
    fn list(&self, dir: Ino, after: u64) -> Result<Vec<Dirent>>;
}

#[derive(Debug, Default)]
pub(super) struct Prefetch {
    /// The directories that are left to list, each with the position at which to continue.
    dirs: Vec<(Ino, u64)>,
    /// The file ranges that are left to examine.
    pub(super) ranges: VecDeque<(Ino, Range<u64>)>,
    /// The missing pieces with their lengths, in the order in which to fetch them.
    pub(super) wanted: VecDeque<(Piece, u64)>,
    pub(super) progress: PrefetchProgress,
    /// When the caller last asked for the progress.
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

    /// Records that the fetch of a piece has ended. An error ends the whole prefetch.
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
