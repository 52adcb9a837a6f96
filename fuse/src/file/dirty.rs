//! An interval map of a file's dirty data: bytes that have been written but not flushed.

use std::collections::BTreeMap;

use kos_types::limits::STRIPE_BYTES_MAX;
use kos_types::{Result, Time};

use crate::arena::{ArenaBuf, BufferOwner};

/// A file's buffered writes, as non-overlapping byte ranges. No range is longer than a stripe.
#[derive(Debug, Default)]
pub(crate) struct DirtyRanges {
    ranges: BTreeMap<u64, ArenaBuf>,
    bytes: usize,
}

impl DirtyRanges {
    /// Returns the total length of all ranges.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the file offset and data of each range, in offset order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.ranges.iter().map(|(&off, bytes)| (off, &**bytes))
    }

    /// Returns the file offset at which the last range ends.
    pub(crate) fn end(&self) -> Option<u64> {
        self.ranges.last_key_value().map(|(off, bytes)| off + bytes.len() as u64)
    }

    /// Writes `data` at `off`, replacing any buffered bytes that it overlaps.
    ///
    /// # Errors
    /// `NoSpace` if no buffer is available. The map is then unchanged.
    pub(crate) fn insert(&mut self, owner: &BufferOwner, off: u64, data: &[u8]) -> Result<()> {
        if data.is_empty() {
            return Ok(());
        }
        let end = off + data.len() as u64;
        // A write within a range overwrites it in place.
        if let Some((at, existing)) = self.containing(off, end) {
            existing.overwrite(at, data);
            return Ok(());
        }
        // Find the existing ranges that touch the start and the end of the write, so that their buffers can
        // be reused. This makes appends fast, because an append just extends the preceding buffer.
        let straddling = self.straddling_end(off, end);
        let before = self.ranges.range(..off).next_back().map(|(&start, before)| (start, before.len()));
        let before = before.filter(|&(start, len)| start + len as u64 >= off);
        let (begin, capacity) =
            before.map_or((off, 0), |(start, len)| (start + len as u64, STRIPE_BYTES_MAX - len));
        let end = straddling.unwrap_or(end);
        let (over, own) = data.split_at((begin - off) as usize);
        let (own, tail) = own.split_at((end - begin) as usize);
        let (head, rest) = own.split_at(own.len().min(capacity));
        // Allocate all buffers first, so that a failed write changes nothing. A crash during the write leaves
        // each byte either old or new.
        let (mut at, mut fresh) = (begin + head.len() as u64, Vec::new());
        for part in rest.chunks(STRIPE_BYTES_MAX) {
            // Allocate a stripe-sized buffer if this data directly follows a full buffer. The program is then
            // probably writing sequentially.
            let follows = before.is_some() || !fresh.is_empty();
            let capacity = if follows { STRIPE_BYTES_MAX } else { part.len() };
            fresh.push((at, ArenaBuf::new(owner, at, part, capacity)?));
            at += part.len() as u64;
        }
        if let Some((start, len)) = before
            && let Some(before) = self.ranges.get_mut(&start)
        {
            before.extend(head)?;
            before.overwrite(len - over.len(), over);
        }
        if let Some(range) = straddling.and_then(|start| self.ranges.get_mut(&start)) {
            range.overwrite(0, tail);
        }
        self.clear(begin, end);
        self.bytes += own.len();
        self.ranges.extend(fresh);
        Ok(())
    }

    /// Finds the range that contains all of `off..end`. Returns the position of `off` within that range, and
    /// the range's buffer.
    fn containing(&mut self, off: u64, end: u64) -> Option<(usize, &mut ArenaBuf)> {
        let (start, range) = self.ranges.range_mut(..=off).next_back()?;
        (start + range.len() as u64 >= end).then_some(((off - start) as usize, range))
    }

    /// Finds a buffered range that starts inside `off..end` and continues past its end. Returns the file
    /// offset at which that range starts.
    fn straddling_end(&self, off: u64, end: u64) -> Option<u64> {
        let (&start, range) = self.ranges.range(off..end).next_back()?;
        (start + range.len() as u64 > end).then_some(start)
    }

    /// If a buffered range crosses the file offset `off`, shortens that range so that it ends there.
    fn truncate_at(&mut self, off: u64) {
        if let Some((&start, range)) = self.ranges.range_mut(..off).next_back() {
            // The ranges are held in memory, so their lengths fit usize.
            let keep = (off - start) as usize;
            if keep < range.len() {
                self.bytes -= range.len() - keep;
                range.truncate(keep);
            }
        }
    }

    /// Removes all ranges that start in `off..end`. None of them may extend beyond `end`.
    fn clear(&mut self, off: u64, end: u64) {
        while let Some((&start, _)) = self.ranges.range(off..end).next() {
            let Some(range) = self.ranges.remove(&start) else { break };
            assert!(start + range.len() as u64 <= end, "the range must be split first");
            self.bytes -= range.len();
        }
    }

    /// If a range crosses the file offset `at`, splits it into two ranges there.
    ///
    /// # Errors
    /// `NoSpace` if no buffer is available. The map is then unchanged.
    pub(crate) fn split_at(&mut self, at: u64) -> Result<()> {
        if let Some((&start, range)) = self.ranges.range_mut(..at).next_back() {
            let keep = (at - start) as usize;
            if keep < range.len() {
                let tail = range.tail(keep)?;
                range.truncate(keep);
                self.ranges.insert(at, tail);
            }
        }
        Ok(())
    }

    /// Removes the buffered bytes in `off..end`. No buffered range may cross the offset `end`. The caller
    /// must split such a range first.
    pub(crate) fn remove(&mut self, off: u64, end: u64) {
        if off < end {
            self.truncate_at(off);
            self.clear(off, end);
        }
    }

    /// Applies the buffered writes to `out`. On entry, `out` holds older contents of the file, starting at
    /// offset `off`.
    pub(crate) fn overlay(&self, off: u64, out: &mut [u8]) {
        let end = off + out.len() as u64;
        let from = self.ranges.range(..off).next_back().map_or(off, |(&start, _)| start);
        for (&start, bytes) in self.ranges.range(from..end) {
            let stop = (start + bytes.len() as u64).min(end);
            let begin = start.max(off);
            if begin < stop {
                out[(begin - off) as usize..(stop - off) as usize]
                    .copy_from_slice(&bytes[(begin - start) as usize..(stop - start) as usize]);
            }
        }
    }

    /// Moves all ranges from the map `newer` into this map. Where the two maps overlap, the newer data wins.
    pub(crate) fn merge(&mut self, newer: Self) {
        for (off, range) in newer.ranges {
            self.insert_buffer(off, range);
        }
    }

    /// Inserts an existing buffer at file offset `off`, without allocating another. Its data replaces any
    /// buffered bytes that it overlaps. If the process crashes during the insertion, recovery still finds the
    /// inserted data.
    pub(crate) fn insert_buffer(&mut self, off: u64, mut newer: ArenaBuf) {
        if newer.is_empty() {
            return;
        }
        let end = off + newer.len() as u64;
        if let Some((at, existing)) = self.containing(off, end) {
            existing.overwrite(at, &newer);
            existing.set_mtime(existing.mtime().max(newer.mtime()));
            return;
        }
        if let Some(start) = self.straddling_end(off, end)
            && let Some(range) = self.ranges.get_mut(&start)
        {
            range.overwrite(0, &newer[(start - off) as usize..]);
            range.set_mtime(range.mtime().max(newer.mtime()));
            newer.truncate((start - off) as usize);
        }
        self.truncate_at(off);
        self.clear(off, off + newer.len() as u64);
        self.bytes += newer.len();
        if let Some((start, before)) = self.ranges.range_mut(..off).next_back()
            && start + before.len() as u64 == off
            && newer.len() <= before.spare_capacity()
            && before.extend(&newer).is_ok()
        {
            before.set_mtime(before.mtime().max(newer.mtime()));
            return;
        }
        self.ranges.insert(off, newer);
    }

    /// Sets the modification time of the range that contains `off`.
    pub(crate) fn touch(&mut self, off: u64, time: Time) {
        if let Some((_, range)) = self.ranges.range(..=off).next_back() {
            range.set_mtime(Some(time));
        }
    }

    /// Returns the latest modification time of any range.
    pub(crate) fn mtime(&self) -> Option<Time> {
        self.ranges.values().filter_map(ArenaBuf::mtime).max()
    }

    /// Clears the modification times of all buffered ranges. Call this when the file's committed mtime is
    /// newer than those times.
    pub(crate) fn clear_mtime(&mut self) {
        let written = self.ranges.values().filter(|range| range.mtime().is_some());
        written.for_each(|range| range.set_mtime(None));
    }
}

