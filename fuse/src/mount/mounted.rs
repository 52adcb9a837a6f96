//! The handle of a running mount. The daemon uses it to flush, to unmount, and to empty the caches when a
//! second mount joins the filesystem.

use std::collections::HashSet;
use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use kos_types::lease::Leases;
use kos_types::{Error, Kind, Result};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

use super::attach::{AbortHandle, Detach, abort, detach};
use crate::control::ControlFile;
use crate::file::Flusher;
use crate::fs::{CacheThreads, TTL};
use crate::supervisor::Inherited;
use crate::waiting::{FetchWaiters, JobWaiters, MountLocks, WaiterThread};

/// A function that flushes all files. Its argument is an optional user ID. If an ID is given, the function
/// reports errors only for that user's files.
pub(super) type Flush = dyn Fn(Option<u32>) -> Result<()> + Send + Sync;
/// Passes the mount to a new binary during an upgrade. The arguments are a timeout and a callback that
/// replaces this process. Both functions return only if they fail. See [`Mounted::hand_over`].
pub(super) type HandOver = dyn Fn(Duration, &dyn Fn(Inherited) -> Error) -> Error + Send + Sync;
/// A function that replaces the mount's control files, whose order determines their inode numbers. Its second argument
/// has the names of all directories to hide.
pub type SetControl = dyn Fn(Vec<ControlFile>, HashSet<String>) + Send + Sync;

/// A safety margin that is used when a second mount joins the filesystem. This mount then waits for the
/// kernel's cached names and attributes to expire, and adds the margin to that wait.
///
/// The margin is needed because some replies may still be on their way to the kernel. Their cache timeout
/// starts only when they arrive.
const EXPIRY_MARGIN: Duration = Duration::from_millis(100);
/// How long to wait for the FUSE backend to stop after an unmount. This is far more time than the running
/// requests need to finish.
const END_DEADLINE: Duration = Duration::from_secs(30);
/// How long to wait for the FUSE connection to end by itself after an unmount. If it does not end, the mount
/// is still in use elsewhere, and the connection is aborted.
const ABORT_AFTER: Duration = Duration::from_secs(2);

/// A mount in this process.
pub struct Mounted {
    pub(super) dir: PathBuf,
    /// The FUSE connection number, as listed in fusectl. `None` if the connection had already ended when this
    /// process took over.
    pub(super) connection: Option<u32>,
    pub(super) device: Weak<OwnedFd>,
    /// The handle for aborting the FUSE connection. `None` if fusectl was not available when the mount
    /// started.
    pub(super) abort: Option<AbortHandle>,
    pub(super) flush: Arc<Flush>,
    /// A function that invalidates all cached pages when a second mount joins the filesystem. It first waits
    /// for the requests that started before the join, because those requests run without leases.
    pub(super) drop_pages: Arc<dyn Fn() -> Result<()> + Send + Sync>,
    /// Makes the kernel write back the dirty pages of memory mappings.
    pub(super) write_back: Arc<dyn Fn() -> Result<()> + Send + Sync>,
    /// Frees the unlinked files that were kept only because they were in use on this mount.
    pub(super) free_orphans: Box<dyn Fn() + Send + Sync>,
    pub(super) flush_inherited_caches: Box<dyn Fn() + Send + Sync>,
    pub(super) hand_over: Box<HandOver>,
    pub(super) set_control: Arc<SetControl>,
    pub(super) _namespace: File,
    /// A channel for waiting until the FUSE backend has stopped. It disconnects once the backend has exited
    /// and has dropped its reference to the `Fabric`.
    pub(super) ended: Receiver<()>,
    pub(super) _flusher: Flusher,
    pub(super) _waiter_threads:
        (WaiterThread<JobWaiters>, WaiterThread<MountLocks>, WaiterThread<FetchWaiters>),
    pub(super) _cache_threads: Option<CacheThreads>,
    pub(super) _leases: Option<Arc<dyn Leases>>,
}

