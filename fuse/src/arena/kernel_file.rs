//! What the kernel may have cached of one file: its pages and its size. The kernel reports neither, so the mount
//! derives bounds from its own replies.

use kos_types::Seal;

/// The requests that were pending during an invalidation are answered within this time of each other.
const PENDING_MICROS: u64 = 100_000;

/// What keeps a file's cached pages valid. They survive an open only if it finds the same basis.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageBasis {
    /// No other mount exists.
    SoleMount,
    /// The leases on the file's contents. The value is a hash of its size and timestamps, which reveals writes that
    /// took no lease because the file had another consistency mode for a while.
    Leases(u64),
    /// The read lease of a `release` or `eventual` file.
    ReadLease,
    /// The file is sealed, since this sequence number.
    Sealed(u64),
}

impl From<Seal> for PageBasis {
    fn from(seal: Seal) -> Self {
        Self::Sealed(seal.since.0)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum CachedPages {
    Valid(PageBasis),
    /// The next open must drop the pages, if there are any.
    #[default]
    Stale,
    /// The opens of this handle and of all later ones drop the pages. A request on such a handle shows that the
    /// kernel has done so.
    Dropping(PageBasis, u64),
    /// The pages were valid on this basis until a shared lease ended. They are valid again if the contents are the same.
    Lapsed(PageBasis),
}

#[derive(Debug, Default)]
pub(crate) struct KernelFile {
    pages: CachedPages,
    /// A hash of where the file's data was stored before any of the valid pages was read, if that is known.
    contents: Option<u64>,
    /// The bytes that have entered the page cache since it was last emptied.
    filled: u64,
    /// The lowest offset from which a cached page may be padded with zeros, because the file ended there.
    padded_from: Option<u64>,
    /// The bounds of the kernel's cached size.
    size_min: u64,
    size_max: u64,
    /// A strict upper bound. Unlike `size_max`, it falls only after the kernel's size was seen.
    size_peak: u64,
    /// The size that a running correction enforces, unless the kernel has learned of a larger one since it began.
    shrinking_to: Option<u64>,
    /// The kernel ignores a reply's attributes if an invalidation arrives while the request is pending. Until the
    /// first invalidation it accepts every size, and `size_min` is unused.
    may_ignore_size: bool,
    /// When the size was first reported after the last invalidation.
    reported_at: Option<u64>,
}

impl KernelFile {
    /// Returns the record of a file whose history is unknown.
    pub(super) fn unknown() -> Self {
        Self { may_ignore_size: true, size_peak: u64::MAX, ..Self::default() }
    }

    /// Records an open that can read, and returns whether it may keep the cached pages. No handle from
    /// `first_handle` on may have been allowed to keep them.
    pub(crate) fn open(&mut self, basis: PageBasis, first_handle: u64) -> bool {
        if !self.has_basis(basis) {
            (self.pages, self.contents) = (CachedPages::Dropping(basis, first_handle), None);
        }
        self.pages == CachedPages::Valid(basis)
    }

    fn has_basis(&self, basis: PageBasis) -> bool {
        matches!(self.pages, CachedPages::Valid(old) | CachedPages::Dropping(old, _) if old == basis)
    }

    /// Whether an open should find out the file's contents for [`Self::open_with`].
    pub(crate) fn needs_contents(&self, basis: PageBasis) -> bool {
        !self.has_basis(basis) || self.contents.is_none()
    }

    /// Like [`Self::open`], for a file whose committed `contents` the mount has seen under a lease on the whole file.
    pub(crate) fn open_with(&mut self, basis: PageBasis, first_handle: u64, contents: u64) -> bool {
        if self.pages == CachedPages::Lapsed(basis) && self.contents == Some(contents) {
            self.pages = CachedPages::Valid(basis);
        }
        let keeps = self.open(basis, first_handle);
        self.contents = Some(contents);
        keeps
    }

    /// Records that a program may change the pages, which then no longer stand for committed contents.
    pub(crate) const fn opened_for_writing(&mut self) {
        self.contents = None;
    }

    /// Records that the mount gives up a shared lease on the file's data.
    pub(crate) const fn shared_lease_ended(&mut self) {
        match self.pages {
            CachedPages::Valid(basis @ PageBasis::Leases(_)) => self.pages = CachedPages::Lapsed(basis),
            CachedPages::Lapsed(_) => {}
            _ => self.mark_stale(),
        }
    }

    /// Records that `len` bytes enter the page cache through a handle.
    pub(crate) const fn fill(&mut self, handle: u64, len: u64) {
        if let CachedPages::Dropping(basis, first_handle) = self.pages
            && handle >= first_handle
        {
            (self.pages, self.filled) = (CachedPages::Valid(basis), 0);
        }
        self.filled = self.filled.saturating_add(len);
    }

    /// Makes the next open drop the pages. A sealed file's pages stay, because each open checks the seal.
    pub(crate) const fn mark_stale(&mut self) {
        if !self.is_sealed() {
            self.pages = CachedPages::Stale;
        }
    }

    pub(crate) const fn read_lease_ended(&mut self) {
        if let CachedPages::Valid(PageBasis::ReadLease) | CachedPages::Dropping(PageBasis::ReadLease, _) =
            self.pages
        {
            self.pages = CachedPages::Stale;
        }
    }

    /// Whether all cached pages come from one sealed version of the file.
    pub(crate) const fn is_sealed(&self) -> bool {
        matches!(self.pages, CachedPages::Valid(PageBasis::Sealed(_)))
    }

    /// Returns an upper bound of the cached bytes.
    pub(crate) fn cached_bytes(&self) -> u64 {
        self.filled.min(self.size_max)
    }

    pub(crate) const fn size_max(&self) -> u64 {
        self.size_max
    }

    pub(crate) const fn may_exceed(&self, size: u64) -> bool {
        self.size_peak > size
    }

    pub(crate) const fn begin_shrinking(&mut self, size: u64) {
        self.shrinking_to = Some(size);
    }

    /// Records that the kernel's size was at most `size` at some time after [`Self::begin_shrinking`].
    pub(crate) fn shrunk(&mut self, size: u64) {
        if self.shrinking_to == Some(size) {
            (self.size_peak, self.size_max) = (self.size_peak.min(size), self.size_max.min(size));
        }
    }

    fn raise_peak(&mut self, size: u64) {
        self.size_peak = self.size_peak.max(size);
        self.shrinking_to.take_if(|target| *target < size);
    }

    /// Records that the file's pages or attributes are being invalidated.
    pub(crate) const fn invalidated(&mut self) {
        (self.may_ignore_size, self.reported_at) = (true, None);
    }

    /// Records that a reply reports the size. Returns false if a notification must raise the size first, because the
    /// kernel may ignore the reply or would show padding as data.
    pub(crate) fn report_size(&mut self, size: u64, now: u64) -> bool {
        let is_accepted =
            now > *self.reported_at.get_or_insert(now) + PENDING_MICROS || !self.may_ignore_size;
        self.size_max = if is_accepted { size } else { size.max(self.size_max) };
        self.raise_peak(size);
        self.size_min = self.size_min.min(size);
        self.padding_below(size).is_none() && (!self.may_ignore_size || self.size_min == size)
    }

    /// Records a short read, from which the kernel infers that the file ends at `end`. With `pads`, the rest of a
    /// cached page is filled with zeros, and another mount may append there.
    pub(crate) fn short_read(&mut self, end: u64, pads: bool) {
        self.size_min = self.size_min.min(end);
        if pads {
            self.padded_from = Some(self.padded_from.map_or(end, |from| from.min(end)));
        }
    }

    /// Returns the offset from which pages must be dropped before the cached size may rise to `size`.
    pub(crate) fn padding_below(&self, size: u64) -> Option<u64> {
        self.padded_from.filter(|&from| from < size)
    }

    /// Records that the kernel's size was forced up to `size`, after the pages from `dropped` on were dropped.
    pub(crate) fn enlarged(&mut self, size: u64, dropped: Option<u64>) {
        if dropped.is_some() && self.padded_from == dropped {
            self.padded_from = Some(size);
        }
        self.size_min = self.size_min.max(size);
        self.may_reach(size);
    }

    /// Records that the kernel may raise its size to `size` by itself, as it does after a write.
    pub(crate) fn may_reach(&mut self, size: u64) {
        self.size_max = self.size_max.max(size);
        self.raise_peak(size);
    }
}

#[cfg(test)]
mod tests {
    use super::KernelFile;
    use super::PageBasis::{Leases, ReadLease, Sealed};

    /// Returns a file whose pages were read while it had the contents 7.
    fn read_once() -> KernelFile {
        let mut file = KernelFile::default();
        assert!(file.needs_contents(Leases(1)) && !file.open_with(Leases(1), 1, 7));
        file.fill(1, 9);
        assert!(!file.needs_contents(Leases(1)));
        file
    }

    #[test]
    fn pages_outlast_a_shared_lease_only_with_proof_of_the_same_contents() {
        let keeps = |meanwhile: fn(&mut KernelFile), basis, contents| {
            let mut file = read_once();
            meanwhile(&mut file);
            file.shared_lease_ended();
            file.shared_lease_ended();
            assert!(file.needs_contents(basis));
            file.open_with(basis, 3, contents)
        };
        assert!(keeps(|_| (), Leases(1), 7));
        assert!(!keeps(|_| (), Leases(1), 8) && !keeps(|_| (), Leases(2), 7));
        assert!(!keeps(KernelFile::mark_stale, Leases(1), 7));
        assert!(!keeps(KernelFile::opened_for_writing, Leases(1), 7));
        let reread_without_proof = |file: &mut KernelFile| {
            file.shared_lease_ended();
            assert!(!file.open(Leases(1), 2));
            file.fill(2, 9);
        };
        assert!(!keeps(reread_without_proof, Leases(1), 7));
    }

    #[test]
    fn size_is_accepted_until_invalidation() {
        let mut file = KernelFile::default();
        assert!(file.report_size(9, 0));
        file.invalidated();
        assert!(!file.report_size(9, 0));
        file.enlarged(9, None);
        file.invalidated();
        assert!(file.report_size(9, 0) && !file.report_size(10, 0));
        assert!(file.report_size(4, 0), "the file was truncated");
        assert!(!file.report_size(5, 0), "and longer again");
        file.enlarged(5, None);
        assert!(file.report_size(5, 0));
    }

    #[test]
    fn padded_page_is_dropped_before_the_size_rises() {
        let mut file = KernelFile::default();
        file.short_read(5, true);
        assert!(file.report_size(5, 0) && !file.report_size(6, 0));
        assert_eq!(file.padding_below(6), Some(5));
        file.enlarged(6, Some(5));
        assert!(file.report_size(6, 0) && !file.report_size(7, 0));
    }

    #[test]
    fn size_counts_as_too_large_until_a_smaller_one_was_seen() {
        let mut file = KernelFile::default();
        file.report_size(9, 0);
        file.report_size(4, 0);
        assert!(file.may_exceed(4) && !file.may_exceed(9));
        file.begin_shrinking(4);
        file.report_size(6, 0);
        file.shrunk(4);
        assert!(file.may_exceed(4), "the kernel may have learned that the file grew");
        file.begin_shrinking(2);
        file.report_size(2, 0);
        file.shrunk(2);
        assert!(!file.may_exceed(2));
    }

    #[test]
    fn smaller_size_is_trusted_at_a_later_report() {
        let mut file = KernelFile::default();
        file.report_size(9, 0);
        file.invalidated();
        let bounds = [0, 1, 200_000].map(|now| (file.report_size(4, now), file.size_max()).1);
        assert_eq!(bounds, [9, 9, 4]);
    }

    #[test]
    fn opens_drop_stale_pages_until_one_of_them_reads() {
        let mut file = KernelFile::default();
        file.open(Leases(0), 1);
        file.fill(1, 1);
        assert!(file.open(Leases(0), 2));
        file.mark_stale();
        assert!(!file.open(Leases(0), 3));
        file.fill(2, 1);
        assert!(!file.open(Leases(0), 4), "handle 2 has dropped nothing");
        file.mark_stale();
        file.fill(4, 1);
        assert!(!file.open(Leases(0), 5), "the mark came after the drop");
        file.fill(5, 1);
        assert!(file.open(Leases(0), 6) && !file.open(Leases(1), 7));
    }

    #[test]
    fn each_basis_ends_with_its_own_event() {
        for (basis, expected) in
            [(Sealed(1), [true, true]), (Leases(0), [true, false]), (ReadLease, [false, false])]
        {
            let kept = [KernelFile::read_lease_ended, KernelFile::mark_stale].map(|event| {
                let mut file = KernelFile::default();
                file.open(basis, 1);
                file.fill(1, 1);
                event(&mut file);
                file.open(basis, 2)
            });
            assert_eq!(kept, expected, "{basis:?}");
        }
        let mut file = KernelFile::default();
        file.open(Sealed(1), 1);
        file.fill(1, 1);
        assert!(file.open(Sealed(1), 2) && !file.open(Sealed(2), 3));
        assert!(!KernelFile::unknown().open(Sealed(1), 1));
    }
}
