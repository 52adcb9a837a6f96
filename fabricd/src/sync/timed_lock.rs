//! A mutex whose waiters time out, because its holder may be blocked on a hung disk. The guard can be sent to
//! the thread that performs the disk I/O.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, Result};
use parking_lot::{ArcMutexGuard, Mutex, RawMutex};

/// Maximum wait for the lock. It exceeds the time that any holder needs while the disk is responding.
const LIMIT: Duration = Duration::from_mins(1);
/// Interval between health checks while a thread is waiting.
pub(super) const LOOK: Duration = Duration::from_millis(500);

/// Checks whether a thread that has been waiting since `began` should keep waiting.
///
/// # Errors
/// Any error of the health check; `TimedOut` after a minute.
pub(super) fn goes_on(began: Instant, is_of_use: impl Fn() -> Result<()>) -> Result<()> {
    is_of_use()?;
    if began.elapsed() < LIMIT {
        return Ok(());
    }
    Err(Error::new(Kind::TimedOut, "metadata: timed out waiting for earlier changes"))
}

/// A mutex whose waiters give up after a minute, or as soon as a health check fails.
#[derive(Debug, Default)]
pub(crate) struct TimedLock(Arc<Mutex<()>>);

/// The guard of a `TimedLock`. It may be dropped on any thread.
pub(crate) type Held = ArcMutexGuard<RawMutex, ()>;

impl TimedLock {
    /// Acquires the lock. The health check is called first, and periodically while waiting.
    ///
    /// # Errors
    /// Any error of the health check; `TimedOut` if the lock is not acquired within a minute.
    pub(crate) fn take(&self, is_of_use: impl Fn() -> Result<()>) -> Result<Held> {
        is_of_use()?;
        if let Some(held) = self.0.try_lock_arc() {
            return Ok(held);
        }
        let began = Instant::now();
        loop {
            if let Some(held) = self.0.try_lock_arc_for(LOOK) {
                return Ok(held);
            }
            goes_on(began, &is_of_use)?;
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
    fn one_has_it_at_a_time() {
        let (lock, count) = (TimedLock::default(), AtomicU64::new(0));
        let add = || {
            for _ in 0..10_000 {
                let _held = lock.take(|| Ok(())).expect("taken");
                let seen = count.load(Ordering::Relaxed);
                hint::black_box(&lock);
                count.store(seen + 1, Ordering::Relaxed);
            }
        };
        thread::scope(|scope| (0..8).for_each(|_| drop(scope.spawn(add))));
        assert_eq!(count.into_inner(), 80_000);
    }

    #[test]
    fn who_waits_in_vain_goes_and_others_go_on() {
        let (lock, is_of_use) = (TimedLock::default(), AtomicBool::new(true));
        let useful = || {
            let error = || Error::new(Kind::TimedOut, "disk");
            is_of_use.load(Ordering::SeqCst).then_some(()).ok_or_else(error)
        };
        thread::scope(|scope| {
            let held = lock.take(useful).expect("free");
            let waiters: Vec<_> = (0..4).map(|_| scope.spawn(|| lock.take(useful).map(drop))).collect();
            thread::sleep(Duration::from_millis(20));
            is_of_use.store(false, Ordering::SeqCst);
            for waiter in waiters {
                let told = waiter.join().expect("no panic").map_err(|e| e.kind());
                assert_eq!(told, Err(Kind::TimedOut));
            }
            assert!(lock.take(useful).is_err(), "fails without waiting");
            is_of_use.store(true, Ordering::SeqCst);
            let other = scope.spawn(|| lock.take(useful).map(drop));
            // Release the lock on a different thread from the one that acquired it.
            scope.spawn(move || drop(held));
            other.join().expect("no panic").expect("free again");
        });
        drop(lock.take(useful).expect("free"));
    }
}