#[cfg(test)]
pub(super) mod tests {
    use kos_types::Ino;

    use super::{ArenaBuf, BufferOwner, DirtyRanges, STRIPE_BYTES_MAX};
    use crate::arena::{Arena, BufferPool};

    /// Returns a `BufferOwner` for a test file, with a new, empty buffer pool.
    pub(in crate::file) fn owner() -> BufferOwner {
        BufferOwner { buffers: BufferPool::new(Arena::new().expect("arena")), ino: Ino(7) }
    }

    /// Returns a pseudorandom number below `n`, using xorshift.
    fn below(state: &mut u64, n: u64) -> u64 {
        *state ^= *state << 13;
        *state ^= *state >> 7;
        *state ^= *state << 17;
        *state % n
    }

    #[test]
    fn random_changes_match_model() {
        let owner = owner();
        for seed in 1..300_u64 {
            let mut rng = seed;
            let mut dirty = DirtyRanges::default();
            let mut model: Vec<Option<u8>> = vec![None; 200];
            for step in 0..100 {
                let off = below(&mut rng, 180) as usize;
                let len = below(&mut rng, 20) as usize;
                if below(&mut rng, 3) > 0 {
                    let data: Vec<u8> = (0..len).map(|_| below(&mut rng, 256) as u8).collect();
                    dirty.insert(&owner, off as u64, &data).expect("room");
                    for (at, byte) in (off..).zip(data) {
                        model[at] = Some(byte);
                    }
                } else {
                    dirty.split_at((off + len) as u64).expect("room");
                    dirty.remove(off as u64, (off + len) as u64);
                    model[off..off + len].fill(None);
                }
                assert_eq!(dirty.bytes(), model.iter().flatten().count(), "seed {seed} step {step}");
                let (from, to) = (below(&mut rng, 100) as usize, 100 + below(&mut rng, 100) as usize);
                let mut out = vec![0; to - from];
                dirty.overlay(from as u64, &mut out);
                let expected: Vec<u8> = model[from..to].iter().map(|b| b.unwrap_or(0)).collect();
                assert_eq!(out, expected, "seed {seed} step {step}");
            }
            let held: usize = dirty.iter().map(|(_, bytes)| bytes.len()).sum();
            assert_eq!(held, dirty.bytes());
        }
    }

