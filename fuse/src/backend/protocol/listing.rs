//! Encodes the replies to READDIR and READDIRPLUS.

use super::fixed_reply::FixedReply;
use super::reply::{EntryOut, put_entry};

/// The alignment of each directory entry, in bytes.
const ALIGNMENT: usize = 8;
/// The mask and shift of the file type bits in a mode.
const TYPE_MASK: u32 = 0o170_000;
const TYPE_SHIFT: u32 = 12;

/// A directory entry to encode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FuseDirent<'n> {
    pub(crate) ino: u64,
    /// The position (readdir cookie) of the next entry. The kernel passes it back to continue the listing.
    pub(crate) next: u64,
    /// The inode's mode, of which only the file type bits are used.
    pub(crate) mode: u32,
    /// The entry's name. The kernel rejects the listing unless each name has 1 to 1024 bytes.
    pub(crate) name: &'n [u8],
}

/// Encodes directory entries into a buffer.
#[derive(Debug)]
pub(crate) struct DirentWriter<'b> {
    buffer: &'b mut [u8],
    len: usize,
}

impl<'b> DirentWriter<'b> {
    /// Starts an empty listing. `buffer` must not be longer than the request's `size`.
    pub(crate) const fn new(buffer: &'b mut [u8]) -> Self {
        Self { buffer, len: 0 }
    }

    /// Adds a READDIR entry and returns false. If the buffer is full, adds nothing and returns true.
    #[must_use]
    pub(crate) fn add(&mut self, name: &FuseDirent<'_>) -> bool {
        self.put(FixedReply::new(), name)
    }

    /// Adds a READDIRPLUS entry and returns false. If the buffer is full, adds nothing and returns true.
    ///
    /// The argument `entry` holds the inode's attributes. If it is `None`, only the name is sent. Sending
    /// attributes makes the kernel increment the inode's lookup count, except for "." and "..".
    #[must_use]
    pub(crate) fn add_plus(&mut self, name: &FuseDirent<'_>, entry: Option<&EntryOut>) -> bool {
        let mut head = FixedReply::new();
        match entry {
            Some(entry) => put_entry(&mut head, entry),
            None => _ = head.zeros::<128>(),
        }
        self.put(head, name)
    }

    fn put(&mut self, mut head: FixedReply, name: &FuseDirent<'_>) -> bool {
        head.u64(name.ino).u64(name.next);
        head.u32(name.name.len() as u32).u32((name.mode & TYPE_MASK) >> TYPE_SHIFT);
        let head = head.as_bytes();
        let unpadded = head.len() + name.name.len();
        let Some(target) = self.buffer[self.len..].get_mut(..unpadded.next_multiple_of(ALIGNMENT)) else {
            return true;
        };
        target[..head.len()].copy_from_slice(head);
        target[head.len()..unpadded].copy_from_slice(name.name);
        target[unpadded..].fill(0);
        self.len += target.len();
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
