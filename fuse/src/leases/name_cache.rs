//! Caches directory entries while the mount holds the directory's lease.
//!
//! A lease *bounces* if the leader repeatedly recalls it after only a few cache hits. The recalls then cost
//! more than the cache saves, so caching is paused for that directory.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kos_types::limits::NAME_BYTES_MAX;
use kos_types::{Attr, Dirent, FileKind, Ino, Time, lock};

/// The maximum number of cached names and directories, counted together. That many entries use a few
/// megabytes. When the limit is reached, directories are evicted until a quarter of the room is free.
const NAMES_MAX: usize = 65_536;
/// The number of lookups that must miss the cache before the mount fetches the next part of the directory's
/// listing. A complete listing also answers lookups of names that do not exist.
const MISSES_BEFORE_LISTING: u32 = 4;
/// The maximum number of listing requests that cache misses may trigger for one directory. Listing all of a
/// huge directory would cost more than it saves.
const LISTINGS_MAX: u32 = 8;

/// A directory's lease counts as useful if it served at least this many cache hits before it was recalled.
/// With fewer hits, the recall costs more than the cache saved.
const USEFUL_HITS: u32 = 16;
/// The time window for detecting wasted leases. A directory's lease is wasted if it is recalled after fewer
/// than `USEFUL_HITS` cache hits. If that happens twice within this window, the mount pauses caching the
/// directory.
const BOUNCE_WINDOW: Duration = Duration::from_secs(1);
/// How long the mount stops caching a directory whose lease keeps being recalled. The time doubles with each
/// further pause, up to `PAUSE_MAX`.
const PAUSE_FIRST: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// A pause in caching ends early if the directory stays unchanged for this many lookups.
const QUIET_LOOKUPS: u32 = 256;
/// The maximum number of directories for which the mount remembers recent lease recalls.
const BOUNCES_MAX: usize = 4096;

/// A mount tries to make a directory private once it has created this many files there undisturbed.
const CREATES_BEFORE_PRIVATE: u32 = 32;

/// A name in a directory.
pub(crate) type OwnedName = (Ino, Vec<u8>);
/// The inode and file type that a name refers to, or `None` if the name does not exist.
pub(crate) type NameTarget = Option<(Ino, FileKind)>;

/// A directory, and the version number of its entry in the cache. The mount saves this before it queries the
/// leader. If the version has changed when the response arrives, the response may be stale and is not cached.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DirVersion(Ino, u64);

/// The cached entries and attributes of one directory.
#[derive(Default)]
struct CachedDir {
    version: u64,
    attr: Option<Attr>,
    /// The cached entries. Each value is one of:
    /// - `Some(Some(_))`: the name exists.
    /// - `Some(None)`: the name is known not to exist.
    /// - `None`: the name's state is unknown.
    names: HashMap<Vec<u8>, Option<NameTarget>>,
    /// Whether `names` is a complete listing, so that any other name is known to be missing.
    is_complete: bool,
    /// The readdir cookie up to which the directory has been listed.
    listed_to: u64,
    misses: u32,
    hits: u32,
    /// The number of files that this mount has created since another mount last looked into the directory.
    creates: u32,
    /// True if no other mount can look into the directory without recalling a lease from this mount.
    is_private: bool,
}

/// Tracks the pause in caching one directory. The mount pauses caching if the directory's lease is repeatedly
/// recalled after only a few cache hits.
struct Bounce {
    /// The time at which caching of the directory may resume. After the first lease recall there is no pause
    /// yet, so this is simply the time of that recall.
    until: Instant,
    pause: Duration,
    /// The number of lookups that bypassed the cache since the mount last checked the directory's ctime.
    lookups: u32,
    ctime: Option<Time>,
}

#[derive(Default)]
struct NameCacheState {
    dirs: HashMap<Ino, CachedDir>,
    names: usize,
    versions: u64,
    bounces: HashMap<Ino, Bounce>,
}

/// The names and attributes of directories that a mount caches.
#[derive(Default)]
pub(crate) struct NameCache {
    state: Mutex<NameCacheState>,
}

impl NameCacheState {
    fn forget(&mut self, dir: Ino) -> Option<CachedDir> {
        self.dirs.remove(&dir).inspect(|gone| self.names -= gone.names.len())
    }

