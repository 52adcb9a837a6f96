//! Tracks *staged* data: small writes that commits stored inline in the metadata, and that destaging will
//! move into stripes.
//!
//! The tracking is in memory only. Data that an earlier process staged is found by compaction, which scans
//! every extent.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use kos_types::limits::INLINE_BYTES_MAX;
use kos_types::{Ino, Op, Reply, lock};

/// The maximum amount of staged data. RocksDB handles that much in a few seconds anyway.
const BYTES_MAX: u64 = 64 << 20;
/// The estimated overhead of an extent record, in addition to its inline data.
const RECORD_BYTES: u64 = 64;

/// A staged byte range of a file. Its inode and offset are its key in `State::ranges`.
#[derive(Debug, Clone, Copy)]
struct Range {
    len: u64,
    /// The destaging round in which the range was last written.
    round: u64,
}

impl Range {
    const fn cost(self) -> u64 {
        self.len + RECORD_BYTES
    }
}

#[derive(Debug, Default)]
struct State {
    /// The staged ranges, keyed by inode and offset. They never overlap.
    ranges: BTreeMap<(Ino, u64), Range>,
    bytes: u64,
    round: u64,
    /// True while the pool has no space to destage into, so that nothing more is staged.
    is_closed: bool,
}

impl State {
    fn note(&mut self, ino: Ino, off: u64, len: u64) {
        self.cut(ino, off, off + len);
        self.put(ino, off, Range { len, round: self.round });
    }

    fn put(&mut self, ino: Ino, off: u64, range: Range) {
        self.ranges.insert((ino, off), range);
        self.bytes += range.cost();
    }

    /// Returns the start of the staged range that contains `off`, or `off` if there is none.
    fn first(&self, ino: Ino, off: u64) -> u64 {
        let before = self.ranges.range((ino, 0)..(ino, off)).next_back();
        before.filter(|((_, start), range)| start + range.len > off).map_or(off, |((_, start), _)| *start)
    }

    /// Removes the bytes from `off` to `end` from the staged ranges, splitting ranges where necessary.
    fn cut(&mut self, ino: Ino, off: u64, end: u64) {
        let first = self.first(ino, off);
        let cut: Vec<_> = self.ranges.extract_if((ino, first)..(ino, end), |_, _| true).collect();
        for ((_, start), range) in cut {
            self.bytes -= range.cost();
            let after = (start + range.len).saturating_sub(end);
            for (at, len) in [(start, off.saturating_sub(start)), (end, after)] {
                if len > 0 {
                    self.put(ino, at, Range { len, ..range });
                }
            }
        }
    }

    /// Accounts for a clone of `len` bytes: the staged parts of the source also become staged in the
    /// destination.
    fn clone(&mut self, (from, from_off): (Ino, u64), (to, to_off): (Ino, u64), len: u64) {
        let end = from_off + len;
        let shared = self.ranges.range((from, self.first(from, from_off))..(from, end));
        let part = |((_, start), range): (&(Ino, u64), &Range)| {
            let (first, last) = ((*start).max(from_off), (start + range.len).min(end));
            (first - from_off + to_off, last - first)
        };
        let shared: Vec<_> = shared.map(part).collect();
        self.cut(to, to_off, to_off + len);
        shared.into_iter().for_each(|(off, len)| self.note(to, off, len));
    }
}

/// The ranges being destaged in one round, as sorted (inode, offset, length), and their accounted size.
#[derive(Debug, Default)]
pub(crate) struct Leaving {
    pub(crate) ranges: Vec<(Ino, u64, u64)>,
    bytes: u64,
}

/// The file ranges that are stored inline in the metadata and await destaging.
#[derive(Debug, Default)]
pub(crate) struct StagedBytes(Mutex<State>);

impl StagedBytes {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// Whether commits may stage more data in the metadata.
    pub(crate) fn takes_more(&self) -> bool {
        let state = self.state();
        !state.is_closed && state.bytes < BYTES_MAX
    }

    /// Whether so much data is staged that it should be destaged immediately.
    pub(crate) fn presses(&self) -> bool {
        self.state().bytes > BYTES_MAX / 2
    }

    /// Enables or disables staging, according to whether the pool has space to destage into.
    pub(crate) fn open(&self, has_room: bool) {
        self.state().is_closed = !has_room;
    }

    /// Records that a range of `ino` is staged in the metadata.
    pub(crate) fn note(&self, ino: Ino, off: u64, len: u64) {
        self.state().note(ino, off, len);
    }

