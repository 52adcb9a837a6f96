//! Sealed files, whose contents are immutable so that the kernel can read a cached copy by passthrough. The
//! node enforces the seal. This module seals files on request or at their last close, and sets up passthrough
//! at open.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use kos_types::limits::SEALED_CACHE_FILE_BYTES_MIN;
use kos_types::xattr::{SEAL, SEALED};
use kos_types::{Access, Attr, Error, Fabric, FileKind, Ino, Kind, Op, Result, XattrMode};

use super::Fs;
use crate::arena::exactly_once;
use crate::file::{FileUsers, IoMode, RELEASE_WAIT_MAX};
use crate::kernel_cache::{Backing, RegisterBacking};
use crate::leases::KernelNotification;

const RELEASE_PAUSE: Duration = Duration::from_millis(2);

impl<F: Fabric> Fs<F> {
    /// Registers an open with the node. An open for writing first waits for any seal operation in progress.
    pub(crate) fn open_in_fabric(&self, ino: Ino, writes: bool) -> Result<Attr> {
        if writes {
            self.await_seal(ino)?;
        }
        self.fabric.open(ino, if writes { Access::Write } else { Access::Read })
    }

    /// Borrows the node's cached copy of a sealed file at its first open, and registers the copy for
    /// passthrough. Returns `None` if passthrough is not possible.
    pub(crate) fn borrow_backing(&self, attr: &Attr, register: RegisterBacking<'_>) -> Option<Backing> {
        if !attr.sealed
            || attr.size < SEALED_CACHE_FILE_BYTES_MIN
            || !self.passthrough.load(Ordering::Relaxed)
        {
            return None;
        }
        let copy = self.fabric.borrow_cached(attr.ino)?;
        let backing = register(&copy);
        if let Err(e) = &backing {
            self.fabric.return_cached(attr.ino);
            if self.passthrough.swap(false, Ordering::Relaxed) {
                kos_types::log!(
                    "kos-fuse: passthrough is unavailable, so sealed files are \
                     read through the page cache: {e}"
                );
            }
        }
        backing.ok()
    }

    /// Replies to an open by calling `answer`, after invalidating any pages that were cached before the
    /// file's seal last changed.
    pub(crate) fn after_dropping_stale_pages(
        self: &Arc<Self>,
        ino: Ino,
        answer: impl FnOnce() + Send + 'static,
    ) where
        F: 'static,
    {
        let seal = self.files.seal(ino);
        if !self.kernel_inodes.has_stale_pages(ino, seal) {
            return answer();
        }
        let fs = Arc::clone(self);
        let then = move || {
            fs.kernel_inodes.set_pages_seal(ino, seal);
            answer();
        };
        self.leases.notify_then(ino, KernelNotification::Invalidate, Box::new(then));
    }

    /// Whether a file's cached pages can survive a recall. This holds if they were read under a seal that is
    /// still in force, or if the file is closed, because the next open verifies the seal.
    pub(crate) fn pages_survive_recall(&self, ino: Ino) -> bool {
        self.kernel_inodes.is_sealed(ino) && (self.files.seal(ino).is_some() || !self.is_open(ino))
    }

    /// Returns a passthrough file's attributes from its last open, but only while the mount has no valid
    /// session. This lets stat succeed while the leader is unreachable.
    pub(crate) fn attr_while_disconnected(&self, ino: Ino) -> Option<Attr> {
        let is_disconnected = self.fabric.shared() && self.arena.valid_until() == 0;
        if is_disconnected { self.files.passthrough_attr(ino) } else { None }
    }

    pub(crate) fn reader_closed(&self, ino: Ino, io_mode: IoMode) {
        if let Some(backing) = self.files.close(ino, io_mode, false) {
            // Unregister the copy from the kernel first, because the node may evict it as soon as it is
            // returned.
            drop(backing);
            self.fabric.return_cached(ino);
        }
        self.fabric.close(ino, Access::Read);
    }

    pub(crate) fn writer_closed(&self, ino: Ino, io_mode: IoMode) {
        let file = self.files.get_or_insert(ino);
        let is_last = {
            let mut state = file.state();
            // Block opens for writing until it is known whether this close seals the file.
            state.users.sealing += 1;
            state.users.closing += 1;
            state.users.writers == state.users.closing
        };
        let seals = is_last && self.prepare_seal_on_close(ino);
        self.fabric.close(ino, Access::Write);
        if seals {
            self.seal_closed(ino);
        }
        file.end_sealing();
        drop(file);
        // There is no backing file to return, because a file that is open for writing is not sealed.
        drop(self.files.close(ino, io_mode, true));
    }

    /// Returns the effective value of `user.kos.seal`. For a directory, the value applies to the files in it.
    pub(crate) fn seal_xattr(&self, ino: Ino) -> Result<Vec<u8>> {
        self.await_seal(ino)?;
        let attr = self.fabric.attr(ino)?;
        let value: &[u8] = match attr.kind {
            FileKind::Dir if self.fabric.sharing(ino)?.seal_on_close => b"on-close",
            FileKind::File if attr.sealed => b"1",
            FileKind::Dir | FileKind::File => b"0",
            _ => {
                return Err(Error::new(
                    Kind::NoAttr,
                    "xattr: the attribute does not apply to this kind of file",
                ));
            }
        };
        Ok(value.to_vec())
    }

