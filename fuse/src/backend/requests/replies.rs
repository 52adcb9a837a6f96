//! The results of requests, and the traits through which a FUSE backend sends them to the kernel.

use std::fs::File;
use std::io;
use std::time::Duration;

use kos_types::{Attr, Dirent, Error, Fabric, FileKind, Ino, Kind, LockOutcome};

use crate::arena::boot_micros;
use crate::file::ReadData;
use crate::fs::Fs;
use crate::jobs::{names_ttl, own_link_name};
use crate::kernel_cache::{Backing, CacheMode};
use crate::leases::KernelNotification;

/// The result of a request, with an errno as the error.
pub(crate) type FuseResult<T> = Result<T, i32>;

/// A callback that sends a request's reply to the kernel.
pub(crate) trait ReplyFn<T>: FnOnce(FuseResult<T>) + Send + 'static {}
impl<T, R: FnOnce(FuseResult<T>) + Send + 'static> ReplyFn<T> for R {}

/// The reply to a read. The backend supplies the buffer, so that the data need not be copied again.
pub(crate) trait ReadReply: Send + 'static {
    /// Sends the reply. The callback `fill` receives a buffer of `len` bytes and produces the data to send.
    fn fill(self, len: usize, fill: impl FnOnce(&mut [u8]) -> FuseResult<ReadData>);
}

/// Sends the reply to an open. Before replying, the caller can register a backing file, which the kernel then
/// reads directly (FUSE passthrough).
pub(crate) trait OpenReply: Send + 'static {
    fn register(&self, copy: &File) -> io::Result<Backing>;
    fn opened(self, answer: FuseResult<(u64, CacheMode)>);
}

/// The reply to a directory listing.
pub(crate) trait DirReply: Send + 'static {
    /// True for READDIRPLUS. The reply then includes each entry's attributes, and the kernel counts each
    /// entry as a lookup.
    const IS_PLUS: bool;
    /// Adds an entry and returns false. If the reply is full, adds nothing and returns true.
    fn add(&mut self, entry: &Dirent, ttl: Duration, generation: u8) -> bool;
    fn done(self, answer: FuseResult<()>);
}

/// Attributes, and how long the kernel may keep them.
pub(crate) struct AttrReply {
    pub(crate) attr: Attr,
    pub(crate) ttl: Duration,
    /// How long the kernel may cache the name. This is used only if the request looks up or creates a name.
    pub(crate) name_ttl: Duration,
    /// Whether the kernel will update its cached file size from this reply. If it will not, the mount must
    /// send a separate notification before the reply. That notification raises the cached size.
    pub(crate) size_accepted: bool,
    /// The FUSE generation. This is used only if the request looks up or creates a name.
    pub(crate) generation: u8,
}

impl AttrReply {
    fn new<F: Fabric>(fs: &Fs<F>, attr: Attr, ttl: Duration) -> Self {
        fs.remember_dir(&attr);
        let size_accepted = attr.kind != FileKind::File
            || fs.kernel_inodes.with_file(attr.ino, |file| file.report_size(attr.size, boot_micros()));
        Self { attr, ttl, name_ttl: ttl, size_accepted, generation: 0 }
    }
}

/// The reply to GETXATTR or LISTXATTR.
pub(crate) enum XattrReply {
    /// The length of the value, for a caller that passed a buffer size of 0.
    Size(u32),
    Bytes(Vec<u8>),
}

/// What statfs(2) shows, in blocks of [`Self::BLOCK_BYTES`].
pub(crate) struct StatfsReply {
    pub(crate) blocks: u64,
    pub(crate) blocks_free: u64,
    pub(crate) files: u64,
    pub(crate) files_free: u64,
}

impl StatfsReply {
    pub(crate) const BLOCK_BYTES: u32 = 4096;
}

/// Returns the file type in `mode`, if mknod(2) can create that type.
pub(crate) const fn kind_of_mode(mode: u32) -> Option<FileKind> {
    match mode & libc::S_IFMT {
        libc::S_IFREG => Some(FileKind::File),
        libc::S_IFIFO => Some(FileKind::Fifo),
        libc::S_IFSOCK => Some(FileKind::Socket),
        libc::S_IFCHR => Some(FileKind::CharDev),
        libc::S_IFBLK => Some(FileKind::BlockDev),
        _ => None,
    }
}

pub(super) fn errno(e: &Error) -> i32 {
    if e.kind() == Kind::Io {
        kos_types::log!("kos-fuse: {e}");
    }
    e.errno()
}

pub(super) fn map_errno<T>(result: Result<T, Error>) -> FuseResult<T> {
    result.map_err(|e| errno(&e))
}

/// Builds a reply that describes an entry of the given directory. Also increments the FUSE lookup count of
/// the entry's inode.
pub(super) fn entry<F: Fabric>(
    fs: &Fs<F>,
    parent: Ino,
    result: Result<Attr, Error>,
) -> FuseResult<AttrReply> {
    let snapshot = map_errno(fs.snapshot_of(parent))?;
    let attr = map_errno(result)?;
    let incarnation = fs.incarnation(snapshot, &attr);
    fs.looked_up_as(attr.ino, incarnation);
    let ttl = names_ttl(parent, fs.ttl(&attr));
    Ok(AttrReply { generation: incarnation.unwrap_or_default().generation, ..AttrReply::new(fs, attr, ttl) })
}

pub(super) fn attributes<F: Fabric>(fs: &Fs<F>, result: Result<Attr, Error>) -> FuseResult<AttrReply> {
    let attr = map_errno(result)?;
    let ttl = fs.ttl(&attr);
    Ok(AttrReply::new(fs, attr, ttl))
}

