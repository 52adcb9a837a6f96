//! Limits how many stripes a mount writes at once, like TCP's congestion window.
//!
//! On a full link or a busy disk, more stripes in flight only make each one slower, until their timeouts expire. The
//! window therefore halves when a stripe is slow, and grows by one when a stripe is fast. The other stripes wait their
//! turn in the mount, where waiting does no harm.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use kos_types::sizing::Sizing;
use kos_types::{Result, lock};

use super::deadline::Deadline;

/// A stripe that takes longer than this has waited in a queue. The timeout for storing a shard is eight times as long.
const SLOW: Duration = Duration::from_millis(500);
/// The largest window, as a multiple of the stripes that one flush writes at once.
const FLUSHES_MAX: usize = 4;

#[derive(Debug)]
struct Window {
    size: usize,
    size_max: usize,
    in_flight: usize,
    /// The stripes that began before this time cannot shrink the window again.
    shrunk_at: Option<Instant>,
    /// The numbers of the waiting stripes, in order of arrival.
    waiting: VecDeque<u64>,
    arrivals: u64,
}

impl Window {
    fn new(size: usize) -> Self {
        let (size_max, waiting) = (FLUSHES_MAX * size, VecDeque::new());
        Self { size, size_max, in_flight: 0, shrunk_at: None, waiting, arrivals: 0 }
    }

    fn admits(&self, number: u64) -> bool {
        self.waiting.iter().take(self.size.saturating_sub(self.in_flight)).any(|&next| next == number)
    }

    fn finish(&mut self, began: Instant, now: Instant) {
        if now <= began + SLOW {
            self.size += usize::from(self.in_flight >= self.size && self.size < self.size_max);
        } else if self.shrunk_at.is_none_or(|shrunk| shrunk <= began) {
            (self.size, self.shrunk_at) = ((self.size / 2).max(1), Some(now));
        }
        self.in_flight -= 1;
    }
}

#[derive(Debug)]
pub(super) struct WriteWindow {
    window: Mutex<Window>,
    changed: Condvar,
}

/// A place in the window. Dropping it counts the stripe as written.
pub(super) struct Turn<'a>(&'a WriteWindow, Instant);

impl Default for WriteWindow {
    fn default() -> Self {
        Self { window: Mutex::new(Window::new(Sizing::local().flush_threads)), changed: Condvar::new() }
    }
}

impl WriteWindow {
    /// Waits until one more stripe may be written.
    ///
    /// # Errors
    /// `TimedOut` with the message `what`, if the deadline passes first.
    pub(super) fn enter(&self, deadline: Deadline, what: &'static str) -> Result<Turn<'_>> {
        let mut window = lock(&self.window);
        window.arrivals += 1;
        let number = window.arrivals;
        window.waiting.push_back(number);
        let waited = self.changed.wait_timeout_while(window, deadline.remaining(), |own| !own.admits(number));
        let (mut window, _) = waited.unwrap_or_else(PoisonError::into_inner);
        window.waiting.retain(|&other| other != number);
        deadline.check(what).inspect_err(|_| self.changed.notify_all())?;
        window.in_flight += 1;
        Ok(Turn(self, Instant::now()))
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        lock(&self.0.window).finish(self.1, Instant::now());
        self.0.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use kos_types::Kind;

    use super::*;

    /// Fills the window, lets all stripes take the same time, and returns the window's new size.
    fn round(window: &mut Window, now: &mut Instant, took: Duration) -> usize {
        let (began, stripes) = (*now, window.size);
        (*now, window.in_flight) = (began + took, stripes);
        (0..stripes).for_each(|_| window.finish(began, *now));
        window.size
    }

    #[test]
    fn window_halves_once_per_slow_round_and_recovers() {
        let (mut window, mut now) = (Window::new(8), Instant::now());
        assert_eq!([(); 4].map(|()| round(&mut window, &mut now, 2 * SLOW)), [4, 2, 1, 1]);
        assert_eq!([(); 3].map(|()| round(&mut window, &mut now, SLOW)), [2, 3, 4]);
        assert_eq!((0..50).map(|_| round(&mut window, &mut now, SLOW)).max(), Some(32));
    }

    #[test]
    fn stripes_are_admitted_in_order_of_arrival() {
        let window = Window { in_flight: 2, waiting: [7, 8, 9].into(), ..Window::new(4) };
        assert_eq!([7, 8, 9].map(|number| window.admits(number)), [true, true, false]);
    }

    #[test]
    fn stripe_that_times_out_leaves_the_queue() {
        let window = WriteWindow { window: Mutex::new(Window::new(1)), changed: Condvar::new() };
        let enter = |millis| window.enter(Deadline::after(Duration::from_millis(millis)), "full");
        let first = enter(60_000).expect("the window is empty");
        assert_eq!(enter(10).map(drop).map_err(|e| e.kind()), Err(Kind::TimedOut));
        drop(first);
        assert!(lock(&window.window).waiting.is_empty());
        enter(60_000).expect("the window is empty again");
    }
}
