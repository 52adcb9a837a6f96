//! The part of `Fabric` that manages file locks across mounts.

use std::time::Duration;

use crate::{Error, FileLock, Ino, Kind, LockOutcome, Result, SessionId};

/// A callback that reports lost file locks. Locks are lost if a mount loses its session with the leader and
/// then fails to reacquire them.
pub type OnLocksLost<'a> = &'a dyn Fn(&[(Ino, FileLock)]);

/// Returns the user who took a lock, or `None` if that is unknown.
pub type UserOfLock<'a> = &'a dyn Fn(Ino, &FileLock) -> Option<u32>;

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
    /// For a blocking request, pass a request ID in `wait`. On a conflict, the request is queued and the call
    /// returns `Waiting`. Wait with [`Self::locks_changed`], and then repeat the call to learn whether the
    /// lock was granted.
    ///
    /// A non-blocking request can also return `Waiting`. That happens only while the backend does not yet
    /// know which locks the other mounts hold.
    ///
    /// # Errors
    /// `Invalid`.
    fn set_lock(&self, _ino: Ino, _lock: &FileLock, _wait: Option<u64>) -> Result<LockOutcome> {
        Err(no_locks())
    }

    /// Reacquires a lock that the mount held before its process restarted.
    ///
    /// # Errors
    /// As [`Self::set_lock`].
    fn restore_lock(&self, ino: Ino, lock: &FileLock) -> Result<LockOutcome> {
        self.set_lock(ino, lock, None)
    }

    /// Returns an owner's locks on a file. The mount saves them, so that it can restore them if its process
    /// restarts.
    fn locks_held(&self, _ino: Ino, _owner: u64, _flock: bool) -> Vec<FileLock> {
        Vec::new()
    }

    /// Stops sending requests that depend on leases or locks. Called when the mount has lost its session with
    /// the leader.
    ///
    /// Returns the lost session's ID, with which the mount can try to reclaim its locks and buffered writes.
    /// Returns `None` if reclaiming is not possible.
    fn suspend_session(&self) -> Option<SessionId> {
        None
    }

    /// Reacquires the mount's locks in a new session, after the old session was lost. Each user gets back either all
    /// locks or none. If the user of any lock is unknown, all locks count as one user's.
    ///
    /// Lost locks are reported to the callback. The callback runs before the mount can send any change to the
    /// leader.
    ///
    /// # Errors
    /// `Io` or `Fenced` if the outcome is unknown. The caller opens another session and tries again.
    fn reclaim_locks(&self, _user_of: UserOfLock<'_>, _lose: OnLocksLost<'_>) -> Result<()> {
        Ok(())
    }

    /// Cancels the queued lock request with this ID.
    ///
    /// # Errors
    /// `Io`.
    fn cancel_lock(&self, _request: u64) -> Result<()> {
        Err(no_locks())
    }

    /// Waits until a queued lock request is granted, and returns a counter of such grants. `seen` is the
    /// value that the previous call returned. `wait` is the timeout.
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
