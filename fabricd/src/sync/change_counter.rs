//! Notifies waiting threads that something has changed, such as a job or a file lock. The waiters must find
//! out for themselves what it was.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use kos_types::lock;

/// A counter that can be waited on.
#[derive(Debug, Default)]
pub(crate) struct ChangeCounter {
    count: Mutex<u64>,
    changed: Condvar,
}

impl ChangeCounter {
    pub(crate) fn increase(&self) {
        *lock(&self.count) += 1;
        self.changed.notify_all();
    }

    /// Waits up to `max` for the counter to differ from `seen`. Returns its current value.
    pub(crate) fn wait(&self, seen: u64, max: Duration) -> u64 {
        let count = lock(&self.count);
        let waited = self.changed.wait_timeout_while(count, max, |count| *count == seen);
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }
}
