//! The table of the pages that pending requests have locked or are changing.
//!
//! An invalidation waits for every locked page, and a request may wait for the invalidation's recall. Invalidations
//! therefore go around the pages of reads that have not begun. That is safe, because such a page holds no data, and its
//! read will see every change that was made before.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kos_types::lease::Span;
use kos_types::{Ino, Partitioned};

use super::spans::{hull, page_bytes, to_pages};

/// The number of read-ahead requests that may wait at once. It is well below every backend's limit for background
/// requests, at which the kernel would hold back write-backs, and reads whose pages it has already locked.
pub(crate) const WAITING_READ_AHEAD_MAX: usize = 128;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holder {
    /// A read into the page cache that waits for its lease or for a write.
    WaitingRead,
    /// A read that fetches its data. It waits for no lease, but may wait for an unreachable leader.
    RunningRead,
    /// A write that bypasses the page cache, and therefore locks nothing.
    DirectWrite,
    /// A write through the page cache. If it covers only a part of its last page, and that page holds no data, the
    /// kernel keeps the page locked. The mount cannot tell whether it holds data.
    CachedWrite,
    /// The write-back of modified pages, which never waits for a lease.
    WriteBack,
}

impl Holder {
    const fn is_write(self) -> bool {
        matches!(self, Self::DirectWrite | Self::CachedWrite)
    }
}

/// Which reads an invalidation does not wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Skipped {
    WaitingReads,
    /// The pages are dropped after each of these reads instead; see [`PageLock::release`].
    AllReads,
}

struct Entry {
    id: u64,
    ino: Ino,
    bytes: Span,
    pages: Span,
    holder: Holder,
    is_overtaken: bool,
}

impl Entry {
    fn overlaps(&self, ino: Ino, span: Span) -> bool {
        self.ino == ino && self.pages.overlaps(span)
    }

    /// Returns the page that a write may have locked.
    fn write_page(&self) -> Option<Span> {
        let last = Span { start: self.pages.end - page_bytes(), ..self.pages };
        (self.holder == Holder::CachedWrite && last.intersection(self.bytes) != last).then_some(last)
    }

    fn is_waiting_read_ahead(&self) -> bool {
        self.holder == Holder::WaitingRead && self.pages.end - self.pages.start > page_bytes()
    }
}

type Resume = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Part {
    entries: Vec<Entry>,
    last_id: u64,
    /// The reads that wait for a write to their pages. Each also has an entry.
    held_reads: Vec<(Ino, Span, Resume)>,
}

fn is_written(entries: &[Entry], ino: Ino, pages: Span) -> bool {
    entries.iter().any(|entry| entry.holder.is_write() && entry.overlaps(ino, pages))
}

/// Has one entry for each unanswered request at most.
#[derive(Default)]
pub(crate) struct LockedPages {
    parts: Partitioned<Part>,
    waiting_read_ahead: AtomicUsize,
}

/// A request's entry in the table. It must outlast the request's reply.
pub(crate) struct PageLock {
    table: Arc<LockedPages>,
    ino: Ino,
    pages: Span,
    /// `None` once the entry is removed.
    id: Option<u64>,
}

impl LockedPages {
    /// Records a request for the given bytes.
    pub(crate) fn lock(self: &Arc<Self>, ino: Ino, bytes: Span, holder: Holder) -> PageLock {
        let (mut part, pages) = (self.parts.lock(ino.0), to_pages(bytes));
        part.last_id += 1;
        let entry = Entry { id: part.last_id, ino, bytes, pages, holder, is_overtaken: false };
        if entry.is_waiting_read_ahead() {
            self.waiting_read_ahead.fetch_add(1, Ordering::Relaxed);
        }
        part.entries.push(entry);
        PageLock { table: Arc::clone(self), ino, pages, id: Some(part.last_id) }
    }

    /// Whether further read-ahead must fail instead of waiting. The kernel then requests the folios one at a time,
    /// which takes no background request, and the program sees no error.
    pub(crate) fn refuses_read_ahead(&self) -> bool {
        self.waiting_read_ahead.load(Ordering::Relaxed) >= WAITING_READ_AHEAD_MAX
    }

