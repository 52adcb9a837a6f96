//! A cache of the extent maps of recently read files. Without it, a small read would spend more time on the
//! RocksDB lookup than on reading the data.
//!
//! The cache never returns stale data. A file's maps are evicted before any change to the file is written. If
//! a lookup runs at the same time as a change, its result is not cached.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use kos_types::{Extent, ExtentMap, Ino, Result, Source, lock};

use super::lookups::InFlightLookups;

/// The two sizes of a cache window. A window is an aligned byte range of a file, and the cache stores one
/// extent map per window. The smaller size is used where a large window would have too many extents.
///
/// A window covers only a few stripes, so loading its map costs no more than a few reads.
const WINDOW_BYTES: [u64; 2] = [64 << 20, 4 << 20];
/// An extent map with more extents than this is not cached.
const EXTENTS_MAX: usize = 256;
/// The cache's capacity in extents, about 3 MiB. The whole cache is cleared when it is full.
const CAPACITY: usize = 64 << 10;
/// When a file range turns out to be uncacheable, this many further lookups in that range bypass the cache.
/// After that, caching is tried again.
const BYPASS_COUNT: u32 = 256;

/// A cache of extent maps, keyed by file and by aligned byte range.
#[derive(Default)]
pub(crate) struct ExtentCache(Mutex<ExtentCacheState>);

/// An aligned range of a file: its size in bytes, and its index among the ranges of that size.
type Window = (u64, u64);

#[derive(Default)]
struct ExtentCacheState {
    cached: HashMap<Ino, HashMap<Window, Arc<ExtentMap>>>,
    /// File ranges whose extents could not be cached. The value is a countdown: that many more lookups skip
    /// the cache before caching is tried again. Changes to the file do not reset the countdown.
    bypassed: HashMap<(Ino, Window), u32>,
    /// The combined size of the `cached` and `bypassed` fields, measured in extents.
    weight: usize,
    lookups: InFlightLookups,
}

impl ExtentCacheState {
    fn evict(&mut self, ino: Ino) {
        let gone = self.cached.remove(&ino).into_iter().flatten();
        self.weight -= gone.map(|(_, map)| weight(&map)).sum::<usize>();
    }

    /// Caches the extent map of one aligned file range (a window). Passing `None` as the map marks the range
    /// as uncacheable.
    fn insert(&mut self, ino: Ino, window: Window, map: Option<Arc<ExtentMap>>) {
        let more = map.as_deref().map_or(1, weight);
        if self.weight + more > CAPACITY {
            self.cached.clear();
            self.bypassed.clear();
            self.weight = 0;
        }
        self.weight += more;
        // If the new entry replaces an old one, subtract the old entry's weight. That happens when two
        // threads have looked up the same file range concurrently.
        self.weight -= match map {
            Some(map) => {
                let old = self.cached.entry(ino).or_default().insert(window, map);
                old.as_deref().map_or(0, weight)
            }
            None => self.bypassed.insert((ino, window), BYPASS_COUNT).map_or(0, |_| 1),
        };
    }

    /// Returns true if a lookup should skip the cache, because caching this file range failed recently. Only
    /// a limited number of lookups skip the cache, and this call counts as one of them.
    fn should_bypass(&mut self, ino: Ino, window: Window) -> bool {
        match self.bypassed.get_mut(&(ino, window)) {
            Some(left @ 1..) => {
                *left -= 1;
                true
            }
            _ => false,
        }
    }
}

fn weight(map: &ExtentMap) -> usize {
    1 + map.extents.len()
}

impl ExtentCache {
    fn state(&self) -> MutexGuard<'_, ExtentCacheState> {
        lock(&self.0)
    }

    /// Returns the extents in a byte range of a file, like [`kos_types::fabric::Files::extents`]. On a cache
    /// miss, the `look_up` callback reads the extents from the metadata store.
    ///
    /// # Errors
    /// The errors of `look_up`.
    pub(crate) fn extents(
        &self,
        ino: Ino,
        off: u64,
        len: u64,
        look_up: impl Fn(u64, u64) -> Result<ExtentMap>,
    ) -> Result<ExtentMap> {
        for bytes in WINDOW_BYTES {
            let window = (bytes, off / bytes);
            // Skip the cache if the requested range does not fit in one cache window, or if the file is in a
            // snapshot. Snapshot files are rarely read, and they all vanish at once when the snapshot is
            // deleted.
            if len > bytes - off % bytes || ino.view() != 0 {
                break;
            }
            let mut state = self.state();
            if let Some(map) = state.cached.get(&ino).and_then(|windows| windows.get(&window)) {
                let map = Arc::clone(map);
                drop(state);
                return Ok(cut(&map, off, off + len));
            }
            if state.should_bypass(ino, window) {
                continue;
            }
            let Some(lookup) = state.lookups.begin(ino) else { break };
            drop(state);
            let found = look_up(window.1 * bytes, bytes);
            let mut state = self.state();
            let unchanged = state.lookups.end(lookup);
            let map = found?;
            let is_cacheable = map.extents.len() <= EXTENTS_MAX
                && !map.extents.iter().any(|extent| matches!(extent.source, Source::Inline(_)));
            let whole = is_cacheable.then(|| Arc::new(map));
            if unchanged {
                state.insert(ino, window, whole.clone());
            }
            drop(state);
            // Answer from the extent map that was just loaded, but only if that map is cacheable. An
            // uncacheable map may be truncated, so it may end before the requested offset.
            if let Some(map) = whole {
                return Ok(cut(&map, off, off + len));
            }
        }
        look_up(off, len)
    }

    /// Calls `act`, which modifies the given files. Evicts their extent maps from the cache first, and keeps
    /// them out of the cache until `act` returns.
    pub(crate) fn change<T>(&self, files: &[Ino], act: impl FnOnce() -> T) -> T {
        if files.is_empty() {
            return act();
        }
        {
            let mut state = self.state();
            files.iter().for_each(|ino| state.evict(*ino));
            state.lookups.begin_change(files);
        }
        let done = act();
        self.state().lookups.end_change(files);
        done
    }
}

