//! Group sync: concurrent `fsync` callers share one flush of the metadata log.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use kos_types::{Error, Kind, Result, lock};

#[derive(Default)]
struct State {
    /// `begun` counts the log flushes that have started, and `ended` counts those that have finished.
    begun: u64,
    ended: u64,
    /// True while a thread is flushing, or is checking whether a flush may start.
    busy: bool,
    /// Set permanently after a failed flush. A retry would prove nothing, because it is unknown which data
    /// reached the disk.
    failed: bool,
}

/// Lets concurrent callers share flushes. Each caller waits for a flush that started after its call.
#[derive(Default)]
pub(crate) struct GroupSync {
    state: Mutex<State>,
    changed: Condvar,
}

impl GroupSync {
    /// Whether a flush has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.state().failed
    }

    /// Waits until a flush has completed. Only a flush that starts after this call counts.
    ///
    /// If no other thread starts a flush, this thread runs the two callbacks: first `ready`, which prepares
    /// the flush, and then `flush`. If `ready` fails or `flush` times out, only this call fails. After any
    /// other error from `flush`, all later calls fail too.
    pub(crate) fn run<T>(
        &self,
        ready: impl Fn() -> Result<T>,
        flush: impl Fn(T) -> Result<()>,
    ) -> Result<()> {
        let mut state = self.state();
        let wanted = state.begun + 1;
        loop {
            if state.failed {
                return Err(Error::new(Kind::Io, "an earlier sync failed; restart the node"));
            }
            if state.ended >= wanted {
                return Ok(());
            }
            if state.busy {
                state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            }
            state.busy = true;
            drop(state);
            // Run the `ready` and `flush` callbacks without holding the lock, because both may block on the
            // disk.
            let ready = ready();
            let begun = ready.is_ok();
            if begun {
                self.state().begun += 1;
            }
            let result = ready.and_then(&flush);
            state = self.state();
            state.busy = false;
            match &result {
                Err(_) if !begun => {}
                // Treat a flush that timed out as if it had never started. Its outcome is unknown, so the
                // other waiting threads need a new flush.
                Err(e) if e.kind() == Kind::TimedOut => state.begun = state.ended,
                other => {
                    state.ended = state.begun;
                    state.failed |= other.is_err();
                }
            }
            self.changed.notify_all();
            result?;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[test]
    fn each_waiter_gets_a_flush_that_began_after_its_write() {
        let (group, written, flushed, flushes) =
            (GroupSync::default(), AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    for _ in 0..200 {
                        let mine = written.fetch_add(1, Ordering::SeqCst) + 1;
                        let flush = |()| {
                            let upto = written.load(Ordering::SeqCst);
                            std::thread::yield_now();
                            flushed.store(upto, Ordering::SeqCst);
                            flushes.fetch_add(1, Ordering::SeqCst);
                            Ok(())
                        };
                        group.run(|| Ok(()), flush).expect("flushes");
                        assert!(flushed.load(Ordering::SeqCst) >= mine);
                    }
                });
            }
        });
        assert!(flushes.into_inner() <= 1600);
    }

    #[test]
    fn timed_out_flush_satisfies_no_waiter() {
        let (group, flushes) = (GroupSync::default(), AtomicU64::new(0));
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    let flush = |()| {
                        flushes.fetch_add(1, Ordering::SeqCst);
                        Err(Error::new(Kind::TimedOut, "disk"))
                    };
                    assert!(group.run(|| Ok(()), flush).is_err());
                });
            }
        });
        assert_eq!(flushes.into_inner(), 8, "each tries by itself");
        assert!(!group.has_failed());
        group.run(|| Ok(()), |()| Ok(())).expect("the disk answers");
    }

    #[test]
    fn failed_flush_is_permanent() {
        let group = GroupSync::default();
        assert!(!group.has_failed());
        let error = || Err(Error::new(Kind::Io, "disk"));
        assert!(group.run(error, |()| Ok(())).is_err(), "not begun");
        assert!(group.run(|| Ok(()), |()| Ok(())).is_ok());
        assert!(group.run(|| Ok(()), |()| error()).is_err());
        assert!(group.run(|| Ok(()), |()| Ok(())).is_err());
        assert!(group.has_failed());
    }
}
