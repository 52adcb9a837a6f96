//! Signals of programs whose requests wait.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kos_types::caller::signal_masks;
use kos_types::lock;

/// Interrupted requests that are remembered: their signals came before they waited, or while they were rechecked.
const KEPT_MAX: usize = 1024;
/// And for how long: longer than either takes, also while the daemon of a mount by its socket is away. Most of them have been
/// answered.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// Who made a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Requester {
    /// The kernel's number of the request.
    pub(crate) request: u64,
    /// The thread that made it, as this process sees it; 0 when it does not.
    pub(crate) thread: u32,
}

/// The signals of a mount's programs.
#[derive(Debug, Default)]
pub(crate) struct Signals {
    /// The session reports them. Else they are looked up in /proc.
    are_told: AtomicBool,
    /// Requests that were interrupted.
    requests: Mutex<VecDeque<(u64, Instant)>>,
    /// Their number, so that most checks take no lock.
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

    /// The session reports signals from now on.
    pub(crate) fn will_be_told(&self) {
        self.are_told.store(true, Ordering::Relaxed);
    }

    /// A request was interrupted. Numbers are not used again.
    pub(crate) fn tell(&self, request: u64) {
        let mut requests = self.requests();
        if requests.len() == KEPT_MAX {
            requests.pop_front();
        }
        requests.push_back((request, Instant::now()));
        self.count.store(requests.len(), Ordering::SeqCst);
    }

    /// Whether this one was interrupted; true once for each signal.
    pub(crate) fn was_told(&self, request: u64) -> bool {
        // Most programs get none.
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

    /// Whether a request is to give up waiting.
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
