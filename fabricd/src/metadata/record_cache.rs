//! A cache of recently read and written metadata records. Commands and lookups use the same few records
//! repeatedly, and each RocksDB read takes several microseconds.
//!
//! The cache never returns stale data: a record is evicted before it is modified, and a read that overlaps
//! any write is not cached.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use kos_types::{GenerationalCache, Result, lock};

/// The number of cache partitions, each with its own lock. Every command and lookup uses this cache, so a
/// single lock would be contended.
const PARTITIONS: usize = 16;
/// Sets the size of the record cache. Each cache partition has two sets of entries, a newer and an older
/// generation. Each generation holds up to this many records. The whole cache then takes about 8 MiB.
const GENERATION: usize = 1024;
/// Values of more than this many bytes are not cached. Only records that contain file data are that large.
const VALUE_MAX: usize = 512;

/// A record's value, or `None` if the key does not exist.
type Value = Option<Vec<u8>>;
/// A key and its new value. `None` deletes the key.
pub(crate) type Change = (Vec<u8>, Value);

pub(crate) struct RecordCache {
    partitions: [Mutex<GenerationalCache<Vec<u8>, Value>>; PARTITIONS],
    /// A sequence counter that is incremented before and after each write, so it is odd while a write is in
    /// progress.
    changes: AtomicU64,
}

impl Default for RecordCache {
    fn default() -> Self {
        Self {
            partitions: [(); PARTITIONS].map(|()| Mutex::new(GenerationalCache::new(GENERATION))),
            changes: AtomicU64::new(0),
        }
    }
}

fn is_cacheable(value: &Value) -> bool {
    value.as_ref().is_none_or(|value| value.len() <= VALUE_MAX)
}

impl RecordCache {
    fn partition(&self, key: &[u8]) -> MutexGuard<'_, GenerationalCache<Vec<u8>, Value>> {
        let mixed = key.iter().fold(0, |mixed, byte| mixed ^ usize::from(*byte));
        lock(&self.partitions[mixed % PARTITIONS])
    }

    /// Returns the value of `key`, calling `look_up` to read it on a cache miss.
    ///
    /// # Errors
    /// The errors of `look_up`.
    pub(crate) fn get(&self, key: &[u8], look_up: impl FnOnce() -> Result<Value>) -> Result<Value> {
        if let Some(value) = self.partition(key).get(key) {
            return Ok(value);
        }
        let changes = self.changes.load(Ordering::SeqCst);
        let value = look_up()?;
        if changes.is_multiple_of(2) && is_cacheable(&value) {
            let mut part = self.partition(key);
            // Cache the value only if no write has started since the read. A write may still start just after
            // this check, but that is harmless. The write waits for the partition lock that is held here, and
            // then evicts the value.
            if self.changes.load(Ordering::SeqCst) == changes {
                part.insert(key.to_vec(), value.clone());
            }
        }
        Ok(value)
    }

    /// Whether the key is known not to exist.
    pub(crate) fn is_absent(&self, key: &[u8]) -> bool {
        self.partition(key).get(key) == Some(None)
    }

    /// Applies `changes` to both the database and the cache. The `write` callback performs the database
    /// write. This method must not be called concurrently.
    ///
    /// # Errors
    /// The errors of `write`.
    pub(crate) fn change<T>(&self, changes: Vec<Change>, write: impl FnOnce() -> Result<T>) -> Result<T> {
        self.changes.fetch_add(1, Ordering::SeqCst);
        changes.iter().for_each(|(key, _)| self.partition(key).remove(key));
        let written = write();
        if written.is_ok() {
            changes
                .into_iter()
                .filter(|(_, value)| is_cacheable(value))
                .for_each(|(key, value)| self.partition(&key).insert(key, value));
        }
        self.changes.fetch_add(1, Ordering::SeqCst);
        written
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeMap;

    use kos_types::{Error, Kind};

    use super::*;
    use crate::metadata::rng::Rng;

    #[test]
    fn cache_matches_the_store_after_random_changes() {
        let (recent, tables) = (RecordCache::default(), RefCell::new(BTreeMap::new()));
        let (mut misses, mut rng) = (0, Rng(7));
        let key = |number: u64| format!("key {number}").into_bytes();
        for round in 0..200_000 {
            let key = key(rng.below(if round % 100 == 0 { 60_000 } else { 300 }));
            match round % 5 {
                0 => {
                    let length = if round % 3 == 0 { 2 * VALUE_MAX } else { 9 };
                    let value = (round % 4 > 0).then(|| vec![round as u8; length]);
                    let write = || {
                        tables.borrow_mut().insert(key.clone(), value.clone());
                        Ok(())
                    };
                    assert_eq!(recent.change(vec![(key.clone(), value.clone())], write), Ok(()));
                }
                _ => {
                    let stored = tables.borrow().get(&key).cloned().flatten();
                    let look_up = || {
                        misses += 1;
                        Ok(stored.clone())
                    };
                    assert_eq!(recent.get(&key, look_up), Ok(stored.clone()));
                }
            }
        }
        assert!(misses < 60_000, "{misses}");
    }

    #[test]
    fn read_concurrent_with_a_write_is_not_cached() {
        let recent = RecordCache::default();
        let get = |value: u8| recent.get(b"key", || Ok(Some(vec![value]))).expect("asks");
        // A read that overlaps a write must not be cached. Test both cases: the outer read starts before the
        // write and ends after it, and the inner read runs during the write.
        let write = || recent.change(vec![(b"other".to_vec(), None)], || Ok(get(2)));
        let overtaken = recent.get(b"key", || write().map(|_| Some(vec![1])));
        assert_eq!(overtaken, Ok(Some(vec![1])));
        assert_eq!(get(3), Some(vec![3]));
        assert_eq!(get(4), Some(vec![3]), "the value is cached now");
        // After a failed write the stored value is unknown, so the key must not be cached.
        let failed = || Err::<(), _>(Error::new(Kind::Io, "write"));
        assert!(recent.change(vec![(b"key".to_vec(), Some(vec![5]))], failed).is_err());
        assert_eq!(get(6), Some(vec![6]));
    }
}
