//! The interface to the kernel's caches. It invalidates cached pages, names and attributes. It also registers
//! backing files for FUSE passthrough.

use std::any::Any;
use std::fmt;
use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use kos_types::Ino;
use kos_types::lease::Span;

/// How the kernel is to treat an open file.
#[derive(Debug, Clone)]
pub(crate) enum CacheMode {
    /// Use the page cache, and keep the pages from earlier opens.
    Keep,
    /// Use the page cache, but invalidate it at this open.
    Invalidate,
    /// Bypass the page cache: every read and write is sent to the mount.
    Direct,
    /// Bypass the page cache, and leave its pages to other descriptors. `Direct` drops them.
    DirectKeep,
    /// The kernel reads a backing file directly (FUSE passthrough).
    Passthrough(Backing),
}

/// A passthrough backing file that is registered with the kernel. Dropping the last clone unregisters it.
#[derive(Clone)]
pub(crate) struct Backing {
    /// The kernel's backing ID, or 0 if the FUSE backend does not expose it.
    pub(crate) id: u32,
    /// The FUSE backend's handle that keeps the file registered.
    pub(crate) registration: Arc<dyn Any + Send + Sync>,
}

impl fmt::Debug for Backing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backing").finish_non_exhaustive()
    }
}

/// Registers a passthrough backing file with the kernel.
pub(crate) type RegisterBacking<'a> = &'a dyn Fn(&File) -> io::Result<Backing>;

/// A registration callback that always fails, for opens that never use passthrough.
pub(crate) fn no_passthrough(_: &File) -> io::Result<Backing> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Returns whether an invalidation is blocked in the kernel right now, by a locked page or a write-back. Elapsed time
/// cannot tell that, because an overloaded machine delays any thread.
pub(crate) type IsBlocked<'a> = &'a dyn Fn() -> bool;

/// Decides whether to keep waiting for an invalidation that has not ended yet.
pub(crate) type Watch<'a> = &'a dyn Fn(IsBlocked<'_>) -> ControlFlow<()>;

/// Whether an invalidation's [`Watch`] has ended the wait. The invalidation then finishes in the background.
pub(crate) fn is_left_running(result: &io::Result<()>) -> bool {
    result.as_ref().is_err_and(|e| e.raw_os_error() == Some(libc::ECANCELED))
}

/// Invalidates the names and attributes that the kernel has cached for a mount.
///
/// An invalidation may block until pending FUSE requests are answered. To avoid a deadlock, do not call these
/// methods on a thread that serves requests. Do not hold a lock that a request may need, either.
pub(crate) trait MetadataCache: Send + Sync {
    /// Invalidates a cached name. The call waits for the kernel's lock on the directory. With `expire_only`,
    /// the kernel revalidates the name at its next use. Otherwise the kernel treats the name as deleted.
    ///
    /// # Errors
    /// Fails if the kernel rejects the notification.
    fn invalidate_entry(&self, name: (Ino, &[u8]), expire_only: bool) -> io::Result<()>;

    /// Invalidates an inode's cached attributes. This is the only method that never waits for a request.
    ///
    /// # Errors
    /// Fails if the kernel rejects the notification.
    fn invalidate_attributes(&self, file: Ino) -> io::Result<()>;
}

/// Adds the notifications about file contents, to which the same rules apply. Only `KernelCaches` sends them.
pub(crate) trait KernelCache: MetadataCache {
    /// Writes back and drops the cached pages of a span, in ascending order. While that lasts, regularly calls `watch`.
    ///
    /// # Errors
    /// Fails if the kernel rejects the notification, and with `ECANCELED` if `watch` ends the wait.
    fn invalidate_pages(&self, file: Ino, span: Span, watch: Watch<'_>) -> io::Result<()>;

    /// Raises the kernel's cached file size to at least `size`, which must be nonzero. Cached pages are
    /// unchanged.
    ///
    /// # Errors
    /// Fails if the kernel rejects the notification.
    fn extend_size(&self, file: Ino, size: u64) -> io::Result<()>;

    /// Makes the kernel fetch the file's attributes until its cached size is at most `size`. FUSE has no notification
    /// for that, so the call needs a `thread` that has the file open.
    ///
    /// # Errors
    /// Fails if the thread's descriptor cannot be found, or if the size stays larger.
    fn shrink_size(&self, file: Ino, size: u64, thread: u32) -> io::Result<()>;
}
