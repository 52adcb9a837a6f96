//! The cache of sealed files in the metadata server's own memory tier. Applications read the cached copies
//! directly. A background worker fills the cache, and entries that are not open are evicted when memory is
//! needed.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};

pub(crate) use kos_types::limits::COPY_BYTES_MIN as BYTES_MIN;
use kos_types::{Attr, Error, Ino, Kind, Reply, Result, lock};

use super::mapped_file;

/// Maximum number of cache entries. Each entry in use holds an open file in the kernel.
const COPIES_MAX: usize = 4096;
/// Limits on the queue of files to cache, and on the list of files that have been opened once.
const WANTED_MAX: usize = 4096;
const SEEN_MAX: usize = 4096;

/// Returns the memory that a cached copy of the file needs, and whether the file is dense (at least 7/8
/// data). A dense file uses huge pages, which are read twice as fast but allocate its holes too.
pub(crate) const fn bytes_of(attr: &Attr) -> (u64, bool) {
    let dense = attr.bytes >= attr.size / 8 * 7;
    (if dense { attr.size } else { attr.bytes }, dense)
}

/// A complete cached copy of a sealed file.
struct Copy {
    bytes: u64,
    /// The logical time of the entry's last use, for LRU eviction.
    used: u64,
}

#[derive(Default)]
struct State {
    whole: HashMap<Ino, Copy>,
    tick: u64,
    /// The queue of files to cache, each with whether other entries may be evicted for it.
    wanted: VecDeque<(Ino, bool)>,
    /// Uncached files that have been opened once, oldest first. A second open queues them for caching.
    seen: VecDeque<Ino>,
    /// The file that is being copied into the cache. Clearing this field cancels the copy.
    making: Option<Ino>,
    /// Deleted files whose entries could not be evicted yet, because the kernel still had them open.
    gone: BTreeSet<Ino>,
    /// Files that are being unsealed, and must not be cached or lent.
    barred: BTreeSet<Ino>,
}

/// The cache of sealed files in the metadata server's own memory tier.
pub(crate) struct SealedCopies {
    /// The cache directory, or `None` if the node has no memory tier.
    dir: Option<PathBuf>,
    state: Mutex<State>,
}