    fn make_room(&mut self) {
        if self.names + self.dirs.len() < NAMES_MAX {
            return;
        }
        // Evict the directories that were added or changed longest ago.
        let mut oldest_last: Vec<_> =
            self.dirs.iter().map(|(&ino, dir)| (std::cmp::Reverse(dir.version), ino)).collect();
        oldest_last.sort_unstable();
        while self.names + self.dirs.len() > NAMES_MAX / 4 * 3
            && let Some((_, dir)) = oldest_last.pop()
        {
            self.forget(dir);
        }
    }

    /// Updates a directory's cached state, but only if that state still has the given version.
    fn change<R>(
        &mut self,
        DirVersion(dir, version): DirVersion,
        how: impl FnOnce(&mut CachedDir) -> R,
    ) -> Option<R> {
        let dir = self.dirs.get_mut(&dir).filter(|dir| dir.version == version)?;
        let before = dir.names.len();
        let result = how(dir);
        self.names = self.names + dir.names.len() - before;
        Some(result)
    }
}

impl NameCache {
    fn state(&self) -> MutexGuard<'_, NameCacheState> {
        lock(&self.state)
    }

    /// Starts or continues caching a directory, and returns its version. The caller must hold the directory's
    /// lease.
    pub(crate) fn begin(&self, dir: Ino) -> DirVersion {
        let state = &mut *self.state();
        state.make_room();
        state.versions += 1;
        let new = || CachedDir { version: state.versions, ..CachedDir::default() };
        DirVersion(dir, state.dirs.entry(dir).or_insert_with(new).version)
    }

    /// Looks up a name. Returns `None` on a cache miss, and `Some(None)` if the name is known not to exist.
    pub(crate) fn target(&self, dir: Ino, name: &[u8]) -> Option<NameTarget> {
        let mut state = self.state();
        let dir = state.dirs.get_mut(&dir)?;
        let is_missing = dir.is_complete && name.len() <= NAME_BYTES_MAX;
        let target = dir.names.get(name).copied().unwrap_or_else(|| is_missing.then_some(None))?;
        dir.hits = dir.hits.saturating_add(1);
        Some(target)
    }

    /// A directory's cached attributes.
    pub(crate) fn attr(&self, dir: Ino) -> Option<Attr> {
        self.state().dirs.get(&dir)?.attr.clone()
    }

    /// Whether the cache has a record for this directory.
    pub(crate) fn has(&self, dir: Ino) -> bool {
        self.state().dirs.contains_key(&dir)
    }

    /// Caches the result of a lookup. Returns true if the caller should now fetch the next part of the
    /// listing.
    pub(crate) fn insert_name(&self, dir: DirVersion, name: &[u8], target: NameTarget) -> bool {
        let keep = |dir: &mut CachedDir| {
            dir.names.insert(name.to_vec(), Some(target));
            dir.misses = dir.misses.saturating_add(1);
            dir.misses.is_multiple_of(MISSES_BEFORE_LISTING)
                && dir.misses <= LISTINGS_MAX * MISSES_BEFORE_LISTING
        };
        self.state().change(dir, keep) == Some(true)
    }

    /// Returns the readdir cookie at which to continue listing a directory. Returns `None` if the listing is
    /// complete, or if the cache cannot take more of it.
    pub(crate) fn listed_to(&self, dir: DirVersion) -> Option<u64> {
        let has_room = |dir: &CachedDir| dir.names.len() < NAMES_MAX / 2;
        self.state().change(dir, |dir| (!dir.is_complete && has_room(dir)).then_some(dir.listed_to))?
    }

    /// Caches the entries that follow the cookie from [`Self::listed_to`]. An empty list completes the
    /// listing.
    pub(crate) fn insert_listing(&self, dir: DirVersion, entries: Vec<Dirent>) {
        let target = |entry: Dirent| (entry.name, Some(Some((entry.attr.ino, entry.attr.kind))));
        let mut state = self.state();
        state.change(dir, |dir| {
            dir.is_complete |= entries.is_empty();
            dir.listed_to = entries.last().map_or(0, |last| last.cookie).max(dir.listed_to);
            dir.names.extend(entries.into_iter().map(target));
        });
        state.make_room();
    }

    pub(crate) fn insert_attr(&self, dir: DirVersion, attr: Attr) {
        self.state().change(dir, |dir| dir.attr = Some(attr));
    }

    /// Updates a name that this mount may have changed. `target` is the name's new state, and `attr` holds
    /// the directory's new attributes. Each is `None` if it is unknown.
    pub(crate) fn changed(&self, (dir, name): (Ino, &[u8]), target: Option<NameTarget>, attr: Option<Attr>) {
        let state = &mut *self.state();
        state.make_room();
        let Some(version) = state.dirs.get(&dir).map(|dir| dir.version) else { return };
        state.versions += 1;
        let next = state.versions;
        state.change(DirVersion(dir, version), |dir| {
            (dir.version, dir.attr) = (next, attr);
            if dir.is_complete && target == Some(None) {
                dir.names.remove(name)
            } else {
                dir.names.insert(name.to_vec(), target)
            }
        });
    }

    /// Counts a create. Returns true if it should take the leases that make the directory private.
    pub(crate) fn note_create(&self, dir: Ino) -> bool {
        self.state().dirs.get_mut(&dir).is_some_and(|dir| {
            dir.creates = dir.creates.saturating_add(1);
            dir.is_private || dir.creates > CREATES_BEFORE_PRIVATE
        })
    }

    pub(crate) fn is_private(&self, dir: Ino) -> bool {
        self.state().dirs.get(&dir).is_some_and(|dir| dir.is_private)
    }

    pub(crate) fn make_private(&self, dir: Ino) {
        self.state().dirs.entry(dir).and_modify(|dir| dir.is_private = true);
    }

    pub(crate) fn end_private(&self, dir: Ino) {
        self.state().dirs.entry(dir).and_modify(|dir| (dir.is_private, dir.creates) = (false, 0));
    }

    /// Drops a directory's cached attributes, but keeps its entries.
    pub(crate) fn forget_attr(&self, dir: Ino) {
        let state = &mut *self.state();
        state.versions += 1;
        state.dirs.entry(dir).and_modify(|dir| (dir.version, dir.attr) = (state.versions, None));
    }

    /// Removes a directory's entries and attributes from the cache.
    pub(crate) fn forget(&self, dir: Ino) {
        self.state().forget(dir);
    }

    pub(crate) fn forget_all(&self) {
        let state = &mut *self.state();
        (state.dirs, state.names) = (HashMap::new(), 0);
    }

    /// Drops a directory's cached entries because the leader has recalled the directory's shared lease. If
    /// such recalls come too often, also pauses caching for the directory.
    pub(crate) fn recalled(&self, now: Instant, dir: Ino) {
        let state = &mut *self.state();
        let before = state.bounces.remove(&dir).filter(|before| now < before.until + BOUNCE_WINDOW);
        if state.forget(dir).is_some_and(|gone| gone.hits >= USEFUL_HITS) {
            return;
        }
        if state.bounces.len() >= BOUNCES_MAX {
            state.bounces.clear();
        }
        let pause = before.map_or(Duration::ZERO, |before| (2 * before.pause).clamp(PAUSE_FIRST, PAUSE_MAX));
        state.bounces.insert(dir, Bounce { until: now + pause, pause, lookups: 0, ctime: None });
    }

    /// Counts a lookup made while caching is paused. Returns true if the caller should check whether the
    /// directory is still changing.
    pub(crate) fn note_uncached_lookup(&self, dir: Ino) -> bool {
        self.state().bounces.get_mut(&dir).is_some_and(|bounce| {
            bounce.lookups = (bounce.lookups + 1) % QUIET_LOOKUPS;
            bounce.lookups == 1
        })
    }

    /// Ends the pause in caching a directory if the directory has stopped changing. That is the case if its
    /// ctime is the same as in the previous call.
    pub(crate) fn resume_if_unchanged(&self, dir: &Attr) {
        let bounces = &mut self.state().bounces;
        if bounces.get_mut(&dir.ino).and_then(|bounce| bounce.ctime.replace(dir.ctime)) == Some(dir.ctime) {
            bounces.remove(&dir.ino);
        }
    }

    /// Whether caching of a directory is paused. The pause lets other mounts change the directory without
    /// first waiting for this mount to return a lease.
    pub(crate) fn is_paused(&self, now: Instant, dir: Ino) -> bool {
        self.state().bounces.get(&dir).is_some_and(|bounce| now < bounce.until)
    }
}