/// Replies to a GETATTR. The caller holds the necessary lease.
///
/// For a directory, the reply is delayed until the directory's stale names have been removed from the
/// kernel's cache. The kernel may be resolving a path through the directory, and could otherwise use a stale
/// name.
pub(super) fn reply_getattr<F: Fabric>(
    fs: &Fs<F>,
    thread: u32,
    result: Result<Attr, Error>,
    reply: impl ReplyFn<AttrReply>,
) {
    let mut found = match attributes(fs, result) {
        Ok(found) => found,
        Err(e) => return reply(Err(e)),
    };
    found.ttl = fs.attr_ttl(&found.attr, thread, found.size_accepted).unwrap_or(found.ttl);
    match map_errno(fs.stale_names(&found.attr)) {
        Ok(stale) if stale.is_empty() => reply_with_size(fs, Ok(found), reply),
        Ok(stale) => fs.leases.sweeps.reply_after_sweep(
            (found.attr.ino, thread),
            stale,
            Box::new(move || reply(Ok(found))),
        ),
        Err(e) => reply(Err(e)),
    }
}

/// Sends a reply that contains attributes. If necessary, first extends the kernel's cached file size with a
/// notification.
///
/// The notification is needed if the inode was invalidated during the request. The kernel then passes the new
/// size to the program but keeps the old size in its cache, so a memory mapping would end too early.
pub(super) fn reply_with_size<F: Fabric>(
    fs: &Fs<F>,
    found: FuseResult<AttrReply>,
    reply: impl ReplyFn<AttrReply>,
) {
    match found {
        Ok(found) if !found.size_accepted => {
            let (ino, size) = (found.attr.ino, found.attr.size);
            fs.leases.notify_then(
                ino,
                KernelNotification::ExtendSize(size),
                Box::new(move || reply(Ok(found))),
            );
        }
        found => reply(found),
    }
}

/// Builds a getxattr or listxattr reply: the length if `size` is 0, ERANGE if `size` is too small, and
/// otherwise the data.
pub(super) fn value(size: u32, result: Result<Vec<u8>, Error>) -> FuseResult<XattrReply> {
    match map_errno(result)? {
        // The length fits in a `u32`: a value has at most 64 KiB, and a list at most 1024 names of 256 bytes.
        bytes if size == 0 => Ok(XattrReply::Size(bytes.len() as u32)),
        bytes if bytes.len() > size as usize => Err(libc::ERANGE),
        bytes => Ok(XattrReply::Bytes(bytes)),
    }
}

pub(super) fn lock_result(answer: Result<LockOutcome, Error>) -> FuseResult<()> {
    match map_errno(answer)? {
        LockOutcome::Granted => Ok(()),
        LockOutcome::Denied | LockOutcome::Waiting => Err(libc::EAGAIN),
        LockOutcome::Deadlock => Err(libc::EDEADLK),
        LockOutcome::Full => Err(libc::ENOLCK),
    }
}

/// The entries that a directory listing may include.
pub(super) enum Selection {
    All,
    /// The files whose attributes are covered by a lease. The reply ends at the first regular file without a
    /// lease, and leaves that file out.
    ///
    /// The first entry of the reply is an exception: it is included even without a lease. The kernel would take
    /// an empty reply for the end of the directory.
    Leased(Vec<Ino>),
    /// One user's links in `jobs/by-name`.
    NamesOf(u32),
}

/// Replies with a directory listing.
pub(super) fn listing<F: Fabric, L: DirReply>(
    fs: &Fs<F>,
    mut reply: L,
    dir: Ino,
    after: u64,
    selection: Selection,
) {
    let snapshot = match map_errno(fs.snapshot_of(dir)) {
        Ok(snapshot) => snapshot,
        Err(e) => return reply.done(Err(e)),
    };
    let mut looked_up = Vec::new();
    let mut first = true;
    let result = fs.list(dir, after, L::IS_PLUS, |entry| {
        let own;
        let entry = match selection {
            Selection::NamesOf(uid) if entry.attr.kind == FileKind::Symlink => {
                let Some(name) = own_link_name(uid, entry) else { return false };
                own = Dirent { name: name.to_vec(), ..entry.clone() };
                &own
            }
            _ => entry,
        };
        let file = L::IS_PLUS && entry.attr.kind == FileKind::File;
        if file {
            // Record the size that is reported to the kernel. The kernel may not update its cached size from
            // this reply. That is harmless here, because a program that uses the size requests the attributes
            // again.
            fs.kernel_inodes
                .with_file(entry.attr.ino, |file| file.report_size(entry.attr.size, boot_micros()));
        }
        if file
            && !first
            && matches!(&selection, Selection::Leased(files) if !files.contains(&entry.attr.ino))
        {
            return true;
        }
        first = false;
        let incarnation = fs.incarnation(snapshot, &entry.attr);
        let ttl = names_ttl(dir, fs.ttl(&entry.attr));
        let full = reply.add(entry, ttl, incarnation.unwrap_or_default().generation);
        // The kernel counts each entry as a lookup, except `.` and `..`.
        if L::IS_PLUS && !full && entry.name != b"." && entry.name != b".." {
            fs.note_entry_reply((dir, &entry.name), &entry.attr);
            looked_up.push((entry.attr.ino, incarnation));
        }
        full
    });
    let result = fs.if_same_snapshot(dir, result);
    if result.is_ok() {
        looked_up.into_iter().for_each(|(ino, incarnation)| fs.looked_up_as(ino, incarnation));
    }
    reply.done(map_errno(result.or_else(|e| fs.removed_dir(dir, e).map(drop))));
}
