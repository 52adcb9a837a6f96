//! Sealed files: their bytes never change, so the kernel may read a copy in place. The fabric refuses changes; here
//! files are sealed at their last close, and copies lent at open.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use kos_types::limits::COPY_BYTES_MIN;
use kos_types::xattr::{SEAL, SEALED};
use kos_types::{Access, Attr, Error, Fabric, FileKind, Ino, Kind, Op, Result, XattrMode};

use super::Fs;
use crate::arena::exactly_once;
use crate::file::{RELEASE_MAX, Users, Way};
use crate::kernel_cache::{Backing, Register};
use crate::leases::Tell;

const RELEASE_PAUSE: Duration = Duration::from_millis(2);

impl<F: Fabric> Fs<F> {
    /// Open an inode in the fabric; for writing when no seal is under way.
    pub(crate) fn open_in_fabric(&self, ino: Ino, writes: bool) -> Result<Attr> {
        if writes {
            self.await_seal(ino)?;
        }
        self.fabric.open(ino, if writes { Access::Write } else { Access::Read })
    }

    /// A copy for the kernel to read, for the first open of a file.
    pub(crate) fn lend(&self, attr: &Attr, register: Register<'_>) -> Option<Backing> {
        if !attr.sealed || attr.size < COPY_BYTES_MIN || !self.in_place.load(Ordering::Relaxed) {
            return None;
        }
        let copy = self.fabric.lend_copy(attr.ino)?;
        let backing = register(&copy);
        if let Err(e) = &backing {
            self.fabric.return_copy(attr.ino);
            if self.in_place.swap(false, Ordering::Relaxed) {
                kos_types::log!(
                    "kos-fuse: passthrough is unavailable, so sealed files are \
                     read through the page cache: {e}"
                );
            }
        }
        backing.ok()
    }

    /// Answer an open once the kernel has no page of the file from before its seal, or from one that others have taken off since.
    pub(crate) fn without_old_pages(self: &Arc<Self>, ino: Ino, answer: impl FnOnce() + Send + 'static)
    where
        F: 'static,
    {
        let seal = self.files.seal(ino);
        if !self.kernel_inodes.has_old_pages(ino, seal) {
            return answer();
        }
        let fs = Arc::clone(self);
        let then = move || {
            fs.kernel_inodes.has_pages_of(ino, seal);
            answer();
        };
        self.leases.after(ino, Tell::Drop, Box::new(then));
    }

    /// Whether all pages that the kernel has of a file stay right, whatever others do: they are of a seal that is still on it, or
    /// that the next open asks for.
    pub(crate) fn has_lasting_pages(&self, ino: Ino) -> bool {
        self.kernel_inodes.is_sealed(ino) && (self.files.seal(ino).is_some() || !self.is_open(ino))
    }

    /// What stat answers of a file that is read in place while nobody knows whether the session lives: as it was at its last open.
    pub(crate) fn attr_unasked(&self, ino: Ino) -> Option<Attr> {
        let is_alone = self.fabric.shared() && self.arena.valid_until() == 0;
        if is_alone { self.files.attr_in_place(ino) } else { None }
    }

    pub(crate) fn reader_closed(&self, ino: Ino, way: Way) {
        if let Some(backing) = self.files.close(ino, way, false) {
            // The kernel releases it first: a returned copy may be gone at once.
            drop(backing);
            self.fabric.return_copy(ino);
        }
        self.fabric.close(ino, Access::Read);
    }

    pub(crate) fn writer_closed(&self, ino: Ino, way: Way) {
        let file = self.files.file(ino);
        let is_last = {
            let mut state = file.state();
            // Opens for writing wait from now on until it is decided.
            state.users.sealing += 1;
            state.users.leaving += 1;
            state.users.writers == state.users.leaving
        };
        let seals = is_last && self.is_due(ino);
        self.fabric.close(ino, Access::Write);
        if seals {
            self.seal_closed(ino);
        }
        file.end_sealing();
        drop(file);
        // A writer has no copy: a file that is open for writing is not sealed.
        drop(self.files.close(ino, way, true));
    }

    /// The value in force; on a directory, for the files in it.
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
        let file = self.files.file(ino);
        // Nobody opens it for writing until this is done, and buffered bytes are sealed too.
        file.state().users.sealing += 1;
        let released = file.await_close(RELEASE_MAX, |users| users.writers == 0);
        let sealed = if released || value != b"1" {
            self.files.flush(ino).and_then(|()| self.set(ino, value, mode))
        } else {
            Err(Error::new(Kind::InUse, "seal: the file is open for writing"))
        };
        file.end_sealing();
        drop(file);
        self.files.leave(ino);
        sealed
    }