impl fmt::Debug for Mounted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mounted").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// A handle for flushing a mount's buffers and emptying its caches when a second mount joins.
///
/// While a filesystem has only one mount, that mount buffers and caches data without taking leases. This is
/// no longer safe once there is a second mount.
pub struct MountRecall {
    write_back: Arc<dyn Fn() -> Result<()> + Send + Sync>,
    drop_pages: Arc<dyn Fn() -> Result<()> + Send + Sync>,
    flush: Arc<Flush>,
}

impl fmt::Debug for MountRecall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MountRecall").finish_non_exhaustive()
    }
}

impl MountRecall {
    /// Flushes all buffers and invalidates the cached pages. It then waits for the kernel's cached names and
    /// attributes to expire.
    ///
    /// Call this only after [`Fabric::shared`](kos_types::Fabric::shared) has started to report that the
    /// filesystem has other mounts.
    ///
    /// # Errors
    /// As [`Mounted::flush_all`].
    pub fn flush_and_expire(&self) -> Result<()> {
        (self.drop_pages)()?;
        (self.flush)(None)?;
        thread::sleep(TTL + EXPIRY_MARGIN);
        Ok(())
    }

    /// Commits all buffered writes and all changes made through memory mappings. As a side effect, files that
    /// are open with `O_RDWR` lose their cached pages. Other files keep them.
    ///
    /// # Errors
    /// The first error of a flush.
    pub fn flush(&self) -> Result<()> {
        (self.write_back)()?;
        (self.flush)(None)
    }
}

impl Mounted {
    /// Reports the mount's [progress](crate::progress) to other processes until this process exits.
    ///
    /// # Errors
    /// `Io` if the thread cannot be started.
    pub fn publish_progress(&self) -> Result<()> {
        let published = self.connection.map_or(Ok(()), crate::progress::publish);
        published.map_err(|e| Error::io("cannot report the mount's progress to job agents", &e))
    }

    /// Returns a handle with which the daemon empties this mount's caches when another mount joins.
    #[must_use]
    pub fn recall(&self) -> MountRecall {
        MountRecall {
            write_back: Arc::clone(&self.write_back),
            drop_pages: Arc::clone(&self.drop_pages),
            flush: Arc::clone(&self.flush),
        }
    }

    /// Whether the FUSE connection had already ended when this process took over. That happens if the previous
    /// process was killed during or after an unmount, or if the mount was aborted. This process still flushes
    /// the inherited write buffers when it shuts down.
    #[must_use]
    pub const fn was_unmounted(&self) -> bool {
        self.connection.is_none()
    }

    /// Invalidates the pages that the previous mount process had cached, and commits that process's buffered
    /// writes.
    ///
    /// Call this after taking over the mount, and before the leader grants new leases to other mounts. Other
    /// mounts may still hold older leases. The call may block until they return those.
    pub fn flush_inherited_caches(&self) {
        (self.flush_inherited_caches)();
    }

    /// Hands this client mount over to a new binary. Returns only if the handover fails.
    ///
    /// The callback `exec` must replace this process with the new binary. It is called at a moment when no
    /// request is modifying the filesystem. An attempt that fails with `Busy` is repeated until the timeout
    /// expires.
    pub fn hand_over(&self, timeout: Duration, exec: &dyn Fn(Inherited) -> Error) -> Error {
        (self.hand_over)(timeout, exec)
    }

    /// Returns a function that replaces the control files of the running mount.
    #[must_use]
    pub fn set_control(&self) -> Arc<SetControl> {
        Arc::clone(&self.set_control)
    }

    /// Commits all writes so far and makes them durable.
    ///
    /// # Errors
    /// The first flush error. The affected data stays buffered.
    pub fn flush_all(&self) -> Result<()> {
        (self.flush)(None)
    }

    /// Returns a function that flushes all files, like [`Self::flush_all`]. The function takes a user ID, and
    /// reports errors only for that user's files.
    pub fn flusher(&self) -> Box<dyn Fn(u32) -> Result<()> + Send> {
        let flush = Arc::clone(&self.flush);
        Box::new(move |uid| flush(Some(uid)))
    }

