//! Locks between mounts.

use std::time::Duration;

use crate::{Error, FileLock, Ino, Kind, LockAnswer, Result, SessionId};

/// Receives the locks that a mount could not reclaim.
pub type LoseLocks<'a> = &'a dyn Fn(&[(Ino, FileLock)]);

/// Locks of fcntl(2) and flock(2) that hold in all mounts. A fabric that keeps none has these methods as they are.
pub trait Locks: Send + Sync {
    /// The first lock in the way of this one, of any mount.
    ///
    /// # Errors
    /// `Invalid`.
    fn test_lock(&self, _ino: Ino, _lock: &FileLock) -> Result<Option<FileLock>> {
        Err(no_locks())
    }

    /// Take a lock in place of what its owner has there, or give it back. With the number of a request,
    /// one that is in the way is waited for: asking again, after [`Self::locks_changed`], answers
    /// whether it still waits. Asking twice is as good as asking once. Without one it is answered `Waiting` only when it is
    /// not known yet what others hold.
    ///
    /// # Errors
    /// `Invalid`.
    fn set_lock(&self, _ino: Ino, _lock: &FileLock, _wait: Option<u64>) -> Result<LockAnswer> {
        Err(no_locks())
    }

    /// Take a lock again that an earlier process of this mount had.
    ///
    /// # Errors
    /// As [`Self::set_lock`].
    fn keep_lock(&self, ino: Ino, lock: &FileLock) -> Result<LockAnswer> {
        self.set_lock(ino, lock, None)
    }

    /// What an owner holds of a file, for who keeps it over the end of this process.
    fn locks_held(&self, _ino: Ino, _owner: u64, _flock: bool) -> Vec<FileLock> {
        Vec::new()
    }

    /// The mount's session was lost: nothing that needs its leases or locks is sent any more. Returns the lost session if the
    /// mount can try to reclaim what it had in it.
    fn suspend_session(&self) -> Option<SessionId> {
        None
    }

    /// Takes the locks of the lost session again in the present one, all or none. If they are lost, `lose` is called with them before
    /// any change can be sent.
    ///
    /// # Errors
    /// `Io` or `Fenced` if the leader's answer is unknown. The caller opens another session and tries again.
    fn reclaim_locks(&self, _lose: LoseLocks<'_>) -> Result<()> {
        Ok(())
    }

    /// The request of that number waits no more.
    ///
    /// # Errors
    /// `Io`.
    fn cancel_lock(&self, _request: u64) -> Result<()> {
        Err(no_locks())
    }

    /// Wait until locks were granted to some who waited since the count was `seen`, at most `wait`.
    /// Answers the count.
    ///
    /// # Errors
    /// `Io`.
    fn locks_changed(&self, _seen: u64, _wait: Duration) -> Result<u64> {
        Err(no_locks())
    }
}

/// For fabrics that keep no locks, as a test's.
fn no_locks() -> Error {
    Error::new(Kind::Unsupported, "this backend does not support locks")
}