    /// Returns the total capacity of the ranges' buffers.
    fn capacity(dirty: &DirtyRanges) -> usize {
        dirty.ranges.values().map(|range| range.len() + range.spare_capacity()).sum()
    }

    #[test]
    fn split_range_uses_bounded_memory() {
        let (owner, mut dirty) = (owner(), DirtyRanges::default());
        dirty.insert(&owner, 0, &vec![1; STRIPE_BYTES_MAX]).expect("room");
        for off in (100..STRIPE_BYTES_MAX as u64).step_by(4096) {
            dirty.insert(&owner, off, &[2; 10]).expect("room");
        }
        assert_eq!(dirty.ranges.len(), 1, "overwritten in place");
        for off in (100..STRIPE_BYTES_MAX as u64).step_by(65_536) {
            dirty.split_at(off + 10).expect("room");
            dirty.remove(off, off + 10);
        }
        assert!(dirty.ranges.len() > 60);
        assert!(capacity(&dirty) <= 2 * dirty.bytes(), "{} for {}", capacity(&dirty), dirty.bytes());
        let ranges = dirty.ranges.len();
        dirty.insert(&owner, STRIPE_BYTES_MAX as u64 - 5, &[3; 10]).expect("room");
        assert_eq!(dirty.ranges.len(), ranges, "the last range was extended");
    }

