//! The cached extents of one file, which say where each range of the file is stored.

use std::collections::BTreeMap;

use kos_types::{Extent, ExtentMap, Source};

/// For this many cache misses on a file, the client fetches only the extents that the program reads. Later
/// misses fetch a larger range. A file that keeps changing is dropped from the cache before it reaches this
/// count, so little is fetched in vain.
const EXACT_MISSES: u32 = 3;
/// The size of the aligned file range whose extents are fetched after more than `EXACT_MISSES` misses.
const WINDOW_BYTES: u64 = 256 << 20;
/// If a range has too many extents for one response, the next range is smaller by this factor.
const SHRINK_FACTOR: u64 = 16;
const WINDOW_BYTES_MIN: u64 = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct CachedExtents {
    /// Extents that do not overlap, keyed by file offset.
    by_offset: BTreeMap<u64, Extent>,
    bytes: usize,
    misses: u32,
    /// The number of responses that covered only part of the requested range.
    truncations: u32,
}

const fn memory_of(extent: &Extent) -> usize {
    2 * size_of::<Extent>() + if let Source::Inline(bytes) = &extent.source { bytes.len() } else { 0 }
}

impl CachedExtents {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Counts a miss. Returns the size of the aligned range to fetch, or `None` to fetch nothing extra.
    pub(super) fn next_window(&mut self) -> Option<u64> {
        self.misses = self.misses.saturating_add(1);
        let window = WINDOW_BYTES / SHRINK_FACTOR.saturating_pow(self.truncations);
        (self.misses > EXACT_MISSES && window >= WINDOW_BYTES_MIN).then_some(window)
    }

    /// Caches the leader's response to a request for a range that ends at the file offset `requested_end`.
    pub(super) fn insert(&mut self, requested_end: u64, map: ExtentMap) {
        let Some((first, last)) = map.extents.first().zip(map.extents.last()) else { return };
        let (start, end) = (first.off, last.off + last.len);
        self.truncations = self.truncations.saturating_add(u32::from(end < requested_end.min(map.size)));
        let from = self.containing(start).map_or(start, |extent| extent.off);
        let replaced: Vec<_> =
            self.by_offset.extract_if(from..end, |_, _| true).map(|(_, old)| old).collect();
        self.bytes -= replaced.iter().map(memory_of).sum::<usize>();
        let outside = replaced.iter().flat_map(|old| [old.clip(0, start), old.clip(end, u64::MAX)]).flatten();
        // Do not cache `Upstream` extents, whose data is not yet downloaded from external storage. They could
        // become outdated unnoticed, because the leader stores downloaded data without recalling any lease.
        for extent in outside.chain(map.extents).filter(|extent| extent.source != Source::Upstream) {
            self.bytes += memory_of(&extent);
            self.by_offset.insert(extent.off, extent);
        }
    }

    fn containing(&self, off: u64) -> Option<&Extent> {
        self.by_offset
            .range(..=off)
            .next_back()
            .map(|(_, extent)| extent)
            .filter(|extent| off < extent.off + extent.len)
    }

    /// Returns the extents of a range in a file of `size` bytes, or `None` if any of them is not cached.
    pub(super) fn get(&self, size: u64, mut off: u64, len: u64) -> Option<ExtentMap> {
        let (end, mut extents) = (off.saturating_add(len).min(size), Vec::new());
        while off < end {
            let extent = self.containing(off)?.clip(off, end)?;
            off += extent.len;
            extents.push(extent);
        }
        Some(ExtentMap { size, extents })
    }
}
