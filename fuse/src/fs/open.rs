//! Opens files, and releases their handles after the last close(2).

use std::sync::atomic::Ordering;

use kos_types::{APPEND_ONLY, Attr, Consistency, Error, Fabric, Ino, Kind, Result};

use super::domain::{InodeDomain, virtual_inode_error};
use super::handles::{Handle, StoredHandle};
use super::{Caller, Fs};
use crate::file::{Caching, IoMode, OpenAccess};
use crate::kernel_cache::{CacheMode, RegisterBacking};

/// The flag that the kernel adds to the open flags when it opens a file for execve(2).
const FMODE_EXEC: i32 = 0x20;

impl<F: Fabric> Fs<F> {
    pub(crate) fn open(
        &self,
        ino: Ino,
        (flags, consistency): (i32, Consistency),
        register: RegisterBacking<'_>,
    ) -> Result<(u64, CacheMode)> {
        let writes = flags & libc::O_ACCMODE != libc::O_RDONLY;
        let contents = match InodeDomain::of(ino) {
            InodeDomain::Snapshot if writes => {
                return Err(Error::new(Kind::ReadOnly, "open: snapshots are read-only"));
            }
            InodeDomain::Stored | InodeDomain::Snapshot => {
                self.job_before_open(ino)?;
                self.kernel_inodes.mark_in_use(ino);
                self.snapshot_of(ino)?;
                let (opened, attr) = self.open_stored((ino, None), (flags, consistency), register)?;
                // The mount does not see reads from the page cache, so the open counts as the access.
                let is_access = self.updates_access_times
                    && flags & libc::O_ACCMODE != libc::O_WRONLY
                    && flags & libc::O_NOATIME == 0
                    && InodeDomain::of(ino) == InodeDomain::Stored;
                if attr.is_evictable() || is_access && attr.needs_access_time(crate::file::now()) {
                    self.fabric.record_cache_opens(&[(ino, 1)]);
                }
                return Ok(opened);
            }
            InodeDomain::Control | InodeDomain::SnapshotDir => {
                let file = self.control.file(ino)?;
                if writes && file.write.is_none() {
                    return Err(virtual_inode_error());
                }
                if file.live { None } else { Some(self.control.read(ino)?.into()) }
            }
            InodeDomain::Job(id, file) => Some(self.job_file_open(id, file, flags)?),
        };
        Ok((self.handles.add(Handle::Control(contents)), CacheMode::Direct))
    }

    /// Opens the caller's own version of a control file. Returns `None` if the file is the same for everybody.
    pub(crate) fn open_personal(&self, ino: Ino, caller: Caller) -> Option<(u64, CacheMode)> {
        let is_filtered = InodeDomain::of(ino) == InodeDomain::Control && !super::is_privileged(caller.uid());
        let contents = is_filtered.then(|| self.control.read_as(ino, || caller.viewer()))??;
        Some((self.handles.add(Handle::Control(Some(contents.into()))), CacheMode::Direct))
    }

    /// Checks the rules that the kernel does not know for opening a file for writing.
    pub(crate) fn check_writer(&self, ino: Ino, caller: Caller) -> Result<()> {
        self.job_before_open(ino)?;
        self.check_ctl_open(ino, caller)?;
        self.check_standby(&[ino], caller)?;
        self.check_job_writer(ino, caller)
    }

