//! Reads sealed (immutable) files from the local node's in-memory cache. A file can be read while the node is
//! still loading it into the cache. The cached copy stays open for as long as the sealed file is open.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Ino, Seal, lock};

use crate::limits::OPEN_CACHE_ENTRIES_MAX;
use crate::statedir::sealed_cache_paths;

/// How long a cache miss is remembered before the cache directory is checked again.
const MISS_TTL: Duration = Duration::from_millis(20);
/// Limits which reads wait while the node is still loading a file into its cache. A read waits only if it
/// starts at most this many bytes past the loaded part.
const AHEAD_MAX: u64 = 64 << 20;
/// The longest time that a read waits for the node to load the requested data into its cache. The read gives
/// up sooner if loading makes no progress for `STALL_MAX`.
const WAIT_MAX: Duration = Duration::from_secs(5);
const STALL_MAX: Duration = Duration::from_secs(2);
/// A read normally waits for the node to load the requested data into its cache. If such a wait times out,
/// later reads of the file skip the wait for this long. They fetch missing data from the stripes instead.
///
/// The time is short because that data is transferred twice: once for the read, and once for the cache.
const WAIT_BACKOFF: Duration = Duration::from_secs(1);
/// How often a waiting read polls the loading progress. Loading one megabyte takes about this long.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// An open copy of a sealed (immutable) file in the local node's cache.
struct OpenCacheEntry {
    seal: Seal,
    bytes: File,
    /// A file that shows how far the node has got with loading the cached copy. The length of this file
    /// equals the number of bytes loaded. `None` if loading had already finished when the copy was opened.
    progress: Option<File>,
    /// Until this time, reads do not wait for the node to load more of the file into its cache. Set after
    /// such a wait has timed out.
    skip_wait_until: Mutex<Option<Instant>>,
}

/// The remembered result of looking up an open file in the sealed cache.
enum SealedCacheLookup {
    Open(Arc<OpenCacheEntry>),
    /// The file was not in the cache. The field is the time of the lookup.
    Missing(Instant),
}

/// Reads the mount's open sealed files from the local node's cache.
pub(super) struct SealedCacheReader {
    /// The cache directory, or `None` if the client has no data directory.
    dir: Option<PathBuf>,
    entries: Mutex<HashMap<Ino, SealedCacheLookup>>,
}

impl OpenCacheEntry {
    fn open(dir: &Path, seal: Seal) -> Option<Self> {
        let new = |bytes, progress| Self { seal, bytes, progress, skip_wait_until: Mutex::default() };
        let growing = || {
            // A partly loaded copy consists of a data file and a progress file. Both must come from the same
            // attempt to load the copy. The node deletes the progress file when it starts over. So open the
            // progress file first, and check that it still exists after opening the data file.
            let progress = File::open(sealed_cache_paths::progress_path(dir, seal)).ok()?;
            let bytes = File::open(sealed_cache_paths::loading_path(dir, seal)).ok()?;
            let is_there = progress.metadata().is_ok_and(|metadata| metadata.nlink() > 0);
            is_there.then(|| new(bytes, Some(progress)))
        };
        // Look for a fully loaded copy, then for a partly loaded copy, and then for a fully loaded copy
        // again. Loading may finish between the first two lookups.
        let whole =
            || File::open(sealed_cache_paths::complete_path(dir, seal)).ok().map(|bytes| new(bytes, None));
        whole().or_else(growing).or_else(whole)
    }

    /// Whether the entry is still in the cache, rather than evicted by the node.
    fn is_cached(&self) -> bool {
        self.bytes.metadata().is_ok_and(|metadata| metadata.nlink() > 0)
    }

    /// Returns how many bytes the node has cached so far, counted from the start of the file. Returns
    /// `u64::MAX` for a complete copy.
    fn loaded_bytes(&self) -> io::Result<u64> {
        self.progress
            .as_ref()
            .map_or(Ok(u64::MAX), |progress| progress.metadata().map(|metadata| metadata.len()))
    }

