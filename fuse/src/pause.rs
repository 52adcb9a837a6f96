//! Pauses modifying requests for a handover. The next process replays all unanswered requests, so none may be
//! partly executed.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use kos_types::lock;

#[derive(Debug, Default)]
struct State {
    is_on: bool,
    under_way: usize,
}

/// Counts a mount's modifying requests in progress, and can hold back new ones.
#[derive(Debug, Default)]
pub(crate) struct Pause {
    state: Mutex<State>,
    changed: Condvar,
}

/// Counts a request as in progress until this guard is dropped after the reply.
#[derive(Debug)]
pub(crate) struct UnderWay(Arc<Pause>);

impl Drop for UnderWay {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.under_way -= 1;
        if state.is_on {
            self.0.changed.notify_all();
        }
    }
}

impl Pause {
    /// Registers a request, after waiting for any pause to end.
    pub(crate) fn begin(self: &Arc<Self>) -> UnderWay {
        let waited = self.changed.wait_while(lock(&self.state), |state| state.is_on);
        waited.unwrap_or_else(PoisonError::into_inner).under_way += 1;
        UnderWay(Arc::clone(self))
    }

    /// Holds back new requests, waits for the running ones, and calls `act`. Returns `None` if they do not
    /// finish within `limit`, which is needed because they may depend on a request that is held back.
    pub(crate) fn during<R>(&self, limit: Duration, act: impl FnOnce() -> R) -> Option<R> {
        let mut state = lock(&self.state);
        state.is_on = true;
        let waited = self.changed.wait_timeout_while(state, limit, |state| state.under_way > 0);
        let is_still = !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out();
        let done = is_still.then(act);
        lock(&self.state).is_on = false;
        self.changed.notify_all();
        done
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn it_waits_for_what_is_under_way_and_holds_up_what_comes() {
        let (pause, moment) = (Arc::<Pause>::default(), Duration::from_millis(20));
        let first = pause.begin();
        assert_eq!(pause.during(moment, || ()), None);
        thread::scope(|scope| {
            scope.spawn(move || drop(first));
            let comes = || {
                let next = scope.spawn(|| drop(pause.begin()));
                thread::sleep(moment);
                next.is_finished()
            };
            assert_eq!(pause.during(Duration::from_secs(60), comes), Some(false));
        });
    }
}
