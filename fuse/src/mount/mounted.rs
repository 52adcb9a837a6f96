//! A mount that stands: how it is flushed, shared and unmounted.

use std::fmt;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use kos_types::lease::Leases;
use kos_types::{Error, Kind, Result};

use super::attach::{Abort, Detach, abort, detach};
use crate::control::ControlFile;
use crate::file::Flusher;
use crate::fs::{CacheThreads, TTL};
use crate::supervisor::Kept;
use crate::waiting::{Answerer, JobEnds, Locks};

/// Write everything out; answers what concerns a user's files, or everybody's.
pub(super) type Flush = dyn Fn(Option<u32>) -> Result<()> + Send + Sync;
/// As [`Mounted::hand_over`].
pub(super) type HandOver = dyn Fn(Duration, &dyn Fn(Kept) -> Error) -> Error + Send + Sync;
/// Shows more files in the control tree; those that are there stay.
pub type AddControl = dyn Fn(Vec<ControlFile>) + Send + Sync;

/// An answer under way when sharing began may reach the kernel a little later.
const EXPIRY_MARGIN: Duration = Duration::from_millis(100);
/// Far more than requests in flight take.
const END_DEADLINE: Duration = Duration::from_secs(30);
/// After so long somebody else must have the mount, too.
const ALONE: Duration = Duration::from_secs(2);

/// A mount in this process.
pub struct Mounted {
    pub(super) dir: PathBuf,
    /// The connection's number.
    pub(super) connection: u32,
    /// `None` if fusectl was not available at the start.
    pub(super) abort: Option<Abort>,
    pub(super) flush: Arc<Flush>,
    /// Throw all pages out, once nothing runs that began without a lease.
    pub(super) drop_pages: Arc<dyn Fn() -> Result<()> + Send + Sync>,
    /// Fetch what mappings hold of open files.
    pub(super) write_back: Arc<dyn Fn() -> Result<()> + Send + Sync>,
    /// Drop what only the mount's users held.
    pub(super) end: Box<dyn Fn() + Send + Sync>,
    pub(super) forget_leases_before: Box<dyn Fn() + Send + Sync>,
    pub(super) hand_over: Box<HandOver>,
    pub(super) add_control: Arc<AddControl>,
    /// The mount had gone when this process took it over.
    pub(super) was_gone: bool,
    pub(super) _namespace: File,
    /// Disconnected when the session has ended and holds the fabric no more.
    pub(super) ended: Receiver<()>,
    pub(super) _flusher: Flusher,
    pub(super) _answerers: (Answerer<JobEnds>, Answerer<Locks>),
    pub(super) _cache_threads: Option<CacheThreads>,
    pub(super) _leases: Option<Arc<dyn Leases>>,
}

impl fmt::Debug for Mounted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mounted").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// Takes back what a mount holds in memory without leases.
pub struct Recall {
    write_back: Arc<dyn Fn() -> Result<()> + Send + Sync>,
    drop_pages: Arc<dyn Fn() -> Result<()> + Send + Sync>,
    flush: Arc<Flush>,
}

impl fmt::Debug for Recall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recall").finish_non_exhaustive()
    }
}

impl Recall {
    /// Write out what is buffered, and wait until the names and attributes in the kernel's caches have expired. Called when
    /// [`Fabric::shared`](kos_types::Fabric::shared) is in force already.
    ///
    /// # Errors
    /// As [`Mounted::flush_all`].
    pub fn flush_and_expire(&self) -> Result<()> {
        (self.drop_pages)()?;
        (self.flush)(None)?;
        thread::sleep(TTL + EXPIRY_MARGIN);
        Ok(())
    }

    /// Commits what is buffered or stored in mappings. Only files that are open for reading and writing lose their cached pages.
    ///
    /// # Errors
    /// The first error of a flush.
    pub fn flush(&self) -> Result<()> {
        (self.write_back)()?;
        (self.flush)(None)
    }
}

impl Mounted {
    /// What others need to share the fabric with this mount.
    #[must_use]
    pub fn recall(&self) -> Recall {
        Recall {
            write_back: Arc::clone(&self.write_back),
            drop_pages: Arc::clone(&self.drop_pages),
            flush: Arc::clone(&self.flush),
        }
    }

    /// Whether there was nothing to go on with: an earlier process was killed when its mount had gone, or while it went.
    /// What that one had buffered is flushed at the end.
    #[must_use]
    pub const fn was_gone(&self) -> bool {
        self.was_gone
    }

