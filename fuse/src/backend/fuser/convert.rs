//! Converts between kosfs's types and results and the `fuser` crate's types and replies.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{
    BackingId, Errno, FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, LockOwner, LockType,
    Mode, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, TimeOrNow,
};
use kos_types::{Attr, Dirent, FileKind, Ino, Time, TimeChange, limits};

use crate::backend::read_buffer;
use crate::backend::requests::{
    AttrReply, CreateReply, DirReply, FuseResult, LockArgs, OpenReply, ReadReply, ReplyFn, StatfsReply,
    XattrReply,
};
use crate::file::ReadData;
use crate::kernel_cache::{Backing, CacheMode};

pub(super) const fn ino(node: INodeNo) -> Ino {
    Ino(node.0)
}

const fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Dir => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharDev => FileType::CharDevice,
        FileKind::BlockDev => FileType::BlockDevice,
    }
}

pub(super) const fn file_kind(kind: FileType) -> FileKind {
    match kind {
        FileType::RegularFile => FileKind::File,
        FileType::Directory => FileKind::Dir,
        FileType::Symlink => FileKind::Symlink,
        FileType::NamedPipe => FileKind::Fifo,
        FileType::Socket => FileKind::Socket,
        FileType::CharDevice => FileKind::CharDev,
        FileType::BlockDevice => FileKind::BlockDev,
    }
}

pub(super) fn permissions(mode: Mode) -> u32 {
    mode.bits().into()
}

fn system_time(time: Time) -> SystemTime {
    let nanos = Duration::from_nanos(time.nanos.into());
    let secs = Duration::from_secs(time.secs.unsigned_abs());
    // Fall back to the Unix epoch if the time is out of range for `SystemTime`. The kernel could not
    // represent such a time either.
    let base = if time.secs < 0 { UNIX_EPOCH.checked_sub(secs) } else { UNIX_EPOCH.checked_add(secs) };
    base.and_then(|base| base.checked_add(nanos)).unwrap_or(UNIX_EPOCH)
}

fn time(time: SystemTime) -> Time {
    match time.duration_since(UNIX_EPOCH) {
        Ok(since) => Time { secs: since.as_secs().cast_signed(), nanos: since.subsec_nanos() },
        Err(before) => {
            let before = before.duration();
            let (secs, nanos) = (before.as_secs().cast_signed(), before.subsec_nanos());
            if nanos == 0 {
                Time { secs: -secs, nanos }
            } else {
                Time { secs: -secs - 1, nanos: 1_000_000_000 - nanos }
            }
        }
    }
}

pub(super) fn time_change(change: TimeOrNow) -> TimeChange {
    match change {
        TimeOrNow::Now => TimeChange::Now,
        TimeOrNow::SpecificTime(at) => TimeChange::Set(time(at)),
    }
}

fn file_attr(attr: &Attr) -> FileAttr {
    FileAttr {
        ino: INodeNo(attr.ino.0),
        size: attr.size,
        blocks: attr.blocks(),
        atime: system_time(attr.atime),
        mtime: system_time(attr.mtime),
        ctime: system_time(attr.ctime),
        crtime: system_time(attr.btime),
        kind: file_type(attr.kind),
        perm: (attr.mode & 0o7777) as u16,
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: limits::BLOCK_BYTES as u32,
        flags: 0,
    }
}

pub(super) const fn lock(owner: LockOwner, (start, last): (u64, u64), kind: LockType, pid: u32) -> LockArgs {
    let kind = match kind {
        LockType::Read => libc::F_RDLCK,
        LockType::Write => libc::F_WRLCK,
        LockType::Unlock => libc::F_UNLCK,
    };
    LockArgs { owner: owner.0, start, last, kind, pid, flock: false }
}

const fn open_flags(caching: &CacheMode) -> FopenFlags {
    match caching {
        CacheMode::Keep => FopenFlags::FOPEN_KEEP_CACHE,
        CacheMode::DirectKeep => FopenFlags::FOPEN_DIRECT_IO.union(FopenFlags::FOPEN_KEEP_CACHE),
        CacheMode::Direct => FopenFlags::FOPEN_DIRECT_IO,
        // fuser sets the passthrough flag itself when the reply includes a backing file.
        CacheMode::Invalidate | CacheMode::Passthrough(_) => FopenFlags::empty(),
    }
}

pub(super) fn entry(reply: ReplyEntry) -> impl ReplyFn<AttrReply> {
    move |answer: FuseResult<AttrReply>| match answer {
        Ok(AttrReply { attr, ttl, name_ttl, generation, .. }) => {
            reply.entry_with_ttls(&ttl, &name_ttl, &file_attr(&attr), Generation(generation.into()))
        }
        Err(e) => reply.error(Errno::from_i32(e)),
    }
}

pub(super) fn attributes(reply: ReplyAttr) -> impl ReplyFn<AttrReply> {
    move |answer: FuseResult<AttrReply>| match answer {
        Ok(AttrReply { attr, ttl, .. }) => reply.attr(&ttl, &file_attr(&attr)),
        Err(e) => reply.error(Errno::from_i32(e)),
    }
}

