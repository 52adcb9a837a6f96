//! Delays the next attempt after a failure.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use kos_types::lock;

/// The initial backoff after a failure. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_DOUBLINGS_MAX: u32 = 8;

/// An exponential backoff.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    /// False if the last attempt succeeded. This lets the usual case skip the lock.
    has_failed: AtomicBool,
    /// The earliest time of the next attempt, and the number of times that the delay has doubled.
    delay: Mutex<(Option<Instant>, u32)>,
}

impl Backoff {
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    pub(crate) fn has_elapsed(&self) -> bool {
        !self.has_failed() || lock(&self.delay).0.is_none_or(|until| Instant::now() >= until)
    }

    /// Starts the next delay. Requests that were in flight together count as one failure.
    pub(crate) fn record_failure(&self) {
        let (until, doubled) = &mut *lock(&self.delay);
        if until.is_none_or(|until| Instant::now() >= until) {
            *until = Some(Instant::now() + BACKOFF_MIN * 2_u32.pow(*doubled));
            *doubled = (*doubled + 1).min(BACKOFF_DOUBLINGS_MAX);
        }
        self.has_failed.store(true, Ordering::Relaxed);
    }

    pub(crate) fn reset(&self) {
        if self.has_failed() {
            let mut delay = lock(&self.delay);
            *delay = (None, 0);
            self.has_failed.store(false, Ordering::Relaxed);
        }
    }
}
