//! Tells an invalidation that is blocked in the kernel from one that is only slow.
//!
//! Elapsed time cannot tell them apart, because an overloaded machine delays any thread. This module looks at the
//! state of the notifier's thread instead.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use super::progress::stat_after_name;

/// Returns a callback for `KernelCache::invalidate_watched`. It calls `act` each time that it finds the invalidation
/// blocked for at least `duration`. A block does not count while `is_excused` returns true.
pub(crate) fn when_blocked(
    duration: Duration,
    is_excused: impl Fn() -> bool,
    act: impl Fn() -> ControlFlow<()>,
) -> impl Fn(u32) -> ControlFlow<()> {
    let since = Cell::new(None);
    move |thread| {
        // An excuse can begin or end at any time, so check it on both sides of the sample.
        let is_blocked = !is_excused() && is_blocked(thread) && !is_excused();
        let start = since.replace(is_blocked.then(|| since.get().unwrap_or_else(Instant::now)));
        if is_blocked && start.is_some_and(|start| start.elapsed() >= duration) {
            return act();
        }
        ControlFlow::Continue(())
    }
}

/// Whether a thread sleeps uninterruptibly, as it does while it waits for a locked page or for a write-back. A
/// thread that cannot be inspected counts as blocked.
fn is_blocked(thread: u32) -> bool {
    stat_after_name(thread).is_none_or(|stat| stat.starts_with('D'))
}

/// The ID of a thread that cannot be inspected, and therefore counts as blocked.
#[cfg(test)]
pub(super) const BLOCKED_THREAD: u32 = 0;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unbroken_and_unexcused_block_counts() {
        let running = rustix::thread::gettid().as_raw_pid().cast_unsigned();
        let count = |duration, is_excused: bool, samples: &[u32]| {
            let watch = when_blocked(duration, || is_excused, || ControlFlow::Break(()));
            samples.iter().filter(|&&thread| watch(thread).is_break()).count()
        };
        assert_eq!(count(Duration::ZERO, false, &[BLOCKED_THREAD; 3]), 2);
        assert_eq!(count(Duration::ZERO, false, &[running; 3]), 0);
        assert_eq!(count(Duration::ZERO, false, &[BLOCKED_THREAD, running, BLOCKED_THREAD]), 0);
        assert_eq!(count(Duration::ZERO, true, &[BLOCKED_THREAD; 3]), 0);
        assert_eq!(count(Duration::from_hours(1), false, &[BLOCKED_THREAD; 3]), 0);
    }
}
