//! A pause in what changes something: the next process is asked again for whatever has no answer, and must find none half done.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use kos_types::lock;

#[derive(Debug, Default)]
struct State {
    is_on: bool,
    under_way: usize,
}

/// Of one mount.
#[derive(Debug, Default)]
pub(crate) struct Pause {
    state: Mutex<State>,
    changed: Condvar,
}

/// A request until its answer.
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
    /// Begin a request, once there is no pause.
    pub(crate) fn begin(self: &Arc<Self>) -> UnderWay {
        let waited = self.changed.wait_while(lock(&self.state), |state| state.is_on);
        waited.unwrap_or_else(PoisonError::into_inner).under_way += 1;
        UnderWay(Arc::clone(self))
    }

    /// Do something while none is under way, if those that are end within `limit`: they may wait for one that is held up here.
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