#[cfg(test)]
mod tests {
    use kos_types::Cred;

    use super::*;

    const DIR: Ino = Ino(50);
    const FILE: NameTarget = Some((Ino(51), FileKind::File));

    fn listed() -> Vec<Dirent> {
        let attr =
            Attr::new(Ino(51), FileKind::File, 0o644, Cred { uid: 0, gid: 0 }, Time { secs: 0, nanos: 0 });
        vec![Dirent { cookie: 3, name: b"there".to_vec(), attr }]
    }

    #[test]
    fn complete_listing_answers_misses_except_changed_names() {
        let cache = NameCache::default();
        let lists =
            [b"a", b"b", b"c", b"d", b"e"].map(|name| cache.insert_name(cache.begin(DIR), name, None));
        assert_eq!(lists, [false, false, false, true, false]);
        let overtaken = cache.begin(DIR);
        cache.changed((DIR, b"a"), None, None);
        cache.insert_listing(overtaken, listed());
        assert_eq!([b"a", b"b", b"z"].map(|name| cache.target(DIR, name)), [None, Some(None), None]);
        cache.insert_listing(cache.begin(DIR), listed());
        assert_eq!((cache.listed_to(cache.begin(DIR)), cache.target(DIR, b"z")), (Some(3), None));
        cache.insert_listing(cache.begin(DIR), Vec::new());
        cache.changed((DIR, b"own"), Some(FILE), None);
        assert_eq!((cache.listed_to(cache.begin(DIR)), cache.target(DIR, b"own")), (None, Some(FILE)));
        cache.changed((DIR, b"new"), None, None);
        let names: [&[u8]; 4] = [b"there", b"z", b"new", &[b'z'; NAME_BYTES_MAX + 1]];
        assert_eq!(names.map(|name| cache.target(DIR, name)), [Some(FILE), Some(None), None, None]);
        let overtaken = cache.begin(DIR);
        cache.forget(DIR);
        cache.begin(DIR);
        cache.insert_name(overtaken, b"there", FILE);
        assert_eq!(cache.target(DIR, b"there"), None);
    }

