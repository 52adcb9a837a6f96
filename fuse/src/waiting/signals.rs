//! Detects whether the caller of a parked request has been interrupted by a signal.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kos_types::caller::signal_masks;
use kos_types::lock;

/// Maximum number of remembered interrupts. An interrupt must be remembered because it can arrive before its
/// request is parked, or during a recheck.
const KEPT_MAX: usize = 1024;
/// How long an interrupt is remembered. This exceeds the time to park or recheck a request, even while the
/// daemon restarts. Most entries belong to requests that were already answered.
const KEPT_FOR: Duration = Duration::from_secs(60);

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
pub(crate) struct Signals {
    /// Whether the FUSE backend delivers INTERRUPT requests. If not, pending signals are read from /proc.
    are_told: AtomicBool,
    /// Requests that were interrupted.
    requests: Mutex<VecDeque<(u64, Instant)>>,
    /// The length of `requests`, so that checks can skip the lock while it is empty.
    count: AtomicUsize,
}

impl Signals {
    fn requests(&self) -> MutexGuard<'_, VecDeque<(u64, Instant)>> {
        let mut requests = lock(&self.requests);
        while requests.front().is_some_and(|(_, since)| since.elapsed() > KEPT_FOR) {
            requests.pop_front();
        }
        requests
    }

    /// Declares that the FUSE backend delivers INTERRUPT requests.
    pub(crate) fn will_be_told(&self) {
        self.are_told.store(true, Ordering::Relaxed);
    }

    /// Records an interrupt. The kernel never reuses request IDs, so a leftover entry is harmless.
    pub(crate) fn tell(&self, request: u64) {
        let mut requests = self.requests();
        if requests.len() == KEPT_MAX {
            requests.pop_front();
        }
        requests.push_back((request, Instant::now()));
        self.count.store(requests.len(), Ordering::SeqCst);
    }

    /// Consumes the interrupt recorded for `request`, and returns whether there was one.
    pub(crate) fn was_told(&self, request: u64) -> bool {
        // Interrupts are rare, so avoid the lock if there are none.
        if self.count.load(Ordering::SeqCst) == 0 {
            return false;
        }
        let mut requests = self.requests();
        let at = requests.iter().position(|&(told, _)| told == request);
        if let Some(at) = at {
            requests.remove(at);
        }
        self.count.store(requests.len(), Ordering::SeqCst);
        at.is_some()
    }

    /// Whether a signal should end the request's wait.
    pub(crate) fn interrupts(&self, who: Requester) -> bool {
        if self.are_told.load(Ordering::Relaxed) {
            self.was_told(who.request)
        } else {
            is_signalled(who.thread)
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
    fn a_request_is_told_of_once_and_few_are_kept() {
        let signals = Signals::default();
        signals.will_be_told();
        let interrupts = |request| signals.interrupts(Requester { request, thread: 0 });
        assert!(!interrupts(7));
        signals.tell(7);
        assert!(!interrupts(8));
        assert!(interrupts(7) && !interrupts(7));
        (0..2 * KEPT_MAX as u64).for_each(|request| signals.tell(request));
        assert!(!interrupts(0) && interrupts(KEPT_MAX as u64) && interrupts(2 * KEPT_MAX as u64 - 1));
    }
}
