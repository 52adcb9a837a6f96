//! The eviction policy of cache directories. It chooses the files to evict, based on when each file was last
//! used and on how full the cache is. All times are microseconds since 1970.

use alloc::collections::{BTreeMap, BTreeSet};

use kos_types::limits::CACHE_INODES_MAX;
use kos_types::{APPEND_ONLY, Attr, FileKind, IMMUTABLE, Ino, Time};

use crate::cache_dir::{CacheDir, CacheLimits};

const SECOND: u64 = 1_000_000;
/// How long a directory must have been empty before it is evicted.
pub const EMPTY_DIR_AGE: u64 = 3600 * SECOND;
/// How far a file's stored access time may lag behind its last use.
const ACCESS_TIME_LAG_MAX: u64 = 600 * SECOND;

/// Converts a timestamp to microseconds. A time before 1970 becomes 0.
#[must_use]
pub fn micros(time: Time) -> u64 {
    u64::try_from(time.secs)
        .map_or(0, |secs| secs.saturating_mul(SECOND).saturating_add((time.nanos / 1000).into()))
}

/// Returns when an inode was last used, according to its stored timestamps.
#[must_use]
pub fn stored_use(attr: &Attr, now: u64) -> u64 {
    micros(attr.atime.max(attr.ctime)).min(now)
}

/// Whether a file's stored access time lags so far behind its last use, `used`, that it must be updated. A
/// new leader rebuilds the eviction order from the stored times.
#[must_use]
pub fn is_access_time_due(attr: &Attr, used: u64, limits: CacheLimits) -> bool {
    let lag_max = limits.idle_secs.map_or(u64::MAX, |idle| idle * SECOND / 10).min(ACCESS_TIME_LAG_MAX);
    used - stored_use(attr, used) >= lag_max
}

/// Whether an inode's attributes protect it from eviction.
#[must_use]
pub fn is_protected(attr: &Attr, now: u64) -> bool {
    let is_recent = match attr.kind {
        FileKind::Dir => now.saturating_sub(micros(attr.ctime)) < EMPTY_DIR_AGE,
        // Protect a new, empty file, because the program that created it may be about to open it.
        _ => attr.size == 0 && now.abs_diff(micros(attr.btime)) < SECOND,
    };
    is_recent || attr.mode & (IMMUTABLE | APPEND_ONLY) != 0
}

/// Inodes, ordered by their last use.
#[derive(Debug, Default)]
pub struct UseOrder {
    last_use: BTreeMap<Ino, u64>,
    order: BTreeSet<(u64, Ino)>,
}

impl UseOrder {
    /// Records a use of an inode, unless a later use is already known. Returns true if the inode is new.
    pub fn record(&mut self, ino: Ino, time: u64) -> bool {
        let known = self.remove(ino);
        let time = time.max(known.unwrap_or(0));
        self.last_use.insert(ino, time);
        self.order.insert((time, ino));
        known.is_none()
    }

    #[must_use]
    pub fn last_use(&self, ino: Ino) -> Option<u64> {
        self.last_use.get(&ino).copied()
    }

    /// Forgets an inode, and returns the time of its last use.
    pub fn remove(&mut self, ino: Ino) -> Option<u64> {
        self.last_use.remove(&ino).inspect(|&time| _ = self.order.remove(&(time, ino)))
    }

    /// Iterates over (time of last use, inode), least recently used first.
    pub fn oldest_first(&self) -> impl Iterator<Item = (u64, Ino)> {
        self.order.iter().copied()
    }
}

/// Why a file is evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionReason {
    /// The cache is close to its limit on bytes or inodes.
    Limit,
    /// The file has not been used for the cache's idle time.
    Idle,
    /// The storage pool is full, or all caches together have too many inodes.
    Pool,
    /// Part of the file's data is lost.
    Lost,
}

/// An amount of bytes and inodes that a cache has to evict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Excess {
    bytes: u64,
    inodes: u64,
}

impl Excess {
    const fn is_reduced_by(self, file_bytes: u64) -> bool {
        self.inodes > 0 || self.bytes > 0 && file_bytes > 0
    }
}

/// How many bytes and inodes one cache directory still has to evict, and which of its files count as idle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EvictionGoal {
    limit: Excess,
    pool: Excess,
    /// Files that were last used before this time are idle.
    idle_before: u64,
}

