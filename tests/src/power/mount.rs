//! Translates FUSE requests into calls on [`SimulatedDisk`], which implements the filesystem semantics.

use std::collections::BTreeSet;
use std::ffi::{CString, OsStr};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use fuser::{
    Config, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, InitFlags, KernelConfig, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request,
    SecurityContext, SessionACL, SetAttr, WriteFlags,
};
use rustix::mount::{MountFlags, UnmountFlags};

use super::content::{BLOCK, ContentChange};
use super::cut::PowerCut;
use super::disk::{Meta, Name, ROOT, SimulatedDisk};
use super::stall::{StallGuard, StallQueue, StallScope};
use crate::{Rng, is_mounted};

/// How long the kernel may cache entries and attributes. A long time is safe because only this mount changes
/// the disk.
const TTL: Duration = Duration::from_secs(3600);
const THREADS: usize = 4;
/// A simulated disk hang ends automatically after this time. No test needs a hang to last that long.
const STALL_MAX: Duration = Duration::from_mins(10);
const WRITE_BYTES_MAX: u32 = 1 << 20;

/// A mounted simulated disk whose power can be cut. Unmounted on drop.
#[derive(Debug)]
pub struct PowerFs {
    dir: PathBuf,
    shared: Arc<SharedDisk>,
}

#[derive(Debug)]
struct SharedDisk {
    /// The simulated disk, or `None` while its power is cut.
    disk: Mutex<Option<SimulatedDisk>>,
    stalls: Arc<StallQueue>,
    /// The state before each fsync, while `states_before_syncs` records them.
    recorded: Mutex<Option<Vec<SimulatedDisk>>>,
}

impl PowerFs {
    /// Mounts `disk` at `dir`.
    ///
    /// # Panics
    ///
    /// If the mount fails.
    #[must_use]
    pub fn mount(dir: &Path, disk: SimulatedDisk) -> Self {
        Self { dir: dir.to_path_buf(), shared: serve(dir, disk) }
    }

    /// Cuts the power, so that every later operation fails with `EIO`. Returns the disk's state at that
    /// moment.
    #[must_use]
    pub fn cut_power(&self) -> SimulatedDisk {
        self.shared.lock().take().expect("has power")
    }

    /// Restores power and mounts the disk again. `off` is the state that `cut_power` returned, and `cut`
    /// decides which unsynced changes survive. All processes that used the old mount must have exited.
    pub fn restart(&mut self, off: &SimulatedDisk, cut: PowerCut, rng: &mut Rng) {
        self.unmount();
        self.shared = serve(&self.dir, off.after_power_cut(cut, rng));
    }

    /// Returns the disk's state before each fsync that happens during `act`. Each can be given to `restart`.
    pub fn states_before_syncs(&self, act: impl FnOnce()) -> Vec<SimulatedDisk> {
        *self.shared.recorded.lock().expect("no panic") = Some(Vec::new());
        act();
        self.shared.recorded.lock().expect("no panic").take().unwrap_or_default()
    }

    /// Makes fsync report success without syncing. The setting persists across power cuts.
    pub fn ignore_fsync(&self) {
        if let Some(disk) = self.shared.lock().as_mut() {
            disk.ignores_fsync = true;
        }
    }

    /// Changes the disk's capacity, to simulate other programs consuming or freeing space.
    pub fn set_capacity(&self, bytes: u64) {
        if let Some(disk) = self.shared.lock().as_mut() {
            disk.capacity = bytes;
        }
    }

    /// Injects an I/O error. The argument is a directory, relative to the mount, and an error code. Creates,
    /// writes and fsyncs then fail with that code, for the directory and for everything that is currently
    /// under it. Pass `None` to clear the fault.
    ///
    /// # Panics
    ///
    /// If the directory does not exist.
    pub fn inject_error(&self, what: Option<(&str, rustix::io::Errno)>) {
        let refused = what.map(|(dir, errno)| (self.tree(dir), errno));
        if let Some(disk) = self.shared.lock().as_mut() {
            disk.injected_error = refused;
        }
    }

    /// Stalls all disk I/O under `dir`, a path relative to the mount.
    ///
    /// # Panics
    ///
    /// If the directory does not exist.
    pub fn stall_dir(&self, dir: &str) -> StallGuard {
        self.stall(StallScope::AllIo(self.tree(dir)))
    }

    /// Stalls only fsync under `dir`, a path relative to the mount.
    ///
    /// # Panics
    ///
    /// If the directory does not exist.
    pub fn stall_syncs(&self, dir: &str) -> StallGuard {
        self.stall(StallScope::FsyncOnly(self.tree(dir)))
    }