    /// Divides whole pages into the pieces that an invalidation must drop, in the reverse of the order to use. A page
    /// that a write may have locked is a piece of its own, and is dropped last.
    pub(crate) fn divide(&self, ino: Ino, span: Span, skipped: Skipped) -> Vec<Span> {
        let without =
            |pieces: Vec<Span>, pages| pieces.into_iter().flat_map(|piece| piece.minus(pages)).collect();
        let (mut part, mut pieces) = (self.parts.lock(ino.0), vec![span]);
        for entry in part.entries.iter_mut().filter(|entry| entry.overlaps(ino, span)) {
            match (entry.holder, skipped) {
                (Holder::WaitingRead, Skipped::WaitingReads) => {}
                (Holder::WaitingRead | Holder::RunningRead, Skipped::AllReads) => entry.is_overtaken = true,
                _ => continue,
            }
            pieces = without(pieces, entry.pages);
        }
        for page in part.entries.iter().filter(|entry| entry.ino == ino).filter_map(Entry::write_page) {
            if pieces.iter().any(|piece| piece.overlaps(page)) {
                pieces = [vec![page], without(pieces, page)].concat();
            }
        }
        pieces
    }

    /// Whether `piece` is a page that a write may have locked, and that no other known request explains.
    pub(crate) fn is_left_to_a_write(&self, ino: Ino, piece: Span) -> bool {
        let part = self.parts.lock(ino.0);
        let mut entries = part.entries.iter().filter(|entry| entry.overlaps(ino, piece)).peekable();
        entries.peek().is_some() && entries.all(|entry| entry.write_page() == Some(piece))
    }

    /// Whether a request that may wait for a lease has locked any of a file's pages.
    pub(crate) fn has_waiting(&self, ino: Ino) -> bool {
        let is_waiting = |entry: &Entry| entry.holder == Holder::WaitingRead || entry.write_page().is_some();
        self.parts.lock(ino.0).entries.iter().any(|entry| entry.ino == ino && is_waiting(entry))
    }
}

impl PageLock {
    fn start(&self, part: &mut Part) {
        for entry in part.entries.iter_mut().filter(|entry| Some(entry.id) == self.id) {
            if entry.is_waiting_read_ahead() {
                self.table.waiting_read_ahead.fetch_sub(1, Ordering::Relaxed);
            }
            entry.holder = Holder::RunningRead;
        }
    }

    /// Lets a read begin, unless a write to its pages is pending. The page would lack that write.
    pub(crate) fn try_start_read(&self) -> bool {
        let mut part = self.table.parts.lock(self.ino.0);
        let is_free = !is_written(&part.entries, self.ino, self.pages);
        if is_free {
            self.start(&mut part);
        }
        is_free
    }

    /// Records that a read is about to fail, after which another read may fill its pages.
    pub(crate) fn fail_read(&self) {
        self.start(&mut self.table.parts.lock(self.ino.0));
    }

    /// Calls `resume` when no write to the read's pages is pending, possibly on the thread that finishes the write.
    pub(crate) fn after_writes(self, resume: impl FnOnce(Self) + Send + 'static) {
        let (table, ino, pages) = (Arc::clone(&self.table), self.ino, self.pages);
        let mut part = table.parts.lock(ino.0);
        if is_written(&part.entries, ino, pages) {
            return part.held_reads.push((ino, pages, Box::new(move || resume(self))));
        }
        drop(part);
        resume(self);
    }

    /// Returns the part of a write's pages that running reads are filling.
    pub(crate) fn being_read(&self) -> Option<Span> {
        let part = self.table.parts.lock(self.ino.0);
        let reads = part.entries.iter().filter(|entry| entry.holder == Holder::RunningRead);
        let reads = reads.filter(|entry| entry.overlaps(self.ino, self.pages));
        reads.map(|entry| entry.pages.intersection(self.pages)).reduce(hull)
    }

