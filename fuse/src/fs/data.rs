//! Operations on file contents: read, write, fallocate, lseek and copy_file_range.

use std::sync::Arc;

use kos_types::lease::Span;
use kos_types::{Error, Fabric, Ino, Kind, Op, Result, SetAttr, Source, limits};

use super::domain::{InodeDomain, virtual_inode_error};
use super::handles::{Handle, StoredHandle};
use super::{Allocate, Fs, SUID_SGID, is_privileged};
use crate::arena::exactly_once;
use crate::control::WriteControl;
use crate::file::{IoMode, ReadData};
use crate::leases::KernelNotification;

const CAPABILITY: &[u8] = b"security.capability";

impl<F: Fabric> Fs<F> {
    /// Reads `out.len()` bytes from offset `off`. The result is short only at the end of the file.
    pub(crate) fn read(&self, ino: Ino, handle: u64, off: u64, out: &mut [u8]) -> Result<ReadData> {
        self.locks.check(handle)?;
        if InodeDomain::of(ino).is_stored() {
            let read = if self.uses_read_cache(handle)
                || self.is_open_upstream(ino) && self.files.expects_download()
            {
                self.files.read_cached(ino, off, out)
            } else {
                self.files.read(ino, off, out).map(ReadData::Filled)
            };
            return self.if_same_snapshot(ino, read);
        }
        let Some(Handle::Control(snapshot)) = self.handles.get(handle) else {
            return Err(Error::new(Kind::Stale, "read: control file"));
        };
        let contents = snapshot.map_or_else(|| self.contents(ino), Ok)?;
        let from = usize::try_from(off).unwrap_or(usize::MAX).min(contents.len());
        let len = out.len().min(contents.len() - from);
        out[..len].copy_from_slice(&contents[from..from + len]);
        Ok(ReadData::Filled(len))
    }

    /// Whether reads through this handle use the mount's own read cache. They do if other mounts exist and
    /// the handle bypasses the kernel's page cache, unless the program asked for that with `O_DIRECT`.
    fn uses_read_cache(&self, handle: u64) -> bool {
        let is_direct =
            |opened: StoredHandle| opened.io_mode != IoMode::Cached && opened.flags & libc::O_DIRECT == 0;
        self.fabric.shared() && self.handles.file(handle).is_some_and(is_direct)
    }

    /// Starts read-ahead if a read, given as offset and length, continues a sequential scan.
    pub(crate) fn read_ahead(&self, ino: Ino, handle: u64, read: (u64, u64))
    where
        F: 'static,
    {
        if self.is_client_mount && self.uses_read_cache(handle) {
            self.files.read_ahead(ino, read);
        }
    }

    /// Generates the current contents of a control file or a job's virtual file.
    fn contents(&self, ino: Ino) -> Result<Arc<[u8]>> {
        match InodeDomain::of(ino) {
            InodeDomain::Job(id, file) => self.job_file_open(id, file, libc::O_RDONLY),
            // After a restart of the mount, it is unknown who has opened the file.
            _ => (self.control.read_as(ino, || kos_types::Viewer::ANYBODY))
                .map_or_else(|| self.control.read(ino), Ok)
                .map(Arc::from),
        }
    }

    /// Writes at `off`, or appends if `off` is `None`. Returns the offset at which the data was written.
    ///
    /// For an append, the mount finds the end of the file itself, under the file's state lock, because the
    /// kernel's cached size may be stale.
    ///
    /// If `kill_suidgid` is true, the setuid and setgid bits are cleared. The kernel requests that for
    /// unprivileged writers.
    pub(crate) fn write(&self, ino: Ino, off: Option<u64>, data: &[u8], kill_suidgid: bool) -> Result<u64> {
        match InodeDomain::of(ino) {
            InodeDomain::Stored | InodeDomain::Snapshot => {
                if off.is_none() && self.is_client_mount {
                    exactly_once::verify_append(|at| self.can_repeat_append(ino, at, data))?;
                }
                self.change_bytes(ino, kill_suidgid, || self.files.write(ino, off, data))
            }
            InodeDomain::Control | InodeDomain::SnapshotDir => {
                let file = self.control.file(ino)?;
                let WriteControl::Commands(write) = file.write.as_ref().ok_or_else(virtual_inode_error)?
                else {
                    return Err(Error::new(
                        Kind::Stale,
                        "the mount restarted while this settings file was open",
                    ));
                };
                // Free unlinked inodes first, so that the command does not see files that were already
                // deleted.
                self.files.reap();
                write(data, &|| self.flush_all(None)).map(|()| off.unwrap_or(0))
            }
            InodeDomain::Job(id, file) => self.job_file_write(id, file, data).map(|()| off.unwrap_or(0)),
        }
    }

    /// Whether an append that was interrupted by a crash can be repeated at its original offset `off`.
    /// Returns false if another mount has since truncated the file or written different data there.
    fn can_repeat_append(&self, ino: Ino, off: u64, data: &[u8]) -> Result<bool> {
        let mut found = vec![0; data.len()];
        let len = self.files.read(ino, off, &mut found)?;
        Ok(off <= self.attr(ino)?.size && data.starts_with(&found[..len]))
    }