    /// Opens a file that the node stores. The file may have been deleted since its lookup. Returns the
    /// handle, its caching mode and the file's committed attributes.
    ///
    /// If the node already opened the file while creating it, pass the attributes from that call as `opened`.
    pub(crate) fn open_stored(
        &self,
        (ino, opened): (Ino, Option<Attr>),
        (flags, consistency): (i32, Consistency),
        register: RegisterBacking<'_>,
    ) -> Result<((u64, CacheMode), Attr)> {
        self.files.find(ino).map_or(Ok(()), |file| file.take_unreported_error())?;
        // Decide whether the descriptor bypasses the page cache (FUSE direct I/O).
        //
        // While this is the only mount, O_DIRECT alone does not turn on FUSE direct I/O. The kernel handles that flag
        // itself, and keeps the page cache coherent. While other mounts exist, `Caching::choose` decides.
        //
        // The kernel can split a cached append, and a mount that is added later could append between the parts. Before
        // Linux 6.6, a sole mount keeps `O_RDWR` descriptors cached nevertheless, so that programs can map them.
        let shared = self.fabric.shared();
        let appends = flags & libc::O_APPEND != 0;
        let access = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => OpenAccess::Read,
            _ if appends && (shared || self.maps_direct.load(Ordering::Relaxed)) => OpenAccess::Stream,
            libc::O_WRONLY if appends || self.direct_writes.load(Ordering::Relaxed) => OpenAccess::Stream,
            _ => OpenAccess::Write,
        };
        let is_new = opened.is_some();
        let attr = opened.map_or_else(|| self.open_in_fabric(ino, access != OpenAccess::Read), Ok)?;
        if access != OpenAccess::Read && !appends && attr.mode & APPEND_ONLY != 0 {
            self.fabric.close(ino, kos_types::Access::Write);
            return Err(Error::new(Kind::NotPermitted, "open: the file is append-only"));
        }
        self.register_program(ino, flags).inspect_err(|_| self.fabric.close(ino, kos_types::Access::Read))?;
        let seal = if shared && attr.sealed { self.fabric.seal(ino) } else { None };
        let is_leased = shared && consistency == Consistency::Strong && seal.is_none();
        let is_quiet = is_leased && access == OpenAccess::Read && self.is_quiet(&attr);
        let caching = Caching::choose(flags, (is_leased, is_quiet), self.maps_direct.load(Ordering::Relaxed));
        let lend = || self.borrow_backing(&attr, register);
        let sealed = seal.map(|seal| (seal, attr.clone()));
        let (file, io_mode, backing) = self.files.open((ino, sealed), (access, caching, consistency), lend);
        self.note_upstream_open(&file, &attr);
        if is_new {
            file.state().is_new = true;
        }
        let writes = access != OpenAccess::Read;
        self.leases.opened(ino, flags, io_mode == IoMode::Cached);
        let backing_id = backing.as_ref().map_or(0, |backing| backing.id);
        let opened = StoredHandle { ino, io_mode, writes, errors_seen: file.errors(), flags, backing_id };
        let handle = self.handles.add(Handle::File(opened));
        self.job_opened(ino, handle, flags);
        let ordinary = || match (io_mode, self.keeps_pages((handle, opened), &attr, seal)) {
            (IoMode::Cached, true) => CacheMode::Keep,
            (IoMode::Cached, false) => CacheMode::Invalidate,
            (_, true) => CacheMode::DirectKeep,
            (_, false) => CacheMode::Direct,
        };
        Ok(((handle, backing.map_or_else(ordinary, CacheMode::Passthrough)), attr))
    }

    /// If a file is being opened for execve(2), asks the leader to keep other mounts from writing to it.
    pub(super) fn register_program(&self, ino: Ino, flags: i32) -> Result<()> {
        match (flags & FMODE_EXEC != 0).then(|| self.fabric.open(ino, kos_types::Access::Execute)) {
            // Ignore `Invalid`, which the leader returns if this mount is a
            // read-only guest. The program still runs, but other mounts can then write to its executable.
            Some(Err(e)) if e.kind() != Kind::Invalid => Err(e),
            _ => Ok(()),
        }
    }

    pub(crate) fn release(&self, handle: u64) {
        self.outputs.remove(handle);
        if let Some(Handle::File(StoredHandle { ino, io_mode, writes, flags, .. })) =
            self.handles.remove(handle)
        {
            self.leases.released(ino, flags, io_mode == IoMode::Cached);
            self.job_released(ino, handle);
            if flags & FMODE_EXEC != 0 {
                self.fabric.close(ino, kos_types::Access::Execute);
            }
            if writes {
                self.writer_closed(ino, io_mode);
            } else {
                self.reader_closed(ino, io_mode);
            }
        }
    }

    /// Whether any handle refers to `ino`.
    pub(crate) fn is_open(&self, ino: Ino) -> bool {
        self.handles.is_open(ino)
    }
}
