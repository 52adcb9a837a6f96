//! Recovers a mount's buffered writes and locks after its session was fenced.
//!
//! 1. [`Fs::suspend`] marks every file with buffered writes as *suspended*. A suspended file is not flushed.
//! 2. In the next session, before any request runs, [`Fs::resume`] reclaims the locks. If a user loses a
//!    lock, all buffered writes of that user are discarded, because a lock on one file usually protects other files.
//! 3. The mount *resolves* each suspended file. It takes an exclusive lease, which makes any other writer
//!    commit first, and asks the leader whether the file has changed. If the file is unchanged, it may be
//!    flushed again. Otherwise its buffered writes are discarded and reported as lost.
//!
//! A request that uses a suspended file resolves the file first. A background pass resolves the files that no
//! program uses.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use kos_types::fabric::DeferredScope;
use kos_types::lease::{Lane, LeaseSpec, Mode};
use kos_types::{Error, Fabric, Ino, Kind, Result};

use super::Fs;
use crate::leases::whole_file;
use crate::waiting::MountLocks;

/// The delay before retrying an operation that failed because the mount lost its session (`Fenced`).
pub(crate) const FENCE_RETRY_DELAY: Duration = Duration::from_millis(20);
/// The maximum number of attempts for a request that keeps failing because the mount's session has ended
/// (`Fenced`). A few attempts are normally enough. By then the mount has noticed the loss, and the next
/// attempt waits for a lease in the new session.
pub(crate) const ATTEMPTS_MAX: u32 = 50;
/// The maximum number of files for which `commit_suspended` requests leases at once. A session may have only
/// a limited number of lease requests waiting, and this value is well below that limit.
const RESOLVING_MAX: usize = 256;

/// Returns true if a request should be retried, because it failed with `Fenced` and has attempts left. Sleeps
/// for `FENCE_RETRY_DELAY` before returning true.
pub(crate) fn should_retry<T>(result: &Result<T>, attempts: u32) -> bool {
    let retries = attempts > 1 && result.as_ref().is_err_and(|e| e.kind() == Kind::Fenced);
    if retries {
        thread::sleep(FENCE_RETRY_DELAY);
    }
    retries
}

impl<F: Fabric> Fs<F> {
    /// Puts all buffered writes on hold after the mount has lost its session. The argument is the ID of that
    /// session. Without an ID, the writes cannot be recovered later, so they are discarded instead.
    ///
    /// The caller must first invalidate the page cache. That makes the kernel write back dirty mapped pages
    /// into the buffers.
    pub(super) fn suspend(&self, fenced: Option<kos_types::SessionId>) {
        match fenced {
            Some(fenced) => self.files.suspend_all(fenced),
            None => self.files.discard_all(&Error::new(Kind::Io, "the mount's session was lost")),
        }
    }

    /// Reclaims the mount's locks in a new session, before any request runs. Discards the buffered writes
    /// that a lost lock may have protected.
    pub(super) fn resume(&self) -> Result<()> {
        self.fabric.reclaim_locks(&|ino, lock| self.locks.user_of(ino, lock), &|lost| {
            // Discard the buffered writes before marking the locks as lost. This order is safe if the process
            // crashes in between: the next process still finds the locks, fails to reclaim them, and discards
            // the remaining writes.
            let why = Error::new(Kind::Io, "the mount lost a lock while it was fenced");
            match lost.iter().map(|(ino, lock)| self.locks.user_of(*ino, lock)).collect() {
                Some(users) => self.files.discard_of_users(&users, &MountLocks::files_near(lost), &why),
                None => self.files.discard_all(&why),
            }
            self.locks.mark_lost(lost);
            self.revoke_mappings();
        })?;
        self.report_refused_creates();
        // Allow files with `release` or `eventual` consistency to be flushed without checking for other
        // mounts' changes. These files have no leases, so the last flush wins, as it does without an outage.
        let relaxed = self.files.suspended().into_iter().filter(|&ino| self.is_relaxed(ino));
        relaxed.for_each(|ino| self.files.resume(ino));
        Ok(())
    }

