//! The fallback FUSE backend, built on the `fuser` crate. It forwards fuser's callbacks to `RequestHandler`
//! and contains no filesystem logic. Its submodules are:
//! - `convert`, which translates types and replies.
//! - `timeout`, which fails hung requests.
//!
//! This backend handles neither interrupts nor flock(2) locks. Another process cannot take over its
//! connection.

mod convert;
mod timeout;

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fuser::{
    Config, CopyFileRangeFlags, FallocateFlags, FileHandle, FileType, Filesystem, INodeNo, InitFlags,
    KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCopyFileRange,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock,
    ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request, SecurityContext, SessionACL, Whence,
    WriteFlags, XattrFlags,
};
use kos_types::{Fabric, FileKind, SetAttr, SetSize, caller};

use self::convert::{
    attributes, conflicting_lock, copied, created, data, empty, entry, file_kind, ino, lock, permissions,
    position, space, time_change, value, written,
};
use super::requests::{RequestContext, RequestHandler, WriteArgs};
use super::{BACKGROUND_MAX, CONGESTION_THRESHOLD, FuseBackend, WRITE_BYTES_MAX};
use crate::fs::Fs;

/// The FUSE features to request. All are optional: the mount still works if the kernel lacks some of them.
const WANTED: [InitFlags; 11] = [
    InitFlags::FUSE_EXPORT_SUPPORT,
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    InitFlags::FUSE_ASYNC_DIO,
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
    InitFlags::FUSE_CACHE_SYMLINKS,
    InitFlags::FUSE_MAX_PAGES,
    InitFlags::FUSE_POSIX_ACL,
    InitFlags::FUSE_DONT_MASK,
];

/// A FUSE connection served by the `fuser` crate.
pub(crate) struct FuserBackend<F: Fabric + 'static> {
    session: fuser::Session<FuserHandler<F>>,
    /// A duplicate of the FUSE descriptor, for notifications.
    device: Arc<OwnedFd>,
}

impl<F: Fabric> FuseBackend<F> for FuserBackend<F> {
    fn init(fs: Arc<Fs<F>>, device: OwnedFd, threads: usize) -> io::Result<Self> {
        let mut config = Config::default();
        config.n_threads = Some(threads);
        config.clone_fd = true;
        let kernel = FuserHandler(RequestHandler::new(fs, timeout::reply_timed_out, || ()));
        let own = Arc::new(device.try_clone()?);
        let session = fuser::Session::from_fd(kernel, device, SessionACL::All, config)?;
        Ok(Self { session, device: own })
    }

    fn primary_device(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.device)
    }

    fn serve(self) -> io::Result<()> {
        self.session.run()
    }
}

/// Implements fuser's request callbacks.
struct FuserHandler<F>(RequestHandler<F>);

/// The flags that enable READDIRPLUS.
const READDIRPLUS_FLAGS: InitFlags = InitFlags::FUSE_DO_READDIRPLUS.union(InitFlags::FUSE_READDIRPLUS_AUTO);

fn context(request: &Request) -> RequestContext {
    // Only an ID-mapped mount omits the IDs, and this backend allows none. No user has the ID `u32::MAX`.
    let [uid, gid] = [request.uid(), request.gid()].map(|id| id.unwrap_or(u32::MAX));
    RequestContext::begin(request.request_id().0, (uid, gid, request.pid()))
}

