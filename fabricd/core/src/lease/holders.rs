//! Compact storage for leases that many sessions share, using one bit per session. A thousand mounts that
//! read the same file cost the leader 128 bytes.

use alloc::collections::BTreeMap;
use alloc::collections::btree_map::Entry;
use alloc::vec::Vec;
use core::ops::RangeBounds;

use kos_types::SessionId;

/// The bit position that represents a session in the bitmaps of lease holders. A new session gets the lowest
/// free position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SessionBit(usize);

impl SessionBit {
    const fn word(self) -> usize {
        self.0 / 64
    }

    const fn mask(self) -> u64 {
        1 << (self.0 % 64)
    }

    fn is_in(self, words: &[u64]) -> bool {
        words.get(self.word()).is_some_and(|word| word & self.mask() != 0)
    }

    /// Clears this session's bit in `words`, a bitmap of lease holders. Returns true if the bit was set.
    fn clear_in(self, words: &mut Vec<u64>) -> bool {
        let was_set = self.is_in(words);
        if was_set {
            words[self.word()] &= !self.mask();
            while words.pop_if(|last| *last == 0).is_some() {}
        }
        was_set
    }
}

/// Assigns each session its bit position in the bitmaps of lease holders. Also maps a position back to its
/// session.
#[derive(Debug, Default)]
pub(super) struct SessionBits(Vec<Option<SessionId>>);

impl SessionBits {
    pub(super) fn allocate(&mut self, session: SessionId) -> SessionBit {
        let free = self.0.iter().position(Option::is_none).unwrap_or(self.0.len());
        self.0.resize(self.0.len().max(free + 1), None);
        self.0[free] = Some(session);
        SessionBit(free)
    }

    /// Makes a bit index available for reuse. The bit must already be clear in all bitmaps.
    pub(super) fn free(&mut self, bit: SessionBit) {
        self.0[bit.0] = None;
    }

    pub(super) fn session_of(&self, bit: SessionBit) -> Option<SessionId> {
        self.0[bit.0]
    }
}

/// Maps each leased object (the key) to a bitmap of the sessions that hold a lease on it.
#[derive(Debug)]
pub(super) struct HolderBitmaps<K>(BTreeMap<K, Vec<u64>>);

impl<K> Default for HolderBitmaps<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Copy> HolderBitmaps<K> {
    /// Returns the number of objects on which at least one session holds a lease.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_held(&self, key: K) -> bool {
        self.0.contains_key(&key)
    }

    pub(super) fn has(&self, key: K, bit: SessionBit) -> bool {
        self.0.get(&key).is_some_and(|words| bit.is_in(words))
    }

    pub(super) fn first(&self) -> Option<K> {
        self.0.keys().next().copied()
    }

    /// Returns the sessions that hold a lease on the given object. Each session is given as its bit position.
    pub(super) fn of(&self, key: K) -> Vec<SessionBit> {
        let words = self.0.get(&key).map_or(&[][..], Vec::as_slice);
        (0..words.len() * 64).map(SessionBit).filter(|bit| bit.is_in(words)).collect()
    }

    /// Returns the objects on which a session holds a lease. `bit` identifies the session. Only objects in
    /// the range `keys` are searched.
    pub(super) fn held_by(&self, bit: SessionBit, keys: impl RangeBounds<K>) -> impl Iterator<Item = K> {
        self.0.range(keys).filter(move |(_, words)| bit.is_in(words)).map(|(&key, _)| key)
    }

    /// Records that a session holds a lease on the given object. Returns true if the session did not hold one
    /// before.
    pub(super) fn insert(&mut self, key: K, bit: SessionBit) -> bool {
        let words = self.0.entry(key).or_default();
        let (is_new, len) = (!bit.is_in(words), words.len().max(bit.word() + 1));
        words.reserve_exact(len - words.len());
        words.resize(len, 0);
        words[bit.word()] |= bit.mask();
        is_new
    }

    /// Removes a session's lease on the given object. Returns true if the session held one.
    pub(super) fn remove(&mut self, key: K, bit: SessionBit) -> bool {
        let Entry::Occupied(mut words) = self.0.entry(key) else { return false };
        let was_set = bit.clear_in(words.get_mut());
        if words.get().is_empty() {
            words.remove();
        }
        was_set
    }

    /// Removes all of a session's leases from this map.
    pub(super) fn remove_all(&mut self, bit: SessionBit) {
        self.0.retain(|_, words| !bit.clear_in(words) || !words.is_empty());
    }
}
