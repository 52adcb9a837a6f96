//! The cache of sealed files in the metadata server's own memory tier. Applications read the cached copies
//! directly. A background worker fills the cache, and entries that are not open are evicted when memory is
//! needed.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};

pub(crate) use kos_types::limits::SEALED_CACHE_FILE_BYTES_MIN as BYTES_MIN;
use kos_types::{Attr, Error, Ino, Kind, Reply, Result, lock};

use super::mapped_file;

/// Maximum number of cache entries. Each entry in use holds an open file in the kernel.
const ENTRIES_MAX: usize = 4096;
/// `QUEUE_MAX` limits the number of files that are waiting to be cached.
///
/// A file is queued when it is opened for the second time. The cache therefore remembers the files that were
/// opened once, and `SEEN_MAX` limits their number.
const QUEUE_MAX: usize = 4096;
const SEEN_MAX: usize = 4096;

/// Returns the memory that a cached copy of the file needs, and whether the file is dense (at least 7/8 data
/// rather than holes). A dense file is cached in huge pages. That doubles the read speed, but the file's
/// holes then take memory too.
pub(crate) const fn cache_footprint(attr: &Attr) -> (u64, bool) {
    let dense = attr.bytes >= attr.size / 8 * 7;
    (if dense { attr.size } else { attr.bytes }, dense)
}

/// A complete cached copy of a sealed file.
struct LocalCacheEntry {
    bytes: u64,
    /// The logical time of the entry's last use, for LRU eviction.
    used: u64,
}

#[derive(Default)]
struct LocalCacheState {
    entries: HashMap<Ino, LocalCacheEntry>,
    tick: u64,
    /// The queue of files to cache. The boolean beside each inode says whether other cached files may be
    /// evicted to make room for it.
    queue: VecDeque<(Ino, bool)>,
    /// Uncached files that have been opened once, oldest first. A second open queues them for caching.
    seen: VecDeque<Ino>,
    /// The file that is being copied into the cache. Clearing this field cancels the copy.
    filling: Option<Ino>,
    /// Deleted files that are still in the cache. Their cached copies were open at the time of deletion, so
    /// the eviction must be retried.
    deleted: BTreeSet<Ino>,
    /// Files that are being unsealed. They must not be cached, and no mount may open a cached copy of them.
    unsealing: BTreeSet<Ino>,
}

/// The cache of sealed files in the metadata server's own memory tier.
pub(crate) struct LocalSealedCache {
    /// The cache directory, or `None` if the node has no memory tier.
    dir: Option<PathBuf>,
    state: Mutex<LocalCacheState>,
}

impl LocalSealedCache {
    /// Opens the cache, and cleans up the cached copies that an earlier process left behind.
    ///
    /// The `keeps` callback receives the inode and the size of each copy. It returns `Some(memory usage)` to
    /// keep the copy, or `None` to delete it. A program that has a deleted copy open can continue to read it.
    ///
    /// If a mount has survived the restart, the kernel may still be serving that mount's reads from a copy.
    /// The callback must keep such copies.
    pub(crate) fn open(dir: Option<PathBuf>, keeps: impl Fn(Ino, u64) -> Option<u64>) -> Result<Self> {
        let mut state = LocalCacheState::default();
        if let Some(dir) = &dir {
            let step = |e| Error::io("cached copies of sealed files", &e);
            fs::create_dir_all(dir).map_err(step)?;
            for entry in fs::read_dir(dir).map_err(step)? {
                let entry = entry.map_err(step)?;
                let ino = entry.file_name().to_str().and_then(|name| name.parse().ok()).map(Ino);
                let size = entry.metadata().map_err(step)?.len();
                match ino.and_then(|ino| Some((ino, keeps(ino, size)?))) {
                    Some((ino, bytes)) => drop(state.entries.insert(ino, LocalCacheEntry { bytes, used: 0 })),
                    None => fs::remove_file(entry.path()).map_err(step)?,
                }
            }
        }
        Ok(Self { dir, state: Mutex::new(state) })
    }