    /// Widens the lease requests for files that still have buffered writes from a lost session. Such a file
    /// needs an exclusive lease on all of its contents. Returns true if any request was changed.
    pub(super) fn widen_for_suspended(&self, wants: &mut [LeaseSpec]) -> bool {
        let mut was_narrow = false;
        for want in wants.iter_mut().filter(|want| want.lane == Lane::Data) {
            let needed = whole_file(want.ino, Mode::Exclusive);
            if *want != needed && self.files.suspended_by(want.ino).is_some() {
                (*want, was_narrow) = (needed, true);
            }
        }
        was_narrow
    }

    /// Decides whether to keep or discard buffered writes that are left from a lost session. The `held`
    /// argument lists the caller's leases, which must be exclusive. Only the files under those leases are
    /// handled.
    pub(super) fn resolve_suspended(&self, held: &[LeaseSpec]) -> Result<()> {
        let files = held.iter().filter(|want| want.lane == Lane::Data);
        files.into_iter().try_for_each(|want| self.files.resolve(want.ino))
    }

    /// Starts committing the buffered writes that are left from a lost session. If another mount has changed
    /// a file meanwhile, that file's writes are discarded instead. Does nothing while an earlier call is
    /// still waiting for leases.
    pub(super) fn commit_suspended(self: &Arc<Self>)
    where
        F: 'static,
    {
        if self.leases.resolving.load(Ordering::SeqCst) > 0 {
            return;
        }
        for ino in self.files.suspended().into_iter().take(RESOLVING_MAX) {
            self.leases.resolving.fetch_add(1, Ordering::SeqCst);
            self.acquire(vec![whole_file(ino, Mode::Exclusive)], move |fs, resolved| {
                // Only log an error. The writes stay buffered, and a later call or flush tries again.
                if let Err(e) = resolved.and_then(|()| fs.files.flush(ino)) {
                    kos_types::log!("kos-fuse: cannot commit inode {} after an outage yet: {e}", ino.0);
                }
                fs.leases.resolving.fetch_sub(1, Ordering::SeqCst);
            });
        }
    }

    /// Calls `request`, and retries as long as it fails with `Fenced`. That error means that the mount has lost
    /// its session.
    ///
    /// The caller must not hold a lease. The retry needs a new session, and the mount cannot open one while
    /// any request holds a lease.
    pub(crate) fn retry_while_fenced<T>(&self, request: impl Fn() -> Result<T>) -> Result<T> {
        let deadline = self.files.deadline();
        loop {
            match request() {
                Err(e) if e.kind() == Kind::Fenced && self.is_client_mount && deadline.allows_waiting() => {
                    thread::sleep(FENCE_RETRY_DELAY);
                }
                result => return result,
            }
        }
    }

    /// Commits a file's buffered writes before a lock on the file is released or downgraded.
    ///
    /// A failed commit does not prevent the unlock. The file's next fsync or close reports the error. If the
    /// mount loses its session before the writes are committed, it discards them.
    pub(crate) fn commit_before_unlock(&self, ino: Ino) {
        if self.commit_on_release(ino).is_err() {
            self.files.forbid_reclaim(ino);
        }
        // The lock may protect any file that this mount has created. After a failure they stay queued.
        if let Err(e) = self.retry_while_fenced(|| self.send_deferred(DeferredScope::All)) {
            kos_types::log!("kos-fuse: cannot send new files before unlocking inode {}: {e}", ino.0);
        }
    }

    /// Commits a file's buffered writes. The caller must hold no lease.
    pub(crate) fn commit(&self, ino: Ino) -> Result<()> {
        self.retry_while_fenced(|| {
            self.files.flush(ino).and_then(|()| self.send_deferred(DeferredScope::Closed(ino)))
        })
    }

    /// Commits all buffered writes and deferred creates. The caller must hold no lease.
    pub(super) fn commit_all(&self) -> Result<()> {
        self.retry_while_fenced(|| self.flush_and_send(None))
    }
}
