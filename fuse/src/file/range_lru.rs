//! A map from byte ranges of stripes to values, which evicts the least recently used ranges.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use kos_types::{Partitioned, StripeId};

/// The memory that an entry's bookkeeping uses. It counts towards the cache's capacity, in addition to the
/// entry's data.
const ENTRY_OVERHEAD_BYTES: u64 = 192;

/// A stripe and a byte offset within it.
pub(super) type StripeOffset = (StripeId, u64);

/// Eviction frees this fraction of the capacity at once, because it must lock the whole map.
const EVICTION_DIVISOR: u64 = 512;

#[derive(Debug)]
struct Entry<T> {
    len: u64,
    last_used: u64,
    value: T,
}

/// The entries of some stripes. Their ranges do not overlap.
#[derive(Debug)]
struct Part<T> {
    entries: BTreeMap<StripeOffset, Entry<T>>,
    /// The entries' positions by the time of their last use.
    order: BTreeMap<u64, StripeOffset>,
}

impl<T> Part<T> {
    /// Removes an entry, and returns the bytes that it counted for.
    fn remove(&mut self, position: StripeOffset) -> u64 {
        let Some(entry) = self.entries.remove(&position) else { return 0 };
        self.order.remove(&entry.last_used);
        entry.len + ENTRY_OVERHEAD_BYTES
    }
}

#[derive(Debug)]
pub(super) struct RangeLru<T> {
    parts: Partitioned<Part<T>>,
    clock: AtomicU64,
    bytes: AtomicU64,
    bytes_max: u64,
}

impl<T: Clone> RangeLru<T> {
    pub(super) fn new(bytes_max: u64) -> Self {
        let parts = Partitioned::new(|| Part { entries: BTreeMap::new(), order: BTreeMap::new() });
        Self { parts, clock: AtomicU64::new(0), bytes: AtomicU64::new(0), bytes_max }
    }

    /// Returns the offsets and values of the entries that together cover a range, and marks them as used.
    pub(super) fn cover(&self, (stripe, at): StripeOffset, len: u64) -> Option<Vec<(u64, T)>> {
        let Part { entries, order } = &mut *self.parts.lock(stripe.0);
        let (mut found, mut next) = (Vec::new(), at);
        while next < at + len {
            let (&position, entry) = entries.range_mut((stripe, 0)..=(stripe, next)).next_back()?;
            next = Some(position.1 + entry.len).filter(|&end| end > next)?;
            order.remove(&entry.last_used);
            entry.last_used = self.clock.fetch_add(1, Ordering::Relaxed);
            order.insert(entry.last_used, position);
            found.push((position.1, entry.value.clone()));
        }
        Some(found)
    }

    /// Adds an entry, and removes those that it overlaps.
    pub(super) fn insert(&self, (stripe, at): StripeOffset, len: u64, value: T) {
        let mut part = self.parts.lock(stripe.0);
        while let Some((&position, entry)) = part.entries.range((stripe, 0)..(stripe, at + len)).next_back()
            && position.1 + entry.len > at
        {
            self.bytes.fetch_sub(part.remove(position), Ordering::Relaxed);
        }
        let last_used = self.clock.fetch_add(1, Ordering::Relaxed);
        part.entries.insert((stripe, at), Entry { len, last_used, value });
        part.order.insert(last_used, (stripe, at));
        self.bytes.fetch_add(len + ENTRY_OVERHEAD_BYTES, Ordering::Relaxed);
        drop(part);
        if self.bytes.load(Ordering::Relaxed) > self.bytes_max {
            self.evict();
        }
    }

    fn evict(&self) {
        let mut parts = self.parts.lock_all();
        while self.bytes.load(Ordering::Relaxed) > self.bytes_max - self.bytes_max / EVICTION_DIVISOR {
            let oldest = parts
                .iter()
                .zip(0..)
                .filter_map(|(part, at)| Some((part.order.first_key_value()?, at)))
                .min();
            let Some(((_, &position), at)) = oldest else { return };
            self.bytes.fetch_sub(parts[at].remove(position), Ordering::Relaxed);
        }
    }

    /// Checks that the bookkeeping matches the entries, and returns their size.
    #[cfg(test)]
    pub(super) fn checked_bytes(&self, len: impl Fn(&T) -> usize) -> u64 {
        let parts = self.parts.lock_all();
        assert!(parts.iter().all(|part| part.order.len() == part.entries.len()));
        let bytes = parts
            .iter()
            .flat_map(|part| part.entries.values())
            .map(|entry| len(&entry.value) as u64 + ENTRY_OVERHEAD_BYTES)
            .sum();
        assert_eq!(bytes, self.bytes.load(Ordering::Relaxed));
        bytes
    }
}
