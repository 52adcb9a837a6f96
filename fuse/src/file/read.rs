//! Where the bytes of a read are: those that are kept in one piece go to the kernel from there, which saves a copy.

use std::ops::Range;
use std::sync::Arc;

/// What a read has found.
#[derive(Debug)]
pub(crate) enum Read {
    /// So many are at the start of the caller's buffer.
    Filled(usize),
    /// These, and the buffer is as it was.
    Kept(Arc<[u8]>, Range<usize>),
}

impl Read {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Filled(len) => *len,
            Self::Kept(_, range) => range.len(),
        }
    }

    /// The bytes, of a read with this buffer.
    pub(crate) fn bytes<'a>(&'a self, out: &'a [u8]) -> &'a [u8] {
        match self {
            Self::Filled(len) => &out[..*len],
            Self::Kept(piece, range) => &piece[range.clone()],
        }
    }

    /// Have them in that buffer; answers how many they are.
    pub(crate) fn fill(self, out: &mut [u8]) -> usize {
        if let Self::Kept(piece, range) = &self {
            out[..range.len()].copy_from_slice(&piece[range.clone()]);
        }
        self.len()
    }
}
