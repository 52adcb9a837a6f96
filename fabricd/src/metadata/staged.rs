//! Tracks *staged* data: small writes that are temporarily stored inline in the metadata. A background task
//! later moves them into stripes, which is called *destaging*.
//!
//! The tracking is in memory only. Data that was staged before a restart is found by compaction, which scans
//! every extent.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use kos_types::limits::INLINE_BYTES_MAX;
use kos_types::upstream::UpstreamOp;
use kos_types::{Ino, Op, Reply, lock};

/// The limit on staged data. Small writes are staged (stored temporarily) in the metadata database, and moved
/// into stripes later. RocksDB can process this amount in a few seconds.
const BYTES_MAX: u64 = 64 << 20;
/// The estimated overhead of an extent record, in addition to its inline data.
const RECORD_BYTES: u64 = 64;

/// A byte range of a file whose data is temporarily stored inline in the metadata. The inode and the offset
/// are not stored here, because they form the key in `StagedState::ranges`.
#[derive(Debug, Clone, Copy)]
struct StagedRange {
    len: u64,
    /// Records when this range was last written, as the value of the counter `StagedState::round`. That
    /// counter increases each time the background task starts moving inline data into stripes. The task uses
    /// it to skip recently written ranges.
    round: u64,
}

impl StagedRange {
    const fn cost(self) -> u64 {
        self.len + RECORD_BYTES
    }
}

#[derive(Debug, Default)]
struct StagedState {
    /// The file ranges that are stored inline, keyed by inode and offset. They never overlap.
    ranges: BTreeMap<(Ino, u64), StagedRange>,
    bytes: u64,
    round: u64,
    /// True if new writes must not be stored inline in the metadata. This is set while the storage pool is
    /// full, because the data could not be moved into stripes later.
    is_closed: bool,
}

impl StagedState {
    fn record(&mut self, ino: Ino, off: u64, len: u64) {
        self.cut(ino, off, off + len);
        self.put(ino, off, StagedRange { len, round: self.round });
    }

    fn put(&mut self, ino: Ino, off: u64, range: StagedRange) {
        self.ranges.insert((ino, off), range);
        self.bytes += range.cost();
    }

    /// Returns the start of the tracked range that contains `off`, or `off` if there is none.
    fn range_start(&self, ino: Ino, off: u64) -> u64 {
        let before = self.ranges.range((ino, 0)..(ino, off)).next_back();
        before.filter(|((_, start), range)| start + range.len > off).map_or(off, |((_, start), _)| *start)
    }

    /// Stops tracking the bytes from `off` to `end`, splitting ranges where necessary.
    fn cut(&mut self, ino: Ino, off: u64, end: u64) {
        let first = self.range_start(ino, off);
        let cut: Vec<_> = self.ranges.extract_if((ino, first)..(ino, end), |_, _| true).collect();
        for ((_, start), range) in cut {
            self.bytes -= range.cost();
            let after = (start + range.len).saturating_sub(end);
            for (at, len) in [(start, off.saturating_sub(start)), (end, after)] {
                if len > 0 {
                    self.put(ino, at, StagedRange { len, ..range });
                }
            }
        }
    }

    /// Updates the tracking after a byte range was cloned from one file to another. The parts that are stored
    /// inline in the source are now also inline in the destination.
    fn clone_range(&mut self, (from, from_off): (Ino, u64), (to, to_off): (Ino, u64), len: u64) {
        let end = from_off + len;
        let shared = self.ranges.range((from, self.range_start(from, from_off))..(from, end));
        let part = |((_, start), range): (&(Ino, u64), &StagedRange)| {
            let (first, last) = ((*start).max(from_off), (start + range.len).min(end));
            (first - from_off + to_off, last - first)
        };
        let shared: Vec<_> = shared.map(part).collect();
        self.cut(to, to_off, to_off + len);
        shared.into_iter().for_each(|(off, len)| self.record(to, off, len));
    }
}

/// A batch of file data to move out of the metadata database and into stripes.
///
/// - `ranges` lists the data as (inode, offset, length), in sorted order.
/// - `bytes` is the batch's size. It counts towards `BYTES_MAX` until the move has finished.
#[derive(Debug, Default)]
pub(crate) struct DestageBatch {
    pub(crate) ranges: Vec<(Ino, u64, u64)>,
    bytes: u64,
}

/// The file ranges that are stored inline in the metadata and are waiting to be moved into stripes.
#[derive(Debug, Default)]
pub(crate) struct StagedBytes(Mutex<StagedState>);

