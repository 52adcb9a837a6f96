//! Names of directories, cached while their leases are held; and directories whose leases are not worth asking for.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kos_types::limits::NAME_BYTES_MAX;
use kos_types::{Attr, Dirent, FileKind, Ino, Time, lock};

/// Names and directories that are cached: some megabytes. Beyond it all are forgotten.
const NAMES_MAX: usize = 65_536;
/// So many missing names have a directory listed: who makes files there, or looks for modules, asks for more of them.
const MISSES: u32 = 4;
/// A lease that saved so many questions was worth its recall.
const WORTH: u32 = 16;
/// One that was not, twice within this time, bounces.
const BOUNCE: Duration = Duration::from_secs(1);
/// Then none is asked for so long, and twice as long each next time.
const PAUSE_FIRST: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// A pause ends when the directory stayed the same during so many questions, which a lease would have saved.
const QUIET: u32 = 256;
/// Directories of which that is remembered.
const BOUNCES_MAX: usize = 4096;

/// A name in a directory.
pub(crate) type OwnedName = (Ino, Vec<u8>);
/// What a name stands for, if there is one.
pub(crate) type Target = Option<(Ino, FileKind)>;

/// A directory as it was before the leader was asked: the answer is cached only if it is still so.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Version(Ino, u64);

/// What is cached of a directory.
#[derive(Default)]
struct Dir {
    version: u64,
    attr: Option<Attr>,
    /// Nothing is known of those without a target.
    names: HashMap<Vec<u8>, Option<Target>>,
    /// No other name is there.
    is_whole: bool,
    misses: u32,
    hits: u32,
}

/// A directory whose lease was recalled before it was of use.
struct Bounce {
    /// The end of its pause, or that recall.
    until: Instant,
    pause: Duration,
    /// Since the last look at its time of change.
    questions: u32,
    ctime: Option<Time>,
}

#[derive(Default)]
struct State {
    dirs: HashMap<Ino, Dir>,
    names: usize,
    versions: u64,
    bounces: HashMap<Ino, Bounce>,
}

/// The names and attributes of directories that a mount caches.
#[derive(Default)]
pub(crate) struct NameCache {
    state: Mutex<State>,
}

impl State {
    fn forget(&mut self, dir: Ino) -> Option<Dir> {
        self.dirs.remove(&dir).inspect(|gone| self.names -= gone.names.len())
    }

    /// Change a directory that is as it was.
    fn change<R>(&mut self, Version(dir, version): Version, how: impl FnOnce(&mut Dir) -> R) -> Option<R> {
        let dir = self.dirs.get_mut(&dir).filter(|dir| dir.version == version)?;
        let before = dir.names.len();
        let result = how(dir);
        self.names = self.names + dir.names.len() - before;
        Some(result)
    }
}

impl NameCache {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Begin to cache a directory, or go on. Its lease is held.
    pub(crate) fn begin(&self, dir: Ino) -> Version {
        let state = &mut *self.state();
        if state.names + state.dirs.len() >= NAMES_MAX {
            (state.dirs, state.names) = (HashMap::new(), 0);
        }
        state.versions += 1;
        let new = || Dir { version: state.versions, ..Dir::default() };
        Version(dir, state.dirs.entry(dir).or_insert_with(new).version)
    }

    /// What a cached name stands for; nothing where it is cached that there is none.
    pub(crate) fn target(&self, dir: Ino, name: &[u8]) -> Option<Target> {
        let mut state = self.state();
        let dir = state.dirs.get_mut(&dir)?;
        let is_missing = dir.is_whole && name.len() <= NAME_BYTES_MAX;
        let target = dir.names.get(name).copied().unwrap_or_else(|| is_missing.then_some(None))?;
        dir.hits = dir.hits.saturating_add(1);
        Some(target)
    }

    /// A directory's cached attributes.
    pub(crate) fn attr(&self, dir: Ino) -> Option<Attr> {
        self.state().dirs.get(&dir)?.attr.clone()
    }

    /// Whether anything of a directory is cached.
    pub(crate) fn has(&self, dir: Ino) -> bool {
        self.state().dirs.contains_key(&dir)
    }

    /// Cache a name. Answers whether the directory is to be listed now.
    pub(crate) fn keep_name(&self, dir: Version, name: &[u8], target: Target) -> bool {
        let keep = |dir: &mut Dir| {
            dir.names.insert(name.to_vec(), Some(target));
            dir.misses = dir.misses.saturating_add(u32::from(target.is_none()));
            target.is_none() && dir.misses == MISSES && !dir.is_whole
        };
        self.state().change(dir, keep) == Some(true)
    }

    /// These are all names of a directory.
    pub(crate) fn keep_all(&self, dir: Version, entries: Vec<Dirent>) {
        let target = |entry: Dirent| (entry.name, Some(Some((entry.attr.ino, entry.attr.kind))));
        let names = entries.into_iter().map(target).collect();
        self.state().change(dir, |dir| (dir.names, dir.is_whole) = (names, true));
    }

    pub(crate) fn keep_attr(&self, dir: Version, attr: Attr) {
        self.state().change(dir, |dir| dir.attr = Some(attr));
    }

    /// This mount has changed a directory and that name in it, or may have. It has these attributes now, if they are known.
    pub(crate) fn changed(&self, (dir, name): (Ino, &[u8]), attr: Option<Attr>) {
        let state = &mut *self.state();
        let Some(version) = state.dirs.get(&dir).map(|dir| dir.version) else { return };
        if state.names >= NAMES_MAX {
            return drop(state.forget(dir));
        }
        state.versions += 1;
        let next = state.versions;
        state.change(Version(dir, version), |dir| {
            (dir.version, dir.attr) = (next, attr);
            if dir.is_whole { dir.names.insert(name.to_vec(), None) } else { dir.names.remove(name) }
        });
    }

