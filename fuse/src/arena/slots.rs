//! A table of fixed-size slots in the arena, the shared memory that survives a crash of the mount process. No
//! matter when the process is killed, each slot is either completely filled or free.

use std::num::NonZeroU32;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};

use kos_types::lock;

use super::{Arena, TableLayout, USED_AT, WORD_BYTES};

/// One slot of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ArenaSlot(NonZeroU32);

impl ArenaSlot {
    pub(super) const fn at(index: u32) -> Self {
        // Tables have far fewer than `u32::MAX` slots, so this never saturates.
        Self(NonZeroU32::MIN.saturating_add(index))
    }

    /// Returns the slot's zero-based index in its table.
    pub(crate) const fn index(self) -> u32 {
        self.0.get() - 1
    }
}

/// A table whose slots have `N` words. A slot is occupied if its first word is nonzero.
#[derive(Debug)]
pub(crate) struct SlotTable<const N: usize> {
    arena: Arc<Arena>,
    table: TableLayout,
    free: Mutex<FreeSlots>,
}

#[derive(Debug)]
struct FreeSlots {
    /// The indices of slots that were used and then freed. All of them are less than the `used` field.
    list: Vec<u32>,
    /// The high-water mark: slots from this index onwards have not been allocated.
    used: u32,
}

impl<const N: usize> SlotTable<N> {
    pub(super) fn new(arena: Arc<Arena>, table: TableLayout) -> Self {
        assert_eq!(table.words, N, "slot size does not match the table");
        // Read how many slots the previous process had ever used. Limit that number to the table size.
        let used = arena.word(USED_AT + table.index).load(Ordering::Acquire).min(table.slots as u64) as u32;
        let slots = Self { arena, table, free: Mutex::new(FreeSlots { list: Vec::new(), used }) };
        let list = (0..used).rev().filter(|&slot| slots.word(ArenaSlot::at(slot), 0) == 0).collect();
        slots.free().list = list;
        slots
    }

    fn free(&self) -> MutexGuard<'_, FreeSlots> {
        lock(&self.free)
    }

    /// Stores `words` in a free slot. Returns `None` if the table is full.
    pub(crate) fn insert(&self, words: [u64; N]) -> Option<ArenaSlot> {
        let slot = self.reserve()?;
        self.fill(slot, words);
        Some(slot)
    }

    /// Reserves a slot, or returns `None` if the table is full. The slot stays marked as free in shared
    /// memory until `fill` is called.
    pub(super) fn reserve(&self) -> Option<ArenaSlot> {
        let mut free = self.free();
        if let Some(slot) = free.list.pop() {
            return Some(ArenaSlot::at(slot));
        }
        if free.used as usize == self.table.slots {
            return None;
        }
        free.used += 1;
        self.arena.store(USED_AT + self.table.index, free.used.into());
        Some(ArenaSlot::at(free.used - 1))
    }

    /// Fills a reserved slot. The first word, which marks the slot as occupied, is written last.
    pub(super) fn fill(&self, slot: ArenaSlot, words: [u64; N]) {
        assert_ne!(words[0], 0, "a zero first word would mark the slot as free");
        for (at, word) in words.into_iter().enumerate().rev() {
            self.set(slot, at, word);
        }
    }

    /// Sets one word of an occupied slot.
    pub(crate) fn set(&self, slot: ArenaSlot, at: usize, word: u64) {
        self.arena.store(self.word_index(slot, at), word);
    }

    pub(super) fn word(&self, slot: ArenaSlot, at: usize) -> u64 {
        self.arena.word(self.word_index(slot, at)).load(Ordering::Acquire)
    }

    fn word_index(&self, slot: ArenaSlot, at: usize) -> usize {
        let index = slot.index() as usize;
        assert!(at < N && index < self.table.slots, "slot or word index out of range");
        self.table.offset / WORD_BYTES + index * N + at
    }

    pub(crate) fn get(&self, slot: ArenaSlot) -> [u64; N] {
        std::array::from_fn(|at| self.word(slot, at))
    }

    /// Marks a slot as free and makes it available for reuse.
    pub(crate) fn remove(&self, slot: ArenaSlot) {
        self.set(slot, 0, 0);
        self.free().list.push(slot.index());
    }

    /// Returns the free slots that have been used before.
    pub(super) fn unused(&self) -> Vec<ArenaSlot> {
        self.free().list.iter().copied().map(ArenaSlot::at).collect()
    }

    /// Resets the table so that its memory can be released. This happens only if both conditions hold:
    /// - All slots are free.
    /// - Enough slots have been used to make it worthwhile. The argument `least` is the minimum number.
    ///
    /// After a reset, the callback receives the number of slots that were used. It can safely release their
    /// memory, because no slot can be allocated while it runs.
    pub(super) fn reset_if_empty(&self, least: usize, clear: impl FnOnce(usize)) {
        let mut free = self.free();
        let used = free.used as usize;
        if used < least || free.list.len() < used {
            return;
        }
        free.list = Vec::new();
        free.used = 0;
        self.arena.store(USED_AT + self.table.index, 0);
        clear(used);
    }

    /// Returns all occupied slots. At startup these are the slots that the previous process left.
    pub(crate) fn occupied(&self) -> Vec<(ArenaSlot, [u64; N])> {
        let used = self.free().used;
        let all = (0..used).map(ArenaSlot::at).map(|slot| (slot, self.get(slot)));
        all.filter(|(_, words)| words[0] != 0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_survive_reopen_and_free_ones_are_reused() {
        let arena = Arena::new().expect("arena");
        let slots = arena.requests();
        let taken: Vec<_> = (1..=10).map(|n| slots.insert([n, n * 2]).expect("room")).collect();
        slots.remove(taken[3]);
        slots.set(taken[4], 1, 77);
        let found =
            |slots: &SlotTable<2>| slots.occupied().into_iter().map(|(_, words)| words).collect::<Vec<_>>();
        let before = found(&slots);
        assert_eq!((before.len(), before[3]), (9, [5, 77]));
        drop(slots);
        let again = arena.requests();
        assert_eq!(found(&again), before);
        assert_eq!(again.insert([9, 0]), Some(taken[3]));
        assert_eq!(again.get(taken[3]), [9, 0]);
    }

    #[test]
    fn full_table_refuses_insert() {
        let arena = Arena::new().expect("arena");
        let slots = arena.requests();
        let all: Vec<_> = (0..slots.table.slots).map(|_| slots.insert([1; 2]).expect("room")).collect();
        assert_eq!(slots.insert([1; 2]), None);
        slots.remove(all[7]);
        assert_eq!(slots.insert([1; 2]), Some(all[7]));
    }
}