    pub(crate) fn set_seal(&self, ino: Ino, value: &[u8], mode: XattrMode) -> Result<()> {
        let file = self.files.get_or_insert(ino);
        // Block opens for writing until the seal is set. Buffered writes are flushed first, so that the seal
        // covers them.
        file.state().users.sealing += 1;
        let released = file.await_close(RELEASE_WAIT_MAX, |users| users.writers == 0);
        let sealed = if released || value != b"1" {
            self.files.flush(ino).and_then(|()| self.propose_seal(ino, value, mode))
        } else {
            Err(Error::new(Kind::InUse, "seal: the file is open for writing"))
        };
        file.end_sealing();
        drop(file);
        self.files.evict_if_idle(ino);
        sealed
    }

    fn propose_seal(&self, ino: Ino, value: &[u8], mode: XattrMode) -> Result<()> {
        let (name, value) = (SEAL.to_vec(), value.to_vec());
        let seals = value == SEALED;
        self.propose_retrying_in_use(&Op::SetXattr { ino, name, value, mode })?;
        if seals {
            self.prefetch_to_gpu(ino);
        }
        // This is harmless if the value did not seal the file, because the node caches only sealed files.
        if self.passthrough.load(Ordering::Relaxed) {
            self.fabric.prefetch_sealed(ino);
        }
        Ok(())
    }

    /// Requests that a sealed file be loaded into GPU memory, if its attributes ask for that. If the queue is
    /// full, the file is loaded on first use instead.
    pub(super) fn prefetch_to_gpu(&self, ino: Ino) {
        if let Some(wanted) = &self.gpu_prefetch
            && self.fabric.sharing(ino).is_ok_and(|sharing| sharing.on_gpu)
        {
            _ = wanted.try_send(ino);
        }
    }

    pub(crate) fn remove_seal(&self, ino: Ino) -> Result<()> {
        // A close(2) that has already returned must be handled under the old setting.
        self.await_release(ino);
        self.propose_retrying_in_use(&Op::RemoveXattr { ino, name: SEAL.to_vec() })
    }

    /// Proposes `op`, and retries briefly while the file is in use, because its RELEASE may be in flight.
    fn propose_retrying_in_use(&self, op: &Op) -> Result<()> {
        let start = Instant::now();
        loop {
            match self.fabric.propose_once(op.clone(), exactly_once::request_id()) {
                Err(e) if e.kind() == Kind::InUse && start.elapsed() < RELEASE_WAIT_MAX => {
                    thread::sleep(RELEASE_PAUSE)
                }
                other => return other.map(drop),
            }
        }
    }

    /// Whether a file is to be sealed at its last close in this mount. Its buffer is committed first.
    fn prepare_seal_on_close(&self, ino: Ino) -> bool {
        let asked = self.fabric.sharing(ino).map(|sharing| sharing.seal_on_close);
        match asked.and_then(|seals| if seals { self.files.flush(ino).map(|()| true) } else { Ok(false) }) {
            Ok(seals) => seals,
            // The file's directory has been removed.
            Err(e) if e.kind() == Kind::Stale => false,
            Err(e) => {
                self.report_seal_failure(ino, &e);
                false
            }
        }
    }

    /// Seal a file after its last close in this mount.
    fn seal_closed(&self, ino: Ino) {
        let seal = || {
            let attr = self.fabric.attr(ino)?;
            // An empty file is not sealed: programs create it first, and write by a second descriptor.
            if attr.size == 0 || attr.nlink == 0 || attr.sealed {
                return Ok(());
            }
            self.propose_seal(ino, b"1", XattrMode::Any)
        };
        match seal() {
            // Either the file was deleted, or another mount is still writing it and will seal it on close.
            Err(e) if matches!(e.kind(), Kind::InUse | Kind::Stale) => (),
            Err(e) => self.report_seal_failure(ino, &e),
            Ok(()) => (),
        }
    }

    fn report_seal_failure(&self, ino: Ino, e: &Error) {
        self.fabric.report("unsealed", &format!("cannot seal inode {} on close: {e}", ino.0));
    }

    /// Wait for the release of a descriptor whose close has returned.
    pub(crate) fn await_release(&self, ino: Ino) {
        if let Some(file) = self.files.find(ino) {
            // This times out where a duplicate of the descriptor is still open.
            file.await_close(RELEASE_WAIT_MAX, |users| users.writers == 0 || !users.closed_since_write);
        }
    }

    /// Wait until closes that have returned have sealed the file. Called before what depends on the seal.
    pub(crate) fn await_seal(&self, ino: Ino) -> Result<()> {
        let Some(file) = self.files.find(ino) else { return Ok(()) };
        let idle = |users: &FileUsers| users.sealing == 0;
        let closed = |users: &FileUsers| idle(users) && (users.writers == 0 || !users.closed_since_write);
        if closed(&file.state().users) {
            return Ok(());
        }
        if self.fabric.sharing(ino)?.seal_on_close {
            // This times out where a duplicate of the descriptor is still open.
            file.await_close(RELEASE_WAIT_MAX, closed);
        }
        if file.await_close(self.files.timeout(), idle) {
            return Ok(());
        }
        Err(Error::new(Kind::TimedOut, "open: the file is being sealed"))
    }
}
