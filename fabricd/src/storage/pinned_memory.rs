//! Counts the memory that pinned stripes occupy in a cluster.
//!
//! The nodes' reports cannot tell whether another pinned write fits: they arrive late, and they include data that
//! the nodes can spill.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use kos_types::{StripeId, lock};

/// The percentage of the memory tier that can be pinned. The rest allows for uneven placement.
const PINNED_PERCENT_MAX: u64 = 90;
/// How long writes wait for a new leader to count the existing stripes. A waiting write holds a lease, so this must
/// stay well below the timeout for a recall.
const COUNT_WAIT_MAX: Duration = Duration::from_secs(5);

/// The leader's record of the pinned stripes.
#[derive(Debug, Default)]
pub(crate) struct PinnedMemory {
    charges: Mutex<Charges>,
    /// Whether the record includes the stripes that were written under earlier leaders. Every write reads this.
    is_complete: AtomicBool,
    /// When the first write began to wait for the record to be complete.
    first_wait: OnceLock<Instant>,
}

#[derive(Debug, Default)]
struct Charges {
    /// An entry costs about 40 bytes.
    stripes: HashMap<StripeId, u64>,
    bytes: u64,
}

impl PinnedMemory {
    /// Sets the bytes that a stripe's shards need. Zero removes the stripe.
    pub(super) fn set(&self, id: StripeId, bytes: u64) {
        let Charges { stripes, bytes: total } = &mut *lock(&self.charges);
        let before = if bytes > 0 { stripes.insert(id, bytes) } else { stripes.remove(&id) };
        *total = *total - before.unwrap_or(0) + bytes;
    }

    pub(crate) fn contains(&self, id: StripeId) -> bool {
        lock(&self.charges).stripes.contains_key(&id)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Acquire)
    }

    /// Records that the stripes of earlier leaders have been counted.
    pub(crate) fn mark_complete(&self) {
        self.is_complete.store(true, Ordering::Release);
    }

    /// Whether a write that depends on the count should wait for it. All writes share one deadline, so a long count
    /// delays only the first of them.
    pub(super) fn should_await_count(&self, now: Instant) -> bool {
        !self.is_complete() && now < *self.first_wait.get_or_init(|| now) + COUNT_WAIT_MAX
    }

    /// Returns how many more bytes can be pinned in a tier of `total` bytes, of which `free` were last reported free.
    pub(super) fn available(&self, total: u64, free: u64) -> u64 {
        let limit = if self.is_complete() { u64::MAX } else { free };
        (total / 100 * PINNED_PERCENT_MAX).saturating_sub(lock(&self.charges).bytes).min(limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_wait_until_the_count_is_complete_or_their_common_deadline_passes() {
        let (pinned, now) = (PinnedMemory::default(), Instant::now());
        let waits =
            [0, 4, 5, 60].map(|seconds| pinned.should_await_count(now + Duration::from_secs(seconds)));
        assert_eq!(waits, [true, true, false, false]);
        pinned.mark_complete();
        assert!(!pinned.should_await_count(now));
    }
}
