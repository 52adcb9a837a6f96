//! Tracks the inodes in the kernel's cache and their lookup counts, using about 100 bytes per inode.
//!
//! The mount needs this to know when it can free an unlinked inode. Open files, mappings and working
//! directories can keep such an inode in use until the kernel sends FORGET for it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard};

use kos_types::{Ino, Time, lock};

use super::{Arena, ArenaSlot, KernelFile, SlotTable};

/// The inode table is split into this many parts, each with its own lock. Every lookup uses the table, so a
/// single lock would be contended.
const SHARDS: usize = 16;
/// A slot holds an inode's generation in its top byte, which stored inode numbers do not use.
const GENERATION_SHIFT: u32 = 56;

/// Tells apart the files that have had one inode number. Only inodes in snapshots share numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Incarnation {
    /// When the inode's snapshot was taken. `None` for a live inode, and after a restart until the next request.
    snapshot: Option<Time>,
    /// The FUSE generation. If a reply has another one, the kernel retires its cached inode. The generation stays
    /// 0 unless a number is reused, so that an upgrade or a rollback retires no inode.
    pub(crate) generation: u8,
}

impl Incarnation {
    fn slot_word(self, ino: Ino) -> u64 {
        ino.0 | u64::from(self.generation) << GENERATION_SHIFT
    }
}

#[derive(Debug)]
struct KernelInode {
    /// The FUSE lookup count. Each reply that returns this inode increments it, and FORGET requests decrement
    /// it.
    lookups: u64,
    /// The position of this entry's copy in shared memory. A restarted process recovers the entry from there.
    /// `None` if the table in shared memory was full.
    slot: Option<ArenaSlot>,
    /// Whether the inode's last link has been removed.
    orphan: bool,
    /// True if the kernel already knew this inode before the mount process restarted. The `lookups` count may
    /// then be too low, because it omits the lookups from before the restart.
    inherited: bool,
    incarnation: Incarnation,
    file: KernelFile,
}

/// The inodes that the kernel has cached for one mount.
#[derive(Debug)]
pub(crate) struct KernelInodes {
    shards: [Mutex<HashMap<Ino, KernelInode>>; SHARDS],
    slots: SlotTable<1>,
}

impl KernelInodes {
    pub(crate) fn new(arena: &Arc<Arena>) -> Self {
        let inodes = Self { shards: Default::default(), slots: arena.kernel_inodes() };
        for (slot, [word]) in inodes.slots.occupied() {
            // Only the inode number and the generation survive a restart. The lookup count and the kernel's
            // cached file size are unknown, so start both at zero.
            let (ino, generation) = (word & ((1 << GENERATION_SHIFT) - 1), (word >> GENERATION_SHIFT) as u8);
            let inherited = KernelInode {
                lookups: 0,
                slot: Some(slot),
                orphan: false,
                inherited: true,
                incarnation: Incarnation { snapshot: None, generation },
                file: KernelFile::unknown(),
            };
            inodes.shard(Ino(ino)).insert(Ino(ino), inherited);
        }
        inodes
    }

