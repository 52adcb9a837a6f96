//! Counts the memory that pinned stripes occupy in a cluster.
//!
//! The nodes' reports cannot tell whether another pinned write fits: they arrive late, and they include data that
//! the nodes can spill.

use std::collections::HashMap;

use kos_types::StripeId;

/// The percentage of the memory tier that can be pinned. The rest allows for uneven placement.
const PINNED_PERCENT_MAX: u64 = 90;

/// The leader's record of the pinned stripes. An entry costs about 40 bytes.
#[derive(Debug, Default)]
pub(crate) struct PinnedMemory {
    stripes: HashMap<StripeId, u64>,
    bytes: u64,
    /// Whether the record includes the stripes that were written under earlier leaders.
    pub(crate) is_complete: bool,
}

impl PinnedMemory {
    /// Sets the bytes that a stripe's shards need. Zero removes the stripe.
    pub(super) fn set(&mut self, id: StripeId, bytes: u64) {
        let before = if bytes > 0 { self.stripes.insert(id, bytes) } else { self.stripes.remove(&id) };
        self.bytes = self.bytes - before.unwrap_or(0) + bytes;
    }

    /// Returns how many more bytes can be pinned in a tier of `total` bytes, of which `free` were last reported free.
    pub(super) fn available(&self, total: u64, free: u64) -> u64 {
        let unpinned = (total / 100 * PINNED_PERCENT_MAX).saturating_sub(self.bytes);
        if self.is_complete { unpinned } else { unpinned.min(free) }
    }
}
