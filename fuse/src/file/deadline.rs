//! Request deadlines, and a lock with a timeout. Together they keep requests from waiting forever.
//!
//! A long operation, such as a flush, checks a [`Deadline`] between its calls to the node. A request that
//! waits for such an operation gives up at the request's own deadline.
//!
//! Short operations need no deadline, because each call to the node (through `Fabric`) times out even if a
//! disk hangs.
//!
//! The mutexes on a file's state and on the mount's tables need no timeout either. A thread makes at most
//! three calls to the node while it holds such a mutex.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, Result, caller, lock};

/// How often a request that waits for a lock checks whether the calling program was killed.
const RECHECK: Duration = Duration::from_secs(1);

/// How long a request may wait for any one thing, such as a lease or a flush. A request that involves several
/// files may wait this long for each file.
///
/// The timeout is long enough to flush a full buffer at 1 MB/s. With a longer timeout, the kernel would
/// report the waiting task as hung.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The time at which a request stops waiting.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    started: Instant,
    timeout: Duration,
}

impl Deadline {
    pub(crate) fn after(timeout: Duration) -> Self {
        Self { started: Instant::now(), timeout }
    }

    pub(super) fn remaining(self) -> Duration {
        self.timeout.saturating_sub(self.started.elapsed())
    }

    /// Whether a request may keep waiting. Returns false once the deadline has passed or the calling program
    /// has been killed.
    pub(crate) fn allows_waiting(self) -> bool {
        !self.remaining().is_zero() && !caller::is_abandoned(self.started.elapsed())
    }

    /// Checks that the deadline has not passed.
    ///
    /// # Errors
    /// `TimedOut` if it has passed. The `what` argument becomes the error message.
    pub(crate) fn check(self, what: &'static str) -> Result<()> {
        if self.remaining().is_zero() { Err(Error::new(Kind::TimedOut, what)) } else { Ok(()) }
    }
}

/// A mutex whose acquisition times out at a deadline.
#[derive(Debug, Default)]
pub(crate) struct TimedLock {
    held: Mutex<bool>,
    free: Condvar,
}

/// Holds the lock until it is dropped.
#[derive(Debug)]
pub(crate) struct TimedLockGuard<'a>(&'a TimedLock);

impl TimedLock {
    fn held(&self) -> MutexGuard<'_, bool> {
        lock(&self.held)
    }

    /// Waits for the lock and takes it.
    ///
    /// # Errors
    /// `TimedOut` if another thread still holds the lock when the deadline passes or the calling program is
    /// killed.
    pub(crate) fn lock(&self, deadline: Deadline) -> Result<TimedLockGuard<'_>> {
        let mut held = self.held();
        while *held && deadline.allows_waiting() {
            let waited = self.free.wait_timeout(held, deadline.remaining().min(RECHECK));
            held = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        if *held {
            return Err(Error::new(
                Kind::TimedOut,
                "the flush of the file timed out; its data stays buffered",
            ));
        }
        *held = true;
        Ok(TimedLockGuard(self))
    }
}

impl Drop for TimedLockGuard<'_> {
    fn drop(&mut self) {
        *self.0.held() = false;
        self.0.free.notify_one();
    }
}
