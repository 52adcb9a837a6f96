//! Decides which descriptors of a file bypass the page cache (direct I/O).
//! A write-only descriptor gains nothing from the cache, and bypassing it saves memory and one copy. However, each
//! direct write must then invalidate the pages of cached descriptors, so the two kinds are not mixed without need.

/// Whether a descriptor is to use the page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caching {
    Never,
    /// Unless the file is written with direct I/O.
    Preferred,
    /// The kernel could not map the file otherwise.
    Required,
}

impl Caching {
    /// Chooses for an open with the given open(2) flags.
    /// - `is_leased`: other mounts may change the file, and each read must see that.
    /// - `is_quiet`: nobody seems to be changing it.
    /// - `maps_direct`: the kernel can map a descriptor that uses direct I/O.
    pub(crate) const fn choose(flags: i32, (is_leased, is_quiet): (bool, bool), maps_direct: bool) -> Self {
        let access = flags & libc::O_ACCMODE;
        // The kernel would cache an append at its own idea of the file's size.
        let may_map = access == libc::O_RDONLY || access == libc::O_RDWR && flags & libc::O_APPEND == 0;
        if is_leased && flags & libc::O_DIRECT != 0 {
            Self::Never
        } else if may_map && !maps_direct {
            Self::Required
        } else if !is_leased || is_quiet && access == libc::O_RDONLY {
            Self::Preferred
        } else {
            Self::Never
        }
    }
}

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
    /// Whether the kernel has read into the page cache since the file was opened. A mapping does so even for a
    /// direct descriptor.
    has_filled_pages: bool,
}

impl DescriptorCounts {
    /// Registers a descriptor and chooses its I/O mode.
    pub(crate) const fn open(&mut self, access: OpenAccess, caching: Caching) -> IoMode {
        let stream = matches!(access, OpenAccess::Stream) && self.cached == 0;
        let io_mode = match (caching, access) {
            (Caching::Required, _) => IoMode::Cached,
            (Caching::Preferred, _) if !stream && self.direct_writers == 0 => IoMode::Cached,
            (_, OpenAccess::Read) => IoMode::DirectRead,
            (_, OpenAccess::Write | OpenAccess::Stream) => IoMode::DirectWrite,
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
        self.has_filled_pages &= self.any();
    }

    pub(crate) const fn note_page_fill(&mut self) {
        self.has_filled_pages = true;
    }

    /// Whether pages may have entered the page cache during a direct write.
    pub(crate) const fn may_fill_pages(self) -> bool {
        self.cached > 0 || self.has_filled_pages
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

    pub(crate) const fn any(self) -> bool {
        self.cached > 0 || self.direct_readers > 0 || self.direct_writers > 0 || self.passthrough > 0
    }
}

#[cfg(test)]
mod tests {
    use super::Caching::{self, Never, Preferred, Required};
    use super::DescriptorCounts;
    use super::IoMode::{Cached, DirectRead, DirectWrite};
    use super::OpenAccess::{Read, Stream, Write};

    #[test]
    fn write_only_open_bypasses_unused_cache() {
        let mut opens = DescriptorCounts::default();
        assert_eq!(opens.open(Stream, Preferred), DirectWrite);
        assert_eq!(opens.open(Read, Preferred), DirectRead);
        assert_eq!(opens.open(Stream, Preferred), DirectWrite);
        opens.close(DirectWrite);
        assert_eq!(opens.open(Read, Preferred), DirectRead, "a direct writer remains");
        opens.close(DirectWrite);
        assert_eq!(opens.open(Read, Preferred), Cached, "only direct readers remain");
        assert_eq!(opens.open(Stream, Preferred), Cached, "somebody may hold pages");
        assert_eq!(opens.open(Read, Never), DirectRead);
    }

    #[test]
    fn leased_file_is_cached_if_it_is_quiet_or_could_not_be_mapped() {
        use libc::{O_APPEND, O_DIRECT, O_RDONLY, O_RDWR, O_WRONLY};
        let choices = |is_quiet, maps_direct| {
            [O_RDONLY, O_RDWR, O_WRONLY, O_RDWR | O_APPEND, O_DIRECT]
                .map(|flags| Caching::choose(flags, (true, is_quiet), maps_direct))
        };
        assert_eq!(choices(false, true), [Never; 5]);
        assert_eq!(choices(true, true), [Preferred, Never, Never, Never, Never]);
        assert_eq!(choices(false, false), [Required, Required, Never, Never, Never]);
        let mut opens = DescriptorCounts::default();
        assert_eq!([opens.open(Stream, Never), opens.open(Write, Required)], [DirectWrite, Cached]);
    }
}
