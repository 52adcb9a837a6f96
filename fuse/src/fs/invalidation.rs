//! The one way in which the mount writes back and drops cached pages. docs/design/page-cache.md gives the reasons.

use std::cell::Cell;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use kos_types::lease::{GrantId, Span};
use kos_types::{Fabric, Ino, overload_factor};

use super::Fs;
use crate::arena::KernelFile;
use crate::kernel_cache::{IsBlocked, KernelCache, MetadataCache, Watch, is_left_running};
use crate::leases::{Skipped, to_pages, when_blocked};

/// How long a recall must be blocked before the mount admits requests. A needless admission is safe.
const ADMIT_AFTER: Duration = Duration::from_millis(2);
/// How long the write-back after a fence must be blocked before the mount interrupts a truncation of the file.
const INTERRUPT_AFTER: Duration = Duration::from_millis(250);
/// How long the invalidation of a write's last page must be blocked before the write's lock counts as the cause. An
/// overload extends the time.
const LOCKED_BY_WRITE_AFTER: Duration = Duration::from_millis(100);
/// The same for an update, if a mapping may have modified the page. Its write-back blocks the invalidation too, and must
/// have reached the mount by then.
const MAPPED_LOCKED_BY_WRITE_AFTER: Duration = Duration::from_secs(1);
/// The delay before a notification that the kernel has rejected is sent again.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long that goes on, unless a lease depends on the notification.
const RETRY_LIMIT: Duration = Duration::from_secs(10);

/// Why pages are dropped, which decides what happens to the requests that are in the way. No invalidation waits for a
/// read that has not begun, or for a page that a write has locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The file has changed, or its modified pages must be written back.
    Update,
    /// A lease is being returned. Writes and truncations that block this are admitted.
    Recall(GrantId),
    /// The session may have expired. Running reads are skipped too, because they may wait for the leader.
    Expiry,
    /// The session was lost. In addition, a truncation that blocks the write-back is interrupted.
    Fence,
}

/// The kernel's caches, together with the mount's records of what they hold.
pub(crate) struct KernelCaches<F> {
    pub(crate) fs: Arc<Fs<F>>,
    pub(crate) kernel: Arc<dyn KernelCache>,
}

impl<F: Fabric> KernelCaches<F> {
    /// Like [`Self::try_drop_pages`], for callers that can only log a failure.
    pub(crate) fn drop_pages(&self, ino: Ino, span: Span, cause: Cause) {
        log_failure(ino, self.try_drop_pages(ino, span, cause));
    }

    /// Writes back and drops the cached pages of a span. Never call this on a thread that serves requests.
    ///
    /// # Errors
    /// If the kernel keeps rejecting the notification. For a recall or a fence, that is only after the recall has
    /// ended or the mount has stopped, so that no lease is returned with stale pages in the cache.
    pub(crate) fn try_drop_pages(&self, ino: Ino, span: Span, cause: Cause) -> io::Result<()> {
        // The pages of an upstream file are never stale, and their reads may wait for a download through this mount.
        if self.fs.is_open_upstream(ino) {
            return Ok(());
        }
        let (span, drop_span) = (to_pages(span), |span| self.drop_around_locks(ino, span, cause));
        self.fs.leases.truncated.invalidating(ino, span);
        let started = Instant::now();
        match cause {
            Cause::Recall(recall) => self.fs.leases.admissions.repeat((recall, ino, span), drop_span),
            _ => drop_span(span),
        }
        .inspect(|()| self.fs.leases.failed_reads.dropped(ino, span, started))
    }

