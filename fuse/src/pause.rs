//! Pauses requests that modify the filesystem while the mount is handed over to a new process.
//!
//! The new process executes every unanswered request from the start. If the old process had already executed
//! part of a request, that part would be applied twice.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use kos_types::lock;

/// Counts the running requests that modify the filesystem, and can make new ones wait.
#[derive(Debug, Default)]
pub(crate) struct RequestPause {
    is_paused: AtomicBool,
    in_flight: AtomicUsize,
    /// Requests take this lock only during a pause.
    waiting: Mutex<()>,
    changed: Condvar,
}

/// A guard that marks one request as in progress. It is dropped after the request has been answered.
#[derive(Debug)]
pub(crate) struct InFlightGuard(Arc<RequestPause>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::SeqCst);
        if self.0.is_paused.load(Ordering::SeqCst) {
            let _waiting = lock(&self.0.waiting);
            self.0.changed.notify_all();
        }
    }
}

impl RequestPause {
    /// Registers a request, after waiting for any pause to end.
    pub(crate) fn begin(self: &Arc<Self>) -> InFlightGuard {
        loop {
            self.in_flight.fetch_add(1, Ordering::SeqCst);
            let guard = InFlightGuard(Arc::clone(self));
            if !self.is_paused.load(Ordering::SeqCst) {
                return guard;
            }
            drop(guard);
            drop(self.changed.wait_while(lock(&self.waiting), |()| self.is_paused.load(Ordering::SeqCst)));
        }
    }

    /// Runs the callback `act` while no request is modifying the filesystem. To get there, it blocks new
    /// requests and waits for the running ones to finish.
    ///
    /// Returns `None` if they do not finish within the time limit. The limit prevents a deadlock, because a
    /// running request may depend on one of the blocked requests.
    pub(crate) fn while_paused<R>(&self, limit: Duration, act: impl FnOnce() -> R) -> Option<R> {
        self.is_paused.store(true, Ordering::SeqCst);
        let waited = self
            .changed
            .wait_timeout_while(lock(&self.waiting), limit, |()| self.in_flight.load(Ordering::SeqCst) > 0);
        let is_drained = !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out();
        let done = is_drained.then(act);
        let _waiting = lock(&self.waiting);
        self.is_paused.store(false, Ordering::SeqCst);
        self.changed.notify_all();
        done
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn pause_drains_running_requests_and_blocks_new_ones() {
        let (pause, moment) = (Arc::<RequestPause>::default(), Duration::from_millis(20));
        let first = pause.begin();
        assert_eq!(pause.while_paused(moment, || ()), None);
        thread::scope(|scope| {
            scope.spawn(move || drop(first));
            let comes = || {
                let next = scope.spawn(|| drop(pause.begin()));
                thread::sleep(moment);
                next.is_finished()
            };
            assert_eq!(pause.while_paused(Duration::from_secs(60), comes), Some(false));
        });
    }
}