impl StagedBytes {
    fn state(&self) -> MutexGuard<'_, StagedState> {
        lock(&self.0)
    }

    /// Whether more small writes may be stored inline in the metadata.
    pub(crate) fn has_capacity(&self) -> bool {
        let state = self.state();
        !state.is_closed && state.bytes < BYTES_MAX
    }

    /// Whether so much data is stored inline that it should be moved into stripes immediately.
    pub(crate) fn is_under_pressure(&self) -> bool {
        self.state().bytes > BYTES_MAX / 2
    }

    /// Sets whether new writes may be stored inline in the metadata. Inline data must later move into
    /// stripes. The caller therefore passes false if the storage pool has no room for more stripes.
    pub(crate) fn set_enabled(&self, has_space: bool) {
        self.state().is_closed = !has_space;
    }

    /// Records that a range of `ino` is stored inline in the metadata.
    pub(crate) fn record(&self, ino: Ino, off: u64, len: u64) {
        self.state().record(ino, off, len);
    }

    /// Records the file ranges that a committed command has stored inline.
    pub(crate) fn applied(&self, op: &Op, reply: &Reply) {
        match (op, reply) {
            // Small files stay inline permanently, so they are not tracked.
            (Op::Commit { ino, inline, .. }, Reply::Attr(attr)) if attr.size > INLINE_BYTES_MAX as u64 => {
                let mut state = self.state();
                inline.iter().for_each(|(off, bytes)| state.record(*ino, *off, bytes.len() as u64));
            }
            (Op::Upstream { op: UpstreamOp::Fill { from, pieces }, .. }, _) => {
                let mut state = self.state();
                pieces.iter().for_each(|piece| {
                    state.clone_range((*from, piece.at), (piece.ino, piece.off), piece.len)
                });
                state.cut(*from, 0, u64::MAX);
            }
            (&Op::Clone { from, from_off, to, to_off, len }, _) => {
                self.state().clone_range((from, from_off), (to, to_off), len);
            }
            _ => {}
        }
    }

    /// Starts a pass that moves inline data into stripes, and returns the ranges to move. Ranges written
    /// since the previous pass are left out, unless `all` is set. The returned ranges count against the limit
    /// on inline data until [`Self::end_destage`].
    pub(crate) fn begin_destage(&self, all: bool) -> DestageBatch {
        let mut state = self.state();
        let round = state.round;
        state.round += 1;
        let mut batch = DestageBatch::default();
        for ((ino, off), range) in state.ranges.extract_if(.., |_, range| all || range.round < round) {
            batch.bytes += range.cost();
            match batch.ranges.last_mut() {
                Some((last, start, len)) if *last == ino && *start + *len == off => *len += range.len,
                _ => batch.ranges.push((ino, off, range.len)),
            }
        }
        batch
    }

    /// Finishes moving a batch of inline data into stripes. The batch comes from [`Self::begin_destage`], and
    /// now stops counting against the limit on inline data.
    ///
    /// Before this call, the caller must pass any range that it could not move to the `record` method. That
    /// queues the range again.
    pub(crate) fn end_destage(&self, batch: &DestageBatch) {
        self.state().bytes -= batch.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::rng::Rng;

    const A: Ino = Ino(1);
    const B: Ino = Ino(2);

    #[test]
    fn rewritten_range_counts_once_and_stays_staged() {
        let staged = StagedBytes::default();
        staged.record(A, 0, 10);
        staged.record(A, 10, 5);
        staged.record(B, 15, 5);
        staged.record(A, 0, 10);
        assert_eq!(staged.state().bytes, 20 + 3 * RECORD_BYTES);
        assert_eq!(staged.begin_destage(false).ranges, [], "just written");
        staged.record(B, 15, 5);
        let batch = staged.begin_destage(false);
        assert_eq!(batch.ranges, [(A, 0, 15)], "neighbours are one");
        assert_eq!(staged.state().bytes, 20 + 3 * RECORD_BYTES, "until it is in stripes");
        staged.end_destage(&batch);
        let batch = staged.begin_destage(true);
        assert_eq!(batch.ranges, [(B, 15, 5)]);
        staged.end_destage(&batch);
        assert_eq!(staged.state().bytes, 0);
    }

    #[test]
    fn staging_stops_at_the_limit_or_when_the_pool_is_full() {
        let staged = StagedBytes::default();
        for off in 0..BYTES_MAX / (4096 + RECORD_BYTES) + 1 {
            assert!(staged.has_capacity(), "{off}");
            staged.record(A, off * 4096, 4096);
        }
        assert!(!staged.has_capacity() && staged.is_under_pressure());
        staged.end_destage(&staged.begin_destage(true));
        assert!(staged.has_capacity() && !staged.is_under_pressure());
        staged.set_enabled(false);
        assert!(!staged.has_capacity());
    }

    #[test]
    fn clone_stages_the_destination_ranges() {
        let staged = StagedBytes::default();
        staged.record(A, 100, 50);
        staged.record(A, 200, 50);
        staged.record(B, 0, 600);
        let copy = Op::Clone { from: A, from_off: 130, to: B, to_off: 10, len: 500 };
        staged.applied(&copy, &Reply::Done);
        let in_copy = [(B, 0, 30), (B, 80, 50), (B, 510, 90)];
        assert_eq!(staged.begin_destage(true).ranges, [&[(A, 100, 50), (A, 200, 50)], &in_copy[..]].concat());
    }

    #[test]
    fn random_clones_and_writes_never_overlap_or_count_twice() {
        let (mut state, mut rng) = (StagedState::default(), Rng(7));
        let mut expected = [false; 1000];
        for _ in 0..20_000 {
            let (from, to, len) = (rng.below(450), 500 + rng.below(450), 1 + rng.below(50));
            let (from, to) = if rng.below(2) == 0 { (from, to) } else { (to, from) };
            if rng.below(2) == 0 {
                state.clone_range((A, from), (A, to), len);
                expected.copy_within(from as usize..(from + len) as usize, to as usize);
            } else {
                state.record(A, from, len / 9 + 1);
                expected[from as usize..(from + len / 9 + 1) as usize].fill(true);
            }
            if rng.below(100) == 0 {
                state.cut(A, from, from + 300);
                expected[from as usize..(from as usize + 300).min(1000)].fill(false);
            }
            let mut noted = [false; 1000];
            for ((_, off), range) in &state.ranges {
                let part = &mut noted[*off as usize..(off + range.len) as usize];
                assert!(!part.contains(&true), "{:?}", state.ranges);
                part.fill(true);
            }
            assert_eq!(noted, expected);
            assert_eq!(state.bytes, state.ranges.values().map(|range| range.cost()).sum::<u64>());
        }
    }
}