    /// Where this process goes on with the mount of another one, have the kernel forget what that had read, and commit what it had
    /// buffered. Others may get leases of it only then; it waits for those that they have.
    pub fn forget_leases_before(&self) {
        (self.forget_leases_before)();
    }

    /// Have `go` replace this process, whose fabric is another one, at a moment when no request is half done. It is tried again
    /// for `patience` while that answers `Busy`. Answers why this process still serves.
    pub fn hand_over(&self, patience: Duration, go: &dyn Fn(Kept) -> Error) -> Error {
        (self.hand_over)(patience, go)
    }

    /// For who hears of more control files later.
    #[must_use]
    pub fn add_control(&self) -> Arc<AddControl> {
        Arc::clone(&self.add_control)
    }

    /// Everything written so far is committed and on stable storage.
    ///
    /// # Errors
    /// The first file's error; its bytes stay in memory.
    pub fn flush_all(&self) -> Result<()> {
        (self.flush)(None)
    }

    /// [`Self::flush_all`], for others to call: each time for a user, who hears nothing of what failed of others' files.
    #[must_use]
    pub fn flusher(&self) -> Box<dyn Fn(u32) -> Result<()> + Send> {
        let flush = Arc::clone(&self.flush);
        Box::new(move |uid| flush(Some(uid)))
    }

    /// Flush, take the mount out of the tree and end the session. Programs that still have files
    /// open on it lose them.
    ///
    /// # Errors
    /// As [`Self::flush_all`], after unmounting all the same: what does not fit now is lost then.
    /// `Io` when the kernel refuses to unmount or the session does not end.
    pub fn unmount(self) -> Result<()> {
        if let Err(e) = self.flush_all() {
            kos_types::log!(
                "kos-fuse: {}: some buffered writes could not be flushed: {e}",
                self.dir.display()
            );
        }
        let gone = match detach(&self.dir, Detach::Unused) {
            Err(e) if e.kind() == io::ErrorKind::ResourceBusy => self.cut_off(),
            // `umount -l` has taken it out of the tree, and programs use it still.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => Ok(()),
            other => other.map_err(|e| Error::io("unmount", &e)),
        };
        gone?;
        self.finish()
    }

    /// After an unmount by somebody else: wait for the session's end, and flush.
    ///
    /// # Errors
    /// As [`Self::flush_all`], and `TimedOut` when the session does not end.
    pub fn finish(self) -> Result<()> {
        if self.ended.recv_timeout(ALONE) == Err(RecvTimeoutError::Timeout) {
            self.cut_off_elsewhere()?;
        }
        if self.ended.recv_timeout(END_DEADLINE) == Err(RecvTimeoutError::Timeout) {
            return Err(Error::new(Kind::TimedOut, "unmount: timed out waiting for the FUSE session to end"));
        }
        (self.end)();
        self.flush_all()
    }

    /// End the connection of a mount that is gone here and lives on in another mount namespace: a
    /// container's, which copied all mounts when it was made.
    fn cut_off_elsewhere(&self) -> Result<()> {
        kos_types::log!(
            "kos-fuse: {} is in use elsewhere, in another mount namespace; disconnecting it",
            self.dir.display()
        );
        self.fetch_all();
        self.end_connection()
    }

    fn end_connection(&self) -> Result<()> {
        match self.abort.as_ref().map_or_else(|| abort(self.connection), Abort::now) {
            // It ended by itself.
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other.map_err(|e| Error::io("unmount: abort", &e)),
        }
    }

    /// What programs have written and still map, as far as it can be had.
    fn fetch_all(&self) {
        if let Err(e) = (self.write_back)() {
            kos_types::log!(
                "kos-fuse: {}: some memory-mapped pages could not be written back: {e}",
                self.dir.display()
            );
        }
        if let Err(e) = self.flush_all() {
            kos_types::log!(
                "kos-fuse: {}: some buffered writes could not be flushed: {e}",
                self.dir.display()
            );
        }
    }

    /// Unmount although programs use it.
    fn cut_off(&self) -> Result<()> {
        kos_types::log!("kos-fuse: {} is in use; disconnecting its open files", self.dir.display());
        self.fetch_all();
        detach(&self.dir, Detach::Forced).map_err(|e| Error::io("unmount", &e))?;
        // fusermount3 takes it out of the tree, and forces nothing.
        if rustix::process::geteuid().is_root() { Ok(()) } else { self.end_connection() }
    }
}