pub(super) fn created(reply: ReplyCreate) -> impl ReplyFn<CreateReply> {
    move |answer: FuseResult<CreateReply>| match answer {
        Ok(CreateReply { found: AttrReply { attr, ttl, name_ttl, .. }, handle, caching }) => {
            let (handle, flags) = (FileHandle(handle), open_flags(&caching));
            reply.created_with_ttls(&ttl, &name_ttl, &file_attr(&attr), Generation(0), handle, flags);
        }
        Err(e) => reply.error(Errno::from_i32(e)),
    }
}

pub(super) fn empty(reply: ReplyEmpty) -> impl ReplyFn<()> {
    move |answer: FuseResult<()>| match answer {
        Ok(()) => reply.ok(),
        Err(e) => reply.error(Errno::from_i32(e)),
    }
}

pub(super) fn data(reply: ReplyData, answer: FuseResult<Vec<u8>>) {
    match answer {
        Ok(data) => reply.data(&data),
        Err(e) => reply.error(Errno::from_i32(e)),
    }
}

/// Replies with a byte count, which fits in 32 bits because a request covers at most 1 GiB.
pub(super) fn written<N: TryInto<u32>>(reply: ReplyWrite) -> impl ReplyFn<N> {
    move |answer: FuseResult<N>| match answer.and_then(|len| len.try_into().map_err(|_| libc::EIO)) {
        Ok(len) => reply.written(len),
        Err(e) => reply.error(Errno::from_i32(e)),
    }
}

pub(super) fn copied(reply: ReplyCopyFileRange) -> impl ReplyFn<u64> {
    move |answer: FuseResult<u64>| match answer {
        Ok(len) => reply.copied(len),
        Err(e) => reply.error(Errno::from_i32(e)),
    }
}

pub(super) fn conflicting_lock(reply: ReplyLock, answer: FuseResult<LockArgs>) {
    match answer {
        Ok(LockArgs { start, last, kind, pid, .. }) => {
            let kind = match kind {
                libc::F_RDLCK => LockType::Read,
                libc::F_WRLCK => LockType::Write,
                _ => LockType::Unlock,
            };
            reply.locked(start, last, kind, pid);
        }
        Err(e) => reply.error(Errno::from_i32(e)),
    }
}

pub(super) fn value(reply: ReplyXattr, answer: FuseResult<XattrReply>) {
    match answer {
        Ok(XattrReply::Size(size)) => reply.size(size),
        Ok(XattrReply::Bytes(bytes)) => reply.data(&bytes),
        Err(e) => reply.error(Errno::from_i32(e)),
    }
}

pub(super) fn space(reply: ReplyStatfs, answer: FuseResult<StatfsReply>) {
    match answer {
        Ok(StatfsReply { blocks, blocks_free, files, files_free }) => {
            let names = limits::NAME_BYTES_MAX as u32;
            let block = StatfsReply::BLOCK_BYTES;
            reply.statfs(blocks, blocks_free, blocks_free, files, files_free, block, names, block);
        }
        Err(e) => reply.error(Errno::from_i32(e)),
    }
}

pub(super) fn position(reply: ReplyLseek) -> impl ReplyFn<i64> {
    move |answer: FuseResult<i64>| match answer {
        Ok(found) => reply.offset(found.cast_unsigned()),
        Err(e) => reply.error(Errno::from_i32(e)),
    }
}

impl ReadReply for ReplyData {
    fn fill(self, len: usize, fill: impl FnOnce(&mut [u8]) -> FuseResult<ReadData>) {
        read_buffer::with(len, |out| match fill(out) {
            Ok(read) => self.data(read.bytes(out)),
            Err(e) => self.error(Errno::from_i32(e)),
        });
    }
}

impl OpenReply for ReplyOpen {
    fn register(&self, copy: &File) -> io::Result<Backing> {
        self.open_backing(copy).map(|id| Backing { id: 0, registration: Arc::new(id) })
    }

    fn opened(self, answer: FuseResult<(u64, CacheMode)>) {
        match answer {
            Ok((handle, CacheMode::Passthrough(backing))) => {
                match backing.registration.downcast_ref::<BackingId>() {
                    Some(id) => self.opened_passthrough(FileHandle(handle), FopenFlags::empty(), id),
                    None => self.error(Errno::EIO),
                }
            }
            Ok((handle, caching)) => Self::opened(self, FileHandle(handle), open_flags(&caching)),
            Err(e) => self.error(Errno::from_i32(e)),
        }
    }
}

impl DirReply for ReplyDirectory {
    const IS_PLUS: bool = false;

    fn add(&mut self, entry: &Dirent, _ttl: Duration, _generation: u8) -> bool {
        let name = OsStr::from_bytes(&entry.name);
        Self::add(self, INodeNo(entry.attr.ino.0), entry.cookie, file_type(entry.attr.kind), name)
    }

    fn done(self, answer: FuseResult<()>) {
        match answer {
            Ok(()) => self.ok(),
            Err(e) => self.error(Errno::from_i32(e)),
        }
    }
}

impl DirReply for ReplyDirectoryPlus {
    const IS_PLUS: bool = true;

    fn add(&mut self, entry: &Dirent, ttl: Duration, generation: u8) -> bool {
        let name = OsStr::from_bytes(&entry.name);
        Self::add(self, entry.cookie, name, &ttl, &file_attr(&entry.attr), Generation(generation.into()))
    }

    fn done(self, answer: FuseResult<()>) {
        match answer {
            Ok(()) => self.ok(),
            Err(e) => self.error(Errno::from_i32(e)),
        }
    }
}