    fn tree(&self, dir: &str) -> BTreeSet<u64> {
        let tree = self.shared.with(|disk| {
            let mut ino = ROOT;
            for name in dir.split('/') {
                ino = disk.lookup(&(ino, name.as_bytes().to_vec()))?;
            }
            Ok(disk.tree(ino))
        });
        tree.expect("the directory")
    }

    fn stall(&self, what: StallScope) -> StallGuard {
        self.shared.stalls.stall(what);
        let hanging = Arc::downgrade(&self.shared.stalls);
        // Release the stall eventually, so that a hung test does not leave unkillable processes behind.
        std::thread::spawn(move || {
            std::thread::sleep(STALL_MAX);
            hanging.upgrade().inspect(|hanging| hanging.release());
        });
        StallGuard(Arc::clone(&self.shared.stalls))
    }

    /// Returns the bytes allocated to files that are still linked or open, or 0 while the power is off.
    #[must_use]
    pub fn bytes_used(&self) -> u64 {
        self.shared.lock().as_ref().map_or(0, SimulatedDisk::bytes_used)
    }
}

impl Drop for PowerFs {
    fn drop(&mut self) {
        // Dropping the `Daemon` may already have unmounted this directory.
        if is_mounted(&self.dir) {
            self.unmount();
        }
    }
}

impl PowerFs {
    fn unmount(&self) {
        if let Err(e) = rustix::mount::unmount(&self.dir, UnmountFlags::DETACH) {
            eprintln!("power: unmount {}: {e}", self.dir.display());
        }
    }
}

/// Mounts `disk` and serves FUSE requests in the background until it is unmounted.
fn serve(dir: &Path, disk: SimulatedDisk) -> Arc<SharedDisk> {
    let shared = Arc::new(SharedDisk {
        disk: Mutex::new(Some(disk)),
        stalls: Arc::default(),
        recorded: Mutex::default(),
    });
    let device = attach(dir).expect("mount: needs root and /dev/fuse");
    let mut config = Config::default();
    config.n_threads = Some(THREADS);
    config.clone_fd = true;
    let session =
        fuser::Session::from_fd(PowerFsSession(Arc::clone(&shared)), device, SessionACL::All, config)
            .expect("handshake with the kernel");
    std::thread::spawn(move || {
        if let Err(e) = session.run() {
            eprintln!("power: the session ended: {e}");
        }
    });
    shared
}

fn attach(dir: &Path) -> io::Result<OwnedFd> {
    let device = std::fs::File::options().read(true).write(true).open("/dev/fuse")?;
    let data = format!("fd={},rootmode=40000,user_id=0,group_id=0", device.as_raw_fd());
    rustix::mount::mount(
        "kos-power",
        dir,
        "fuse.kos-power",
        MountFlags::empty(),
        Some(&*CString::new(data)?),
    )?;
    Ok(device.into())
}

impl SharedDisk {
    fn lock(&self) -> MutexGuard<'_, Option<SimulatedDisk>> {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(
        &self,
        run: impl FnOnce(&mut SimulatedDisk) -> Result<T, rustix::io::Errno>,
    ) -> Result<T, Errno> {
        let mut disk = self.lock();
        let disk = disk.as_mut().ok_or(Errno::EIO)?;
        run(disk).map_err(|e| Errno::from_i32(e.raw_os_error()))
    }

    fn attr(disk: &SimulatedDisk, ino: u64) -> Result<FileAttr, rustix::io::Errno> {
        let inode = disk.inode(ino)?;
        let Meta { is_dir, mode, uid, gid, mtime } = inode.meta;
        Ok(FileAttr {
            ino: INodeNo(ino),
            size: inode.current.size(),
            blocks: inode.current.bytes() / 512,
            atime: mtime,
            mtime,
            ctime: mtime,
            crtime: mtime,
            kind: if is_dir { FileType::Directory } else { FileType::RegularFile },
            perm: (mode & 0o7777) as u16,
            nlink: inode.links,
            uid,
            gid,
            rdev: 0,
            blksize: BLOCK as u32,
            flags: 0,
        })
    }
}

struct PowerFsSession(Arc<SharedDisk>);

fn name(dir: INodeNo, name: &OsStr) -> Name {
    (dir.0, name.as_bytes().to_vec())
}

fn entry(reply: ReplyEntry, result: Result<FileAttr, Errno>) {
    match result {
        Ok(attr) => reply.entry(&TTL, &attr, Generation(0)),
        Err(e) => reply.error(e),
    }
}

fn empty(reply: ReplyEmpty, result: Result<(), Errno>) {
    match result {
        Ok(()) => reply.ok(),
        Err(e) => reply.error(e),
    }
}