impl SealedCopies {
    /// Opens the cache, and deletes the entries of an earlier process; existing readers of those are
    /// unaffected.
    ///
    /// `keeps` is called with each entry's inode and size, and retains the entry by returning its memory
    /// usage. That is needed for entries that the kernel still reads for a mount which survived the restart.
    pub(crate) fn open(dir: Option<PathBuf>, keeps: impl Fn(Ino, u64) -> Option<u64>) -> Result<Self> {
        let mut state = State::default();
        if let Some(dir) = &dir {
            let step = |e| Error::io("cached copies of sealed files", &e);
            fs::create_dir_all(dir).map_err(step)?;
            for entry in fs::read_dir(dir).map_err(step)? {
                let entry = entry.map_err(step)?;
                let ino = entry.file_name().to_str().and_then(|name| name.parse().ok()).map(Ino);
                let size = entry.metadata().map_err(step)?.len();
                match ino.and_then(|ino| Some((ino, keeps(ino, size)?))) {
                    Some((ino, bytes)) => drop(state.whole.insert(ino, Copy { bytes, used: 0 })),
                    None => fs::remove_file(entry.path()).map_err(step)?,
                }
            }
        }
        Ok(Self { dir, state: Mutex::new(state) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn path(&self, ino: Ino) -> Option<PathBuf> {
        self.dir.as_ref().map(|dir| dir.join(ino.0.to_string()))
    }

    /// Returns the temporary path at which the next entry is filled.
    pub(crate) fn unfinished(&self) -> Option<PathBuf> {
        self.dir.as_ref().map(|dir| dir.join("new"))
    }

    /// Opens a file's cached copy for direct reading. On a miss, records the open so that the file may be
    /// cached later. The kernel tracks how long the returned file stays in use.
    pub(crate) fn lend(&self, ino: Ino) -> Option<File> {
        let path = self.path(ino)?;
        let mut state = self.state();
        state.tick += 1;
        let tick = state.tick;
        if state.barred.contains(&ino) {
            return None;
        }
        let Some(copy) = state.whole.get_mut(&ino) else {
            state.opened(ino);
            return None;
        };
        let file =
            File::open(path).inspect_err(|e| kos_types::log!("fabricd: cached copy of inode {}: {e}", ino.0));
        copy.used = tick;
        file.ok()
    }

    /// Queues a file to be cached if it fits without evicting other entries.
    pub(crate) fn want(&self, ino: Ino) {
        if self.dir.is_some() {
            self.state().want(ino, false);
        }
    }

    /// Evicts a file's cached copy, then calls `change` to unseal the file. No new copy is made or lent in
    /// the meantime.
    ///
    /// # Errors
    /// `InUse` if the cached copy is open; any error of `change`.
    pub(crate) fn unseal(&self, ino: Ino, change: impl FnOnce() -> Result<Reply>) -> Result<Reply> {
        {
            let mut state = self.state();
            if !self.drop_idle(&mut state, ino) {
                return Err(Error::new(Kind::InUse, "unseal: a program is reading the cached copy"));
            }
            state.barred.insert(ino);
        }
        let reply = change();
        self.state().barred.remove(&ino);
        reply
    }

    /// Evicts the entry of a deleted file. If the kernel has not closed it yet, the eviction is retried
    /// later.
    pub(crate) fn forget(&self, ino: Ino) {
        let mut state = self.state();
        if !self.drop_idle(&mut state, ino) {
            state.gone.insert(ino);
        }
    }

    /// Retries evicting the entries of deleted files.
    pub(crate) fn tidy(&self) {
        let mut state = self.state();
        let gone = std::mem::take(&mut state.gone);
        let kept = gone.into_iter().filter(|&ino| !self.drop_idle(&mut state, ino)).collect();
        state.gone = kept;
    }

    /// Evicts a file's entry and cancels any pending copy. Returns false, and does nothing, if the entry is
    /// open.
    fn drop_idle(&self, state: &mut State, ino: Ino) -> bool {
        let Some(path) = self.path(ino) else { return true };
        if state.whole.contains_key(&ino) {
            // Ask the kernel instead of the mounts: a mapping can outlive its descriptor, and both can
            // outlive the mount.
            if mapped_file::is_open_elsewhere(&path) {
                return false;
            }
            if let Err(e) = fs::remove_file(&path) {
                kos_types::log!(
                    "fabricd: cannot delete the cached copy of inode {}: {e}; the next start deletes it",
                    ino.0
                );
            }
            state.whole.remove(&ino);
        }
        state.wanted.retain(|(wanted, _)| *wanted != ino);
        state.making = state.making.filter(|&making| making != ino);
        true
    }

    /// Evicts entries that are not open, least recently used first, until `bytes` have been freed. Returns
    /// the bytes freed.
    pub(crate) fn shrink(&self, bytes: u64) -> u64 {
        let mut state = self.state();
        let mut all: Vec<_> = state.whole.iter().map(|(&ino, copy)| (copy.used, ino)).collect();
        all.sort_unstable();
        let mut freed = 0;
        for (_, ino) in all {
            if freed >= bytes {
                break;
            }
            let own = state.whole.get(&ino).map_or(0, |copy| copy.bytes);
            if self.drop_idle(&mut state, ino) {
                freed += own;
            }
        }
        freed
    }

    /// Whether the cache has a complete copy of the file.
    pub(crate) fn has(&self, ino: Ino) -> bool {
        self.state().whole.contains_key(&ino)
    }

    /// The total memory used by complete entries, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.state().whole.values().map(|copy| copy.bytes).sum()
    }

    /// Returns the files that are completely cached.
    pub(crate) fn files(&self) -> Vec<Ino> {
        self.state().whole.keys().copied().collect()
    }

    /// Dequeues the next file to cache. Also returns whether other entries may be evicted for it.
    pub(crate) fn begin(&self) -> Option<(Ino, bool)> {
        let mut state = self.state();
        if state.whole.len() >= COPIES_MAX {
            return None;
        }
        let (ino, pushes) = state.wanted.pop_front()?;
        if state.barred.contains(&ino) || state.whole.contains_key(&ino) {
            return None;
        }
        state.making = Some(ino);
        Some((ino, pushes))
    }

    /// Whether `ino` is being copied into the cache and the copy has not been cancelled.
    pub(crate) fn is_making(&self, ino: Ino) -> bool {
        self.state().making == Some(ino)
    }

    /// Publishes the completed file at [`Self::unfinished`] as the cache entry for `ino`.
    ///
    /// # Errors
    /// `Stale` if the copy was cancelled; `Io`.
    pub(crate) fn finish(&self, ino: Ino, bytes: u64) -> Result<()> {
        let mut state = self.state();
        let (Some(from), Some(to)) = (self.unfinished(), self.path(ino)) else { return Ok(()) };
        if state.making.take() != Some(ino) {
            return Err(Error::new(Kind::Stale, "cache: the file is no longer sealed"));
        }
        fs::rename(from, to).map_err(|e| Error::io("copy", &e))?;
        state.tick += 1;
        let used = state.tick;
        state.whole.insert(ino, Copy { bytes, used });
        Ok(())
    }

    /// Abandons the copy that is in progress.
    pub(crate) fn give_up(&self) {
        self.state().making = None;
    }

    /// Deletes all entries at shutdown, including those that are in use.
    pub(crate) fn end(&self) -> Result<()> {
        let mut state = self.state();
        state.whole.clear();
        match &self.dir {
            Some(dir) => fs::remove_dir_all(dir).map_err(|e| Error::io("cached copies of sealed files", &e)),
            None => Ok(()),
        }
    }
}

impl State {
    fn want(&mut self, ino: Ino, pushes: bool) {
        let known = self.wanted.iter().any(|(wanted, _)| *wanted == ino) || self.making == Some(ino);
        if !known && self.wanted.len() < WANTED_MAX {
            self.wanted.push_back((ino, pushes));
        }
    }

    /// Records a cache miss. A file that is opened once may never be read again, so only the second open
    /// queues it and allows evictions for it.
    fn opened(&mut self, ino: Ino) {
        if let Some(at) = self.seen.iter().position(|seen| *seen == ino) {
            self.seen.remove(at);
            self.want(ino, true);
            return;
        }
        if self.seen.len() >= SEEN_MAX {
            self.seen.pop_front();
        }
        self.seen.push_back(ino);
    }
}
