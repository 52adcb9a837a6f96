//! Decoded FUSE requests. Names and data are borrowed from the request buffer.

/// A FUSE operation and its arguments. [`InHeader::node`](super::InHeader::node) is the target inode, or the
/// parent directory for operations on a directory entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation<'a> {
    Lookup {
        name: &'a [u8],
    },
    /// Decrements the inode's lookup count by `nlookup`. Takes no reply.
    Forget {
        nlookup: u64,
    },
    /// Decrements the lookup counts of several inodes. Takes no reply.
    BatchForget(Forgets<'a>),
    Getattr {
        fh: Option<u64>,
    },
    Setattr(Setattr),
    Readlink,
    Symlink {
        name: &'a [u8],
        target: &'a [u8],
        group: Option<u32>,
    },
    Mknod {
        name: &'a [u8],
        mode: u32,
        rdev: u32,
        umask: u32,
        group: Option<u32>,
    },
    Mkdir {
        name: &'a [u8],
        mode: u32,
        umask: u32,
        group: Option<u32>,
    },
    Unlink {
        name: &'a [u8],
    },
    Rmdir {
        name: &'a [u8],
    },
    /// `flags` holds the flags of renameat2(2).
    Rename {
        name: &'a [u8],
        new_dir: u64,
        new_name: &'a [u8],
        flags: u32,
    },
    /// Creates a hard link. The `node` field is the existing inode. The request header identifies the
    /// directory that receives the new name.
    Link {
        node: u64,
        name: &'a [u8],
    },
    /// `flags` holds the flags of open(2).
    Open {
        flags: i32,
        kill_suidgid: bool,
    },
    Read {
        fh: u64,
        off: u64,
        size: u32,
        lock_owner: Option<u64>,
        flags: i32,
    },
    /// Writes data to a file. If `cache` is set, the kernel is writing back pages from the page cache, and
    /// `fh` may be any writable handle of the file.
    Write {
        fh: u64,
        off: u64,
        data: &'a [u8],
        lock_owner: Option<u64>,
        cache: bool,
        kill_suidgid: bool,
        flags: i32,
    },
    Statfs,
    Release {
        fh: u64,
        flags: i32,
        lock_owner: u64,
        flush: bool,
        flock_unlock: bool,
    },
    Fsync {
        fh: u64,
        datasync: bool,
    },
    /// `flags` holds the flags of setxattr(2).
    Setxattr {
        name: &'a [u8],
        value: &'a [u8],
        flags: i32,
        acl_kill_sgid: bool,
    },
    /// Reads an extended attribute. If `size` is 0, the caller wants only the length of the value.
    Getxattr {
        name: &'a [u8],
        size: u32,
    },
    /// Lists the names of the extended attributes. If `size` is 0, the caller wants only the length of the
    /// list.
    Listxattr {
        size: u32,
    },
    Removexattr {
        name: &'a [u8],
    },
    Flush {
        fh: u64,
        lock_owner: u64,
    },
    Opendir {
        flags: i32,
    },
    /// Lists a directory. `off` is the position (readdir cookie) after which to continue. If `plus` is set,
    /// the reply includes attributes, and the kernel counts each entry as a lookup.
    Readdir {
        fh: u64,
        off: u64,
        size: u32,
        plus: bool,
    },
    Releasedir {
        fh: u64,
    },
    Fsyncdir {
        fh: u64,
        datasync: bool,
    },
    Getlk(LockIn),
    /// Acquires or releases a file lock. If `wait` is set, the request blocks until the lock is granted or
    /// the caller is interrupted.
    Setlk {
        lock: LockIn,
        wait: bool,
    },
    /// `mask` holds the mode argument of access(2).
    Access {
        mask: u32,
    },
    Create {
        name: &'a [u8],
        flags: i32,
        mode: u32,
        umask: u32,
        kill_suidgid: bool,
        group: Option<u32>,
    },
    /// The caller of a pending request received a signal. `unique` is that request's ID. An INTERRUPT needs
    /// no reply, but replying with EAGAIN makes the kernel send it again.
    Interrupt {
        unique: u64,
    },
    Bmap {
        block: u64,
        block_bytes: u32,
    },
    /// The mount is gone.
    Destroy,
    /// `data` is the caller's input, and `out_size` the maximum length of the output.
    Ioctl {
        fh: u64,
        flags: u32,
        command: u32,
        arg: u64,
        data: &'a [u8],
        out_size: u32,
    },
    Poll {
        fh: u64,
        kh: u64,
        flags: u32,
        events: u32,
    },
    /// The kernel's answer to a RETRIEVE notification. It carries the requested data from the page cache.
    NotifyReply {
        off: u64,
        data: &'a [u8],
    },
    /// `mode` holds the mode argument of fallocate(2).
    Fallocate {
        fh: u64,
        off: u64,
        len: u64,
        mode: i32,
    },
    Lseek {
        fh: u64,
        off: i64,
        whence: i32,
    },
    /// Copies a byte range between files. If `is_64` is set, encode the reply with
    /// [`copied`](super::reply::copied), which has a 64-bit count. Otherwise use
    /// [`write`](super::reply::write).
    CopyFileRange {
        fh_in: u64,
        off_in: u64,
        node_out: u64,
        fh_out: u64,
        off_out: u64,
        len: u64,
        flags: u64,
        is_64: bool,
    },
    SyncFs,
    Tmpfile {
        flags: i32,
        mode: u32,
        umask: u32,
        kill_suidgid: bool,
        group: Option<u32>,
    },
    /// `sx_flags` and `mask` hold the arguments of statx(2).
    Statx {
        flags: u32,
        fh: Option<u64>,
        sx_flags: u32,
        mask: u32,
    },
    /// An opcode that this codec does not decode.
    Unknown(u32),
}

