//! Encodes fixed-size replies. Directory listings use [`DirentWriter`](super::DirentWriter). File data, link targets
//! and attribute values are sent as raw bytes.

use std::time::Duration;

use super::fixed_reply::FixedReply;

/// The encoded size of an [`OutHeader`].
pub(crate) const OUT_HEADER_BYTES: usize = 16;

/// The header of every reply and notification (`struct fuse_out_header`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OutHeader {
    /// The message length, including this header.
    pub(crate) len: u32,
    /// In a reply, this is 0 for success or a negated errno. An error reply has no body. In a notification,
    /// this field holds the notification code instead.
    pub(crate) error: i32,
    /// The ID of the request, or 0 in a notification.
    pub(crate) unique: u64,
}

impl OutHeader {
    /// Returns the header of a successful reply. `body` is the length of the reply's body in bytes.
    pub(crate) const fn success(unique: u64, body: usize) -> Self {
        Self { len: (OUT_HEADER_BYTES + body) as u32, error: 0, unique }
    }

    /// Returns the header of an error reply. `errno` must be positive.
    pub(crate) const fn error(unique: u64, errno: i32) -> Self {
        Self { len: OUT_HEADER_BYTES as u32, error: -errno, unique }
    }

    pub(crate) fn encode(&self) -> [u8; OUT_HEADER_BYTES] {
        let mut bytes = [0; OUT_HEADER_BYTES];
        bytes[..4].copy_from_slice(&self.len.to_ne_bytes());
        bytes[4..8].copy_from_slice(&self.error.to_ne_bytes());
        bytes[8..].copy_from_slice(&self.unique.to_ne_bytes());
        bytes
    }
}

pub(crate) mod fopen {
    //! The flags of an OPEN reply, named as in linux/fuse.h without the prefix `FOPEN_`.

    pub(crate) const DIRECT_IO: u32 = 1 << 0;
    pub(crate) const KEEP_CACHE: u32 = 1 << 1;
    pub(crate) const NONSEEKABLE: u32 = 1 << 2;
    pub(crate) const CACHE_DIR: u32 = 1 << 3;
    pub(crate) const STREAM: u32 = 1 << 4;
    pub(crate) const NOFLUSH: u32 = 1 << 5;
    pub(crate) const PARALLEL_DIRECT_WRITES: u32 = 1 << 6;
    /// Makes the kernel do the file's I/O directly on a backing file. The reply's `backing_id` must identify
    /// that file.
    pub(crate) const PASSTHROUGH: u32 = 1 << 7;
}

/// Attributes of an inode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FuseAttr {
    /// The inode number, which is also the FUSE node ID.
    pub(crate) ino: u64,
    pub(crate) size: u64,
    /// The allocated space, in units of 512 bytes.
    pub(crate) blocks: u64,
    /// The access time. All times are seconds since 1970 and nanoseconds.
    pub(crate) atime: (i64, u32),
    pub(crate) mtime: (i64, u32),
    pub(crate) ctime: (i64, u32),
    /// Type and permissions.
    pub(crate) mode: u32,
    pub(crate) nlink: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The device number, in the kernel's 32-bit encoding.
    pub(crate) rdev: u32,
    /// The preferred I/O size, in bytes.
    pub(crate) blksize: u32,
}

/// The result of resolving or creating a name (`struct fuse_entry_out`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryOut {
    pub(crate) attr: FuseAttr,
    /// The generation number, which distinguishes inodes that reuse the same inode number.
    pub(crate) generation: u64,
    /// How long the kernel may cache the name.
    pub(crate) entry_ttl: Duration,
    /// How long the kernel may cache the attributes.
    pub(crate) attr_ttl: Duration,
}

/// Encodes the reply to LOOKUP, MKNOD, MKDIR, SYMLINK or LINK.
pub(crate) fn entry(entry: &EntryOut) -> FixedReply {
    let mut out = FixedReply::new();
    put_entry(&mut out, entry);
    out
}

/// Encodes a negative LOOKUP reply, which the kernel may cache for `entry_ttl`.
pub(crate) fn no_entry(entry_ttl: Duration) -> FixedReply {
    let (attr, attr_ttl) = (FuseAttr::default(), Duration::ZERO);
    entry(&EntryOut { attr, generation: 0, entry_ttl, attr_ttl })
}

/// Encodes the reply to GETATTR or SETATTR.
pub(crate) fn attr(attr: &FuseAttr, ttl: Duration) -> FixedReply {
    let mut out = FixedReply::new();
    out.u64(ttl.as_secs()).u32(ttl.subsec_nanos()).zeros::<4>();
    put_attr(&mut out, attr);
    out
}

/// Encodes the reply to OPEN or OPENDIR. `flags` holds [`fopen`] bits.
pub(crate) fn open(fh: u64, flags: u32, backing_id: i32) -> FixedReply {
    let mut out = FixedReply::new();
    put_open(&mut out, fh, flags, backing_id);
    out
}

/// Encodes the reply to CREATE or TMPFILE.
pub(crate) fn create(entry: &EntryOut, fh: u64, flags: u32, backing_id: i32) -> FixedReply {
    let mut out = FixedReply::new();
    put_entry(&mut out, entry);
    put_open(&mut out, fh, flags, backing_id);
    out
}

/// Encodes the byte count that answers WRITE or COPY_FILE_RANGE.
pub(crate) fn write(len: u32) -> FixedReply {
    with_padding(len)
}

/// Encodes the byte count that answers COPY_FILE_RANGE_64.
pub(crate) fn copied(len: u64) -> FixedReply {
    single_u64(len)
}