    /// Flushes, unmounts and stops the FUSE backend. Files that programs still have open become unusable.
    ///
    /// # Errors
    /// - A flush fails, as in [`Self::flush_all`]. The unmount still happens, and the unflushed data is lost.
    /// - The kernel refuses to unmount.
    /// - The backend does not stop.
    pub fn unmount(self) -> Result<()> {
        let was_attached = self.is_attached();
        if let Err(e) = self.flush_all() {
            kos_types::log!(
                "kos-fuse: {}: some buffered writes could not be flushed: {e}",
                self.dir.display()
            );
        }
        // The flush can wait for a leader until long after a forced unmount. The directory may have a new mount by then.
        if !(was_attached && self.is_attached()) {
            return self.finish();
        }
        let gone = match detach(&self.dir, Detach::Unused) {
            Err(e) if e.kind() == io::ErrorKind::ResourceBusy => self.force_unmount(),
            // Treat EINVAL as success. It means that `umount -l` has already detached the mount, although
            // programs are still using it.
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => Ok(()),
            other => other.map_err(|e| Error::io("unmount", &e)),
        };
        gone?;
        self.finish()
    }

    /// Whether the kernel has ended the connection. Requests may still be running.
    #[must_use]
    pub fn is_disconnected(&self) -> bool {
        self.device.upgrade().is_none_or(|device| super::is_disconnected(&device))
    }

    /// Returns false if the directory is known not to show this mount. Sends no FUSE request.
    fn is_attached(&self) -> bool {
        match (statx(CWD, &self.dir, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()), self.connection) {
            (Ok(found), Some(connection)) => found.stx_dev_major << 20 | found.stx_dev_minor == connection,
            (found, _) => found.err() != Some(rustix::io::Errno::NOENT),
        }
    }

    /// Waits for the FUSE backend to stop, and then flushes the remaining writes. Call this after any
    /// unmount, even if another program performed it.
    ///
    /// # Errors
    /// As [`Self::flush_all`], and `TimedOut` if the backend does not stop.
    pub fn finish(self) -> Result<()> {
        if self.ended.recv_timeout(ABORT_AFTER) == Err(RecvTimeoutError::Timeout) {
            self.abort_in_other_namespace()?;
        }
        if self.ended.recv_timeout(END_DEADLINE) == Err(RecvTimeoutError::Timeout) {
            return Err(Error::new(Kind::TimedOut, "unmount: timed out waiting for the FUSE session to end"));
        }
        (self.free_orphans)();
        self.flush_all()
    }

    /// Aborts the FUSE connection when an unmount has not ended it. That happens if another mount namespace,
    /// such as a container's, still has a copy of the mount.
    fn abort_in_other_namespace(&self) -> Result<()> {
        kos_types::log!(
            "kos-fuse: {} is in use elsewhere, in another mount namespace; disconnecting it",
            self.dir.display()
        );
        self.flush_best_effort();
        self.abort_connection()
    }

    fn abort_connection(&self) -> Result<()> {
        let Some(connection) = self.connection else { return Ok(()) };
        match self.abort.as_ref().map_or_else(|| abort(connection), AbortHandle::abort) {
            // The connection has already ended, so there is nothing to abort.
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other.map_err(|e| Error::io("unmount: abort", &e)),
        }
    }

    /// Writes back mapped pages and flushes all buffers. Failures are only logged.
    fn flush_best_effort(&self) {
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

    /// Forcibly unmounts a mount that is still in use.
    fn force_unmount(&self) -> Result<()> {
        kos_types::log!("kos-fuse: {} is in use; disconnecting its open files", self.dir.display());
        self.flush_best_effort();
        detach(&self.dir, Detach::Forced).map_err(|e| Error::io("unmount", &e))?;
        // If this process is not root, also abort the FUSE connection to disconnect the open files. An
        // unprivileged unmount goes through fusermount3. That helper can only detach the mount lazily, so the
        // open files would stay connected.
        if rustix::process::geteuid().is_root() { Ok(()) } else { self.abort_connection() }
    }
}