    /// Records the ranges that a committed command has staged.
    pub(crate) fn applied(&self, op: &Op, reply: &Reply) {
        match (op, reply) {
            // Small files stay inline permanently, so they are not tracked.
            (Op::Commit { ino, inline, .. }, Reply::Attr(attr)) if attr.size > INLINE_BYTES_MAX as u64 => {
                let mut state = self.state();
                inline.iter().for_each(|(off, bytes)| state.note(*ino, *off, bytes.len() as u64));
            }
            (&Op::Clone { from, from_off, to, to_off, len }, _) => {
                self.state().clone((from, from_off), (to, to_off), len);
            }
            _ => {}
        }
    }

    /// Starts a destaging round. Returns the ranges not rewritten since the previous round, or every range if
    /// `all` is set. They count against the limit until [`Self::left`].
    pub(crate) fn leave(&self, all: bool) -> Leaving {
        let mut state = self.state();
        let round = state.round;
        state.round += 1;
        let mut leaving = Leaving::default();
        for ((ino, off), range) in state.ranges.extract_if(.., |_, range| all || range.round < round) {
            leaving.bytes += range.cost();
            match leaving.ranges.last_mut() {
                Some((last, start, len)) if *last == ino && *start + *len == off => *len += range.len,
                _ => leaving.ranges.push((ino, off, range.len)),
            }
        }
        leaving
    }

    /// Ends a destaging round, after each of its ranges has been moved into a stripe or recorded as staged
    /// again.
    pub(crate) fn left(&self, leaving: &Leaving) {
        self.state().bytes -= leaving.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::rng::Rng;

    const A: Ino = Ino(1);
    const B: Ino = Ino(2);

    #[test]
    fn what_is_written_again_counts_once_and_stays() {
        let staged = StagedBytes::default();
        staged.note(A, 0, 10);
        staged.note(A, 10, 5);
        staged.note(B, 15, 5);
        staged.note(A, 0, 10);
        assert_eq!(staged.state().bytes, 20 + 3 * RECORD_BYTES);
        assert_eq!(staged.leave(false).ranges, [], "just written");
        staged.note(B, 15, 5);
        let leaving = staged.leave(false);
        assert_eq!(leaving.ranges, [(A, 0, 15)], "neighbours are one");
        assert_eq!(staged.state().bytes, 20 + 3 * RECORD_BYTES, "until it is in stripes");
        staged.left(&leaving);
        let leaving = staged.leave(true);
        assert_eq!(leaving.ranges, [(B, 15, 5)]);
        staged.left(&leaving);
        assert_eq!(staged.state().bytes, 0);
    }

    #[test]
    fn it_takes_no_more_than_it_may_nor_than_the_pool_has_room_for() {
        let staged = StagedBytes::default();
        for off in 0..BYTES_MAX / (4096 + RECORD_BYTES) + 1 {
            assert!(staged.takes_more(), "{off}");
            staged.note(A, off * 4096, 4096);
        }
        assert!(!staged.takes_more() && staged.presses());
        staged.left(&staged.leave(true));
        assert!(staged.takes_more() && !staged.presses());
        staged.open(false);
        assert!(!staged.takes_more());
    }

    #[test]
    fn copies_count_and_small_files_do_not() {
        let staged = StagedBytes::default();
        staged.note(A, 100, 50);
        staged.note(A, 200, 50);
        staged.note(B, 0, 600);
        let copy = Op::Clone { from: A, from_off: 130, to: B, to_off: 10, len: 500 };
        staged.applied(&copy, &Reply::Done);
        let in_copy = [(B, 0, 30), (B, 80, 50), (B, 510, 90)];
        assert_eq!(staged.leave(true).ranges, [&[(A, 100, 50), (A, 200, 50)], &in_copy[..]].concat());
    }

    #[test]
    fn what_is_copied_and_written_again_and_again_counts_once() {
        let (mut state, mut rng) = (State::default(), Rng(7));
        let mut there = [false; 1000];
        for _ in 0..20_000 {
            let (from, to, len) = (rng.below(450), 500 + rng.below(450), 1 + rng.below(50));
            let (from, to) = if rng.below(2) == 0 { (from, to) } else { (to, from) };
            if rng.below(2) == 0 {
                state.clone((A, from), (A, to), len);
                there.copy_within(from as usize..(from + len) as usize, to as usize);
            } else {
                state.note(A, from, len / 9 + 1);
                there[from as usize..(from + len / 9 + 1) as usize].fill(true);
            }
            if rng.below(100) == 0 {
                state.cut(A, from, from + 300);
                there[from as usize..(from as usize + 300).min(1000)].fill(false);
            }
            let mut noted = [false; 1000];
            for ((_, off), range) in &state.ranges {
                let part = &mut noted[*off as usize..(off + range.len) as usize];
                assert!(!part.contains(&true), "{:?}", state.ranges);
                part.fill(true);
            }
            assert_eq!(noted, there);
            assert_eq!(state.bytes, state.ranges.values().map(|range| range.cost()).sum::<u64>());
        }
    }
}