    fn state(&self) -> MutexGuard<'_, LocalCacheState> {
        lock(&self.state)
    }

    fn path(&self, ino: Ino) -> Option<PathBuf> {
        self.dir.as_ref().map(|dir| dir.join(ino.0.to_string()))
    }

    /// Returns the temporary path to which a file is written while it is being copied into the cache.
    pub(crate) fn temp_path(&self) -> Option<PathBuf> {
        self.dir.as_ref().map(|dir| dir.join("new"))
    }

    /// Opens a file's cached copy for direct reading. The caller need not report when it is done, because the
    /// cache asks the kernel whether a copy is still open.
    ///
    /// Returns `None` if the file is not cached. The miss is recorded, so that the file may be cached later.
    pub(crate) fn lend(&self, ino: Ino) -> Option<File> {
        let path = self.path(ino)?;
        let mut state = self.state();
        state.tick += 1;
        let tick = state.tick;
        if state.unsealing.contains(&ino) {
            return None;
        }
        let Some(copy) = state.entries.get_mut(&ino) else {
            state.record_miss(ino);
            return None;
        };
        let file =
            File::open(path).inspect_err(|e| kos_types::log!("fabricd: cached copy of inode {}: {e}", ino.0));
        copy.used = tick;
        file.ok()
    }

    /// Queues a file for caching. No other entries will be evicted to make room for it.
    pub(crate) fn enqueue(&self, ino: Ino) {
        if self.dir.is_some() {
            self.state().enqueue(ino, false);
        }
    }

    /// Unseals a file, which makes it writable again. First evicts the file's cached copy. Then runs the
    /// `change` callback, which must commit the unsealing. While the callback runs, the file cannot be cached
    /// again, and no mount can open a cached copy of it.
    ///
    /// # Errors
    /// `InUse` if the cached copy is open; any error from the callback.
    pub(crate) fn unseal(&self, ino: Ino, change: impl FnOnce() -> Result<Reply>) -> Result<Reply> {
        {
            let mut state = self.state();
            if !self.evict_if_idle(&mut state, ino) {
                return Err(Error::new(Kind::InUse, "unseal: a program is reading the cached copy"));
            }
            state.unsealing.insert(ino);
        }
        let reply = change();
        self.state().unsealing.remove(&ino);
        reply
    }

    /// Evicts the cached copy of a deleted file. If the cached copy is still open, the eviction is retried
    /// later.
    pub(crate) fn forget(&self, ino: Ino) {
        let mut state = self.state();
        if !self.evict_if_idle(&mut state, ino) {
            state.deleted.insert(ino);
        }
    }

    /// Retries evicting the entries of deleted files.
    pub(crate) fn evict_deleted(&self) {
        let mut state = self.state();
        let gone = std::mem::take(&mut state.deleted);
        let still_open = gone.into_iter().filter(|&ino| !self.evict_if_idle(&mut state, ino)).collect();
        state.deleted = still_open;
    }

    /// Evicts a file from the cache, and cancels any pending attempt to cache it. Returns false, and does
    /// nothing, if the cached copy is open.
    fn evict_if_idle(&self, state: &mut LocalCacheState, ino: Ino) -> bool {
        let Some(path) = self.path(ino) else { return true };
        if state.entries.contains_key(&ino) {
            // Ask the kernel whether the cached copy is in use. The mounts cannot answer this reliably. A
            // program can keep the copy memory-mapped after closing it, and can keep it open or mapped after
            // the mount is gone.
            if mapped_file::is_open_elsewhere(&path) {
                return false;
            }
            if let Err(e) = fs::remove_file(&path) {
                kos_types::log!(
                    "fabricd: cannot delete the cached copy of inode {}: {e}; the next start deletes it",
                    ino.0
                );
            }
            state.entries.remove(&ino);
        }
        state.queue.retain(|(wanted, _)| *wanted != ino);
        state.filling = state.filling.filter(|&making| making != ino);
        true
    }

    /// Evicts cached copies until the given number of bytes has been freed. The least recently used copies go
    /// first, and open copies are skipped. Returns the bytes actually freed.
    pub(crate) fn shrink(&self, bytes: u64) -> u64 {
        let mut state = self.state();
        let mut all: Vec<_> = state.entries.iter().map(|(&ino, copy)| (copy.used, ino)).collect();
        all.sort_unstable();
        let mut freed = 0;
        for (_, ino) in all {
            if freed >= bytes {
                break;
            }
            let own = state.entries.get(&ino).map_or(0, |copy| copy.bytes);
            if self.evict_if_idle(&mut state, ino) {
                freed += own;
            }
        }
        freed
    }

    /// Whether the cache has a complete copy of the file.
    pub(crate) fn contains(&self, ino: Ino) -> bool {
        self.state().entries.contains_key(&ino)
    }

    /// The total memory used by complete entries, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.state().entries.values().map(|copy| copy.bytes).sum()
    }

    /// Returns the files that are completely cached.
    pub(crate) fn files(&self) -> Vec<Ino> {
        self.state().entries.keys().copied().collect()
    }

    /// Dequeues the next file to cache. Also returns whether other entries may be evicted for it.
    pub(crate) fn begin(&self) -> Option<(Ino, bool)> {
        let mut state = self.state();
        if state.entries.len() >= ENTRIES_MAX {
            return None;
        }
        let (ino, may_evict) = state.queue.pop_front()?;
        if state.unsealing.contains(&ino) || state.entries.contains_key(&ino) {
            return None;
        }
        state.filling = Some(ino);
        Some((ino, may_evict))
    }

    /// Whether `ino` is being copied into the cache and the copy has not been cancelled.
    pub(crate) fn is_filling(&self, ino: Ino) -> bool {
        self.state().filling == Some(ino)
    }

    /// Finishes caching `ino`. Moves the completed copy from [`Self::temp_path`] into the cache, where
    /// readers can find it.
    ///
    /// # Errors
    /// `Stale` if caching was cancelled; `Io`.
    pub(crate) fn finish(&self, ino: Ino, bytes: u64) -> Result<()> {
        let mut state = self.state();
        let (Some(from), Some(to)) = (self.temp_path(), self.path(ino)) else { return Ok(()) };
        if state.filling.take() != Some(ino) {
            return Err(Error::new(Kind::Stale, "cache: the file is no longer sealed"));
        }
        fs::rename(from, to).map_err(|e| Error::io("copy", &e))?;
        state.tick += 1;
        let used = state.tick;
        state.entries.insert(ino, LocalCacheEntry { bytes, used });
        Ok(())
    }

    /// Abandons the copy that is in progress.
    pub(crate) fn abandon_fill(&self) {
        self.state().filling = None;
    }

    /// Deletes all entries at shutdown, including those that are in use.
    pub(crate) fn clear(&self) -> Result<()> {
        let mut state = self.state();
        state.entries.clear();
        match &self.dir {
            Some(dir) => fs::remove_dir_all(dir).map_err(|e| Error::io("cached copies of sealed files", &e)),
            None => Ok(()),
        }
    }
}

impl LocalCacheState {
    fn enqueue(&mut self, ino: Ino, may_evict: bool) {
        let known = self.queue.iter().any(|(wanted, _)| *wanted == ino) || self.filling == Some(ino);
        if !known && self.queue.len() < QUEUE_MAX {
            self.queue.push_back((ino, may_evict));
        }
    }

    /// Records a cache miss. The first miss is only remembered, because the file may never be read again. The
    /// second miss queues the file for caching, and allows other entries to be evicted to make room.
    fn record_miss(&mut self, ino: Ino) {
        if let Some(at) = self.seen.iter().position(|seen| *seen == ino) {
            self.seen.remove(at);
            self.enqueue(ino, true);
            return;
        }
        if self.seen.len() >= SEEN_MAX {
            self.seen.pop_front();
        }
        self.seen.push_back(ino);
    }
}