    /// All of a directory may be different.
    pub(crate) fn forget(&self, dir: Ino) {
        self.state().forget(dir);
    }

    pub(crate) fn forget_all(&self) {
        let mut state = self.state();
        (state.dirs, state.names) = (HashMap::new(), 0);
    }

    /// A directory's shared lease goes back, as another mount changes it.
    pub(crate) fn recalled(&self, now: Instant, dir: Ino) {
        let state = &mut *self.state();
        let before = state.bounces.remove(&dir).filter(|before| now < before.until + BOUNCE);
        if state.forget(dir).is_some_and(|gone| gone.hits >= WORTH) {
            return;
        }
        if state.bounces.len() >= BOUNCES_MAX {
            state.bounces.clear();
        }
        let pause = before.map_or(Duration::ZERO, |before| (2 * before.pause).clamp(PAUSE_FIRST, PAUSE_MAX));
        state.bounces.insert(dir, Bounce { until: now + pause, pause, questions: 0, ctime: None });
    }

    /// A name was asked for without a lease. Answers whether it is time to see if its directory has changed.
    pub(crate) fn asked(&self, dir: Ino) -> bool {
        self.state().bounces.get_mut(&dir).is_some_and(|bounce| {
            bounce.questions = (bounce.questions + 1) % QUIET;
            bounce.questions == 1
        })
    }

    /// End the pause of a directory that is as it was the last time.
    pub(crate) fn seen(&self, dir: &Attr) {
        let bounces = &mut self.state().bounces;
        if bounces.get_mut(&dir.ino).and_then(|bounce| bounce.ctime.replace(dir.ctime)) == Some(dir.ctime) {
            bounces.remove(&dir.ino);
        }
    }

    /// Whether a directory is asked about without a lease for now, so that who changes it does not wait for this mount.
    pub(crate) fn bounces(&self, now: Instant, dir: Ino) -> bool {
        self.state().bounces.get(&dir).is_some_and(|bounce| now < bounce.until)
    }
}

#[cfg(test)]
mod tests {
    use kos_types::Cred;

    use super::*;

    const DIR: Ino = Ino(50);
    const FILE: Target = Some((Ino(51), FileKind::File));

    fn listed() -> Vec<Dirent> {
        let attr =
            Attr::new(Ino(51), FileKind::File, 0o644, Cred { uid: 0, gid: 0 }, Time { secs: 0, nanos: 0 });
        vec![Dirent { cookie: 3, name: b"there".to_vec(), attr }]
    }

    #[test]
    fn a_listing_says_what_is_missing_but_for_names_that_were_changed_since() {
        let cache = NameCache::default();
        let lists = [b"a", b"b", b"c", b"d", b"e"].map(|name| cache.keep_name(cache.begin(DIR), name, None));
        assert_eq!(lists, [false, false, false, true, false]);
        let overtaken = cache.begin(DIR);
        cache.changed((DIR, b"a"), None);
        cache.keep_all(overtaken, listed());
        assert_eq!([b"a", b"b", b"z"].map(|name| cache.target(DIR, name)), [None, Some(None), None]);
        cache.keep_all(cache.begin(DIR), listed());
        cache.changed((DIR, b"new"), None);
        let names: [&[u8]; 4] = [b"there", b"z", b"new", &[b'z'; NAME_BYTES_MAX + 1]];
        assert_eq!(names.map(|name| cache.target(DIR, name)), [Some(FILE), Some(None), None, None]);
        let overtaken = cache.begin(DIR);
        cache.forget(DIR);
        cache.begin(DIR);
        cache.keep_name(overtaken, b"there", FILE);
        assert_eq!(cache.target(DIR, b"there"), None);
    }

    #[test]
    fn a_lease_that_is_recalled_before_it_is_of_use_is_not_asked_for_ever_longer() {
        let (cache, mut now, tenth) = (NameCache::default(), Instant::now(), BOUNCE / 10);
        for pause in [0, 5, 10, 20, 40, 60, 60].map(Duration::from_secs) {
            cache.recalled(now, DIR);
            assert_eq!(cache.bounces(now + pause.saturating_sub(tenth), DIR), !pause.is_zero());
            now += pause + tenth;
            assert!(!cache.bounces(now, DIR));
        }
        cache.keep_name(cache.begin(DIR), b"there", FILE);
        (0..WORTH).for_each(|_| assert_eq!(cache.target(DIR, b"there"), Some(FILE)));
        cache.recalled(now, DIR);
        cache.recalled(now + tenth, DIR);
        cache.recalled(now + 2 * BOUNCE, DIR);
        assert!(!cache.bounces(now + 2 * BOUNCE, DIR));
    }

    #[test]
    fn a_pause_ends_when_its_directory_has_become_quiet() {
        let (cache, now) = (NameCache::default(), Instant::now());
        (0..2).for_each(|_| cache.recalled(now, DIR));
        let changed_at =
            |secs| Attr::new(DIR, FileKind::Dir, 0o755, Cred { uid: 0, gid: 0 }, Time { secs, nanos: 0 });
        for (secs, bounces) in [(1, true), (2, true), (3, true), (3, false)] {
            assert_eq!((0..QUIET).filter(|_| cache.asked(DIR)).count(), 1);
            cache.seen(&changed_at(secs));
            assert_eq!(cache.bounces(now, DIR), bounces);
        }
    }
}