    /// Waits for the range `off..end` to be loaded, if that is likely to happen soon. Returns whether the
    /// range is available.
    fn wait_for_range(&self, (off, end): (u64, u64)) -> io::Result<bool> {
        let started = Instant::now();
        let (mut loaded, mut moved) = (self.loaded_bytes()?, started);
        while loaded < end {
            if off > loaded.saturating_add(AHEAD_MAX)
                || lock(&self.skip_wait_until).is_some_and(|until| Instant::now() < until)
            {
                return Ok(false);
            }
            if started.elapsed() > WAIT_MAX || moved.elapsed() > STALL_MAX {
                *lock(&self.skip_wait_until) = Some(Instant::now() + WAIT_BACKOFF);
                return Ok(false);
            }
            thread::sleep(POLL_INTERVAL);
            let now = self.loaded_bytes()?;
            if now != loaded {
                (loaded, moved) = (now, Instant::now());
            }
        }
        Ok(true)
    }

    fn read(&self, off: u64, out: &mut [u8]) -> io::Result<bool> {
        let end = off + out.len() as u64;
        if !self.wait_for_range((off, end))? {
            return Ok(false);
        }
        self.bytes.read_exact_at(out, off)?;
        // Check that the data was not evicted during the read. The node lowers the count of loaded bytes
        // before it discards any data.
        Ok(self.loaded_bytes()? >= end)
    }
}

impl SealedCacheReader {
    /// Creates a reader for the cache in the data directory `state`. With `None`, every read misses.
    pub(super) fn new(state: Option<&Path>) -> Self {
        Self { dir: state.map(sealed_cache_paths::dir), entries: Mutex::default() }
    }

    /// Whether this reader has a cache directory to look in. Without one, every read misses.
    pub(super) const fn is_enabled(&self) -> bool {
        self.dir.is_some()
    }

    /// Opens the cached copy of a sealed (immutable) file for direct reads. Returns `None` unless the whole
    /// file is cached.
    pub(super) fn open_complete(&self, seal: Seal) -> Option<File> {
        File::open(sealed_cache_paths::complete_path(self.dir.as_ref()?, seal)).ok()
    }

    /// Fills `out` from offset `off` of an open sealed file. Returns false if the range is not cached and
    /// will not be soon.
    pub(super) fn read(&self, seal: Seal, off: u64, out: &mut [u8]) -> bool {
        let Some(entry) = self.find(seal) else { return false };
        let read = entry.read(off, out).unwrap_or(false);
        if !entry.is_cached() {
            // Close an evicted entry, because its memory is not freed while it is open.
            self.close(seal);
        }
        read
    }

    fn find(&self, seal: Seal) -> Option<Arc<OpenCacheEntry>> {
        let dir = self.dir.as_ref()?;
        let mut known = lock(&self.entries);
        match known.get(&seal.ino) {
            Some(SealedCacheLookup::Open(entry)) if entry.seal == seal => return Some(Arc::clone(entry)),
            Some(SealedCacheLookup::Missing(since)) if since.elapsed() < MISS_TTL => return None,
            _ => {}
        }
        if known.values().filter(|known| matches!(known, SealedCacheLookup::Open(_))).count()
            >= OPEN_CACHE_ENTRIES_MAX
        {
            return None;
        }
        let found = OpenCacheEntry::open(dir, seal).map(Arc::new);
        let new =
            found.clone().map_or_else(|| SealedCacheLookup::Missing(Instant::now()), SealedCacheLookup::Open);
        known.insert(seal.ino, new);
        found
    }