impl PowerFsSession {
    /// Runs a request that needs disk I/O. If the test has stalled I/O on this inode, the request is queued
    /// instead.
    ///
    /// Lookups and `getattr` do not use this function and never stall, because real filesystems serve them
    /// from memory.
    fn run_or_queue(&self, ino: INodeNo, request: impl FnOnce(&Self) + Send + 'static) {
        let own = Self(Arc::clone(&self.0));
        self.0.stalls.run_or_queue(ino.0, false, move || request(&own));
    }

    fn sync(
        &self,
        ino: INodeNo,
        reply: ReplyEmpty,
        sync: impl FnOnce(&mut SimulatedDisk) -> Result<(), rustix::io::Errno> + Send + 'static,
    ) {
        if let Some(states) = self.0.recorded.lock().expect("no panic").as_mut() {
            states.extend(self.0.lock().clone());
        }
        let own = Self(Arc::clone(&self.0));
        self.0.stalls.run_or_queue(ino.0, true, move || empty(reply, own.0.with(sync)));
    }

    fn create(&self, (uid, gid): (u32, u32), path: Name, is_dir: bool, mode: u32) -> Result<FileAttr, Errno> {
        let mtime = SystemTime::now();
        let meta = Meta { is_dir, mode: mode & 0o7777, uid, gid, mtime };
        self.0.with(|disk| {
            let ino = disk.create(path, meta)?;
            if !is_dir {
                disk.open(ino, false)?;
            }
            SharedDisk::attr(disk, ino)
        })
    }
}

