//! Encodes notifications, the unsolicited messages that a filesystem writes to /dev/fuse. The kernel reports
//! the result as the errno of the write. ENOENT means that the inode or name is not cached.

use super::reply::{OUT_HEADER_BYTES, OutHeader};

/// The notification codes of linux/fuse.h.
mod code {
    pub(super) const INVAL_INODE: i32 = 2;
    pub(super) const INVAL_ENTRY: i32 = 3;
    pub(super) const STORE: i32 = 4;
    pub(super) const RETRIEVE: i32 = 5;
    pub(super) const DELETE: i32 = 6;
    pub(super) const RESEND: i32 = 7;
    pub(super) const INC_EPOCH: i32 = 8;
    pub(super) const PRUNE: i32 = 9;
}

/// Makes the kernel revalidate a name at its next use, instead of dropping it immediately. Requires
/// [`HAS_EXPIRE_ONLY`](super::flag::HAS_EXPIRE_ONLY).
pub(crate) const EXPIRE_ONLY: u32 = 1 << 0;

/// Invalidates an inode's cached attributes, and `len` bytes of its page cache starting at `off`. If `len` is
/// 0, the range extends to the end of the file. If `off` is negative, only the attributes are invalidated.
pub(crate) fn inval_inode(ino: u64, off: i64, len: i64) -> Vec<u8> {
    message(code::INVAL_INODE, &[&ino.to_ne_bytes(), &off.to_ne_bytes(), &len.to_ne_bytes()])
}

/// Invalidates a cached name. `flags` is 0 or [`EXPIRE_ONLY`].
pub(crate) fn inval_entry(parent: u64, name: &[u8], flags: u32) -> Vec<u8> {
    let len = name.len() as u32;
    message(
        code::INVAL_ENTRY,
        &[&parent.to_ne_bytes(), &len.to_ne_bytes(), &flags.to_ne_bytes(), name, b"\0"],
    )
}

/// Reports that `name`, which referred to the inode `child`, was deleted.
pub(crate) fn delete(parent: u64, child: u64, name: &[u8]) -> Vec<u8> {
    let len = name.len() as u32;
    message(
        code::DELETE,
        &[&parent.to_ne_bytes(), &child.to_ne_bytes(), &len.to_ne_bytes(), &[0; 4], name, b"\0"],
    )
}

/// Stores `len` bytes in a file's page cache at `off`, and extends the cached size to cover them. The caller
/// must append the data to the message.
pub(crate) fn store(ino: u64, off: u64, len: u32) -> Vec<u8> {
    let mut bytes =
        message(code::STORE, &[&ino.to_ne_bytes(), &off.to_ne_bytes(), &len.to_ne_bytes(), &[0; 4]]);
    let whole = bytes.len() as u32 + len;
    bytes[..size_of::<u32>()].copy_from_slice(&whole.to_ne_bytes());
    bytes
}

/// Asks the kernel for `len` bytes of a file's page cache, starting at offset `off`. The kernel sends the
/// data in a NOTIFY_REPLY request. The `unique` argument becomes the ID of that request.
pub(crate) fn retrieve(unique: u64, ino: u64, off: u64, len: u32) -> Vec<u8> {
    message(
        code::RETRIEVE,
        &[&unique.to_ne_bytes(), &ino.to_ne_bytes(), &off.to_ne_bytes(), &len.to_ne_bytes(), &[0; 4]],
    )
}

/// Makes the kernel resend all unanswered requests. Requires [`HAS_RESEND`](super::flag::HAS_RESEND).
pub(crate) fn resend() -> Vec<u8> {
    message(code::RESEND, &[])
}

/// Invalidates all cached names and listings. Requires protocol 7.44.
pub(crate) fn inc_epoch() -> Vec<u8> {
    message(code::INC_EPOCH, &[])
}

/// Asks the kernel to evict the given inodes if they are unused. Requires protocol 7.45.
pub(crate) fn prune(nodes: &[u64]) -> Vec<u8> {
    let count = nodes.len() as u32;
    let nodes: Vec<u8> = nodes.iter().flat_map(|node| node.to_ne_bytes()).collect();
    message(code::PRUNE, &[&count.to_ne_bytes(), &[0; 12], &nodes])
}

fn message(code: i32, parts: &[&[u8]]) -> Vec<u8> {
    let body: usize = parts.iter().map(|part| part.len()).sum();
    let header = OutHeader { error: code, ..OutHeader::success(0, body) };
    debug_assert_eq!(header.len as usize, OUT_HEADER_BYTES + body, "notification too long");
    let mut bytes = header.encode().to_vec();
    for part in parts {
        bytes.extend_from_slice(part);
    }
    bytes
}
