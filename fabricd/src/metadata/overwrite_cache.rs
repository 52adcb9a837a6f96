//! A cache of the extents of files that are overwritten repeatedly. Each overwrite leaves tombstones in
//! RocksDB, and every extent search would have to skip all of them.
//!
//! The cache never returns stale data: a file's extents are taken out of the cache while the file changes,
//! and a scan that overlaps a change is not cached.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::{Mutex, MutexGuard};

use kos_core::{Pair, keys};
use kos_types::{Ino, Result, lock};

use super::lookups::InFlightLookups;
use super::record_cache::Change;

/// The maximum number of cached extents per file. If a file has more extents, they are always looked up in
/// RocksDB.
pub(super) const EXTENTS_MAX: usize = 4096;
/// The cache's memory limit. The whole cache is cleared when it reaches this size. The limit is large enough
/// that a single file cannot fill the cache.
const BYTES_MAX: usize = 32 << 20;
/// The estimated memory overhead per cached extent, in addition to its key and value.
const OVERHEAD: usize = 64;
/// The number of lookups that bypass the cache after a file turns out to have too many extents. The next
/// lookup then checks again whether the file can be cached.
const BYPASS_COUNT: u32 = 256;

/// The encoded extent records of one file, ordered by key.
#[derive(Default)]
pub(super) struct ExtentRecords {
    records: BTreeMap<Vec<u8>, Vec<u8>>,
    bytes: usize,
}

impl ExtentRecords {
    /// Returns up to `max` key-value pairs with `from <= key < to`, in key order.
    pub(super) fn scan(&self, from: &[u8], to: &[u8], max: usize) -> Vec<Pair> {
        let range = (Bound::Included(from), Bound::Excluded(to));
        self.records.range::<[u8], _>(range).take(max).map(owned).collect()
    }

    /// The last pair with `from <= key <= last`.
    pub(super) fn last(&self, from: &[u8], last: &[u8]) -> Option<Pair> {
        let range = (Bound::Included(from), Bound::Included(last));
        self.records.range::<[u8], _>(range).next_back().map(owned)
    }

    fn put(&mut self, key: Vec<u8>, record: Vec<u8>) {
        let weight = weight(&key, &record);
        let old = self.records.insert(key.clone(), record);
        self.bytes += weight;
        self.bytes -= old.map_or(0, |old| self::weight(&key, &old));
    }

    fn delete(&mut self, key: &[u8]) {
        let old = self.records.remove(key);
        self.bytes -= old.map_or(0, |old| weight(key, &old));
    }
}

fn owned((key, record): (&Vec<u8>, &Vec<u8>)) -> Pair {
    (key.clone(), record.clone())
}

const fn weight(key: &[u8], record: &[u8]) -> usize {
    key.len() + record.len() + OVERHEAD
}

/// The result of looking up a file in the cache.
pub(super) enum OverwriteLookup<T> {
    Found(T),
    /// The file has too many extents to be cached.
    TooMany,
    Miss,
}

enum CachedExtents {
    Extents(ExtentRecords),
    /// The file has too many extents to be cached. The number says how many more lookups bypass the cache
    /// before the extents are counted again.
    TooMany(u32),
}

impl CachedExtents {
    fn of(extents: ExtentRecords) -> Self {
        if extents.records.len() > EXTENTS_MAX { Self::TooMany(BYPASS_COUNT) } else { Self::Extents(extents) }
    }

    const fn weight(&self) -> usize {
        OVERHEAD + if let Self::Extents(extents) = self { extents.bytes } else { 0 }
    }
}

#[derive(Default)]
struct OverwriteCacheState {
    files: HashMap<Ino, CachedExtents>,
    bytes: usize,
    lookups: InFlightLookups,
}

impl OverwriteCacheState {
    fn take(&mut self, ino: Ino) -> Option<CachedExtents> {
        let entry = self.files.remove(&ino)?;
        self.bytes -= entry.weight();
        Some(entry)
    }

