//! The state that request handlers share with the evictor, the thread that evicts files from cache
//! directories.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Condvar, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use kos_types::upstream::UpstreamOp;
use kos_types::{EvictedName, Ino, Op, Pin, Reply, Result, Time, lock, xattr};

/// The maximum number of inodes whose recent uses are queued for the evictor. If the queue overflows, the
/// evictor reloads all cache directories from the metadata.
const USES_MAX: usize = 1 << 20;
/// The maximum number of writes that wait for the evictor. Further writes do not wait.
const WAITERS_MAX: usize = 4096;
/// The maximum number of directory entries that one `Op::Evict` removes.
pub(crate) const BATCH_NAMES_MAX: usize = 64;

/// The steps of eviction that involve the mounts.
pub(crate) trait EvictionHooks: Send + Sync {
    /// Whether a mount may have the file open for writing.
    fn has_writer(&self, ino: Ino) -> bool;

    /// Removes names from a cache directory, under the leases that a mount's unlink would take. Files that
    /// are open for writing stay.
    fn evict(&self, cache: Ino, names: &[EvictedName]) -> Result<()>;

    /// Runs `change` under the leases that a mount would take to change the entries or modes of `dirs`.
    fn change_dirs(&self, dirs: &[Ino], change: &dyn Fn() -> Result<()>) -> Result<()>;

    /// Makes the mounts ask the leader before they open one of these files again.
    fn recall(&self, files: Vec<Ino>) -> Result<()>;
}

/// The storage that is too full for a write: a cache directory or the whole pool.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shortage {
    Cache(Ino),
    /// The storage pool is full. The value is the written file's pin setting. If it is `Pin::Ram`, only
    /// evicting other pinned files can make room.
    Pool(Pin),
}

pub(crate) struct WaitingWrite {
    pub(crate) shortage: Shortage,
    pub(crate) bytes: u64,
    /// Tells the waiting write whether a retry is worthwhile. The eviction thread sends true if it has
    /// evicted something or may still do so.
    pub(crate) progress: SyncSender<bool>,
}

/// The activity in the cache directories since the eviction thread last checked.
#[derive(Default)]
pub(crate) struct CacheActivity {
    /// The inodes that were opened, changed or removed, with the time of the last use and the number of
    /// opens.
    pub(crate) uses: HashMap<Ino, (Time, u64)>,
    /// True if some changes are missing from `uses`.
    pub(crate) is_incomplete: bool,
    pub(crate) waiters: Vec<WaitingWrite>,
}

/// The counters of one cache directory, since this leader started.
#[derive(Clone, Copy, Default)]
pub(crate) struct CacheCounters {
    pub(crate) opens: u64,
    /// The number of cache misses, estimated by counting new files. Programs add a file to a cache after they
    /// have failed to find it there.
    pub(crate) misses: u64,
    /// The number of evicted files, indexed by `EvictionReason`.
    pub(crate) evicted: [u64; 4],
    /// How long the most recently evicted file had been unused. Files that were evicted because their data
    /// was lost do not count.
    pub(crate) evicted_age: Option<Duration>,
}

#[derive(Default)]
pub(crate) struct CacheDirState {
    activity: Mutex<CacheActivity>,
    waiter_added: Condvar,
    /// The callbacks through which eviction coordinates with the mounts. They are set once the node serves
    /// mounts, and nothing is evicted before that.
    pub(crate) hooks: OnceLock<Box<dyn EvictionHooks>>,
    pub(crate) counters: Mutex<BTreeMap<Ino, CacheCounters>>,
    /// A lower bound on the disk space that the caches use, after erasure coding.
    pub(crate) disk_bytes: AtomicU64,
    /// Tells the eviction thread that a directory has become a cache. The thread needs this signal because it
    /// does not poll the metadata while there are no caches.
    pub(crate) has_new_cache: AtomicBool,
    /// Held while the leader changes names in a cache or upstream directory. The leader has only one lease session
    /// of its own, so only one such change can run at a time.
    pub(crate) name_change: Mutex<()>,
}

impl CacheDirState {
    pub(crate) fn record_use(&self, ino: Ino, time: Time, opens: u32) {
        let mut activity = lock(&self.activity);
        if activity.uses.len() >= USES_MAX {
            activity.is_incomplete = true;
            return;
        }
        let (last, count) = activity.uses.entry(ino).or_default();
        (*last, *count) = (time.max(*last), *count + u64::from(opens));
    }

    /// Records the inodes in cache directories that a committed command has changed.
    pub(crate) fn applied(&self, op: &Op, reply: &Reply) {
        let changed = match reply {
            Reply::Attr(attr) | Reply::Unlinked(attr) => [Some(attr), None],
            Reply::Renamed { moved, replaced } => [Some(moved), replaced.as_ref()],
            _ => [None, None],
        };
        for attr in changed.into_iter().flatten().filter(|attr| attr.is_evictable()) {
            self.record_use(attr.ino, attr.ctime, 0);
        }
        if matches!(op, Op::SetXattr { name, .. } if name == xattr::CACHE)
            || matches!(op, Op::Upstream { op: UpstreamOp::Link { .. }, .. })
        {
            self.has_new_cache.store(true, Ordering::SeqCst);
        }
    }

    /// Makes the evictor read all cache directories again, because it may have missed changes.
    pub(crate) fn request_reload(&self) {
        lock(&self.activity).is_incomplete = true;
        self.has_new_cache.store(true, Ordering::SeqCst);
    }

    /// Asks the eviction thread to make room for `bytes`, and waits up to `timeout` for its answer. Returns
    /// false if eviction cannot help, so that the caller should stop retrying.
    pub(crate) fn await_eviction(&self, shortage: Shortage, bytes: u64, timeout: Duration) -> bool {
        let (progress, outcome) = mpsc::sync_channel(1);
        let mut activity = lock(&self.activity);
        if activity.waiters.len() >= WAITERS_MAX {
            return false;
        }
        activity.waiters.push(WaitingWrite { shortage, bytes, progress });
        drop(activity);
        self.waiter_added.notify_one();
        outcome.recv_timeout(timeout).unwrap_or(true)
    }

    /// Waits until a write needs room or `timeout` has passed, and then takes the recorded activity.
    pub(crate) fn take_activity(&self, timeout: Duration) -> CacheActivity {
        let waited = self
            .waiter_added
            .wait_timeout_while(lock(&self.activity), timeout, |activity| activity.waiters.is_empty());
        std::mem::take(&mut waited.unwrap_or_else(PoisonError::into_inner).0)
    }
}