impl Filesystem for PowerFsSession {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // The simulation models a direct write as one request at a time.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        // Ignore errors, because these settings only affect speed.
        let _ = config.add_capabilities(InitFlags::FUSE_MAX_PAGES);
        let _ = config.set_max_write(WRITE_BYTES_MAX);
        Ok(())
    }

    fn lookup(&self, _req: &Request, parent: INodeNo, file: &OsStr, reply: ReplyEntry) {
        entry(
            reply,
            self.0.with(|disk| disk.lookup(&name(parent, file)).and_then(|ino| SharedDisk::attr(disk, ino))),
        );
    }

    fn getattr(&self, _req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        match self.0.with(|disk| SharedDisk::attr(disk, ino.0)) {
            Ok(attr) => reply.attr(&TTL, &attr),
            Err(e) => reply.error(e),
        }
    }

    fn setattr(
        &self,
        _req: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _fh: Option<FileHandle>,
        _kill_suidgid: bool,
        reply: ReplyAttr,
    ) {
        let SetAttr { mode, uid, gid, size, .. } = changes;
        self.run_or_queue(ino, move |own| {
            let changed = own.0.with(|disk| {
                if let Some(size) = size {
                    disk.change(ino.0, ContentChange::Size(size))?;
                }
                disk.set_meta(ino.0, |meta| {
                    meta.mode = mode.map_or(meta.mode, |mode| mode.bits().into());
                    meta.uid = uid.unwrap_or(meta.uid);
                    meta.gid = gid.unwrap_or(meta.gid);
                })?;
                SharedDisk::attr(disk, ino.0)
            });
            match changed {
                Ok(attr) => reply.attr(&TTL, &attr),
                Err(e) => reply.error(e),
            }
        });
    }

    fn mkdir(
        &self,
        _req: &Request,
        parent: INodeNo,
        file: &OsStr,
        mode: Mode,
        _umask: Mode,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let (path, owner, mode) = (name(parent, file), (owner.uid, owner.gid), mode.bits().into());
        self.run_or_queue(parent, move |own| entry(reply, own.create(owner, path, true, mode)));
    }

    /// This disk has no hard links. With this error code, RocksDB copies the files of a checkpoint instead.
    fn link(&self, _req: &Request, _ino: INodeNo, _parent: INodeNo, _file: &OsStr, reply: ReplyEntry) {
        reply.error(Errno::EXDEV);
    }

    fn unlink(&self, _req: &Request, parent: INodeNo, file: &OsStr, reply: ReplyEmpty) {
        let path = name(parent, file);
        self.run_or_queue(parent, move |own| empty(reply, own.0.with(|disk| disk.remove(path, false))));
    }

    fn rmdir(&self, _req: &Request, parent: INodeNo, file: &OsStr, reply: ReplyEmpty) {
        let path = name(parent, file);
        self.run_or_queue(parent, move |own| empty(reply, own.0.with(|disk| disk.remove(path, true))));
    }

    fn rename(
        &self,
        _req: &Request,
        parent: INodeNo,
        file: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        flags: RenameFlags,
        _owner: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let replace = match flags {
            flags if flags.is_empty() => true,
            RenameFlags::RENAME_NOREPLACE => false,
            _ => return reply.error(Errno::EINVAL),
        };
        let (from, to) = (name(parent, file), name(newparent, newname));
        let dir = if self.0.stalls.is_stalled(parent.0) { parent } else { newparent };
        self.run_or_queue(dir, move |own| empty(reply, own.0.with(|disk| disk.rename(from, to, replace))));
    }

    fn open(&self, _req: &Request, ino: INodeNo, flags: OpenFlags, _kill_suidgid: bool, reply: ReplyOpen) {
        let truncate = flags.0 & libc::O_TRUNC != 0;
        self.run_or_queue(ino, move |own| match own.0.with(|disk| disk.open(ino.0, truncate)) {
            Ok(()) => reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE),
            Err(e) => reply.error(e),
        });
    }

    fn create(
        &self,
        _req: &Request,
        parent: INodeNo,
        file: &OsStr,
        mode: Mode,
        _umask: Mode,
        _flags: OpenFlags,
        _kill_suidgid: bool,
        owner: Owner,
        _labels: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let (path, owner, mode) = (name(parent, file), (owner.uid, owner.gid), mode.bits().into());
        self.run_or_queue(parent, move |own| match own.create(owner, path, false, mode) {
            Ok(attr) => {
                reply.created(&TTL, &attr, Generation(0), FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
            }
            Err(e) => reply.error(e),
        });
    }

    fn release(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        let released = self.0.with(|disk| {
            disk.release(ino.0);
            Ok(())
        });
        empty(reply, released);
    }

    fn read(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.run_or_queue(ino, move |own| match own.0.with(|disk| disk.read(ino.0, offset, size as usize)) {
            Ok(data) => reply.data(&data),
            Err(e) => reply.error(e),
        });
    }

    fn write(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        data: &[u8],
        _write_flags: WriteFlags,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let write = move |own: &Self, data: &[u8]| {
            let written = own.0.with(|disk| {
                disk.write(ino.0, offset, data)?;
                disk.set_meta(ino.0, |meta| meta.mtime = SystemTime::now())
            });
            match written {
                // The cast cannot truncate, because a request holds at most `WRITE_BYTES_MAX` bytes.
                Ok(()) => reply.written(data.len() as u32),
                Err(e) => reply.error(e),
            }
        };
        if self.0.stalls.is_stalled(ino.0) {
            let data = data.to_vec();
            self.run_or_queue(ino, move |own| write(own, &data));
        } else {
            write(self, data);
        }
    }

    fn fsync(&self, _req: &Request, ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.sync(ino, reply, move |disk| disk.fsync(ino.0));
    }

    fn fsyncdir(&self, _req: &Request, ino: INodeNo, _fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.sync(ino, reply, move |disk| {
            disk.fsync_dir(ino.0);
            Ok(())
        });
    }

    fn readdir(&self, _req: &Request, dir: INodeNo, _fh: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let listed = self.0.with(|disk| {
            for (ino, file) in disk.list(dir.0, offset) {
                let is_dir = disk.inode(ino)?.meta.is_dir;
                let kind = if is_dir { FileType::Directory } else { FileType::RegularFile };
                if reply.add(INodeNo(ino), ino, kind, OsStr::from_bytes(file)) {
                    break;
                }
            }
            Ok(())
        });
        match listed {
            Ok(()) => reply.ok(),
            Err(e) => reply.error(e),
        }
    }

    fn statfs(&self, _req: &Request, _ino: INodeNo, reply: ReplyStatfs) {
        match self.0.with(|disk| Ok((disk.capacity, disk.bytes_used()))) {
            Ok((total, used)) => {
                let (total, free) = (total / BLOCK, total.saturating_sub(used) / BLOCK);
                reply.statfs(total, free, free, free, free, BLOCK as u32, 255, BLOCK as u32);
            }
            Err(e) => reply.error(e),
        }
    }

    fn fallocate(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        const PUNCH: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        let end = offset.saturating_add(length);
        self.run_or_queue(ino, move |own| {
            let done = own.0.with(|disk| match mode.bits() {
                PUNCH => disk.change(ino.0, ContentChange::Punch(offset..end)),
                // Preallocation reserves no space, so a full disk is only reported by the later write.
                libc::FALLOC_FL_KEEP_SIZE => Ok(()),
                0 if disk.inode(ino.0)?.current.size() < end => disk.change(ino.0, ContentChange::Size(end)),
                0 => Ok(()),
                _ => Err(rustix::io::Errno::OPNOTSUPP),
            });
            empty(reply, done);
        });
    }
}