    /// Closes a file's cache entry, for example after the file's last close.
    pub(super) fn close(&self, seal: Seal) {
        lock(&self.entries).remove(&seal.ino);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kos_types::Seq;
    use tempfile::TempDir;

    use super::*;

    const SEAL: Seal = Seal { ino: Ino(7), since: Seq(3) };
    const SIZE: u64 = 3 * AHEAD_MAX;

    /// Creates a cache directory with one entry that has not loaded any data yet.
    fn loading_entry() -> (TempDir, PathBuf, SealedCacheReader) {
        let state = tempfile::tempdir().expect("temporary directory");
        let (dir, cache) =
            (sealed_cache_paths::dir(state.path()), SealedCacheReader::new(Some(state.path())));
        fs::create_dir_all(&dir).expect("folder");
        File::create(sealed_cache_paths::loading_path(&dir, SEAL))
            .and_then(|file| file.set_len(SIZE))
            .expect("copy");
        File::create(sealed_cache_paths::progress_path(&dir, SEAL)).expect("progress");
        (state, dir, cache)
    }

    /// Simulates the node loading one 4 KiB block of a file into its cache. The block is filled with the byte
    /// `value`, and ends at offset `end`. The file is then marked as loaded up to that offset.
    fn load_up_to(dir: &Path, value: u8, end: u64) {
        let open = |path: &Path| File::options().write(true).open(path).expect("open");
        open(&sealed_cache_paths::loading_path(dir, SEAL))
            .write_all_at(&[value; 4096], end - 4096)
            .expect("write");
        open(&sealed_cache_paths::progress_path(dir, SEAL)).set_len(end).expect("progress");
    }

    fn read(cache: &SealedCacheReader, off: u64) -> Option<[u8; 4096]> {
        let mut out = [0; 4096];
        cache.read(SEAL, off, &mut out).then_some(out)
    }

    #[test]
    fn read_waits_for_range_about_to_load() {
        let (_state, dir, cache) = loading_entry();
        thread::scope(|scope| {
            scope.spawn(|| {
                for mib in 1..=20 {
                    thread::sleep(Duration::from_millis(10));
                    load_up_to(&dir, 9, mib << 20);
                }
            });
            assert_eq!(read(&cache, (20 << 20) - 4096), Some([9; 4096]));
        });
        assert_eq!(read(&cache, 2 * AHEAD_MAX), None, "the range is too far ahead");
        let started = Instant::now();
        assert_eq!(read(&cache, 20 << 20), None);
        assert!(started.elapsed() >= STALL_MAX, "the read waits for the stall timeout");
        let started = Instant::now();
        (0..100).for_each(|_| assert_eq!(read(&cache, 20 << 20), None));
        assert!(started.elapsed() < 100 * STALL_MAX, "later reads do not wait");
        load_up_to(&dir, 8, 30 << 20);
        assert_eq!(read(&cache, (30 << 20) - 4096), Some([8; 4096]), "loaded data is readable");
    }

    #[test]
    fn entry_is_readable_after_completion_but_not_after_eviction() {
        let (_state, dir, cache) = loading_entry();
        load_up_to(&dir, 5, SIZE);
        assert_eq!(read(&cache, SIZE - 4096), Some([5; 4096]));
        fs::rename(
            sealed_cache_paths::loading_path(&dir, SEAL),
            sealed_cache_paths::complete_path(&dir, SEAL),
        )
        .expect("rename");
        fs::remove_file(sealed_cache_paths::progress_path(&dir, SEAL)).expect("remove");
        assert_eq!(read(&cache, SIZE - 4096), Some([5; 4096]));
        assert!(cache.open_complete(SEAL).is_some());
        assert!(cache.open_complete(Seal { since: Seq(4), ..SEAL }).is_none(), "another seal");
        fs::remove_file(sealed_cache_paths::complete_path(&dir, SEAL)).expect("remove");
        read(&cache, 0);
        assert!(lock(&cache.entries).is_empty(), "the evicted entry is closed");
        assert_eq!(read(&cache, SIZE - 4096), None);
        // The node loads the same file again. The progress of the evicted entry must not apply to the new
        // entry.
        File::create(sealed_cache_paths::loading_path(&dir, SEAL))
            .and_then(|file| file.set_len(SIZE))
            .expect("copy");
        File::create(sealed_cache_paths::progress_path(&dir, SEAL)).expect("progress");
        thread::sleep(MISS_TTL);
        assert_eq!(read(&cache, SIZE - 4096), None);
    }

    #[test]
    fn open_entries_are_bounded() {
        let (_state, dir, cache) = loading_entry();
        for ino in 0..2 * OPEN_CACHE_ENTRIES_MAX as u64 {
            let seal = Seal { ino: Ino(100 + ino), since: Seq(1) };
            fs::write(sealed_cache_paths::complete_path(&dir, seal), [1; 10]).expect("copy");
            assert_eq!(cache.read(seal, 0, &mut [0; 10]), ino < OPEN_CACHE_ENTRIES_MAX as u64);
        }
        cache.close(Seal { ino: Ino(100), since: Seq(1) });
        assert!(cache.read(
            Seal { ino: Ino(99 + 2 * OPEN_CACHE_ENTRIES_MAX as u64), since: Seq(1) },
            0,
            &mut [0; 10]
        ));
    }
}
