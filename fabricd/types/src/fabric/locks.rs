//! The part of `Fabric` that manages file locks across mounts.

use std::time::Duration;

use crate::{Error, FileLock, Ino, Kind, LockOutcome, Result, SessionId};

/// Receives the locks that a mount could not reclaim.
pub type OnLocksLost<'a> = &'a dyn Fn(&[(Ino, FileLock)]);

/// fcntl(2) and flock(2) locks that apply across all mounts. The default methods implement a backend without
/// lock support.
pub trait Locks: Send + Sync {
    /// Returns the first lock, held on any mount, that conflicts with the given lock (`F_GETLK`).
    ///
    /// # Errors
    /// `Invalid`.
    fn test_lock(&self, _ino: Ino, _lock: &FileLock) -> Result<Option<FileLock>> {
        Err(no_locks())
    }

    /// Acquires or releases a lock, replacing the owner's existing locks in the range. The call is
    /// idempotent.
    ///
    /// If `wait` holds a request ID, a conflicting request is queued and returns `Waiting`. The caller
    /// repeats the call after [`Self::locks_changed`] to learn whether the lock was granted. Without `wait`,
    /// `Waiting` means only that the locks of other mounts are not known yet.
    ///
    /// # Errors
    /// `Invalid`.
    fn set_lock(&self, _ino: Ino, _lock: &FileLock, _wait: Option<u64>) -> Result<LockOutcome> {
        Err(no_locks())
    }

    /// Reacquires a lock that the mount's previous process held.
    ///
    /// # Errors
    /// As [`Self::set_lock`].
    fn restore_lock(&self, ino: Ino, lock: &FileLock) -> Result<LockOutcome> {
        self.set_lock(ino, lock, None)
    }

    /// Returns an owner's locks on a file, so that the caller can save them for the mount's next process.
    fn locks_held(&self, _ino: Ino, _owner: u64, _flock: bool) -> Vec<FileLock> {
        Vec::new()
    }

    /// Stops sending requests that depend on leases or locks, because the mount's session was lost. Returns
    /// the lost session if the mount can try to reclaim its locks and buffered writes.
    fn suspend_session(&self) -> Option<SessionId> {
        None
    }

    /// Reacquires either all or none of the lost session's locks in the current session. If they cannot be
    /// reclaimed, `lose` is called with them before any change can be sent.
    ///
    /// # Errors
    /// `Io` or `Fenced` if the outcome is unknown. The caller opens another session and tries again.
    fn reclaim_locks(&self, _lose: OnLocksLost<'_>) -> Result<()> {
        Ok(())
    }

    /// Cancels the queued lock request with this ID.
    ///
    /// # Errors
    /// `Io`.
    fn cancel_lock(&self, _request: u64) -> Result<()> {
        Err(no_locks())
    }

    /// Waits up to `wait` for a queued lock request to be granted. Returns a counter of such grants, which
    /// the caller passes as `seen` in the next call.
    ///
    /// # Errors
    /// `Io`.
    fn locks_changed(&self, _seen: u64, _wait: Duration) -> Result<u64> {
        Err(no_locks())
    }
}

/// The error returned by backends without lock support, such as test backends.
fn no_locks() -> Error {
    Error::new(Kind::Unsupported, "this backend does not support locks")
}
