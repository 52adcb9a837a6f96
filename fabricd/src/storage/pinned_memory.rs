//! Counts the memory that pinned stripes occupy in a cluster.
//!
//! The nodes' reports cannot tell whether another pinned write fits: they arrive late, and they include data that
//! the nodes can spill.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use kos_types::StripeId;

/// The percentage of the memory tier that can be pinned. The rest allows for uneven placement.
const PINNED_PERCENT_MAX: u64 = 90;
/// How long writes wait for a new leader to count the existing stripes. A waiting write holds a lease, so this must
/// stay well below the timeout for a recall.
const COUNT_WAIT_MAX: Duration = Duration::from_secs(5);

/// The leader's record of the pinned stripes. An entry costs about 40 bytes.
#[derive(Debug, Default)]
pub(crate) struct PinnedMemory {
    stripes: HashMap<StripeId, u64>,
    bytes: u64,
    /// Whether the record includes the stripes that were written under earlier leaders.
    pub(crate) is_complete: bool,
    /// When the first write began to wait for the record to be complete.
    first_wait: Option<Instant>,
}

impl PinnedMemory {
    /// Sets the bytes that a stripe's shards need. Zero removes the stripe.
    pub(super) fn set(&mut self, id: StripeId, bytes: u64) {
        let before = if bytes > 0 { self.stripes.insert(id, bytes) } else { self.stripes.remove(&id) };
        self.bytes = self.bytes - before.unwrap_or(0) + bytes;
    }

    /// Whether a write that depends on the count should wait for it. All writes share one deadline, so a long count
    /// delays only the first of them.
    pub(super) fn should_await_count(&mut self, now: Instant) -> bool {
        !self.is_complete && now < *self.first_wait.get_or_insert(now) + COUNT_WAIT_MAX
    }

    /// Returns how many more bytes can be pinned in a tier of `total` bytes, of which `free` were last reported free.
    pub(super) fn available(&self, total: u64, free: u64) -> u64 {
        let unpinned = (total / 100 * PINNED_PERCENT_MAX).saturating_sub(self.bytes);
        if self.is_complete { unpinned } else { unpinned.min(free) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_wait_until_the_count_is_complete_or_their_common_deadline_passes() {
        let (mut pinned, now) = (PinnedMemory::default(), Instant::now());
        let waits =
            [0, 4, 5, 60].map(|seconds| pinned.should_await_count(now + Duration::from_secs(seconds)));
        assert_eq!(waits, [true, true, false, false]);
        assert!(!PinnedMemory { is_complete: true, ..PinnedMemory::default() }.should_await_count(now));
    }
}
