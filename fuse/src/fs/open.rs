//! open(2) and the last close(2).

use std::sync::atomic::Ordering;

use kos_types::{APPEND_ONLY, Attr, Consistency, Error, Fabric, Ino, Kind, Result};

use super::Fs;
use super::handles::{Handle, Opened};
use super::place::{Place, fixed};
use crate::file::{Access, Way};
use crate::kernel_cache::{Caching, Register};

impl<F: Fabric> Fs<F> {
    pub(crate) fn open(
        &self,
        ino: Ino,
        (flags, consistency): (i32, Consistency),
        register: Register<'_>,
    ) -> Result<(u64, Caching)> {
        let writes = flags & libc::O_ACCMODE != libc::O_RDONLY;
        let contents = match Place::of(ino) {
            Place::Snapshot if writes => {
                return Err(Error::new(Kind::ReadOnly, "open: snapshots are read-only"));
            }
            Place::Stored | Place::Snapshot => {
                self.job_opening(ino)?;
                self.kernel_inodes.used(ino);
                let opened = self.open_stored((ino, None), (flags, consistency), register);
                return opened.map(|(opened, _)| opened);
            }
            Place::Control | Place::Snapshots => {
                let file = self.control.file(ino)?;
                if writes && file.write.is_none() {
                    return Err(fixed());
                }
                if file.live { None } else { Some(self.control.read(ino)?.into()) }
            }
            Place::Job(id, file) => Some(self.job_file_open(id, file, flags)?),
        };
        Ok((self.handles.add(Handle::Control(contents)), Caching::Direct))
    }

    /// Opens a stored file, which may have been deleted since its lookup. Returns the handle, its caching
    /// mode and the committed attributes. `opened` holds the attributes if the node already opened the file
    /// while creating it.
    pub(crate) fn open_stored(
        &self,
        (ino, opened): (Ino, Option<Attr>),
        (flags, consistency): (i32, Consistency),
        register: Register<'_>,
    ) -> Result<((u64, Caching), Attr)> {
        self.files.find(ino).map_or(Ok(()), |file| file.tell_untold())?;
        // O_DIRECT and O_APPEND descriptors use the page cache too, because the kernel keeps it coherent with
        // them but not with FUSE direct I/O. While other mounts exist, the kernel's file size may be stale,
        // so only sealed files and files with relaxed consistency use the cache.
        let shared = self.fabric.shared();
        let appends = flags & libc::O_APPEND != 0;
        let access = match flags & libc::O_ACCMODE {
            libc::O_RDONLY => Access::Read,
            _ if appends && shared => Access::Stream,
            libc::O_WRONLY if !appends && self.streams.load(Ordering::Relaxed) => Access::Stream,
            _ => Access::Write,
        };
        let attr = opened.map_or_else(|| self.open_in_fabric(ino, access != Access::Read), Ok)?;
        if access != Access::Read && !appends && attr.mode & APPEND_ONLY != 0 {
            self.fabric.close(ino, kos_types::Access::Write);
            return Err(Error::new(Kind::NotPermitted, "open: the file is append-only"));
        }
        let seal = if shared && attr.sealed { self.fabric.seal(ino) } else { None };
        let cacheable = !shared || consistency != Consistency::Strong || seal.is_some();
        let lend = || self.lend(&attr, register);
        let sealed = seal.map(|seal| (seal, attr.clone()));
        let (file, way, backing) = self.files.open((ino, sealed), (access, cacheable, consistency), lend);
        let writes = access != Access::Read;
        self.leases.opened(ino, flags);
        let copy = backing.as_ref().map_or(0, |backing| backing.id);
        let opened = Opened { ino, way, writes, errors_seen: file.errors(), flags, copy };
        let handle = self.handles.add(Handle::File(opened));
        self.job_opened(ino, handle, flags);
        let ordinary = match way {
            Way::Cached if seal.is_some() => Caching::Keep,
            Way::Cached => self.cached(consistency),
            _ => Caching::Direct,
        };
        Ok(((handle, backing.map_or(ordinary, Caching::InPlace)), attr))
    }

    pub(crate) fn release(&self, handle: u64) {
        self.outputs.remove(handle);
        if let Some(Handle::File(Opened { ino, way, writes, flags, .. })) = self.handles.remove(handle) {
            self.leases.released(ino, flags);
            self.job_released(ino, handle);
            if writes {
                self.writer_closed(ino, way);
            } else {
                self.reader_closed(ino, way);
            }
        }
    }

    /// Whether any handle refers to `ino`.
    pub(crate) fn is_open(&self, ino: Ino) -> bool {
        self.handles.any_of(ino)
    }
}
