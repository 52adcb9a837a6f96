//! Tracks when each stripe in the memory tier was last used, and which stripes on disk should be promoted
//! back to memory.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Mutex, MutexGuard};

use kos_types::{StripeId, lock};

/// The maximum length of the queue of stripes to move back into memory. A stripe joins this queue when it is
/// read from disk. If the queue is full, the stripe is not added.
const HOT_MAX: usize = 4096;

#[derive(Default)]
struct StripeLruState {
    /// The stripes in memory that may be spilled to disk. Each value says when the stripe was last used, as a
    /// reading of the `tick` counter.
    used: HashMap<StripeId, u64>,
    /// The same stripes, by the time of their last use.
    by_age: BTreeMap<u64, StripeId>,
    tick: u64,
    /// Stripes that are pinned to memory but still have shards on disk. They are waiting to be moved into
    /// memory.
    pinned: BTreeSet<StripeId>,
    /// Unpinned stripes that were read from disk and are waiting for promotion to memory.
    hot: BTreeSet<StripeId>,
}

impl StripeLruState {
    fn insert(&mut self, id: StripeId) {
        self.tick += 1;
        if let Some(before) = self.used.insert(id, self.tick) {
            self.by_age.remove(&before);
        }
        self.by_age.insert(self.tick, id);
    }

    /// Makes a stripe the most recently used. Returns false if it is not listed.
    fn touch(&mut self, id: StripeId) -> bool {
        let is_listed = self.used.contains_key(&id);
        if is_listed {
            self.insert(id);
        }
        is_listed
    }

    fn remove(&mut self, id: StripeId) {
        if let Some(tick) = self.used.remove(&id) {
            self.by_age.remove(&tick);
        }
    }
}

/// The LRU list of the memory tier. It needs about 70 bytes per stripe. With the default erasure code, a
/// stripe occupies at least 48 KiB. The list's overhead is therefore less than 0.2% of the tier.
#[derive(Default)]
pub(crate) struct Lru(Mutex<StripeLruState>);

impl Lru {
    fn state(&self) -> MutexGuard<'_, StripeLruState> {
        lock(&self.0)
    }

    /// Records that the stripe is now in memory, as the most recently used.
    pub(crate) fn insert(&self, id: StripeId) {
        self.state().insert(id);
    }

    /// Records a read. A stripe in memory becomes the most recently used, and a stripe on disk is queued for
    /// promotion.
    pub(crate) fn touch(&self, id: StripeId) {
        let mut state = self.state();
        if !state.touch(id) && state.hot.len() < HOT_MAX {
            state.hot.insert(id);
        }
    }

    /// Marks a stripe as the most recently used, if it is in memory. Unlike `touch`, this does nothing for a
    /// stripe on disk.
    ///
    /// This is for shard nodes, which move shards back into memory only when the leader asks them to.
    pub(crate) fn touch_in_memory(&self, id: StripeId) {
        // Reads never wait for this lock. A stripe that is read often is recorded at one of its next reads.
        let Some(mut state) = kos_types::try_lock(&self.0) else { return };
        state.touch(id);
    }

    /// Records a read of a stripe that other nodes store. The stripe is always queued for promotion, because
    /// those nodes may have spilled it without telling the leader.
    pub(crate) fn touch_remote(&self, id: StripeId) {
        self.touch_in_memory(id);
        let mut state = self.state();
        if state.hot.len() < HOT_MAX {
            state.hot.insert(id);
        }
    }

    /// Records whether a stripe may be spilled, without changing when it was last used.
    pub(crate) fn set_spillable(&self, id: StripeId, is_spillable: bool) {
        let mut state = self.state();
        if !is_spillable {
            state.remove(id);
        } else if !state.used.contains_key(&id) {
            state.insert(id);
        }
    }

    /// Queues a stripe to be moved into memory. Use this when a stripe is pinned to memory, but some of its
    /// shards are on disk.
    pub(crate) fn queue_pinned(&self, id: StripeId) {
        self.state().pinned.insert(id);
    }

    /// Forgets a stripe that was spilled or deleted.
    pub(crate) fn remove(&self, id: StripeId) {
        let mut state = self.state();
        state.remove(id);
        state.pinned.remove(&id);
        state.hot.remove(&id);
    }

    /// Returns up to `max` stripes, least recently used first. If a list of stripes is passed, only those
    /// stripes are considered.
    pub(crate) fn oldest(&self, max: usize, of: Option<&[StripeId]>) -> Vec<StripeId> {
        let state = self.state();
        let Some(ids) = of else { return state.by_age.values().take(max).copied().collect() };
        let mut all: Vec<_> = ids.iter().filter_map(|id| Some((*state.used.get(id)?, *id))).collect();
        drop(state);
        if all.len() > max {
            all.select_nth_unstable(max);
            all.truncate(max);
        }
        all.sort_unstable();
        all.into_iter().map(|(_, id)| id).collect()
    }

    /// Dequeues up to `max` stripes to promote to memory, pinned stripes first.
    pub(crate) fn take_promotions(&self, max: usize) -> Vec<StripeId> {
        let mut state = self.state();
        let take = |state: &mut StripeLruState| state.pinned.pop_first().or_else(|| state.hot.pop_first());
        std::iter::from_fn(|| take(&mut state)).take(max).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_is_first() {
        let recency = Lru::default();
        for id in 1..=5 {
            recency.insert(StripeId(id));
        }
        recency.touch(StripeId(1));
        recency.touch(StripeId(3));
        assert_eq!(recency.oldest(3, None), [2, 4, 5].map(StripeId));
        recency.remove(StripeId(4));
        assert_eq!(recency.oldest(9, None), [2, 5, 1, 3].map(StripeId));
        assert_eq!(recency.oldest(9, Some(&[1, 4, 5, 6].map(StripeId))), [5, 1].map(StripeId));
    }

    #[test]
    fn pinned_stripes_are_promoted_before_read_ones() {
        let recency = Lru::default();
        for id in 1..=HOT_MAX as u64 + 10 {
            recency.touch(StripeId(id));
        }
        recency.queue_pinned(StripeId(u64::MAX));
        assert_eq!(recency.take_promotions(2), [StripeId(u64::MAX), StripeId(1)]);
        assert_eq!(recency.take_promotions(usize::MAX).len(), HOT_MAX - 1, "bounded");
        assert!(recency.oldest(9, None).is_empty());
    }
}
