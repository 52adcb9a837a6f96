//! The request header, the opcodes, and the split of a request into fixed arguments and payload.

use super::cursor::{Cursor, Fault, Malformed};
use super::init::{Negotiated, flag};

/// The encoded size of a [`InHeader`].
pub(crate) const HEADER_BYTES: usize = 40;
/// The bit in [`InHeader::unique`] that marks a resent request, which may already have been executed.
pub(crate) const UNIQUE_RESEND: u64 = 1 << 63;
/// A request's header gives the length of its extensions in units of this many bytes.
const EXTENSION_UNIT: u32 = 8;

/// The header of every request (`struct fuse_in_header`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InHeader {
    /// The request's length, including this header.
    pub(crate) len: u32,
    /// A constant from [`opcode`].
    pub(crate) opcode: u32,
    /// The request ID, which the reply must repeat, including any [`UNIQUE_RESEND`] bit.
    pub(crate) unique: u64,
    /// The inode that the request targets.
    pub(crate) node: u64,
    /// The caller's user ID.
    pub(crate) uid: u32,
    /// The caller's group ID.
    pub(crate) gid: u32,
    /// The calling thread's ID. 0 for the kernel itself, or for a thread outside the mount's PID namespace.
    pub(crate) pid: u32,
    /// The length in bytes of the extensions at the end of the payload.
    pub(crate) extensions: u32,
}

impl InHeader {
    /// Decodes the header at the start of `bytes`.
    ///
    /// # Errors
    /// Fails if `bytes`, or the length in the header, is shorter than [`HEADER_BYTES`].
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut from = Cursor::new(bytes, "header");
        let header = Self {
            len: from.u32()?,
            opcode: from.u32()?,
            unique: from.u64()?,
            node: from.u64()?,
            uid: from.u32()?,
            gid: from.u32()?,
            pid: from.u32()?,
            extensions: u32::from(from.u16()?) * EXTENSION_UNIT,
        };
        from.skip::<2>()?;
        if (header.len as usize) < HEADER_BYTES {
            return Err(Malformed::new("length in the header", Fault::Range));
        }
        Ok(header)
    }
}

/// Returns the size of an opcode's fixed arguments. It is 0 for unknown opcodes and for INIT, which is
/// decoded separately.
pub(crate) const fn args_bytes(op: u32, negotiated: &Negotiated) -> usize {
    match op {
        opcode::FORGET
        | opcode::MKDIR
        | opcode::RENAME
        | opcode::LINK
        | opcode::OPEN
        | opcode::GETXATTR
        | opcode::LISTXATTR
        | opcode::OPENDIR
        | opcode::ACCESS
        | opcode::INTERRUPT
        | opcode::BATCH_FORGET
        | opcode::SYNCFS => 8,
        opcode::SETXATTR if !negotiated.has(flag::SETXATTR_EXT) => 8,
        opcode::GETATTR
        | opcode::MKNOD
        | opcode::FSYNC
        | opcode::SETXATTR
        | opcode::FSYNCDIR
        | opcode::CREATE
        | opcode::BMAP
        | opcode::RENAME2
        | opcode::TMPFILE => 16,
        opcode::RELEASE
        | opcode::FLUSH
        | opcode::RELEASEDIR
        | opcode::POLL
        | opcode::LSEEK
        | opcode::STATX => 24,
        opcode::IOCTL | opcode::FALLOCATE => 32,
        opcode::READ | opcode::WRITE | opcode::READDIR | opcode::READDIRPLUS => 40,
        opcode::GETLK | opcode::SETLK | opcode::SETLKW => 48,
        opcode::COPY_FILE_RANGE | opcode::COPY_FILE_RANGE_64 => 56,
        opcode::SETATTR => 88,
        // All other opcodes have no fixed arguments. NOTIFY_REPLY does have a fixed structure, but the kernel
        // sends that structure as part of the payload.
        _ => 0,
    }
}

/// Splits the body of a request from /dev/fuse into fixed arguments and payload.
///
/// # Errors
/// Fails if the body is shorter than the arguments.
pub(crate) fn split<'a>(
    op: u32,
    body: &'a [u8],
    negotiated: &Negotiated,
) -> Result<(&'a [u8], &'a [u8]), Malformed> {
    let parts = body.split_at_checked(args_bytes(op, negotiated));
    parts.ok_or(Malformed::new("arguments", Fault::Short))
}

pub(crate) mod opcode {
    //! The request opcodes, named as in linux/fuse.h without the prefix `FUSE_`.

    pub(crate) const LOOKUP: u32 = 1;
    /// Takes no reply.
    pub(crate) const FORGET: u32 = 2;
    pub(crate) const GETATTR: u32 = 3;
    pub(crate) const SETATTR: u32 = 4;
    pub(crate) const READLINK: u32 = 5;
    pub(crate) const SYMLINK: u32 = 6;
    pub(crate) const MKNOD: u32 = 8;
    pub(crate) const MKDIR: u32 = 9;
    pub(crate) const UNLINK: u32 = 10;
    pub(crate) const RMDIR: u32 = 11;
    pub(crate) const RENAME: u32 = 12;
    pub(crate) const LINK: u32 = 13;
    pub(crate) const OPEN: u32 = 14;
    pub(crate) const READ: u32 = 15;
    pub(crate) const WRITE: u32 = 16;
    pub(crate) const STATFS: u32 = 17;
    pub(crate) const RELEASE: u32 = 18;
    pub(crate) const FSYNC: u32 = 20;
    pub(crate) const SETXATTR: u32 = 21;
    pub(crate) const GETXATTR: u32 = 22;
    pub(crate) const LISTXATTR: u32 = 23;
    pub(crate) const REMOVEXATTR: u32 = 24;
    pub(crate) const FLUSH: u32 = 25;
    pub(crate) const INIT: u32 = 26;
    pub(crate) const OPENDIR: u32 = 27;
    pub(crate) const READDIR: u32 = 28;
    pub(crate) const RELEASEDIR: u32 = 29;
    pub(crate) const FSYNCDIR: u32 = 30;
    pub(crate) const GETLK: u32 = 31;
    pub(crate) const SETLK: u32 = 32;
    pub(crate) const SETLKW: u32 = 33;
    pub(crate) const ACCESS: u32 = 34;
    pub(crate) const CREATE: u32 = 35;
    pub(crate) const INTERRUPT: u32 = 36;
    pub(crate) const BMAP: u32 = 37;
    pub(crate) const DESTROY: u32 = 38;
    pub(crate) const IOCTL: u32 = 39;
    pub(crate) const POLL: u32 = 40;
    pub(crate) const NOTIFY_REPLY: u32 = 41;
    /// Takes no reply.
    pub(crate) const BATCH_FORGET: u32 = 42;
    pub(crate) const FALLOCATE: u32 = 43;
    pub(crate) const READDIRPLUS: u32 = 44;
    pub(crate) const RENAME2: u32 = 45;
    pub(crate) const LSEEK: u32 = 46;
    pub(crate) const COPY_FILE_RANGE: u32 = 47;
    pub(crate) const SETUPMAPPING: u32 = 48;
    pub(crate) const REMOVEMAPPING: u32 = 49;
    pub(crate) const SYNCFS: u32 = 50;
    pub(crate) const TMPFILE: u32 = 51;
    pub(crate) const STATX: u32 = 52;
    pub(crate) const COPY_FILE_RANGE_64: u32 = 53;
}