    fn insert(&mut self, ino: Ino, entry: CachedExtents) {
        self.take(ino);
        if self.bytes + entry.weight() > BYTES_MAX {
            self.files.clear();
            self.bytes = 0;
        }
        self.bytes += entry.weight();
        self.files.insert(ino, entry);
    }
}

/// Cache entries that are taken out of the cache while a database write changes their files. The write's
/// changes are already applied to these entries. They go back into the cache if the write succeeds.
pub(super) struct PendingExtents(HashMap<Ino, CachedExtents>);

#[derive(Default)]
pub(super) struct OverwriteCache(Mutex<OverwriteCacheState>);

impl OverwriteCache {
    fn state(&self) -> MutexGuard<'_, OverwriteCacheState> {
        lock(&self.0)
    }

    /// Runs `look_up` on the extents of `ino`, if they are cached.
    pub(super) fn find<T>(&self, ino: Ino, look_up: impl FnOnce(&ExtentRecords) -> T) -> OverwriteLookup<T> {
        match self.state().files.get_mut(&ino) {
            None | Some(CachedExtents::TooMany(0)) => OverwriteLookup::Miss,
            Some(CachedExtents::Extents(extents)) => OverwriteLookup::Found(look_up(extents)),
            Some(CachedExtents::TooMany(left)) => {
                *left -= 1;
                OverwriteLookup::TooMany
            }
        }
    }

    /// Loads a file's extents into the cache, and calls the `look_up` callback with them. Returns `None` if
    /// the file has too many extents or is being changed.
    ///
    /// The `scan` callback reads the extents from the database. It must read up to [`EXTENTS_MAX`] + 1
    /// extents. The extra extent shows whether the file has too many.
    ///
    /// # Errors
    /// The errors of `scan`.
    pub(super) fn load<T>(
        &self,
        ino: Ino,
        look_up: impl FnOnce(&ExtentRecords) -> T,
        scan: impl FnOnce() -> Result<Vec<Pair>>,
    ) -> Result<Option<T>> {
        // Do not load the extents while the file is being changed. The writer has taken any existing entry
        // out of the cache, and will put it back.
        let Some(lookup) = self.state().lookups.begin(ino) else { return Ok(None) };
        let scanned = scan().map(|pairs| {
            let mut extents = ExtentRecords::default();
            pairs.into_iter().for_each(|(key, record)| extents.put(key, record));
            CachedExtents::of(extents)
        });
        let mut state = self.state();
        let is_unchanged = state.lookups.end(lookup);
        let entry = scanned?;
        let found = if let CachedExtents::Extents(extents) = &entry { Some(look_up(extents)) } else { None };
        if is_unchanged {
            state.insert(ino, entry);
        }
        Ok(found)
    }

    /// Called before a database write. Takes the given files' extents out of the cache, applies the write's
    /// changes to those extents, and returns them.
    pub(super) fn begin_write(&self, files: &[Ino], changes: &[Change]) -> PendingExtents {
        let mut state = self.state();
        state.lookups.begin_change(files);
        let mut changing: HashMap<_, _> =
            files.iter().filter_map(|ino| Some((*ino, state.take(*ino)?))).collect();
        drop(state);
        if changing.is_empty() {
            return PendingExtents(changing);
        }
        for (key, record) in changes.iter().filter(|(key, _)| keys::is_extent(key)) {
            if let Some(CachedExtents::Extents(extents)) =
                keys::file_of(key).and_then(|ino| changing.get_mut(&ino))
            {
                match record {
                    Some(record) => extents.put(key.clone(), record.clone()),
                    None => extents.delete(key),
                }
            }
        }
        PendingExtents(changing)
    }

    /// Finishes a write. If the write succeeded, puts the updated entries back into the cache. If it failed,
    /// drops them, because the database may or may not contain the changes.
    pub(super) fn end_write(
        &self,
        files: &[Ino],
        PendingExtents(changing): PendingExtents,
        is_written: bool,
    ) {
        let mut state = self.state();
        state.lookups.end_change(files);
        for (ino, entry) in changing.into_iter().filter(|_| is_written) {
            let entry =
                if let CachedExtents::Extents(extents) = entry { CachedExtents::of(extents) } else { entry };
            state.insert(ino, entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use kos_core::{InMemoryMetadata, MetadataRead as _};

    use super::*;
    use crate::metadata::rng::Rng;

    fn all(tables: &InMemoryMetadata, ino: Ino) -> Result<Vec<Pair>> {
        tables.scan(&keys::extent(ino, 0), &keys::extent(ino, u64::MAX), EXTENTS_MAX + 1)
    }

    #[test]
    fn cache_matches_the_store_after_random_changes() {
        let (cache, mut tables, mut rng) = (OverwriteCache::default(), InMemoryMetadata::default(), Rng(3));
        let (mut known, mut learnt, mut large) = (0, 0, 0);
        for round in 0..10_000 {
            let ino = Ino(1 + rng.below(3));
            // Use a wider range of offsets for inode 3, so that it sometimes has too many extents to be
            // cached.
            let off = rng.below(if ino == Ino(3) { 20_000 } else { 700 });
            let (from, to) = (keys::extent(ino, off), keys::extent(ino, off + rng.below(2000)));
            let expected =
                (tables.last(&from, &to).expect("no error"), tables.scan(&from, &to, 9).expect("no error"));
            let look_up = |extents: &ExtentRecords| (extents.last(&from, &to), extents.scan(&from, &to, 9));
            match cache.find(ino, look_up) {
                OverwriteLookup::Found(found) => {
                    assert_eq!(found, expected, "{round}");
                    known += 1;
                }
                OverwriteLookup::TooMany => large += 1,
                OverwriteLookup::Miss => {
                    if let Some(found) = cache.load(ino, look_up, || all(&tables, ino)).expect("no error") {
                        assert_eq!(found, expected, "{round}");
                        learnt += 1;
                    }
                }
            }
            let records = (0..rng.below(6)).map(|_| {
                let record = (rng.below(5) > 0).then(|| vec![round as u8; rng.below(99) as usize]);
                (keys::extent(ino, off + rng.below(2000)), record)
            });
            let changes: Vec<Change> = records.collect();
            let changing = cache.begin_write(&[ino], &changes);
            // Let about one write in nine fail. A failed write may still have reached the database, so
            // `is_there` decides at random whether it did.
            let (is_written, is_there) = (rng.below(9) > 0, rng.below(2) == 0);
            if is_written || is_there {
                changes.into_iter().for_each(|change| tables.write([change].into()));
            }
            cache.end_write(&[ino], changing, is_written);
            let state = cache.state();
            assert_eq!(state.bytes, state.files.values().map(CachedExtents::weight).sum::<usize>());
            assert!(state.bytes <= BYTES_MAX && state.lookups.is_idle());
        }
        assert!(known > 5000 && learnt > 500 && large > 50, "{known} known, {learnt} learnt, {large} not");
    }

    #[test]
    fn scan_concurrent_with_a_change_is_not_cached() {
        let cache = OverwriteCache::default();
        let pair = |value| (keys::extent(Ino(1), 7), vec![value]);
        let count = |extents: &ExtentRecords| extents.records.len();
        for (other, is_cached) in [(Ino(1), false), (Ino(2), true)] {
            let learnt = cache.load(Ino(1), count, || {
                let changing = cache.begin_write(&[other], &[]);
                cache.end_write(&[other], changing, true);
                Ok(vec![pair(1)])
            });
            assert_eq!(learnt, Ok(Some(1)));
            assert_eq!(matches!(cache.find(Ino(1), count), OverwriteLookup::Found(1)), is_cached);
        }
    }

    #[test]
    fn cache_size_is_bounded() {
        let (cache, mut most) = (OverwriteCache::default(), 0);
        for ino in 1..100 {
            let pairs =
                (0..EXTENTS_MAX as u64).map(|off| (keys::extent(Ino(ino), off), vec![0; 300])).collect();
            assert_eq!(cache.load(Ino(ino), |_| (), || Ok(pairs)), Ok(Some(())));
            let bytes = cache.state().bytes;
            assert!(bytes <= BYTES_MAX);
            most = most.max(bytes);
        }
        assert!(most > BYTES_MAX / 2, "{most}");
    }
}
