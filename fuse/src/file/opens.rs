//! Decides which descriptors of a file bypass the page cache (direct I/O).
//!
//! A write-only descriptor gains nothing from the cache, and bypassing it saves memory and one copy. However,
//! direct writes do not update cached pages, so a cached reader would see stale data. While one descriptor
//! writes directly, all other descriptors of the file therefore use direct I/O too.

/// What a descriptor may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// Reading and writing, or appending.
    Write,
    /// Writing that should bypass the page cache if possible, typically through a write-only descriptor.
    Stream,
}

/// The path that a descriptor's reads and writes take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    /// Through the page cache.
    Cached,
    /// Read-only, bypassing the page cache.
    ReadPast,
    /// Writable, bypassing the page cache.
    WritePast,
    /// The kernel reads a cached copy of a sealed file directly, without sending requests.
    InPlace,
}

/// Counts a file's descriptors by I/O mode. Memory mappings count too, because the kernel releases an open
/// file only after its last mapping is gone.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Opens {
    cached: u32,
    reading_past: u32,
    writing_past: u32,
    in_place: u32,
}

impl Opens {
    /// Registers a descriptor and chooses its I/O mode. `cacheable` says whether it may use the page cache at
    /// all.
    pub(crate) const fn open(&mut self, access: Access, cacheable: bool) -> Way {
        let stream = matches!(access, Access::Stream) && self.cached == 0;
        let way = match access {
            _ if cacheable && !stream && self.writing_past == 0 => Way::Cached,
            Access::Read => Way::ReadPast,
            Access::Write | Access::Stream => Way::WritePast,
        };
        *self.count(way) += 1;
        way
    }

    /// Add a descriptor that an earlier process opened.
    pub(crate) const fn reopen(&mut self, way: Way) {
        *self.count(way) += 1;
    }

    /// Registers a passthrough descriptor. All other descriptors of the file use passthrough too.
    pub(crate) const fn open_in_place(&mut self) -> Way {
        self.in_place += 1;
        Way::InPlace
    }

    /// Unregisters a descriptor with the given I/O mode.
    pub(crate) const fn close(&mut self, way: Way) {
        let count = self.count(way);
        *count = count.saturating_sub(1);
    }

    const fn count(&mut self, way: Way) -> &mut u32 {
        match way {
            Way::Cached => &mut self.cached,
            Way::ReadPast => &mut self.reading_past,
            Way::WritePast => &mut self.writing_past,
            Way::InPlace => &mut self.in_place,
        }
    }

    /// Whether the kernel may send writes that have not gone through its cache.
    pub(crate) const fn any_writes_past(self) -> bool {
        self.writing_past > 0
    }

    pub(crate) const fn any_cached(self) -> bool {
        self.cached > 0
    }

    pub(crate) const fn any(self) -> bool {
        self.cached > 0 || self.reading_past > 0 || self.writing_past > 0 || self.in_place > 0
    }
}

#[cfg(test)]
mod tests {
    use super::Access::{Read, Stream, Write};
    use super::Opens;
    use super::Way::{Cached, ReadPast, WritePast};

    #[test]
    fn a_stream_goes_past_a_cache_that_nobody_uses() {
        let mut opens = Opens::default();
        assert_eq!(opens.open(Stream, true), WritePast);
        assert_eq!(opens.open(Read, true), ReadPast);
        assert_eq!(opens.open(Stream, true), WritePast);
        opens.close(WritePast);
        assert_eq!(opens.open(Read, true), ReadPast, "a direct writer remains");
        opens.close(WritePast);
        assert_eq!(opens.open(Read, true), Cached, "only direct readers remain");
        assert_eq!(opens.open(Stream, true), Cached, "somebody may hold pages");
        assert_eq!(opens.open(Read, false), ReadPast);
    }

    /// No sequence of opens and closes may leave a cached descriptor and a direct writer open together.
    #[test]
    fn no_file_has_both() {
        let mut state = 1_u64;
        let mut below = |n: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % n
        };
        let (mut opens, mut open, mut seen) = (Opens::default(), Vec::new(), [0; 3]);
        for _ in 0..100_000 {
            // Keep few descriptors open, so that every combination of modes occurs.
            if below(6) >= open.len() as u64 {
                let access = [Read, Write, Stream][below(3) as usize];
                let way = opens.open(access, true);
                assert!(access == Read || way != ReadPast, "writes are counted");
                seen[way as usize] += 1;
                open.push(way);
            } else {
                opens.close(open.swap_remove(below(open.len() as u64) as usize));
            }
            assert!(!(open.contains(&Cached) && open.contains(&WritePast)));
            assert_eq!(opens.any(), !open.is_empty());
        }
        assert!(seen.iter().all(|&times| times > 100), "{seen:?}");
    }
}