/// Returns how many bytes or inodes to evict, given that `used` of `limit` are in use. Eviction starts above
/// 90% of the limit. Once it has started (`is_evicting`), it continues down to 80%.
fn over_watermark(used: u64, limit: Option<u64>, is_evicting: bool) -> u64 {
    let Some(limit) = limit else { return 0 };
    let (high, low) = (limit - limit.div_ceil(10), limit - limit.div_ceil(5));
    if is_evicting || used > high { used.saturating_sub(low) } else { 0 }
}

impl EvictionGoal {
    /// Computes how much a cache must evict at its current usage. `unfinished` is the remainder of the
    /// previous goal. It lets an eviction that has started continue until usage falls to 80% of the limit.
    #[must_use]
    pub fn new(cache: &CacheDir, unfinished: Self, now: u64) -> Self {
        let limit = Excess {
            bytes: over_watermark(cache.bytes, cache.limits.bytes, unfinished.limit.bytes > 0),
            inodes: over_watermark(cache.inodes, cache.limits.inodes, unfinished.limit.inodes > 0),
        };
        let idle_before = cache.limits.idle_secs.map_or(0, |idle| now.saturating_sub(idle * SECOND));
        Self { limit, pool: Excess::default(), idle_before }
    }

    /// Raises the eviction goal so that a waiting write of `bytes` fits within the cache's limit. `reserved`
    /// is the space that buffered writes have already reserved in the cache.
    pub fn make_room(&mut self, cache: &CacheDir, reserved: u64, bytes: u64) {
        if cache.is_upstream {
            // In a mirror of remote storage, evict at least `bytes` even if the cache is within its own
            // limit. The download may be blocked by the quota of the owner or of a parent directory.
            self.limit.bytes = self.limit.bytes.max(bytes);
        }
        // Evict nothing for a write that is larger than the whole cache.
        let Some(limit) = cache.limits.bytes.filter(|&limit| bytes <= limit) else { return };
        if cache.bytes.saturating_add(reserved).saturating_add(bytes) > limit {
            let missing = cache.bytes.saturating_add(bytes).saturating_sub(limit);
            self.limit.bytes = self.limit.bytes.max(missing).max(limit.div_ceil(10));
        }
    }

    /// Raises the eviction goal for a write of `bytes` that found the storage pool full. At least a tenth of
    /// the cache is evicted, so that the following writes do not have to wait as well.
    pub fn relieve_pool(&mut self, cache: &CacheDir, bytes: u64) {
        self.pool.bytes = bytes.max(cache.bytes / 10);
    }

    /// If all caches together exceed `CACHE_INODES_MAX` and `cache` has the most inodes, makes it evict the
    /// excess.
    pub fn limit_total_inodes(&mut self, cache: &CacheDir, all: &[CacheDir]) {
        let all = all.iter().filter(|other| !other.is_upstream);
        if all.clone().max_by_key(|other| other.inodes).is_some_and(|largest| largest.root == cache.root) {
            self.pool.inodes = all.map(|other| other.inodes).sum::<u64>().saturating_sub(CACHE_INODES_MAX);
        }
    }

    /// Whether eviction can stop at a file that was last used at the time `used`. If so, all more recently
    /// used files can stay too.
    #[must_use]
    pub fn is_met(&self, used: u64) -> bool {
        self.reason(used, 1).is_none()
    }

    /// Returns the reason to evict a file of size `bytes` that was last used at the time `used`. Returns
    /// `None` if evicting the file would not help to meet the goal.
    #[must_use]
    pub const fn reason(&self, used: u64, bytes: u64) -> Option<EvictionReason> {
        if used < self.idle_before {
            Some(EvictionReason::Idle)
        } else if self.limit.is_reduced_by(bytes) {
            Some(EvictionReason::Limit)
        } else if self.pool.is_reduced_by(bytes) {
            Some(EvictionReason::Pool)
        } else {
            None
        }
    }

    /// Counts a file of the given size as evicted.
    pub fn deduct(&mut self, bytes: u64) {
        for excess in [&mut self.limit, &mut self.pool] {
            *excess =
                Excess { bytes: excess.bytes.saturating_sub(bytes), inodes: excess.inodes.saturating_sub(1) };
        }
    }
}