/// Returns the part of an extent map that lies between two file offsets.
fn cut(map: &ExtentMap, off: u64, end: u64) -> ExtentMap {
    let first = map.extents.partition_point(|extent| extent.off + extent.len <= off);
    let inside = map.extents[first..].iter().take_while(|extent| off < end && extent.off < end);
    let part = |extent: &Extent| {
        let (from, to) = (extent.off.max(off), (extent.off + extent.len).min(end));
        let source = match &extent.source {
            &Source::Stripe(id, at) => Source::Stripe(id, at + from - extent.off),
            other => other.clone(),
        };
        Extent { off: from, len: to - from, source }
    };
    ExtentMap { size: map.size, extents: inside.map(part).collect() }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use kos_core::{InMemoryMetadata, apply, initialise, keys, read};
    use kos_types::{
        Command, Cred, ExtentPut, FileKind, Op, Origin, Policy, ROOT, Reply, SetAttr, SetSize, StripeId, Time,
    };

    use super::*;
    use crate::metadata::rng::Rng;

    const FILE: Ino = Ino(7);

    /// Returns the extents of a synthetic file that alternates between data and holes. Each extent is `step`
    /// bytes long. Tests change the file's size to tell its versions apart.
    fn look_up(step: u64, size: u64, off: u64, len: u64) -> ExtentMap {
        let end = off.saturating_add(len).min(size);
        let (mut extents, mut at) = (Vec::new(), off);
        while at < end {
            let number = at / step;
            let to = ((number + 1) * step).min(end);
            let stripe = Source::Stripe(StripeId(number), at - number * step);
            let source = if number.is_multiple_of(2) { stripe } else { Source::Hole };
            extents.push(Extent { off: at, len: to - at, source });
            at = to;
        }
        ExtentMap { size, extents }
    }

    #[test]
    fn cached_ranges_match_the_store_and_load_once() {
        let (step, size) = (1 << 20, 100_000_000);
        let (maps, loads) = (ExtentCache::default(), Cell::new(0));
        let load = |off, len| {
            loads.set(loads.get() + 1);
            Ok(look_up(step, size, off, len))
        };
        for off in [
            0,
            1,
            step - 1,
            step,
            5 * step + 7,
            WINDOW_BYTES[0] - 9000,
            WINDOW_BYTES[0],
            99_999_999,
            size,
            2 * size,
        ] {
            for len in [0, 1, 4096, 3 * step, WINDOW_BYTES[0], u64::MAX] {
                assert_eq!(
                    maps.extents(FILE, off, len, load),
                    Ok(look_up(step, size, off, len)),
                    "{off} {len}"
                );
            }
        }
        let before = loads.get();
        for at in 0..1000 {
            assert!(maps.extents(FILE, at * 4096, 4096, load).is_ok());
        }
        assert_eq!(loads.get(), before);
    }

    /// Returns a random operation that modifies a file of about 80 MiB.
    fn some_change(rng: &mut Rng, ino: Ino, id: StripeId) -> Op {
        let most = if rng.below(9) == 0 { 4 << 20 } else { 64 << 10 };
        let (off, len) = (rng.below(80 << 20), 1 + rng.below(most));
        match rng.below(20) {
            0 => Op::Punch { ino, off, len },
            1 => Op::Clone { from: ino, from_off: off / 2, to: ino, to_off: off / 2 + len, len },
            2 => Op::SetAttr {
                ino,
                set: SetAttr { size: Some(SetSize { size: 100 << 20 }), ..SetAttr::default() },
            },
            3 if rng.below(9) == 0 => {
                Op::SetAttr { ino, set: SetAttr { size: Some(SetSize { size: off }), ..SetAttr::default() } }
            }
            _ => Op::Commit {
                ino,
                stripes: vec![(id, Policy::default(), len)],
                holes: Vec::new(),
                extents: vec![ExtentPut { off, len, stripe: id, at: 0 }],
                inline: Vec::new(),
                size_min: 0,
                mtime: None,
                may_exceed_quota: false,
            },
        }
    }

    #[test]
    fn cache_matches_the_store_after_random_changes() {
        let (maps, mut tables, mut rng, loads) =
            (ExtentCache::default(), InMemoryMetadata::default(), Rng(4), Cell::new(0));
        tables.write(initialise(Time::default()));
        let run = |tables: &mut InMemoryMetadata, op| {
            let command =
                Command { now: Time::default(), origin: Origin::default(), op, placements: Vec::new() };
            let Ok(applied) = apply(tables, &command) else { return None };
            let files: Vec<Ino> = applied.changes.keys().filter_map(|key| keys::file_of(key)).collect();
            maps.change(&files, || tables.write(applied.changes));
            Some(applied.reply)
        };
        let (kind, cred, name) = (FileKind::File, Cred { uid: 0, gid: 0 }, b"file".to_vec());
        let create =
            Op::Create { parent: ROOT, name, kind, mode: 0o644, umask: 0, cred, rdev: 0, target: Vec::new() };
        let Some(Reply::Attr(file)) = run(&mut tables, create) else { panic!("no file") };
        for round in 1..4000 {
            run(&mut tables, some_change(&mut rng, file.ino, StripeId(round)));
            for _ in 0..3 {
                let (off, len) = (rng.below(90 << 20), rng.below(200 << 10));
                let found = maps.extents(file.ino, off, len, |off, len| {
                    loads.set(loads.get() + 1);
                    read::extents(&tables, file.ino, off, len)
                });
                assert_eq!(found, read::extents(&tables, file.ino, off, len), "{round}: {len} from {off}");
            }
        }
        assert!(loads.get() < 11_000, "{}", loads.get());
    }

    #[test]
    fn fragmented_file_uses_smaller_windows() {
        let (maps, loads) = (ExtentCache::default(), Cell::new(0));
        // Give the file 64 KiB extents. A large cache window then has 1024 extents, which is too many to
        // cache. A small window has only 64.
        let load = |off, len| {
            loads.set(loads.get() + 1);
            Ok(look_up(64 << 10, 1 << 30, off, len))
        };
        for round in 0..3 {
            for at in (0..WINDOW_BYTES[0]).step_by(1 << 20) {
                assert_eq!(maps.extents(FILE, at, 4096, load), Ok(look_up(64 << 10, 1 << 30, at, 4096)));
            }
            assert_eq!(loads.get(), 1 + 16 * (1 + round));
            maps.change(&[FILE], || ());
        }
    }

    #[test]
    fn change_invalidates_and_concurrent_lookup_is_not_cached() {
        let maps = ExtentCache::default();
        let size = Cell::new(1000);
        let load = |off, len| Ok(look_up(4096, size.get(), off, len));
        let seen = || maps.extents(FILE, 0, 4096, load).expect("asks").size;
        assert_eq!(seen(), 1000);
        maps.change(&[Ino(8), FILE], || {
            assert_eq!(seen(), 1000, "not yet in force");
            size.set(2000);
            assert_eq!(seen(), 2000);
        });
        size.set(2001);
        assert_eq!(seen(), 2001, "nothing was kept meanwhile");
        size.set(0);
        assert_eq!(seen(), 2001, "the map is cached now");
        // Change the file while a lookup is in progress. The lookup's outdated result must not be cached.
        maps.change(&[FILE], || size.set(1));
        let slow = maps.extents(FILE, 0, 4096, |off, len| {
            let old = look_up(4096, size.get(), off, len);
            maps.change(&[FILE], || size.set(size.get() + 1));
            Ok(old)
        });
        assert_eq!(slow.expect("asks").size, 1);
        assert_eq!(seen(), 2);
        assert!(maps.state().lookups.is_idle());
    }

    #[test]
    fn cache_size_is_bounded() {
        let (maps, mut most) = (ExtentCache::default(), 0);
        for number in 1..2000 {
            for step in [4096, 1 << 20] {
                let load = |off, len| Ok(look_up(step, 1 << 30, off, len));
                let at = (number % 9) * WINDOW_BYTES[0];
                let found = maps.extents(Ino(number << 21 | step), at, 4096, load);
                assert_eq!(found, Ok(look_up(step, 1 << 30, at, 4096)));
            }
            let state = maps.state();
            let maps = state.cached.values().flat_map(HashMap::values);
            let cached = maps.map(|map| weight(map)).sum::<usize>() + state.bypassed.len();
            assert_eq!(state.weight, cached);
            assert!(cached <= CAPACITY);
            most = most.max(cached);
        }
        assert!(most > CAPACITY / 2, "{most}");
    }
}
