//! Encodes the replies to READDIR and READDIRPLUS.

use super::reply::{Entry, put_entry};
use super::small::Small;

/// The alignment of each directory entry, in bytes.
const ALIGNMENT: usize = 8;
/// The mask and shift of the file type bits in a mode.
const TYPE_MASK: u32 = 0o170_000;
const TYPE_SHIFT: u32 = 12;

/// A directory entry to encode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Name<'n> {
    pub(crate) ino: u64,
    /// The cookie with which a listing resumes after this entry.
    pub(crate) next: u64,
    /// The inode's mode, of which only the file type bits are used.
    pub(crate) mode: u32,
    /// The entry's name. The kernel rejects the listing unless each name has 1 to 1024 bytes.
    pub(crate) name: &'n [u8],
}

/// Encodes directory entries into a buffer.
#[derive(Debug)]
pub(crate) struct Listing<'b> {
    buffer: &'b mut [u8],
    len: usize,
}

impl<'b> Listing<'b> {
    /// Starts an empty listing. `buffer` must not be longer than the request's `size`.
    pub(crate) const fn new(buffer: &'b mut [u8]) -> Self {
        Self { buffer, len: 0 }
    }

    /// Adds a READDIR entry. Returns true, without adding it, if the buffer is full.
    #[must_use]
    pub(crate) fn add(&mut self, name: &Name<'_>) -> bool {
        self.put(Small::new(), name)
    }

    /// Adds a READDIRPLUS entry, or returns true if the buffer is full. The kernel counts a lookup of the
    /// inode, except for "." and "..". Without `entry`, only the name is sent.
    #[must_use]
    pub(crate) fn add_plus(&mut self, name: &Name<'_>, entry: Option<&Entry>) -> bool {
        let mut head = Small::new();
        match entry {
            Some(entry) => put_entry(&mut head, entry),
            None => _ = head.zeros::<128>(),
        }
        self.put(head, name)
    }

    fn put(&mut self, mut head: Small, name: &Name<'_>) -> bool {
        head.u64(name.ino).u64(name.next);
        head.u32(name.name.len() as u32).u32((name.mode & TYPE_MASK) >> TYPE_SHIFT);
        let head = head.as_bytes();
        let unpadded = head.len() + name.name.len();
        let Some(room) = self.buffer[self.len..].get_mut(..unpadded.next_multiple_of(ALIGNMENT)) else {
            return true;
        };
        room[..head.len()].copy_from_slice(head);
        room[head.len()..unpadded].copy_from_slice(name.name);
        room[unpadded..].fill(0);
        self.len += room.len();
        false
    }

    /// Returns the encoded length in bytes. An empty reply signals the end of the directory.
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.buffer[..self.len]
    }
}