    fn drop_around_locks(&self, ino: Ino, span: Span, cause: Cause) -> io::Result<()> {
        let locked = &self.fs.leases.locked_pages;
        let skipped = if matches!(cause, Cause::Expiry | Cause::Fence) {
            Skipped::AllReads
        } else {
            Skipped::WaitingReads
        };
        let mut pieces = locked.divide(ino, span, skipped);
        if pieces.is_empty() {
            // Dropping pages invalidates the attributes too, and callers rely on that.
            return self.drop_attributes(ino, cause);
        }
        let may_be_modified = cause == Cause::Update && self.fs.leases.may_have_dirty_pages(ino);
        let write_lock = overload_factor()
            * if may_be_modified { MAPPED_LOCKED_BY_WRITE_AFTER } else { LOCKED_BY_WRITE_AFTER };
        while let Some(piece) = pieces.pop().filter(|_| self.is_needed(cause)) {
            let remainder = Cell::new(Vec::new());
            // A recall admits the write instead, so that it never mistakes a slow write-back for the write's lock.
            let is_not_the_write =
                || matches!(cause, Cause::Recall(_)) || !locked.is_left_to_a_write(ino, piece);
            let leave_to_write = when_blocked(write_lock, is_not_the_write, || ControlFlow::Break(()));
            let unblock = self.unblock(ino, piece, cause);
            let watch = |is_blocked: IsBlocked<'_>| {
                // The kernel locks a page before it sends the request, so the table may have been incomplete.
                let parts = locked.divide(ino, piece, skipped);
                if parts != [piece] && is_blocked() {
                    remainder.set(parts);
                    return ControlFlow::Break(());
                }
                leave_to_write(is_blocked)?;
                unblock(is_blocked)
            };
            self.retry(ino, cause, || self.drop_piece(ino, piece, &watch))?;
            pieces.splice(..0, remainder.take());
        }
        Ok(())
    }

    /// Returns the part of an invalidation's watch that depends on its cause.
    fn unblock(&self, ino: Ino, piece: Span, cause: Cause) -> impl Fn(IsBlocked<'_>) -> ControlFlow<()> {
        let (fs, is_fence) = (&self.fs, cause == Cause::Fence);
        let is_excused = move || match cause {
            Cause::Recall(_) => false,
            Cause::Fence => !fs.leases.may_have_dirty_pages(ino),
            Cause::Update | Cause::Expiry => true,
        };
        when_blocked(if is_fence { INTERRUPT_AFTER } else { ADMIT_AFTER }, is_excused, move || {
            match fs.lease_client().filter(|_| self.is_needed(cause)) {
                Some(client) if is_fence => client.unblock_write_back(ino),
                Some(client) => fs.leases.admissions.admit(ino, |recalls| client.admit(recalls, ino, piece)),
                None if !self.is_needed(cause) => return ControlFlow::Break(()),
                None => {}
            }
            ControlFlow::Continue(())
        })
    }

    /// A recall ends with its session or its leader. Its invalidation must not hold up the file's next recall.
    fn is_needed(&self, cause: Cause) -> bool {
        let Cause::Recall(recall) = cause else { return true };
        self.fs.lease_client().is_none_or(|client| client.is_recalling(recall))
    }

    /// Succeeds also if `watch` ends the wait.
    fn drop_piece(&self, ino: Ino, piece: Span, watch: Watch<'_>) -> io::Result<()> {
        self.fs.kernel_inodes.with_file(ino, KernelFile::invalidated);
        let (started, dropped) = (Instant::now(), self.kernel.invalidate_pages(ino, piece, watch));
        if is_left_running(&dropped) {
            return Ok(());
        }
        dropped.map(|()| self.fs.leases.cached_writers.dropped(ino, piece, started))
    }

    /// Invalidates a file's cached attributes. This waits for no request, and fails as [`Self::try_drop_pages`] does.
    pub(crate) fn drop_attributes(&self, ino: Ino, cause: Cause) -> io::Result<()> {
        self.retry(ino, cause, || self.invalidate_attributes(ino))
    }

    /// Raises the kernel's cached file size to at least `size`.
    pub(crate) fn extend_size(&self, ino: Ino, size: u64) -> io::Result<()> {
        // The zeros after the old end of the file would become readable.
        let padding = self.fs.kernel_inodes.with_file(ino, |cached| cached.padding_below(size));
        padding
            .map_or(Ok(()), |start| self.try_drop_pages(ino, Span { start, ..Span::ALL }, Cause::Update))?;
        self.kernel.extend_size(ino, size)?;
        self.fs.kernel_inodes.with_file(ino, |cached| cached.enlarged(size, padding));
        Ok(())
    }

    fn retry(&self, ino: Ino, cause: Cause, notify: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let mut since = None;
        loop {
            let Err(e) = notify() else { return Ok(()) };
            let since = *since.get_or_insert_with(|| {
                kos_types::log!(
                    "kos-fuse: cannot invalidate the kernel's cache of inode {}: {e}; retrying",
                    ino.0
                );
                Instant::now()
            });
            let retries = match cause {
                Cause::Recall(_) | Cause::Fence => self.is_needed(cause) && !self.fs.is_stopping(),
                Cause::Update | Cause::Expiry => since.elapsed() < RETRY_LIMIT,
            };
            if !retries {
                return Err(e);
            }
            thread::sleep(RETRY_DELAY);
        }
    }
}

impl<F: Fabric> MetadataCache for KernelCaches<F> {
    fn invalidate_attributes(&self, ino: Ino) -> io::Result<()> {
        self.fs.kernel_inodes.with_file(ino, KernelFile::invalidated);
        self.kernel.invalidate_attributes(ino)
    }

    fn invalidate_entry(&self, name: (Ino, &[u8]), expire_only: bool) -> io::Result<()> {
        self.kernel.invalidate_entry(name, expire_only)
    }
}

pub(super) fn log_failure(ino: Ino, notified: io::Result<()>) {
    if let Err(e) = notified {
        kos_types::log!(
            "kos-fuse: cannot update the kernel's cache of inode {}, so reads may return stale data: {e}",
            ino.0
        );
    }
}