impl<F: Fabric + 'static> Filesystem for FuserHandler<F> {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // The request handler does not use the extended form of SETXATTR.
        config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);
        // Ask the kernel to forward only POSIX locks. flock(2) locks are left to the local kernel.
        let locks = self.0.fs.share_locks.then_some(InitFlags::FUSE_POSIX_LOCKS);
        let is_wanted = |flag: &InitFlags| self.0.fs.uses_readdirplus() || !READDIRPLUS_FLAGS.contains(*flag);
        for flag in WANTED.into_iter().filter(is_wanted).chain(locks) {
            let is_hidden = flag == InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP && super::hides_direct_mmap();
            let refused = is_hidden || config.add_capabilities(flag).is_err();
            if refused {
                kos_types::log!("kos-fuse: this kernel has no {flag:?}; continuing without it");
            }
            if flag == InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP {
                self.0.fs.maps_direct.store(!refused, Ordering::Relaxed);
                self.0
                    .fs
                    .direct_writes
                    .store(!refused && super::max_pages_allows(WRITE_BYTES_MAX), Ordering::Relaxed);
            }
        }
        self.0.fs.set_expires_names(config.add_capabilities(InitFlags::FUSE_HAS_EXPIRE_ONLY).is_ok());
        // Enable passthrough, in which the kernel reads directly from a backing file. A stacking depth of 1
        // suffices, because the backing files are not on a stacked filesystem such as overlayfs.
        let passthrough = config.add_capabilities(InitFlags::FUSE_PASSTHROUGH).is_ok()
            && config.set_max_stack_depth(1).is_ok();
        if !passthrough {
            kos_types::log!(
                "kos-fuse: this kernel has no FUSE passthrough; sealed files are read like other files"
            );
        }
        self.0.fs.passthrough.store(passthrough, Ordering::Relaxed);
        // If the limits are rejected, the kernel's defaults apply.
        if config.set_max_write(WRITE_BYTES_MAX).is_err()
            || config.set_max_background(BACKGROUND_MAX).is_err()
            || config.set_congestion_threshold(CONGESTION_THRESHOLD).is_err()
        {
            kos_types::log!("kos-fuse: the kernel rejected the request size limits; using its defaults");
        }
        Ok(())
    }

    fn lookup(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.0.lookup((ino(parent), name.as_bytes()), context(req), entry(reply));
    }

    fn forget(&self, _req: &Request, node: INodeNo, nlookup: u64) {
        self.0.fs.forget(ino(node), nlookup);
    }

    fn getattr(&self, req: &Request, node: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        self.0.getattr(ino(node), context(req), attributes(reply));
    }

    fn setattr(
        &self,
        req: &Request,
        node: INodeNo,
        changes: fuser::SetAttr,
        handle: Option<FileHandle>,
        kill_suidgid: bool,
        reply: ReplyAttr,
    ) {
        let set = SetAttr {
            mode: changes.mode.map(permissions),
            uid: changes.uid,
            gid: changes.gid,
            size: changes.size.map(|size| SetSize { size }),
            atime: changes.atime.map(time_change),
            mtime: changes.mtime.map(time_change),
            kill_suidgid,
        };
        self.0.setattr(ino(node), (set, handle.is_some()), context(req), attributes(reply));
    }

    fn readlink(&self, req: &Request, node: INodeNo, reply: ReplyData) {
        caller::set(req.pid());
        data(reply, self.0.readlink(ino(node)));
    }

    fn mknod(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let bits = (permissions(mode), permissions(umask), rdev);
        self.0.create_node(
            (ino(parent), name.as_bytes()),
            Some(file_kind(kind)),
            bits,
            context(req),
            b"",
            entry(reply),
        );
    }

    fn mkdir(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let bits = (permissions(mode), permissions(umask), 0);
        self.0.create_node(
            (ino(parent), name.as_bytes()),
            Some(FileKind::Dir),
            bits,
            context(req),
            b"",
            entry(reply),
        );
    }

    fn unlink(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.0.unlink((ino(parent), name.as_bytes()), context(req), empty(reply));
    }

    fn rmdir(&self, req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.0.rmdir((ino(parent), name.as_bytes()), context(req), empty(reply));
    }

    fn symlink(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let (name, target) = ((ino(parent), name.as_bytes()), target.as_os_str().as_bytes());
        let bits = (0o777, 0, 0);
        self.0.create_node(name, Some(FileKind::Symlink), bits, context(req), target, entry(reply));
    }

    fn rename(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let (old, new) = ((ino(parent), name.as_bytes()), (ino(newparent), newname.as_bytes()));
        self.0.rename(old, new, flags.bits(), context(req), empty(reply));
    }

    fn link(&self, req: &Request, node: INodeNo, newparent: INodeNo, newname: &OsStr, reply: ReplyEntry) {
        self.0.link(ino(node), (ino(newparent), newname.as_bytes()), context(req), entry(reply));
    }

    fn open(&self, req: &Request, node: INodeNo, flags: OpenFlags, _kill_suidgid: bool, reply: ReplyOpen) {
        self.0.open(ino(node), flags.0, context(req), reply);
    }

    fn create(
        &self,
        req: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _kill_suidgid: bool,
        _owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let name = (ino(parent), name.as_bytes());
        self.0.create(name, (permissions(mode), permissions(umask)), flags.0, context(req), created(reply));
    }

    fn read(
        &self,
        req: &Request,
        node: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        // A missing lock owner means that this read fills the page cache. The kernel sends a lock owner only
        // for direct reads.
        self.0.read((ino(node), fh.0), (offset, size), lock_owner.is_none(), context(req), reply);
    }

    fn write(
        &self,
        req: &Request,
        node: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        write_flags: WriteFlags,
        flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let mapped = write_flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let kill = write_flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID);
        let write = WriteArgs { handle: fh.0, off: offset, data, flags: flags.0, mapped, kill_suidgid: kill };
        self.0.write(ino(node), write, context(req), written(reply));
    }

    fn flush(&self, req: &Request, node: INodeNo, fh: FileHandle, lock_owner: LockOwner, reply: ReplyEmpty) {
        empty(reply)(self.0.flush(ino(node), fh.0, lock_owner.0, context(req)));
    }

    fn getlk(
        &self,
        req: &Request,
        node: INodeNo,
        _fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        reply: ReplyLock,
    ) {
        caller::set(req.pid());
        conflicting_lock(reply, self.0.getlk(ino(node), lock(lock_owner, (start, end), kind, 0)));
    }

    fn setlk(
        &self,
        req: &Request,
        node: INodeNo,
        fh: FileHandle,
        lock_owner: LockOwner,
        start: u64,
        end: u64,
        kind: LockType,
        pid: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let wanted = lock(lock_owner, (start, end), kind, pid);
        self.0.setlk((ino(node), fh.0), wanted, sleep, context(req), empty(reply));
    }

    fn release(
        &self,
        req: &Request,
        _node: INodeNo,
        fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        caller::set(req.pid());
        empty(reply)(self.0.release(fh.0));
    }

    fn fsync(&self, req: &Request, node: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.0.fsync(ino(node), fh.0, context(req), empty(reply));
    }

    fn fsyncdir(&self, req: &Request, node: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.0.fsyncdir(ino(node), context(req), empty(reply));
    }

    fn readdir(&self, req: &Request, node: INodeNo, _fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        caller::set(req.pid());
        self.0.readdir(ino(node), offset, context(req), reply);
    }

    fn readdirplus(
        &self,
        req: &Request,
        node: INodeNo,
        _fh: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        caller::set(req.pid());
        self.0.readdir(ino(node), offset, context(req), reply);
    }

    fn statfs(&self, req: &Request, node: INodeNo, reply: ReplyStatfs) {
        caller::set(req.pid());
        space(reply, self.0.statfs(ino(node)));
    }

    fn setxattr(
        &self,
        req: &Request,
        node: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _position: u32,
        _kill_sgid: bool,
        reply: ReplyEmpty,
    ) {
        self.0.setxattr(ino(node), (name.as_bytes(), value), flags.bits(), context(req), empty(reply));
    }

    fn getxattr(&self, req: &Request, node: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        value(reply, self.0.getxattr(ino(node), name.as_bytes(), size, context(req)));
    }

    fn listxattr(&self, req: &Request, node: INodeNo, size: u32, reply: ReplyXattr) {
        caller::set(req.pid());
        value(reply, self.0.listxattr(ino(node), size));
    }

    fn removexattr(&self, req: &Request, node: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.0.removexattr(ino(node), name.as_bytes(), context(req), empty(reply));
    }

    fn fallocate(
        &self,
        req: &Request,
        node: INodeNo,
        _fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        self.0.fallocate(ino(node), (offset, length), mode.bits(), context(req), empty(reply));
    }

    fn lseek(
        &self,
        req: &Request,
        node: INodeNo,
        _fh: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        caller::set(req.pid());
        let whence = match whence {
            Whence::Data => libc::SEEK_DATA,
            Whence::Hole => libc::SEEK_HOLE,
        };
        self.0.lseek(ino(node), offset.cast_signed(), whence, position(reply));
    }

    fn copy_file_range(
        &self,
        req: &Request,
        ino_in: INodeNo,
        _fh_in: FileHandle,
        offset_in: u64,
        ino_out: INodeNo,
        _fh_out: FileHandle,
        offset_out: u64,
        len: u64,
        _flags: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        // Copy at most 1 GiB, because the byte count in an older kernel's reply has only 32 bits. The limit
        // is a multiple of the block size, so the program's next call stays aligned.
        let len = len.min(1 << 30);
        let (source, target) = ((ino(ino_in), offset_in), (ino(ino_out), offset_out));
        self.0.copy(source, target, len, context(req), copied(reply));
    }
}