    #[test]
    fn bouncing_lease_backs_off_exponentially() {
        let (cache, mut now, tenth) = (NameCache::default(), Instant::now(), BOUNCE_WINDOW / 10);
        for pause in [0, 5, 10, 20, 40, 60, 60].map(Duration::from_secs) {
            cache.recalled(now, DIR);
            assert_eq!(cache.is_paused(now + pause.saturating_sub(tenth), DIR), !pause.is_zero());
            now += pause + tenth;
            assert!(!cache.is_paused(now, DIR));
        }
        cache.insert_name(cache.begin(DIR), b"there", FILE);
        (0..USEFUL_HITS).for_each(|_| assert_eq!(cache.target(DIR, b"there"), Some(FILE)));
        cache.recalled(now, DIR);
        cache.recalled(now + tenth, DIR);
        cache.recalled(now + 2 * BOUNCE_WINDOW, DIR);
        assert!(!cache.is_paused(now + 2 * BOUNCE_WINDOW, DIR));
    }

    #[test]
    fn a_pause_ends_when_its_directory_has_become_quiet() {
        let (cache, now) = (NameCache::default(), Instant::now());
        (0..2).for_each(|_| cache.recalled(now, DIR));
        let changed_at =
            |secs| Attr::new(DIR, FileKind::Dir, 0o755, Cred { uid: 0, gid: 0 }, Time { secs, nanos: 0 });
        for (secs, bounces) in [(1, true), (2, true), (3, true), (3, false)] {
            assert_eq!((0..QUIET_LOOKUPS).filter(|_| cache.note_uncached_lookup(DIR)).count(), 1);
            cache.resume_if_unchanged(&changed_at(secs));
            assert_eq!(cache.is_paused(now, DIR), bounces);
        }
    }
}
