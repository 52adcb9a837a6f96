//! An LRU cache of segment files that are open for reading. Readers hold their own reference, so eviction
//! never closes a file during a read.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex};

use crate::lock;

/// The open segment files of one shard directory.
#[derive(Debug)]
pub(crate) struct FdCache {
    max: usize,
    open: Mutex<FdCacheState>,
}

#[derive(Debug, Default)]
struct FdCacheState {
    /// A logical clock for the LRU order, incremented on every lookup.
    clock: u64,
    files: HashMap<u64, CachedFd>,
}

#[derive(Debug)]
struct CachedFd {
    used: u64,
    file: Arc<File>,
}

impl FdCache {
    /// Creates a cache of up to `max` files. Panics if `max` is zero.
    pub(crate) fn new(max: usize) -> Self {
        assert!(max > 0, "a cache of no files");
        Self { max, open: Mutex::default() }
    }

    /// Returns the cached file of a segment. On a miss, calls `open` and caches the result.
    pub(crate) fn get(&self, segment: u64, open: impl FnOnce() -> io::Result<File>) -> io::Result<Arc<File>> {
        if let Some(file) = self.get_if_open(segment) {
            return Ok(file);
        }
        let file = Arc::new(open()?);
        let mut all = lock(&self.open);
        // Another reader may have opened the segment in the meantime. If so, use its file.
        if let Some(file) = all.touch(segment) {
            return Ok(file);
        }
        if all.files.len() >= self.max {
            // Close the oldest eighth at once, so that the scan is rare even with thousands of files.
            let mut ages: Vec<_> = all.files.values().map(|entry| entry.used).collect();
            let newest_closed = *ages.select_nth_unstable(self.max / 8).1;
            all.files.retain(|_, entry| entry.used > newest_closed);
        }
        let used = all.clock;
        all.files.insert(segment, CachedFd { used, file: Arc::clone(&file) });
        Ok(file)
    }

    /// Returns a segment's file if it is already in the cache.
    pub(crate) fn get_if_open(&self, segment: u64) -> Option<Arc<File>> {
        lock(&self.open).touch(segment)
    }

    /// Removes a segment's file from the cache. Called when the segment is deleted.
    pub(crate) fn forget(&self, segment: u64) {
        lock(&self.open).files.remove(&segment);
    }

    /// How many files are open.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        lock(&self.open).files.len()
    }
}

impl FdCacheState {
    fn touch(&mut self, segment: u64) -> Option<Arc<File>> {
        self.clock += 1;
        let entry = self.files.get_mut(&segment)?;
        entry.used = self.clock;
        Some(Arc::clone(&entry.file))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_file_is_closed() {
        let fds = FdCache::new(2);
        let opened = |segment| {
            let mut opened = false;
            let file = fds.get(segment, || {
                opened = true;
                File::open("/dev/null")
            });
            assert!(file.is_ok());
            opened
        };
        assert!(opened(1) && opened(2) && !opened(1) && opened(3));
        assert!(!opened(1) && opened(2), "2 was the oldest when 3 came");
        assert_eq!(fds.len(), 2);
        fds.forget(2);
        assert!(opened(2));
    }

    #[test]
    fn a_failed_open_leaves_nothing() {
        let fds = FdCache::new(1);
        assert!(fds.get(1, || File::open("/nonexistent")).is_err());
        assert_eq!(fds.len(), 0);
    }
}
