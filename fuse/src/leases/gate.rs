//! Counts the requests that are running without leases. Requests need no leases while the filesystem has only
//! one mount, so a second mount must wait for these requests before it can join.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, Result};

/// Number of counters. Threads use different counters to avoid contending for a cache line.
const SLOTS: usize = 16;
/// The polling interval while waiting for requests to finish.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
#[repr(align(128))]
struct PaddedCounter(AtomicUsize);

#[derive(Debug, Default)]
pub(crate) struct SoleMountGate {
    slots: [PaddedCounter; SLOTS],
}

/// Counts one request as running without leases, until the guard is dropped.
#[derive(Debug)]
pub(crate) struct SoleMountGuard<'a>(&'a PaddedCounter);

impl Drop for SoleMountGuard<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Returns the index of the request counter that this thread uses.
fn slot() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static OWN: Cell<usize> = const { Cell::new(usize::MAX) };
    }
    OWN.with(|own| {
        if own.get() == usize::MAX {
            own.set(NEXT.fetch_add(1, Ordering::Relaxed) % SLOTS);
        }
        own.get()
    })
}

impl SoleMountGate {
    /// Registers a request that will run without leases, and returns its guard. The callback `shared` says
    /// whether other mounts exist. If they do, the request needs leases, and this returns `None`.
    pub(crate) fn enter(&self, shared: impl FnOnce() -> bool) -> Option<SoleMountGuard<'_>> {
        let slot = &self.slots[slot()];
        slot.0.fetch_add(1, Ordering::SeqCst);
        let guard = SoleMountGuard(slot);
        // Check for other mounts only after incrementing the counter. When a mount joins, the `shared` flag
        // is set before the counters are read. Therefore either this request sees the flag, or the joining
        // mount waits for this request.
        (!shared()).then_some(guard)
    }

    /// Waits for all requests that are running without leases to finish.
    pub(crate) fn drain(&self, timeout: Duration) -> Result<()> {
        let until = Instant::now() + timeout;
        for slot in &self.slots {
            while slot.0.load(Ordering::SeqCst) > 0 {
                if Instant::now() > until {
                    return Err(Error::new(
                        Kind::TimedOut,
                        "leases: timed out waiting for a running request",
                    ));
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use super::*;

    #[test]
    fn drain_waits_for_unleased_requests() {
        let (gate, shared) = (SoleMountGate::default(), AtomicBool::new(false));
        let inside = AtomicUsize::new(0);
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    loop {
                        let Some(_guard) = gate.enter(|| shared.load(Ordering::SeqCst)) else { return };
                        inside.fetch_add(1, Ordering::SeqCst);
                        thread::yield_now();
                        inside.fetch_sub(1, Ordering::SeqCst);
                    }
                });
            }
            thread::sleep(Duration::from_millis(20));
            shared.store(true, Ordering::SeqCst);
            gate.drain(Duration::from_secs(60)).expect("they end");
            assert_eq!(inside.load(Ordering::SeqCst), 0);
        });
        let guard = gate.enter(|| false);
        assert!(gate.drain(Duration::from_millis(5)).is_err());
        drop(guard);
    }
}