    #[test]
    fn sequential_writes_of_any_size_fill_whole_stripes() {
        let owner = owner();
        for step in
            [4096, 1_000_000, 1 << 20, 3 << 20, STRIPE_BYTES_MAX - 1, STRIPE_BYTES_MAX, 2 * STRIPE_BYTES_MAX]
        {
            let bytes: Vec<u8> = (0..step).map(|i| (i % 253) as u8).collect();
            let (mut dirty, mut end) = (DirtyRanges::default(), 0);
            while end < 5 * STRIPE_BYTES_MAX {
                dirty.insert(&owner, end as u64, &bytes).expect("room");
                end += step;
            }
            let ranges: Vec<_> = dirty.iter().collect();
            assert_eq!((dirty.bytes(), ranges[0].0), (end, 0), "{step}");
            for pair in ranges.windows(2) {
                assert_eq!(pair[0].0 + pair[0].1.len() as u64, pair[1].0, "{step}");
                assert!(pair[0].1.len() == STRIPE_BYTES_MAX, "{step}");
            }
            assert!(ranges.iter().all(|(off, range)| {
                range.iter().enumerate().all(|(i, &b)| b == ((*off as usize + i) % step % 253) as u8)
            }));
        }
    }

    #[test]
    fn merge_prefers_newer_data() {
        let owner = owner();
        for seed in 1..300_u64 {
            let mut rng = seed;
            let (mut both, mut model) = (DirtyRanges::default(), [0; 120]);
            for round in 1..4 {
                let mut newer = DirtyRanges::default();
                for _ in 0..below(&mut rng, 8) {
                    let (off, len) = (below(&mut rng, 100) as usize, below(&mut rng, 20) as usize);
                    newer.insert(&owner, off as u64, &vec![round; len]).expect("room");
                    model[off..off + len].fill(round);
                }
                both.merge(newer);
                let mut out = [0; 120];
                both.overlay(0, &mut out);
                assert_eq!(out, model, "seed {seed}");
                assert_eq!(both.bytes(), model.iter().filter(|&&byte| byte > 0).count(), "seed {seed}");
            }
        }
        assert_eq!(owner.buffers.allocated_bytes(), 0);
    }

    #[test]
    fn a_write_that_finds_no_buffer_changes_nothing() {
        let (owner, mut dirty) = (owner(), DirtyRanges::default());
        dirty.insert(&owner, 0, &[1; 200]).expect("room");
        // Exhaust the pool with large buffers. Each holds a single byte, so it uses only one page of real
        // memory.
        let others = (0..).map_while(|at| ArenaBuf::new(&owner, at, &[2], STRIPE_BYTES_MAX).ok());
        let mut others: Vec<_> = others.collect();
        while let Ok(other) = ArenaBuf::new(&owner, 0, &[2], 1) {
            others.push(other);
        }
        dirty.insert(&owner, 100, &[3; 300]).expect_err("full");
        dirty.split_at(50).expect_err("full");
        let mut out = [0; 400];
        dirty.overlay(0, &mut out);
        assert_eq!((dirty.bytes(), &out[..200], out[200]), (200, &[1; 200][..], 0));
        drop(others);
        dirty.insert(&owner, 100, &[3; 300]).expect("room again");
    }
}
