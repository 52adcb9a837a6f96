//! Detects whether a program has been interrupted by a signal while its request waits, for example for a file
//! lock.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kos_types::caller::signal_masks;
use kos_types::lock;

/// Maximum number of FUSE interrupts that are remembered for later.
///
/// Blocked requests are kept in wait lists. An interrupt must be remembered if its request is not in a list
/// at that moment. The request may not have been added yet. It may also have been taken out briefly, to check
/// whether it can be answered.
const INTERRUPTS_MAX: usize = 1024;
/// How long a FUSE interrupt is remembered. An interrupt can arrive before its request has started to wait.
/// This time is long enough for the request to get there, even if the daemon is restarting.
///
/// Most remembered interrupts are never used, because their request had already been answered.
const RETENTION: Duration = Duration::from_secs(60);

/// Identifies a request and its calling thread.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Requester {
    /// The kernel's request ID.
    pub(crate) request: u64,
    /// The calling thread's ID, or 0 if the thread is not visible in the mount's PID namespace.
    pub(crate) thread: u32,
}

/// Tracks which requests of a mount were interrupted by signals.
#[derive(Debug, Default)]
pub(crate) struct InterruptTracker {
    /// Whether the FUSE backend delivers INTERRUPT requests. If not, pending signals are read from /proc.
    from_backend: AtomicBool,
    /// The ID of each interrupted request, with the time at which the interrupt arrived.
    requests: Mutex<VecDeque<(u64, Instant)>>,
    /// The number of entries in `requests`. If it is 0, a check for interrupts need not lock that queue.
    count: AtomicUsize,
}

impl InterruptTracker {
    fn requests(&self) -> MutexGuard<'_, VecDeque<(u64, Instant)>> {
        let mut requests = lock(&self.requests);
        while requests.front().is_some_and(|(_, since)| since.elapsed() > RETENTION) {
            requests.pop_front();
        }
        requests
    }

    /// Declares that the FUSE backend delivers INTERRUPT requests.
    pub(crate) fn use_backend_interrupts(&self) {
        self.from_backend.store(true, Ordering::Relaxed);
    }

    /// Records an interrupt. The kernel never reuses request IDs, so a leftover entry is harmless.
    pub(crate) fn record(&self, request: u64) {
        let mut requests = self.requests();
        if requests.len() == INTERRUPTS_MAX {
            requests.pop_front();
        }
        requests.push_back((request, Instant::now()));
        self.count.store(requests.len(), Ordering::SeqCst);
    }

    /// Consumes the interrupt recorded for `request`, and returns whether there was one.
    pub(crate) fn take(&self, request: u64) -> bool {
        // Interrupts are rare, so avoid the lock if there are none.
        if self.count.load(Ordering::SeqCst) == 0 {
            return false;
        }
        let mut requests = self.requests();
        let at = requests.iter().position(|&(id, _)| id == request);
        if let Some(at) = at {
            requests.remove(at);
        }
        self.count.store(requests.len(), Ordering::SeqCst);
        at.is_some()
    }

    /// Whether a signal should end the request's wait.
    pub(crate) fn is_interrupted(&self, requester: Requester) -> bool {
        if self.from_backend.load(Ordering::Relaxed) {
            self.take(requester.request)
        } else {
            is_signalled(requester.thread)
        }
    }
}

/// Whether a thread has a signal pending that it neither blocks nor ignores.
fn is_signalled(thread: u32) -> bool {
    signal_masks(thread).is_some_and(|of| (of("SigPnd") | of("ShdPnd")) & !of("SigBlk") & !of("SigIgn") != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupts_are_consumed_once_and_bounded() {
        let signals = InterruptTracker::default();
        signals.use_backend_interrupts();
        let interrupts = |request| signals.is_interrupted(Requester { request, thread: 0 });
        assert!(!interrupts(7));
        signals.record(7);
        assert!(!interrupts(8));
        assert!(interrupts(7) && !interrupts(7));
        (0..2 * INTERRUPTS_MAX as u64).for_each(|request| signals.record(request));
        assert!(
            !interrupts(0) && interrupts(INTERRUPTS_MAX as u64) && interrupts(2 * INTERRUPTS_MAX as u64 - 1)
        );
    }
}