    fn shard(&self, ino: Ino) -> MutexGuard<'_, HashMap<Ino, KernelInode>> {
        lock(&self.shards[(ino.0 % SHARDS as u64) as usize])
    }

    /// Increments the lookup count. Call this before sending a reply that returns the inode.
    pub(crate) fn looked_up(&self, ino: Ino) {
        self.shard(ino).entry(ino).or_insert_with(|| self.new_entry(ino)).lookups += 1;
    }

    /// Returns the incarnation for a reply that returns `ino` from the snapshot taken at `snapshot`.
    pub(crate) fn incarnation_in(&self, ino: Ino, snapshot: Time) -> Incarnation {
        let known = self.shard(ino).get(&ino).map(|inode| inode.incarnation).unwrap_or_default();
        let is_reused = known.snapshot.is_some_and(|known| known != snapshot);
        Incarnation { snapshot: Some(snapshot), generation: known.generation.wrapping_add(is_reused.into()) }
    }

    /// Like [`Self::looked_up`], for an inode in a snapshot.
    pub(crate) fn looked_up_as(&self, ino: Ino, incarnation: Incarnation) {
        let mut shard = self.shard(ino);
        let inode = shard.entry(ino).or_insert_with(|| self.new_entry(ino));
        // The kernel forgets a retired inode by its number, so both incarnations share the count.
        inode.lookups += 1;
        if std::mem::replace(&mut inode.incarnation, incarnation).generation != incarnation.generation {
            inode.file = KernelFile::default();
            if let Some(slot) = inode.slot {
                self.slots.set(slot, 0, incarnation.slot_word(ino));
            }
        }
    }

    /// Whether the kernel's inode belongs to the snapshot taken at `snapshot`. An inode whose snapshot is unknown
    /// belongs to that one from now on.
    pub(crate) fn belongs_to(&self, ino: Ino, snapshot: Time) -> bool {
        let mut shard = self.shard(ino);
        shard
            .get_mut(&ino)
            .is_none_or(|inode| *inode.incarnation.snapshot.get_or_insert(snapshot) == snapshot)
    }

    /// Marks the lookup count of a newly created inode as exact, by clearing its `inherited` flag.
    ///
    /// The flag may be set if the create request is being replayed after a crash. It warns that the count
    /// omits lookups from before the crash. A new inode has no such lookups, because the crashed process
    /// never replied to the create.
    pub(crate) fn mark_created(&self, ino: Ino) {
        if let Some(inode) = self.shard(ino).get_mut(&ino) {
            inode.inherited = false;
        }
    }

    /// Adds the inode to the table if it is missing. Call this when a request shows that the kernel is using
    /// the inode.
    ///
    /// An entry can go missing after the mount process restarts. Lookup counts are then inexact, so a delayed
    /// FORGET can remove the entry too early.
    pub(crate) fn mark_in_use(&self, ino: Ino) {
        self.shard(ino).entry(ino).or_insert_with(|| KernelInode {
            lookups: 1,
            file: KernelFile::unknown(),
            ..self.new_entry(ino)
        });
    }

    fn new_entry(&self, ino: Ino) -> KernelInode {
        let slot = self.slots.insert([ino.0]);
        let (incarnation, file) = Default::default();
        KernelInode { lookups: 0, slot, orphan: false, inherited: false, incarnation, file }
    }

    /// Handles a FUSE FORGET request by reducing the inode's lookup count. The count may stay positive,
    /// because a newer lookup may have been handled first. Returns true if the inode is now unlinked and
    /// unused, and should be freed.
    pub(crate) fn forget(&self, ino: Ino, times: u64) -> bool {
        let mut shard = self.shard(ino);
        let Entry::Occupied(mut entry) = shard.entry(ino) else { return false };
        let inode = entry.get_mut();
        // This handles an inode that the kernel cached before the mount process restarted. Its `lookups`
        // count omits the lookups from before the restart. A count of zero therefore does not prove that the
        // kernel has evicted the inode.
        //
        // The kernel sends FORGET in two cases:
        // - It could not use a reply. The FORGET undoes that one lookup.
        // - It evicted the inode. The FORGET undoes all lookups, including those from before the restart.
        //
        // An eviction is certain only if the FORGET undoes more lookups than this process has counted.
        // Otherwise, keep the entry.
        if inode.inherited && times <= inode.lookups {
            inode.lookups -= times;
            return false;
        }
        inode.lookups = inode.lookups.saturating_sub(times);
        inode.lookups == 0 && self.evict(entry.remove())
    }

    /// Frees the slot of an inode that the kernel has evicted. Returns true if the inode is unlinked and
    /// should be freed.
    fn evict(&self, inode: KernelInode) -> bool {
        if let Some(slot) = inode.slot {
            self.slots.remove(slot);
        }
        inode.orphan
    }

    /// Whether the inode is unlinked but still cached by the kernel.
    pub(crate) fn is_orphan(&self, ino: Ino) -> bool {
        self.shard(ino).get(&ino).is_some_and(|inode| inode.orphan)
    }

    /// Records that the inode's last link was removed. Returns true if the inode can be freed immediately,
    /// because it is not in the kernel's inode cache.
    pub(crate) fn mark_unlinked(&self, ino: Ino) -> bool {
        match self.shard(ino).get_mut(&ino) {
            Some(inode) => {
                inode.orphan = true;
                false
            }
            None => true,
        }
    }

    /// Records that the inode has a link, for example after an `O_TMPFILE` file was linked into a directory.
    pub(crate) fn mark_linked(&self, ino: Ino) {
        if let Some(inode) = self.shard(ino).get_mut(&ino) {
            inode.orphan = false;
        }
    }

    /// Calls `act` with what the kernel may have cached of a file. `act` must not block.
    pub(crate) fn with_file<T>(&self, ino: Ino, act: impl FnOnce(&mut KernelFile) -> T) -> T {
        match self.shard(ino).get_mut(&ino) {
            Some(inode) => act(&mut inode.file),
            None => act(&mut KernelFile::default()),
        }
    }

    pub(crate) fn each_file(&self, act: impl Fn(&mut KernelFile)) {
        for shard in &self.shards {
            lock(shard).values_mut().for_each(|inode| act(&mut inode.file));
        }
    }

    /// Returns all inodes that the kernel has cached. Any of them may have cached pages, even if the file is
    /// closed.
    pub(crate) fn all(&self) -> Vec<Ino> {
        self.shards.iter().flat_map(|shard| lock(shard).keys().copied().collect::<Vec<_>>()).collect()
    }

    /// Clears the table after an unmount, and returns the unlinked inodes that should now be freed.
    pub(crate) fn drain_orphans(&self) -> Vec<Ino> {
        let all = self.shards.iter().flat_map(|shard| std::mem::take(&mut *lock(shard)));
        all.filter_map(|(ino, inode)| self.evict(inode).then_some(ino)).collect()
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    const FILE: Ino = Ino(77);

    fn inodes() -> KernelInodes {
        KernelInodes::new(&Arena::new().expect("arena"))
    }

    #[test]
    fn inherited_inodes_stay_until_all_lookups_are_forgotten() {
        let arena = Arena::new().expect("arena");
        let first = KernelInodes::new(&arena);
        [FILE, FILE, Ino(78), Ino(79)].into_iter().for_each(|ino| first.looked_up(ino));
        assert!(!first.forget(Ino(79), 1));
        drop(first);

        let next = KernelInodes::new(&arena);
        let mut all = next.all();
        all.sort_unstable();
        assert_eq!(all, [FILE, Ino(78)]);
        assert!(!next.mark_unlinked(FILE), "the kernel knows it");
        next.looked_up(FILE);
        assert!(!next.forget(FILE, 1), "forgets only one unused reply");
        next.looked_up(FILE);
        assert!(next.forget(FILE, 3), "all lookups are forgotten");
        assert!(
            !next.with_file(Ino(78), |file| file.report_size(5, 0)),
            "the kernel may have cached another size"
        );
    }

    #[test]
    fn reused_number_gets_a_generation_that_survives_a_restart() {
        let arena = Arena::new().expect("arena");
        let (ino, [old, new]) = (FILE.in_view(3), [1, 2].map(|secs| Time { secs, nanos: 0 }));
        let look_up = |inodes: &KernelInodes, snapshot| {
            let incarnation = inodes.incarnation_in(ino, snapshot);
            inodes.looked_up_as(ino, incarnation);
            incarnation.generation
        };
        let first = KernelInodes::new(&arena);
        assert_eq!([old, old, new, new].map(|snapshot| look_up(&first, snapshot)), [0, 0, 1, 1]);
        assert!(first.belongs_to(ino, new) && !first.belongs_to(ino, old));
        drop(first);
        let next = KernelInodes::new(&arena);
        assert_eq!(next.all(), [ino]);
        assert_eq!([new, old].map(|snapshot| look_up(&next, snapshot)), [1, 2]);
    }

    #[test]
    fn replayed_create_has_exact_lookup_count() {
        let arena = Arena::new().expect("arena");
        let first = KernelInodes::new(&arena);
        first.looked_up(FILE);
        drop(first);
        let next = KernelInodes::new(&arena);
        next.mark_created(FILE);
        next.looked_up(FILE);
        assert!(!next.mark_unlinked(FILE) && next.forget(FILE, 1));
    }

    #[test]
    fn an_inode_in_use_survives_a_late_forget() {
        let arena = Arena::new().expect("arena");
        let first = KernelInodes::new(&arena);
        (0..3).for_each(|_| first.looked_up(FILE));
        drop(first);
        let next = KernelInodes::new(&arena);
        next.looked_up(FILE);
        assert!(!next.forget(FILE, 3), "forgets the old lookups after a new one");
        next.mark_in_use(FILE);
        assert!(!next.mark_unlinked(FILE));
        assert!(next.forget(FILE, 1));
    }

    #[test]
    fn orphan_is_freed_at_last_forget() {
        let inodes = inodes();
        inodes.looked_up(FILE);
        inodes.looked_up(FILE);
        assert!(!inodes.forget(FILE, 1), "it has a name");
        assert!(!inodes.mark_unlinked(FILE), "the kernel knows it");
        inodes.looked_up(FILE);
        assert!(!inodes.forget(FILE, 1), "an old forget that came late");
        assert!(inodes.forget(FILE, 1));
        assert!(!inodes.forget(FILE, 1), "once");
        assert!(inodes.mark_unlinked(FILE), "the kernel has evicted the inode");
    }

    #[test]
    fn linked_tmpfile_is_not_freed() {
        let inodes = inodes();
        inodes.looked_up(FILE);
        assert!(!inodes.mark_unlinked(FILE));
        inodes.mark_linked(FILE);
        assert!(!inodes.forget(FILE, 1));
        inodes.mark_linked(FILE);
        assert!(inodes.mark_unlinked(FILE), "uncached inodes are not tracked");
    }

    #[test]
    fn orphans_are_freed_at_unmount() {
        let inodes = inodes();
        inodes.looked_up(FILE);
        inodes.looked_up(Ino(78));
        assert!(!inodes.mark_unlinked(FILE));
        assert_eq!(inodes.drain_orphans(), [FILE]);
        assert!(inodes.drain_orphans().is_empty());
    }
}
