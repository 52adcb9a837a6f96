//! A mutex with a timeout. Waiting threads must be able to give up, because the thread that has the lock may
//! be blocked on a hung disk. The guard can be sent to the thread that performs the disk I/O.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, Result};
use parking_lot::{ArcMutexGuard, Mutex, RawMutex};

/// The maximum time to wait for the lock. No thread keeps the lock this long unless the disk has stopped
/// responding.
const TIMEOUT: Duration = Duration::from_mins(1);
/// Interval between health checks while a thread is waiting.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Checks whether a thread that has been waiting since `began` should keep waiting.
///
/// # Errors
/// Any error of the health check; `TimedOut` after a minute.
pub(super) fn check_wait(began: Instant, health_check: impl Fn() -> Result<()>) -> Result<()> {
    health_check()?;
    if began.elapsed() < TIMEOUT {
        return Ok(());
    }
    Err(Error::new(Kind::TimedOut, "metadata: timed out waiting for earlier changes"))
}

/// A mutex whose waiters give up after a minute, or as soon as a health check fails.
#[derive(Debug, Default)]
pub(crate) struct TimedLock(Arc<Mutex<()>>);

/// The guard of a `TimedLock`. It may be dropped on any thread.
pub(crate) type TimedLockGuard = ArcMutexGuard<RawMutex, ()>;

impl TimedLock {
    /// Acquires the lock. The health check is called first, and periodically while waiting.
    ///
    /// # Errors
    /// Any error of the health check; `TimedOut` if the lock is not acquired within a minute.
    pub(crate) fn acquire(&self, health_check: impl Fn() -> Result<()>) -> Result<TimedLockGuard> {
        health_check()?;
        if let Some(guard) = self.0.try_lock_arc() {
            return Ok(guard);
        }
        let began = Instant::now();
        loop {
            if let Some(guard) = self.0.try_lock_arc_for(CHECK_INTERVAL) {
                return Ok(guard);
            }
            check_wait(began, &health_check)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::hint;
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
    use std::thread;

    use super::*;

    #[test]
    fn lock_is_mutually_exclusive() {
        let (lock, count) = (TimedLock::default(), AtomicU64::new(0));
        let add = || {
            for _ in 0..10_000 {
                let _held = lock.acquire(|| Ok(())).expect("taken");
                let seen = count.load(Ordering::Relaxed);
                hint::black_box(&lock);
                count.store(seen + 1, Ordering::Relaxed);
            }
        };
        thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(add))));
        assert_eq!(count.into_inner(), 80_000);
    }

    #[test]
    fn failed_health_check_releases_waiters_and_later_callers_succeed() {
        let (lock, health_check) = (TimedLock::default(), AtomicBool::new(true));
        let useful = || {
            let error = || Error::new(Kind::TimedOut, "disk");
            health_check.load(Ordering::SeqCst).then_some(()).ok_or_else(error)
        };
        thread::scope(|scope| {
            let guard = lock.acquire(useful).expect("free");
            let waiters: Vec<_> = (0..4).map(|_| scope.spawn(|| lock.acquire(useful).map(drop))).collect();
            thread::sleep(Duration::from_millis(20));
            health_check.store(false, Ordering::SeqCst);
            for waiter in waiters {
                let result = waiter.join().expect("no panic").map_err(|e| e.kind());
                assert_eq!(result, Err(Kind::TimedOut));
            }
            assert!(lock.acquire(useful).is_err(), "fails without waiting");
            health_check.store(true, Ordering::SeqCst);
            let other = scope.spawn(|| lock.acquire(useful).map(drop));
            // Release the lock on a different thread from the one that acquired it.
            scope.spawn(move || drop(guard));
            other.join().expect("no panic").expect("free again");
        });
        drop(lock.acquire(useful).expect("free"));
    }
}
