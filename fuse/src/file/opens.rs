//! Decides which descriptors of a file bypass the page cache (direct I/O).
//!
//! A write-only descriptor gains nothing from the cache, and bypassing it saves memory and one copy. However,
//! direct writes do not update cached pages, so a cached reader would see stale data. While one descriptor
//! writes directly, all other descriptors of the file therefore use direct I/O too.

/// What a descriptor may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenAccess {
    Read,
    /// The descriptor is open for both reading and writing, or for appending.
    Write,
    /// Write access that should bypass the page cache if possible. This is typical of write-only descriptors.
    Stream,
}

/// How a descriptor accesses the file's data, for example through the page cache or with direct I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IoMode {
    /// Through the page cache.
    Cached,
    /// Read-only, bypassing the page cache.
    DirectRead,
    /// Writable, bypassing the page cache.
    DirectWrite,
    /// The kernel reads a cached copy of a sealed file directly, without sending requests.
    Passthrough,
}

/// Counts a file's open descriptors by I/O mode. A descriptor that was used for mmap(2) still counts after
/// close(2). The kernel releases it only when its last mapping is gone.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct DescriptorCounts {
    cached: u32,
    direct_readers: u32,
    direct_writers: u32,
    passthrough: u32,
}

impl DescriptorCounts {
    /// Registers a descriptor and chooses its I/O mode. `cacheable` says whether it may use the page cache at
    /// all.
    pub(crate) const fn open(&mut self, access: OpenAccess, cacheable: bool) -> IoMode {
        let stream = matches!(access, OpenAccess::Stream) && self.cached == 0;
        let io_mode = match access {
            _ if cacheable && !stream && self.direct_writers == 0 => IoMode::Cached,
            OpenAccess::Read => IoMode::DirectRead,
            OpenAccess::Write | OpenAccess::Stream => IoMode::DirectWrite,
        };
        *self.count(io_mode) += 1;
        io_mode
    }

    /// Registers a descriptor that was opened before this process took over the mount.
    pub(crate) const fn reopen(&mut self, io_mode: IoMode) {
        *self.count(io_mode) += 1;
    }

    /// Registers a passthrough descriptor. All other descriptors of the file use passthrough too.
    pub(crate) const fn open_passthrough(&mut self) -> IoMode {
        self.passthrough += 1;
        IoMode::Passthrough
    }

    /// Unregisters a descriptor with the given I/O mode.
    pub(crate) const fn close(&mut self, io_mode: IoMode) {
        let count = self.count(io_mode);
        *count = count.saturating_sub(1);
    }

    const fn count(&mut self, io_mode: IoMode) -> &mut u32 {
        match io_mode {
            IoMode::Cached => &mut self.cached,
            IoMode::DirectRead => &mut self.direct_readers,
            IoMode::DirectWrite => &mut self.direct_writers,
            IoMode::Passthrough => &mut self.passthrough,
        }
    }

    /// Whether any writable descriptor bypasses the page cache.
    pub(crate) const fn any_direct_writer(self) -> bool {
        self.direct_writers > 0
    }

    pub(crate) const fn any_cached(self) -> bool {
        self.cached > 0
    }

    pub(crate) const fn any(self) -> bool {
        self.cached > 0 || self.direct_readers > 0 || self.direct_writers > 0 || self.passthrough > 0
    }
}

#[cfg(test)]
mod tests {
    use super::DescriptorCounts;
    use super::IoMode::{Cached, DirectRead, DirectWrite};
    use super::OpenAccess::{Read, Stream, Write};

    #[test]
    fn write_only_open_bypasses_unused_cache() {
        let mut opens = DescriptorCounts::default();
        assert_eq!(opens.open(Stream, true), DirectWrite);
        assert_eq!(opens.open(Read, true), DirectRead);
        assert_eq!(opens.open(Stream, true), DirectWrite);
        opens.close(DirectWrite);
        assert_eq!(opens.open(Read, true), DirectRead, "a direct writer remains");
        opens.close(DirectWrite);
        assert_eq!(opens.open(Read, true), Cached, "only direct readers remain");
        assert_eq!(opens.open(Stream, true), Cached, "somebody may hold pages");
        assert_eq!(opens.open(Read, false), DirectRead);
    }

    /// Checks random sequences of opens and closes. While one descriptor writes with direct I/O, no other
    /// descriptor may use the page cache.
    #[test]
    fn cached_and_direct_write_never_coexist() {
        let mut state = 1_u64;
        let mut below = |n: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % n
        };
        let (mut opens, mut open, mut seen) = (DescriptorCounts::default(), Vec::new(), [0; 3]);
        for _ in 0..100_000 {
            // Keep few descriptors open, so that every combination of modes occurs.
            if below(6) >= open.len() as u64 {
                let access = [Read, Write, Stream][below(3) as usize];
                let io_mode = opens.open(access, true);
                assert!(access == Read || io_mode != DirectRead, "writes are counted");
                seen[io_mode as usize] += 1;
                open.push(io_mode);
            } else {
                opens.close(open.swap_remove(below(open.len() as u64) as usize));
            }
            assert!(!(open.contains(&Cached) && open.contains(&DirectWrite)));
            assert_eq!(opens.any(), !open.is_empty());
        }
        assert!(seen.iter().all(|&times| times > 100), "{seen:?}");
    }
}