    /// Buffers dirty pages that the kernel writes back from a memory mapping.
    pub(crate) fn write_mapped(&self, ino: Ino, off: u64, data: &[u8], kill_suidgid: bool) -> Result<u64> {
        InodeDomain::of(ino).check_stored()?;
        // Cached pages could be written without a page fault, at which the quota is checked.
        let drop_pages =
            || self.leases.notify_then(ino, KernelNotification::Invalidate(Span::ALL), Box::new(|| ()));
        let write = || self.files.write_mapped(ino, off, data, drop_pages);
        let stored = self.check_write_back(ino).and_then(|()| self.change_bytes(ino, kill_suidgid, write));
        // The kernel drops the pages even if the write fails, so a failure means lost data.
        stored.inspect_err(|e| {
            self.files
                .record_loss(ino, &format!("cannot write back {} bytes of a memory mapping: {e}", data.len()))
        })
    }

    /// Runs the callback `change`, which modifies a file's contents. Adds two steps that every modification
    /// needs:
    /// - Beforehand, it removes the file's privileges, such as the setuid bit.
    /// - Afterwards, if the file is being submitted as a job, it records that the file must be validated
    ///   again.
    fn change_bytes<T>(&self, ino: Ino, kill_suidgid: bool, change: impl FnOnce() -> Result<T>) -> Result<T> {
        self.remove_privileges(ino, kill_suidgid)?;
        let changed = change()?;
        self.job_written(ino);
        Ok(changed)
    }

    /// Removes the privileges that a file must lose when it is written:
    /// - The setuid and setgid bits, if `kill_suidgid` is set.
    /// - The file capabilities, if a writer bypasses the page cache. For other writes, the kernel removes
    ///   them itself.
    fn remove_privileges(&self, ino: Ino, kill_suidgid: bool) -> Result<()> {
        if kill_suidgid && self.fabric.attr(ino)?.mode & SUID_SGID != 0 {
            self.files.set_attr(ino, SetAttr { kill_suidgid: true, ..SetAttr::default() })?;
        }
        if !self.files.has_direct_writer(ino) {
            return Ok(());
        }
        let is_none = |e: &Error| e.kind() == Kind::NoAttr;
        match self.fabric.xattr(ino, CAPABILITY) {
            Err(e) if is_none(&e) => return Ok(()),
            found => drop(found?),
        }
        match self.fabric.propose(Op::RemoveXattr { ino, name: CAPABILITY.to_vec() }) {
            Err(e) if is_none(&e) => Ok(()),
            removed => removed.map(drop),
        }
    }

    /// Implements fallocate(2). `uid` is the caller's user ID.
    pub(crate) fn allocate(&self, ino: Ino, off: u64, len: u64, mode: Allocate, uid: u32) -> Result<()> {
        let end = off
            .checked_add(len)
            .filter(|&end| end <= limits::FILE_BYTES_MAX)
            .ok_or_else(|| Error::new(Kind::TooLarge, "fallocate"))?;
        self.remove_privileges(ino, !is_privileged(uid))?;
        match mode {
            Allocate::Extend | Allocate::Reserve => {
                // Stripes are never overwritten in place, so space cannot be preallocated for a range. Only
                // check that the range would fit now.
                if len > self.fabric.bytes_free()? {
                    return Err(Error::new(Kind::NoSpace, "fallocate: not enough free space in the pool"));
                }
                self.files.reserve(ino, Some(off), len)?;
                self.fabric.release(ino, len);
                if mode == Allocate::Extend && self.attr(ino)?.size < end {
                    // Extend the file by punching a hole of length zero, together with a minimum file size.
                    // Setting an exact size would be unsafe: it could shrink a file that another mount has
                    // just extended.
                    self.files.punch(ino, end, 0, Some(end))?;
                }
                Ok(())
            }
            Allocate::Punch | Allocate::Zero(true) => self.files.punch(ino, off, len, None),
            Allocate::Zero(false) => self.files.punch(ino, off, len, Some(end)),
        }
    }

    /// Implements lseek(2) with `SEEK_DATA` or `SEEK_HOLE`. The `data` argument is true for `SEEK_DATA`.
    /// Returns the first matching offset at or after `off`, or `None` if there is none.
    pub(crate) fn seek(&self, ino: Ino, off: u64, data: bool) -> Result<Option<u64>> {
        // Virtual files report zero blocks, so cp(1) takes them for sparse files and searches for holes. Fail
        // that search, which makes cp read them normally.
        if !InodeDomain::of(ino).is_stored() {
            return Err(Error::new(Kind::Unsupported, "lseek: not supported on generated files"));
        }
        self.files.flush(ino)?;
        let size = self.attr(ino)?.size;
        let (mut at, deadline) = (off, self.files.deadline());
        while at < size {
            deadline.check("lseek: timed out waiting for the nodes")?;
            let map = self.fabric.extents(ino, at, size - at)?;
            if map.extents.is_empty() {
                break;
            }
            for extent in &map.extents {
                if (extent.source == Source::Hole) != data {
                    return Ok(Some(extent.off));
                }
                at = extent.off + extent.len;
            }
        }
        Ok((!data && off < size).then_some(size))
    }

    /// Implements copy_file_range(2), and returns the number of bytes copied. The number is less than `len`
    /// if the source ends first. `uid` is the caller's user ID.
    pub(crate) fn copy(&self, from: (Ino, u64), to: (Ino, u64), len: u64, uid: u32) -> Result<u64> {
        if !InodeDomain::of(from.0).is_stored() || !InodeDomain::of(to.0).is_stored() {
            return Err(Error::new(Kind::Unsupported, "copy_file_range: not supported on generated files"));
        }
        let size = self.if_same_snapshot(from.0, self.attr(from.0))?.size;
        let len = len.min(size.saturating_sub(from.1));
        if len > 0 {
            self.change_bytes(to.0, !is_privileged(uid), || self.files.clone_range(from, to, len))?;
        }
        self.if_same_snapshot(from.0, Ok(len))
    }
}