    fn set(&self, ino: Ino, value: &[u8], mode: XattrMode) -> Result<()> {
        let (name, value) = (SEAL.to_vec(), value.to_vec());
        let seals = value == SEALED;
        self.patiently(&Op::SetXattr { ino, name, value, mode })?;
        if seals {
            self.want_on_gpu(ino);
        }
        // Also for a value that does not seal: only sealed files are copied.
        if self.in_place.load(Ordering::Relaxed) {
            self.fabric.want_copy(ino);
        }
        Ok(())
    }

    /// A sealed file is to lie in GPU memory, if its attributes say so. One that is not told of, as too many wait, is loaded when
    /// somebody takes it.
    pub(super) fn want_on_gpu(&self, ino: Ino) {
        if let Some(wanted) = &self.wanted_on_gpus
            && self.fabric.sharing(ino).is_ok_and(|sharing| sharing.on_gpu)
        {
            _ = wanted.try_send(ino);
        }
    }

    pub(crate) fn remove_seal(&self, ino: Ino) -> Result<()> {
        // A close that has returned is decided by the old value.
        self.await_release(ino);
        self.patiently(&Op::RemoveXattr { ino, name: SEAL.to_vec() })
    }

    /// Try again while the file is in use: its release may be on the way.
    fn patiently(&self, op: &Op) -> Result<()> {
        let start = Instant::now();
        loop {
            match self.fabric.propose_once(op.clone(), exactly_once::request_id()) {
                Err(e) if e.kind() == Kind::InUse && start.elapsed() < RELEASE_MAX => {
                    thread::sleep(RELEASE_PAUSE)
                }
                other => return other.map(drop),
            }
        }
    }

    /// Whether a file is to be sealed at its last close in this mount. Its buffer is committed first.
    fn is_due(&self, ino: Ino) -> bool {
        let asked = self.fabric.sharing(ino).map(|sharing| sharing.seal_on_close);
        match asked.and_then(|seals| if seals { self.files.flush(ino).map(|()| true) } else { Ok(false) }) {
            Ok(seals) => seals,
            // Its directory is removed.
            Err(e) if e.kind() == Kind::Stale => false,
            Err(e) => {
                self.unsealed(ino, &e);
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
            self.set(ino, b"1", XattrMode::Any)
        };
        match seal() {
            // Another mount writes it still, and its last close seals it; or it is gone.
            Err(e) if matches!(e.kind(), Kind::InUse | Kind::Stale) => (),
            Err(e) => self.unsealed(ino, &e),
            Ok(()) => (),
        }
    }

    fn unsealed(&self, ino: Ino, e: &Error) {
        self.fabric.report("unsealed", &format!("cannot seal inode {} on close: {e}", ino.0));
    }

    /// Wait for the release of a descriptor whose close has returned.
    pub(crate) fn await_release(&self, ino: Ino) {
        if let Some(file) = self.files.find(ino) {
            // This times out where a duplicate of the descriptor is still open.
            file.await_close(RELEASE_MAX, |users| users.writers == 0 || !users.quiet);
        }
    }

    /// Wait until closes that have returned have sealed the file. Called before what depends on the seal.
    pub(crate) fn await_seal(&self, ino: Ino) -> Result<()> {
        let Some(file) = self.files.find(ino) else { return Ok(()) };
        let idle = |users: &Users| users.sealing == 0;
        let closed = |users: &Users| idle(users) && (users.writers == 0 || !users.quiet);
        if closed(&file.state().users) {
            return Ok(());
        }
        if self.fabric.sharing(ino)?.seal_on_close {
            // This times out where a duplicate of the descriptor is still open.
            file.await_close(RELEASE_MAX, closed);
        }
        if file.await_close(self.files.patience(), idle) {
            return Ok(());
        }
        Err(Error::new(Kind::TimedOut, "open: the file is being sealed"))
    }
}
