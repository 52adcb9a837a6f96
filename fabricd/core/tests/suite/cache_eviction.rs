//! Tests the policy that decides what a cache directory evicts.

use kos_core::cache_dir::{CacheDir, CacheLimits};
use kos_core::cache_eviction::{EvictionGoal, EvictionReason, UseOrder, is_access_time_due, is_protected};
use kos_types::limits::CACHE_INODES_MAX;
use kos_types::{Attr, Cred, FileKind, IMMUTABLE, Ino, Time};

const SECOND: u64 = 1_000_000;
const NOW: u64 = 1000 * SECOND;
const LIMITS: CacheLimits = CacheLimits { bytes: Some(1000), inodes: Some(100), idle_secs: Some(60) };

const fn cache(bytes: u64, inodes: u64) -> CacheDir {
    CacheDir { root: Ino(20), limits: LIMITS, bytes, inodes, is_upstream: false }
}

fn goal(cache: &CacheDir) -> EvictionGoal {
    EvictionGoal::new(cache, EvictionGoal::default(), NOW)
}

/// Returns how many files must be evicted to meet `goal`, if each file has 10 bytes and was just used.
fn victims(mut goal: EvictionGoal) -> usize {
    std::iter::from_fn(|| (!goal.is_met(NOW)).then(|| goal.deduct(10))).count()
}

#[test]
fn eviction_starts_above_nine_tenths_and_continues_to_eight_tenths() {
    assert_eq!([cache(900, 90), cache(910, 1), cache(0, 91)].map(|cache| victims(goal(&cache))), [0, 11, 11]);
    assert_eq!(victims(EvictionGoal::new(&cache(850, 85), goal(&cache(910, 1)), NOW)), 5);
    assert_eq!(goal(&cache(910, 1)).reason(NOW, 0), None, "an empty file frees no bytes");
    assert_eq!(goal(&cache(0, 91)).reason(NOW, 0), Some(EvictionReason::Limit));
}

#[test]
fn waiting_write_evicts_only_if_that_helps() {
    for (reserved, bytes, expected) in [(0, 500, 0), (0, 800, 30), (500, 1, 10), (0, 1001, 0)] {
        let mut goal = goal(&cache(500, 1));
        goal.make_room(&cache(500, 1), reserved, bytes);
        assert_eq!(victims(goal), expected, "{reserved} reserved, {bytes} wanted");
    }
}

#[test]
fn total_inode_limit_shrinks_only_the_largest_cache() {
    let all = [5, CACHE_INODES_MAX - 2].map(|inodes| CacheDir { root: Ino(inodes), ..cache(0, inodes) });
    let evicted = all.map(|cache| {
        let mut goal = EvictionGoal::default();
        goal.limit_total_inodes(&cache, &all);
        victims(goal)
    });
    assert_eq!(evicted, [0, 3]);
}

#[test]
fn ages_decide_idleness_protection_and_access_times() {
    let reasons = [60, 61].map(|age| goal(&cache(0, 1)).reason(NOW - age * SECOND, 1));
    assert_eq!(reasons, [None, Some(EvictionReason::Idle)]);
    let [file, dir] = [FileKind::File, FileKind::Dir]
        .map(|kind| Attr::new(Ino(30), kind, 0o755, Cred { uid: 0, gid: 0 }, Time::default()));
    assert_eq!([3599, 3600].map(|age| is_protected(&dir, age * SECOND)), [true, false]);
    assert_eq!([0, 1].map(|age| is_protected(&file, age * SECOND)), [true, false]);
    assert_eq!([5, 6].map(|age| is_access_time_due(&file, age * SECOND, LIMITS)), [false, true]);
    assert_eq!(
        [599, 600].map(|age| is_access_time_due(&file, age * SECOND, CacheLimits::default())),
        [false, true]
    );
    assert!(is_protected(&Attr { mode: IMMUTABLE, ..file }, NOW));
}

#[test]
fn late_report_does_not_make_a_file_older() {
    let mut order = UseOrder::default();
    let is_new = [(1, 10), (2, 20), (1, 30), (1, 5)].map(|(ino, time)| order.record(Ino(ino), time));
    assert_eq!(is_new, [true, true, false, false]);
    assert!(order.oldest_first().eq([(20, Ino(2)), (30, Ino(1))]));
}
