//! The result of a read. Data that is contiguous in the read cache is sent to the kernel from there, which
//! saves a copy.

use std::ops::Range;
use std::sync::Arc;

/// Where the data of a completed read is.
#[derive(Debug)]
pub(crate) enum Read {
    /// This many bytes were written to the start of the caller's buffer.
    Filled(usize),
    /// The data is this range of a cache entry. The caller's buffer was not filled.
    Kept(Arc<[u8]>, Range<usize>),
}

impl Read {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Filled(len) => *len,
            Self::Kept(_, range) => range.len(),
        }
    }

    /// Returns the data. `out` must be the buffer that was passed to the read.
    pub(crate) fn bytes<'a>(&'a self, out: &'a [u8]) -> &'a [u8] {
        match self {
            Self::Filled(len) => &out[..*len],
            Self::Kept(piece, range) => &piece[range.clone()],
        }
    }

    /// Copies the data into `out` unless it is already there, and returns its length.
    pub(crate) fn fill(self, out: &mut [u8]) -> usize {
        if let Self::Kept(piece, range) = &self {
            out[..range.len()].copy_from_slice(&piece[range.clone()]);
        }
        self.len()
    }
}
