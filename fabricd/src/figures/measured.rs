//! What may take long to find out. Where it does, whoever asks gets the last answer, and a newer one is made for the next.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_types::{Result, lock};

/// What took less is found out anew for each who asks.
const QUICK: Duration = Duration::from_millis(10);
/// Else at most this part of the time goes into it.
const PART: u32 = 20;
/// Whoever is the first to ask for so long waits for a new answer.
const UNASKED_MAX: Duration = Duration::from_mins(1);

struct Last<T> {
    value: Arc<T>,
    at: Instant,
    took: Duration,
}

/// A `T` that is measured of an `S`.
pub(super) struct Measured<S, T> {
    measure: fn(&S) -> Result<T>,
    last: Mutex<Option<Last<T>>>,
    is_wanted: AtomicBool,
}

impl<S, T> Measured<S, T> {
    pub(super) const fn new(measure: fn(&S) -> Result<T>) -> Self {
        Self { measure, last: Mutex::new(None), is_wanted: AtomicBool::new(false) }
    }

    pub(super) fn get(&self, of: &S) -> Result<Arc<T>> {
        // Held meanwhile: many who ask at once wait for one slow answer.
        let mut last = lock(&self.last);
        if let Some(Last { value, at, took }) = &*last
            && *took >= QUICK
            && at.elapsed() < *took * PART + UNASKED_MAX
        {
            self.is_wanted.store(true, Ordering::Relaxed);
            return Ok(Arc::clone(value));
        }
        *last = None;
        Ok(Arc::clone(&last.insert(self.take(of)?).value))
    }

    /// Make a newer answer, if somebody got an old one and it is time. After an error the next who asks tries himself.
    pub(super) fn renew(&self, of: &S) {
        let is_due = lock(&self.last).as_ref().is_some_and(|last| last.at.elapsed() >= last.took * PART);
        if is_due && self.is_wanted.swap(false, Ordering::Relaxed) {
            let new = self.take(of).ok();
            *lock(&self.last) = new;
        }
    }

    fn take(&self, of: &S) -> Result<Last<T>> {
        let began = Instant::now();
        let value = Arc::new((self.measure)(of)?);
        Ok(Last { value, at: Instant::now(), took: began.elapsed() })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::thread;

    use super::*;

    #[test]
    fn what_is_slow_is_renewed_aside_and_only_when_somebody_asks() {
        let measured = Measured::new(|times: &Cell<u32>| {
            thread::sleep(QUICK);
            Ok(times.replace(times.get() + 1))
        });
        let times = Cell::new(0);
        let rest = || {
            lock(&measured.last)
                .as_mut()
                .map(|last| (last.took, last.at) = (QUICK, Instant::now() - QUICK * PART))
        };
        let get = || *measured.get(&times).expect("measures");
        assert_eq!(get(), 0);
        rest();
        measured.renew(&times);
        assert_eq!((get(), times.get()), (0, 1));
        measured.renew(&times);
        assert_eq!((get(), times.get()), (1, 2));
    }
}