    /// Removes the entry. Returns true if the caller must drop the read's pages, because an invalidation has left them.
    pub(crate) fn release(&mut self) -> bool {
        let Some(id) = self.id.take() else { return false };
        let mut part = self.table.parts.lock(self.ino.0);
        let Part { entries, held_reads, .. } = &mut *part;
        let Some(at) = entries.iter().position(|entry| entry.id == id) else { return false };
        let entry = entries.swap_remove(at);
        if entry.is_waiting_read_ahead() {
            self.table.waiting_read_ahead.fetch_sub(1, Ordering::Relaxed);
        }
        let is_free = |(ino, pages, _): &mut (Ino, Span, Resume)| {
            entry.holder.is_write() && !is_written(entries, *ino, *pages)
        };
        let resumed: Vec<_> = held_reads.extract_if(.., is_free).collect();
        drop(part);
        resumed.into_iter().for_each(|(.., resume)| resume());
        entry.is_overtaken
    }
}

impl Drop for PageLock {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const FILE: Ino = Ino(7);

    fn pages(from: u64, to: u64) -> Span {
        Span { start: from * page_bytes(), end: to * page_bytes() }
    }

    #[test]
    fn invalidation_goes_around_waiting_reads_and_takes_the_page_of_a_write_last() {
        let (table, end) = (Arc::<LockedPages>::default(), pages(0, 8).end - 9);
        let _locks = [
            table.lock(FILE, pages(1, 3), Holder::WaitingRead),
            table.lock(FILE, pages(4, 5), Holder::RunningRead),
            table.lock(FILE, Span { start: pages(6, 7).start + 1, end }, Holder::CachedWrite),
            table.lock(Ino(8), pages(0, 10), Holder::WaitingRead),
        ];
        let divided = |skipped| table.divide(FILE, pages(0, 10), skipped);
        assert_eq!(divided(Skipped::WaitingReads), [pages(7, 8), pages(0, 1), pages(3, 7), pages(8, 10)]);
        assert_eq!(
            divided(Skipped::AllReads),
            [pages(7, 8), pages(0, 1), pages(3, 4), pages(5, 7), pages(8, 10)]
        );
        assert!(table.is_left_to_a_write(FILE, pages(7, 8)) && !table.is_left_to_a_write(FILE, pages(6, 7)));
        let _write_back = table.lock(FILE, pages(7, 8), Holder::WriteBack);
        assert!(!table.is_left_to_a_write(FILE, pages(7, 8)));
    }

    #[test]
    fn write_may_lock_its_last_page_unless_it_covers_that_page() {
        let (table, page) = (Arc::<LockedPages>::default(), pages(1, 2));
        for (start, end, may_lock) in
            [(0, page.end, false), (0, page.end - 1, true), (page.start + 1, page.end, true)]
        {
            let _write = table.lock(FILE, Span { start, end }, Holder::CachedWrite);
            assert_eq!(table.is_left_to_a_write(FILE, page), may_lock, "{start}..{end}");
        }
    }

    #[test]
    fn read_that_an_invalidation_has_left_must_drop_its_pages() {
        let table = Arc::<LockedPages>::default();
        for (skipped, must_drop) in [(Skipped::WaitingReads, false), (Skipped::AllReads, true)] {
            let mut read = table.lock(FILE, pages(0, 1), Holder::WaitingRead);
            assert_eq!(table.divide(FILE, pages(0, 1), skipped), []);
            assert_eq!(read.release(), must_drop);
        }
    }

    #[test]
    fn read_begins_after_the_last_write_to_its_pages() {
        let (table, (resumed, resumes)) = (Arc::<LockedPages>::default(), mpsc::channel());
        let [first, second] = [0, 1].map(|nth| table.lock(FILE, pages(nth, nth + 1), Holder::DirectWrite));
        let read = table.lock(FILE, pages(0, 2), Holder::WaitingRead);
        assert!(!read.try_start_read());
        read.after_writes(move |read| resumed.send(read.try_start_read()).expect("awaited"));
        drop(first);
        assert!(resumes.try_recv().is_err());
        drop(second);
        assert_eq!(resumes.try_recv(), Ok(true));
        assert_eq!(table.waiting_read_ahead.load(Ordering::Relaxed), 0);
    }
}
