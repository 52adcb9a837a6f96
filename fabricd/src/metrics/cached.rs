//! Caches statistics that can be expensive to compute. If a computation is slow, readers get the previous
//! result, and a background thread refreshes it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_types::{Result, lock};

/// The threshold below which a computation counts as cheap. A cheap statistic is recomputed on every read
/// instead of being served from the cache.
const QUICK: Duration = Duration::from_millis(10);
/// Limits the time spent on background refreshes. If computing a value took time `t`, the next refresh is due
/// after `t * REFRESH_DIVISOR`.
const REFRESH_DIVISOR: u32 = 20;
/// The longest time by which a cached value's refresh may be overdue. After that, the next reader ignores the
/// cached value and computes a new one. A refresh can become overdue because the background thread skips
/// values that nobody reads.
const STALE_MAX: Duration = Duration::from_mins(1);

struct CachedValue<T> {
    value: Arc<T>,
    at: Instant,
    took: Duration,
}

/// A statistic `T` that is computed from a source `S`, and cached if the computation is slow.
pub(super) struct CachedStatistic<S, T> {
    measure: fn(&S) -> Result<T>,
    last: Mutex<Option<CachedValue<T>>>,
    is_wanted: AtomicBool,
}

impl<S, T> CachedStatistic<S, T> {
    pub(super) const fn new(measure: fn(&S) -> Result<T>) -> Self {
        Self { measure, last: Mutex::new(None), is_wanted: AtomicBool::new(false) }
    }

    pub(super) fn get(&self, source: &S) -> Result<Arc<T>> {
        // Hold the lock while computing, so that concurrent readers share one slow computation.
        let mut last = lock(&self.last);
        if let Some(CachedValue { value, at, took }) = &*last
            && *took >= QUICK
            && at.elapsed() < *took * REFRESH_DIVISOR + STALE_MAX
        {
            self.is_wanted.store(true, Ordering::Relaxed);
            return Ok(Arc::clone(value));
        }
        *last = None;
        Ok(Arc::clone(&last.insert(self.compute(source)?).value))
    }

    /// Recomputes the cached value if a refresh is due and someone has read the value since the last refresh.
    /// An error clears the cache, so that the next reader repeats the computation and sees the error.
    pub(super) fn refresh(&self, source: &S) {
        let is_due =
            lock(&self.last).as_ref().is_some_and(|last| last.at.elapsed() >= last.took * REFRESH_DIVISOR);
        if is_due && self.is_wanted.swap(false, Ordering::Relaxed) {
            let new = self.compute(source).ok();
            *lock(&self.last) = new;
        }
    }

    fn compute(&self, source: &S) -> Result<CachedValue<T>> {
        let began = Instant::now();
        let value = Arc::new((self.measure)(source)?);
        Ok(CachedValue { value, at: Instant::now(), took: began.elapsed() })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::thread;

    use super::*;

    #[test]
    fn slow_value_is_refreshed_in_background_only_after_a_read() {
        let measured = CachedStatistic::new(|times: &Cell<u32>| {
            thread::sleep(QUICK);
            Ok(times.replace(times.get() + 1))
        });
        let times = Cell::new(0);
        let make_due = || {
            lock(&measured.last)
                .as_mut()
                .map(|last| (last.took, last.at) = (QUICK, Instant::now() - QUICK * REFRESH_DIVISOR))
        };
        let get = || *measured.get(&times).expect("measures");
        assert_eq!(get(), 0);
        make_due();
        measured.refresh(&times);
        assert_eq!((get(), times.get()), (0, 1));
        measured.refresh(&times);
        assert_eq!((get(), times.get()), (1, 2));
    }
}