/// The arguments of SETATTR. Attributes that are `None` stay unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Setattr {
    /// The permission bits, possibly with the file type bits.
    pub(crate) mode: Option<u32>,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
    pub(crate) size: Option<u64>,
    pub(crate) atime: Option<TimeSet>,
    pub(crate) mtime: Option<TimeSet>,
    /// The change time, as seconds and nanoseconds.
    pub(crate) ctime: Option<(i64, u32)>,
    /// The file handle, if the call was made on a descriptor.
    pub(crate) fh: Option<u64>,
    /// The caller's lock owner ID.
    pub(crate) lock_owner: Option<u64>,
    /// Whether to clear the setuid and setgid bits.
    pub(crate) kill_suidgid: bool,
}

/// A time to set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimeSet {
    Now,
    /// An explicit time, as seconds since 1970 and nanoseconds. The nanoseconds are less than 10^9.
    At(i64, u32),
}

/// A lock on a part of a file, or on the whole of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LockIn {
    /// The file handle through which the lock is requested.
    pub(crate) fh: u64,
    /// The kernel's ID of the lock owner.
    pub(crate) owner: u64,
    /// The first byte of the locked range.
    pub(crate) start: u64,
    /// The last byte of the locked range, inclusive.
    pub(crate) end: u64,
    /// F_RDLCK, F_WRLCK or F_UNLCK.
    pub(crate) kind: i32,
    pub(crate) pid: u32,
    /// Whether this is a flock(2) lock rather than a POSIX lock.
    pub(crate) flock: bool,
}

/// The encoded size of one item in [`Forgets`].
pub(super) const FORGET_BYTES: usize = 16;

/// Iterates over the `(inode, lookup count)` pairs of a BATCH_FORGET.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Forgets<'a>(pub(super) &'a [[u8; FORGET_BYTES]]);

impl Iterator for Forgets<'_> {
    type Item = (u64, u64);

    fn next(&mut self) -> Option<(u64, u64)> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        let (node, nlookup) = first.split_first_chunk::<8>()?;
        Some((u64::from_ne_bytes(*node), u64::from_ne_bytes(*nlookup.first_chunk()?)))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.0.len(), Some(self.0.len()))
    }
}

impl ExactSizeIterator for Forgets<'_> {}
