//! Sealed files, whose contents are immutable. The kernel can read a sealed file directly from the node's
//! cached copy, without involving the mount (FUSE passthrough).
//!
//! This module seals files on request or at their last close, and sets up passthrough when a file is opened.
//! The node enforces the immutability.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use kos_types::limits::SEALED_CACHE_FILE_BYTES_MIN;
use kos_types::xattr::{SEAL, SEALED};
use kos_types::{Access, Attr, Error, Fabric, FileKind, Ino, Kind, Op, Result, XattrMode};

use super::Fs;
use crate::arena::exactly_once;
use crate::file::{FileUsers, IoMode, release_wait_max};
use crate::kernel_cache::{Backing, RegisterBacking};

const RELEASE_PAUSE: Duration = Duration::from_millis(2);

impl<F: Fabric> Fs<F> {
    /// Tells the node that a file is being opened. If the file is opened for writing while it is being
    /// sealed, this first waits for the sealing to finish.
    pub(crate) fn open_in_fabric(&self, ino: Ino, writes: bool) -> Result<Attr> {
        if writes {
            self.await_seal(ino)?;
            return self.fabric.open_writer(ino);
        }
        self.fabric.open(ino, Access::Read)
    }

    /// Sets up FUSE passthrough for a sealed file at its first open. This gets a descriptor for the node's
    /// cached copy of the file, and registers the descriptor with the kernel. Returns `None` if passthrough
    /// is not possible.
    pub(crate) fn borrow_backing(&self, attr: &Attr, register: RegisterBacking<'_>) -> Option<Backing> {
        // All descriptors of an inode number share the backing file, and later snapshots reuse the number.
        if !attr.sealed
            || attr.ino.view() != 0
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

    /// Whether a file's pages may stay cached when its lease is recalled. A closed file is safe, because the next open
    /// drops stale pages. An open file must have been sealed since its pages were read.
    pub(crate) fn pages_survive_recall(&self, ino: Ino) -> bool {
        self.files.find(ino).is_none_or(|file| !file.state().opens.any())
            || self.files.seal(ino).is_some() && self.kernel_inodes.with_file(ino, |file| file.is_sealed())
    }

    /// Returns saved attributes, so that stat(2) works while the leader is unreachable. They are the
    /// attributes that the file had when it was last opened.
    ///
    /// Returns `None` unless both of these conditions hold:
    /// - The mount has no valid session.
    /// - The file is sealed, and is open in passthrough mode.
    pub(crate) fn attr_while_disconnected(&self, ino: Ino) -> Option<Attr> {
        let is_disconnected = self.fabric.shared() && self.arena.valid_until() == 0;
        if is_disconnected { self.files.passthrough_attr(ino) } else { None }
    }

    pub(crate) fn reader_closed(&self, ino: Ino, io_mode: IoMode) {
        if let Some(backing) = self.files.close(ino, io_mode, false) {
            // Unregister the cached copy from the kernel before calling `return_cached`, which allows the
            // node to evict the copy.
            drop(backing);
            self.fabric.return_cached(ino);
        }
        self.fabric.close(ino, Access::Read);
    }

    pub(crate) fn writer_closed(&self, ino: Ino, io_mode: IoMode) {
        let file = self.files.get_or_insert(ino);
        let is_last = {
            let mut state = file.state();
            // This close may seal the file. Until that is decided, keep programs from opening the file for
            // writing.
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
        // Unregister the descriptor. `close` never returns a passthrough backing file here. Only sealed files
        // have one, and a file that is open for writing is not sealed.
        drop(self.files.close(ino, io_mode, true));
    }

    /// Returns the value of the attribute `user.kos.seal`. It is `1` for a sealed file, and `on-close` for a
    /// directory whose files are sealed when they are closed. Otherwise it is `0`.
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
        // Keep programs from opening the file for writing until it is sealed. Buffered writes are flushed
        // before the sealing, so that they become part of the sealed contents.
        file.state().users.sealing += 1;
        let released = file.await_close(release_wait_max(), |users| users.writers == 0);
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
        // Ask the node to cache the file. The new attribute value may have left the file unsealed. The
        // request is then harmless, because the node caches only sealed files.
        self.request_cached_copy(ino);
        Ok(())
    }

    pub(super) fn request_cached_copy(&self, ino: Ino) {
        if self.passthrough.load(Ordering::Relaxed) {
            self.fabric.prefetch_sealed(ino);
        }
    }

    /// Queues a sealed file to be loaded into GPU memory, if the file's extended attributes ask for that. If
    /// the queue is full, the file is loaded on first use instead.
    pub(super) fn prefetch_to_gpu(&self, ino: Ino) {
        if let Some(wanted) = &self.gpu_prefetch
            && self.fabric.sharing(ino).is_ok_and(|sharing| sharing.on_gpu)
        {
            _ = wanted.try_send(ino);
        }
    }

    pub(crate) fn remove_seal(&self, ino: Ino) -> Result<()> {
        // Let a recent close(2) finish before removing the attribute, because the attribute decides whether
        // that close seals the file. A close finishes when the kernel's RELEASE request arrives.
        self.await_release(ino);
        self.propose_retrying_in_use(&Op::RemoveXattr { ino, name: SEAL.to_vec() })
    }

    /// Sends `op` to the leader, and retries briefly while the leader reports that the file is in use. A
    /// program may already have closed the file, with the kernel's RELEASE still on its way.
    fn propose_retrying_in_use(&self, op: &Op) -> Result<()> {
        let start = Instant::now();
        loop {
            match self.fabric.propose_once(op.clone(), exactly_once::request_id()) {
                Err(e) if e.kind() == Kind::InUse && start.elapsed() < release_wait_max() => {
                    thread::sleep(RELEASE_PAUSE)
                }
                other => return other.map(drop),
            }
        }
    }

    /// Checks whether the file is set to be sealed on close. If so, commits its buffered writes and returns
    /// true. Called when the last writer on this mount closes the file.
    fn prepare_seal_on_close(&self, ino: Ino) -> bool {
        let asked = self.fabric.sharing(ino).map(|sharing| sharing.seal_on_close);
        match asked.and_then(|seals| if seals { self.files.flush(ino).map(|()| true) } else { Ok(false) }) {
            Ok(seals) => seals,
            // The file's directory has been removed, so skip sealing without reporting a failure.
            Err(e) if e.kind() == Kind::Stale => false,
            Err(e) => {
                self.report_seal_failure(ino, &e);
                false
            }
        }
    }

    /// Seals a file after its last writer on this mount has closed it.
    fn seal_closed(&self, ino: Ino) {
        let seal = || {
            let attr = self.fabric.attr(ino)?;
            // Do not seal an empty file, because some programs create a file, close it, and then open it
            // again to write.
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

    /// Waits for a recent close(2) of a writable descriptor to finish, if there was one. A close finishes
    /// when the kernel's RELEASE request arrives. That happens after close(2) has returned to the program.
    pub(crate) fn await_release(&self, ino: Ino) {
        if let Some(file) = self.files.find(ino) {
            // A timeout is not an error here. The kernel sends no RELEASE request while a duplicate of the
            // closed descriptor is still open.
            file.await_close(release_wait_max(), |users| users.writers == 0 || !users.closed_since_write);
        }
    }

    /// Waits for any operation that is about to seal the file. Call this before anything that depends on
    /// whether the file is sealed.
    ///
    /// A recent close(2) can be such an operation, because sealing on close happens after the system call has
    /// returned.
    pub(crate) fn await_seal(&self, ino: Ino) -> Result<()> {
        let Some(file) = self.files.find(ino) else { return Ok(()) };
        let idle = |users: &FileUsers| users.sealing == 0;
        let closed = |users: &FileUsers| idle(users) && (users.writers == 0 || !users.closed_since_write);
        if closed(&file.state().users) {
            return Ok(());
        }
        if self.fabric.sharing(ino)?.seal_on_close {
            // Wait for the RELEASE of the closed descriptor. Ignore a timeout, because no RELEASE arrives
            // while a duplicate of the descriptor is still open.
            file.await_close(release_wait_max(), closed);
        }
        if file.await_close(self.files.timeout(), idle) {
            return Ok(());
        }
        Err(Error::new(Kind::TimedOut, "open: the file is being sealed"))
    }
}