/// Encodes the reply to a GETXATTR or LISTXATTR that requests only the length.
pub(crate) fn xattr_size(len: u32) -> FixedReply {
    with_padding(len)
}

pub(crate) fn lseek(off: u64) -> FixedReply {
    single_u64(off)
}

pub(crate) fn bmap(block: u64) -> FixedReply {
    single_u64(block)
}

/// Encodes the reply to POLL, with the events that are ready.
pub(crate) fn poll(events: u32) -> FixedReply {
    with_padding(events)
}

/// Encodes an ioctl's return value. Any output data must follow it.
pub(crate) fn ioctl(result: i32) -> FixedReply {
    let mut out = FixedReply::new();
    out.i32(result).zeros::<12>();
    out
}

/// Encodes the reply to the ioctl `FS_IOC_GETFLAGS`, which lsattr(1) and chattr(1) use.
pub(crate) fn flags(flags: u32) -> FixedReply {
    let mut out = ioctl(0);
    out.u32(flags);
    out
}

/// Encodes inode flags as the XFS-style `struct fsxattr`, with all other fields zero.
pub(crate) fn xflags(flags: u32) -> FixedReply {
    let mut out = ioctl(0);
    // The XFS bits for immutable and append-only are one position lower than those of `FS_IOC_GETFLAGS`.
    out.u32(flags >> 1).zeros::<24>();
    out
}

/// Encodes the reply to GETLK, which describes the conflicting lock. `end` is the lock's last byte. If no
/// lock conflicts, `kind` must be F_UNLCK.
pub(crate) fn lock(start: u64, end: u64, kind: i32, pid: u32) -> FixedReply {
    let mut out = FixedReply::new();
    out.u64(start).u64(end).i32(kind).u32(pid);
    out
}

/// The capacity and usage of a filesystem, as reported by statfs(2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Statfs {
    /// The total capacity, in units of `frsize`.
    pub(crate) blocks: u64,
    /// Free blocks.
    pub(crate) bfree: u64,
    /// Free blocks available to unprivileged users.
    pub(crate) bavail: u64,
    /// The total number of inodes.
    pub(crate) files: u64,
    /// Free inodes.
    pub(crate) ffree: u64,
    /// The preferred I/O size, in bytes.
    pub(crate) bsize: u32,
    /// The maximum length of a name, in bytes.
    pub(crate) namelen: u32,
    /// The unit of the block counts, in bytes.
    pub(crate) frsize: u32,
}

pub(crate) fn statfs(fs: &Statfs) -> FixedReply {
    let mut out = FixedReply::new();
    out.u64(fs.blocks).u64(fs.bfree).u64(fs.bavail).u64(fs.files).u64(fs.ffree);
    out.u32(fs.bsize).u32(fs.namelen).u32(fs.frsize).zeros::<28>();
    out
}

/// The statx(2) mask of the fields that stat(2) also returns.
const STATX_BASIC_STATS: u32 = 0x7ff;
const STATX_BTIME: u32 = 0x800;

/// Encodes the reply to STATX, with the creation time if it is known. The kernel may cache the attributes for
/// `ttl`.
pub(crate) fn statx(attr: &FuseAttr, btime: Option<(i64, u32)>, ttl: Duration) -> FixedReply {
    let mask = STATX_BASIC_STATS | if btime.is_some() { STATX_BTIME } else { 0 };
    let mut out = FixedReply::new();
    out.u64(ttl.as_secs()).u32(ttl.subsec_nanos()).zeros::<20>();
    out.u32(mask).u32(attr.blksize).zeros::<8>();
    out.u32(attr.nlink).u32(attr.uid).u32(attr.gid).u16(attr.mode as u16).zeros::<2>();
    out.u64(attr.ino).u64(attr.size).u64(attr.blocks).zeros::<8>();
    for (seconds, nanos) in [attr.atime, btime.unwrap_or_default(), attr.ctime, attr.mtime] {
        out.i64(seconds).u32(nanos).zeros::<4>();
    }
    let major = attr.rdev >> 8 & 0xfff;
    let minor = attr.rdev & 0xff | attr.rdev >> 12 & 0xf_ff00;
    out.u32(major).u32(minor).zeros::<120>();
    out
}

fn single_u64(n: u64) -> FixedReply {
    let mut out = FixedReply::new();
    out.u64(n);
    out
}

fn with_padding(n: u32) -> FixedReply {
    let mut out = FixedReply::new();
    out.u32(n).zeros::<4>();
    out
}

pub(super) fn put_entry(out: &mut FixedReply, entry: &EntryOut) {
    out.u64(entry.attr.ino).u64(entry.generation);
    out.u64(entry.entry_ttl.as_secs()).u64(entry.attr_ttl.as_secs());
    out.u32(entry.entry_ttl.subsec_nanos()).u32(entry.attr_ttl.subsec_nanos());
    put_attr(out, &entry.attr);
}

fn put_attr(out: &mut FixedReply, attr: &FuseAttr) {
    out.u64(attr.ino).u64(attr.size).u64(attr.blocks);
    out.i64(attr.atime.0).i64(attr.mtime.0).i64(attr.ctime.0);
    out.u32(attr.atime.1).u32(attr.mtime.1).u32(attr.ctime.1);
    out.u32(attr.mode).u32(attr.nlink).u32(attr.uid).u32(attr.gid).u32(attr.rdev).u32(attr.blksize);
    // The attribute flags: the inode is not a submount and does not use DAX.
    out.u32(0);
}

fn put_open(out: &mut FixedReply, fh: u64, flags: u32, backing_id: i32) {
    out.u64(fh).u32(flags).i32(backing_id);
}
