//! The result of a read. If a single entry of the read cache holds all the data, the result refers to that
//! entry. This saves a copy when the data is sent to the kernel.

use std::ops::Range;
use std::sync::Arc;

/// The result of a read, which says whether the data is in the caller's buffer or in the cache.
#[derive(Debug)]
pub(crate) enum ReadData {
    /// This many bytes were written to the start of the caller's buffer.
    Filled(usize),
    /// The data is this range of a cache entry. The caller's buffer was not filled.
    Cached(Arc<Vec<u8>>, Range<usize>),
}

impl ReadData {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Filled(len) => *len,
            Self::Cached(_, range) => range.len(),
        }
    }

    /// Returns the data. `out` must be the buffer that was passed to the read.
    pub(crate) fn bytes<'a>(&'a self, out: &'a [u8]) -> &'a [u8] {
        match self {
            Self::Filled(len) => &out[..*len],
            Self::Cached(piece, range) => &piece[range.clone()],
        }
    }

    /// Copies the data into `out` unless it is already there, and returns its length.
    pub(crate) fn fill(self, out: &mut [u8]) -> usize {
        if let Self::Cached(piece, range) = &self {
            out[..range.len()].copy_from_slice(&piece[range.clone()]);
        }
        self.len()
    }
}
