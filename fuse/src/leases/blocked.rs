//! Acts on an invalidation that stays blocked in the kernel.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use crate::kernel_cache::IsBlocked;

/// Returns a callback for `KernelCache::invalidate_pages`. It calls `act` each time that it finds the invalidation
/// blocked for at least `duration`. A block does not count while `is_excused` returns true.
pub(crate) fn when_blocked(
    duration: Duration,
    is_excused: impl Fn() -> bool,
    act: impl Fn() -> ControlFlow<()>,
) -> impl Fn(IsBlocked<'_>) -> ControlFlow<()> {
    let since = Cell::new(None);
    move |is_blocked| {
        // An excuse can begin or end at any time, so check it on both sides of the sample.
        let is_blocked = !is_excused() && is_blocked() && !is_excused();
        let start = since.replace(is_blocked.then(|| since.get().unwrap_or_else(Instant::now)));
        if is_blocked && start.is_some_and(|start| start.elapsed() >= duration) {
            return act();
        }
        ControlFlow::Continue(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unbroken_and_unexcused_block_counts() {
        let count = |duration, is_excused: bool, samples: &[bool]| {
            let watch = when_blocked(duration, || is_excused, || ControlFlow::Break(()));
            samples.iter().filter(|&&is_blocked| watch(&|| is_blocked).is_break()).count()
        };
        assert_eq!(count(Duration::ZERO, false, &[true; 3]), 2);
        assert_eq!(count(Duration::ZERO, false, &[false; 3]), 0);
        assert_eq!(count(Duration::ZERO, false, &[true, false, true]), 0);
        assert_eq!(count(Duration::ZERO, true, &[true; 3]), 0);
        assert_eq!(count(Duration::from_hours(1), false, &[true; 3]), 0);
    }
}
