//! Encodes the results of requests as FUSE replies.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use kos_types::{Attr, Dirent, FileKind, Time, TimeChange, limits};

use super::passthrough::BackingFiles;
use super::reply::NativeReply;
use crate::backend::protocol::reply::{self, EntryOut, Statfs, fopen};
use crate::backend::protocol::{self, FixedReply, FuseDirent, TimeSet};
use crate::backend::requests::{
    AttrReply, CreateReply, DirReply, FuseResult, LockArgs, OpenReply, ReadReply, StatfsReply, XattrReply,
};
use crate::file::ReadData;
use crate::kernel_cache::{Backing, CacheMode};

const fn file_type(kind: FileKind) -> u32 {
    match kind {
        FileKind::File => libc::S_IFREG,
        FileKind::Dir => libc::S_IFDIR,
        FileKind::Symlink => libc::S_IFLNK,
        FileKind::Fifo => libc::S_IFIFO,
        FileKind::Socket => libc::S_IFSOCK,
        FileKind::CharDev => libc::S_IFCHR,
        FileKind::BlockDev => libc::S_IFBLK,
    }
}

const fn time(time: Time) -> (i64, u32) {
    (time.secs, time.nanos)
}

pub(super) const fn time_change(change: TimeSet) -> TimeChange {
    match change {
        TimeSet::Now => TimeChange::Now,
        TimeSet::At(secs, nanos) => TimeChange::Set(Time { secs, nanos }),
    }
}

const fn attr(attr: &Attr) -> reply::FuseAttr {
    reply::FuseAttr {
        ino: attr.ino.0,
        size: attr.size,
        blocks: attr.blocks(),
        atime: time(attr.atime),
        mtime: time(attr.mtime),
        ctime: time(attr.ctime),
        mode: file_type(attr.kind) | attr.mode & 0o7777,
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        rdev: attr.rdev,
        blksize: limits::BLOCK_BYTES as u32,
    }
}

const fn entry_of(found: &Attr, ttl: Duration, generation: u8) -> EntryOut {
    EntryOut { attr: attr(found), generation: generation as u64, entry_ttl: ttl, attr_ttl: ttl }
}

const fn lookup_entry(found: &AttrReply) -> EntryOut {
    EntryOut { entry_ttl: found.name_ttl, ..entry_of(&found.attr, found.ttl, found.generation) }
}

pub(super) fn entry(found: &AttrReply) -> FixedReply {
    reply::entry(&lookup_entry(found))
}

pub(super) fn attributes(found: &AttrReply) -> FixedReply {
    reply::attr(&attr(&found.attr), found.ttl)
}

pub(super) fn statx(found: &AttrReply) -> FixedReply {
    reply::statx(&attr(&found.attr), Some(time(found.attr.btime)), found.ttl)
}

pub(super) fn created(created: &CreateReply) -> FixedReply {
    let CreateReply { found, handle, caching } = created;
    reply::create(&lookup_entry(found), *handle, open_flags(caching), 0)
}

pub(super) fn lock(lock: LockArgs) -> FixedReply {
    reply::lock(lock.start, lock.last, lock.kind, lock.pid)
}

pub(super) fn space(space: &StatfsReply) -> FixedReply {
    reply::statfs(&Statfs {
        blocks: space.blocks,
        bfree: space.blocks_free,
        bavail: space.blocks_free,
        files: space.files,
        ffree: space.files_free,
        bsize: StatfsReply::BLOCK_BYTES,
        namelen: limits::NAME_BYTES_MAX as u32,
        frsize: StatfsReply::BLOCK_BYTES,
    })
}

pub(super) fn value(to: NativeReply, answer: FuseResult<XattrReply>) {
    match answer {
        Ok(XattrReply::Size(size)) => to.bytes(reply::xattr_size(size)),
        Ok(XattrReply::Bytes(bytes)) => to.bytes(bytes),
        Err(e) => to.error(e),
    }
}

const fn open_flags(caching: &CacheMode) -> u32 {
    match caching {
        CacheMode::Keep => fopen::KEEP_CACHE,
        CacheMode::DirectKeep => fopen::DIRECT_IO | fopen::KEEP_CACHE,
        CacheMode::Direct => fopen::DIRECT_IO,
        CacheMode::Invalidate => 0,
        CacheMode::Passthrough(_) => fopen::PASSTHROUGH,
    }
}

impl ReadReply for NativeReply {
    fn fill(self, len: usize, fill: impl FnOnce(&mut [u8]) -> FuseResult<ReadData>) {
        Self::fill(self, len, fill);
    }
}

/// The unsent reply to an OPEN request. Before replying, the handler can use it to register a backing file
/// for FUSE passthrough.
pub(super) struct PendingOpen {
    pub(super) reply: NativeReply,
    pub(super) backings: Arc<BackingFiles>,
}

impl OpenReply for PendingOpen {
    fn register(&self, copy: &File) -> io::Result<Backing> {
        self.backings.register(copy)
    }

    fn opened(self, answer: FuseResult<(u64, CacheMode)>) {
        let (handle, caching) = match answer {
            Ok(opened) => opened,
            Err(e) => return self.reply.error(e),
        };
        let copy = match &caching {
            CacheMode::Passthrough(backing) => backing.id.cast_signed(),
            _ => 0,
        };
        self.reply.bytes(reply::open(handle, open_flags(&caching), copy));
    }
}

/// A directory listing that is being encoded. `PLUS` selects the READDIRPLUS format.
struct PendingListing<const PLUS: bool> {
    reply: NativeReply,
    buffer: Vec<u8>,
    used: usize,
}

/// Starts a READDIR or READDIRPLUS reply of at most `size` bytes.
pub(super) fn dir_listing<const PLUS: bool>(reply: NativeReply, size: u32) -> impl DirReply {
    PendingListing::<PLUS> { reply, buffer: vec![0; size as usize], used: 0 }
}

impl<const PLUS: bool> DirReply for PendingListing<PLUS> {
    const IS_PLUS: bool = PLUS;

    fn add(&mut self, entry: &Dirent, ttl: Duration, generation: u8) -> bool {
        let mut rest = protocol::DirentWriter::new(&mut self.buffer[self.used..]);
        let mode = file_type(entry.attr.kind);
        let name = FuseDirent { ino: entry.attr.ino.0, next: entry.cookie, mode, name: &entry.name };
        let full = if PLUS {
            rest.add_plus(&name, Some(&entry_of(&entry.attr, ttl, generation)))
        } else {
            rest.add(&name)
        };
        self.used += rest.len();
        full
    }

    fn done(self, answer: FuseResult<()>) {
        self.reply.answer(answer.map(|()| &self.buffer[..self.used]));
    }
}
