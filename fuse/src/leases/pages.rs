//! Invalidates cached pages while programs are using them.
//!
//! Before the mount returns a recalled lease, it must invalidate the file's pages. That can deadlock: the
//! invalidation waits for pages that a read has locked, while the read waits for the recall to finish.
//!
//! If an invalidation is blocked, the mount therefore lets the waiting requests run despite the recall.
//! This is called *admitting* them. The admitted requests may add pages to the cache, so another round of
//! invalidation follows.

use std::collections::HashMap;
use std::io;
use std::ops::ControlFlow;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kos_types::lease::{GrantId, Span};
use kos_types::{Ino, lock};

use super::blocked::when_blocked;
use crate::kernel_cache::KernelCache;

/// How long an invalidation must be blocked before the mount admits requests. Admitting them needlessly is safe,
/// but costs another round.
const ADMIT_AFTER: Duration = Duration::from_millis(2);
/// The maximum number of ranges per file that are queued for invalidation. With more ranges, the whole file
/// is invalidated instead.
///
/// The limit is as high as the number of requests that can wait for leases. Each of those requests may run
/// during an invalidation, and queue its range for another round. These ranges must always fit. Otherwise the
/// next round would start over with the whole file, instead of covering less than the previous round.
const RANGES_MAX: usize = 1024;

/// An offset and a length. A length of 0 means to the end of the file.
pub(crate) type OffsetLen = (u64, u64);
pub(crate) const WHOLE: OffsetLen = (0, 0);

/// The chunk size for repeated invalidations. While the mount invalidates a file, programs can read pages
/// back into the cache. The mount then invalidates those pages again, one chunk at a time.
///
/// Chunks ensure that the repetition ends. While the kernel writes back a chunk's last page, a program can
/// reread only the chunk's earlier pages. Each round therefore leaves fewer pages to invalidate.
const CHUNK_BYTES: u64 = 64 << 10;

/// Converts an offset and length into a span.
pub(crate) const fn to_span((off, len): OffsetLen) -> Span {
    Span { start: off, end: if len == 0 { u64::MAX } else { off.saturating_add(len) } }
}

/// Converts a span into an offset and length.
pub(crate) const fn to_range(span: Span) -> OffsetLen {
    (span.start, if span.end == u64::MAX { 0 } else { span.end - span.start })
}

/// Extends a span to whole pages. A request locks a page even if it covers only a part of it.
pub(crate) fn to_pages(span: Span) -> Span {
    let page = rustix::param::page_size() as u64;
    Span { start: span.start / page * page, end: span.end.checked_next_multiple_of(page).unwrap_or(u64::MAX) }
}

/// Splits the given ranges into non-overlapping chunks. Anything outside the span `all` is left out.
fn chunks(mut ranges: Vec<OffsetLen>, all: Span) -> impl Iterator<Item = Span> {
    ranges.sort_unstable();
    let mut next = all.start;
    ranges.into_iter().flat_map(move |touched| {
        let span = to_span(touched).intersection(all);
        let start = span.start.max(next);
        next = next.max(span.end);
        // An open-ended range is not split.
        let step = if span.end == u64::MAX { u64::MAX } else { CHUNK_BYTES };
        let mut left = Span { start, end: span.end };
        std::iter::from_fn(move || {
            let piece = Span { start: left.start, end: left.start.saturating_add(step).min(left.end) };
            left.start = piece.end;
            (piece.start < piece.end).then_some(piece)
        })
    })
}

/// Adds a range to a list. If the list is full, its entries are first replaced by one range that covers the
/// whole file.
fn add(ranges: &mut Vec<OffsetLen>, range: Option<OffsetLen>) {
    if ranges.len() == RANGES_MAX {
        *ranges = vec![WHOLE];
    }
    ranges.extend(range);
}

#[derive(Debug)]
struct InvalidationRound {
    /// The lease recall that started this invalidation, and all later recalls for the same inode, which wait for it.
    recalls: Vec<GrantId>,
    /// The number of requests that were started to unblock this invalidation and have not finished yet. The
    /// count can be briefly negative, because a fast request may finish before it has been counted.
    running: i64,
    /// The ranges that must be invalidated again. Requests accessed them during the invalidation, so they may
    /// be back in the page cache.
    ranges: Vec<OffsetLen>,
}

type Rounds = HashMap<Ino, InvalidationRound>;

/// Coordinates the page cache invalidations of a mount.
#[derive(Default)]
pub(crate) struct PageInvalidator {
    rounds: Mutex<Rounds>,
    changed: Condvar,
}

impl PageInvalidator {
    fn wait<'a>(&self, rounds: MutexGuard<'a, Rounds>) -> MutexGuard<'a, Rounds> {
        self.changed.wait(rounds).unwrap_or_else(PoisonError::into_inner)
    }

    /// Invalidates all cached pages in a range of a file. This includes pages that requests add to the cache
    /// during the call.
    ///
    /// An invalidation blocks on pages that a request keeps locked while it waits for a lease. This function
    /// then calls `admit` with the waiting recalls and the blocked range. That callback must start the blocking
    /// requests, and return how many it started. It returns `None` to end the wait for an invalidation that is no
    /// longer needed.
    pub(crate) fn invalidate(
        &self,
        kernel: &dyn KernelCache,
        (recall, ino, all): (GrantId, Ino, Span),
        admit: impl Fn(&[GrantId], Span) -> Option<usize>,
    ) -> io::Result<()> {
        self.claim(recall, ino);
        let invalidate = |span| {
            let unblock = || {
                let recalls = lock(&self.rounds).get(&ino).map(|round| round.recalls.clone());
                let Some(admitted) = admit(&recalls.unwrap_or_default(), span) else {
                    return ControlFlow::Break(());
                };
                let admitted = i64::try_from(admitted).unwrap_or(i64::MAX);
                lock(&self.rounds).entry(ino).and_modify(|round| round.running += admitted);
                ControlFlow::Continue(())
            };
            let (off, len) = to_range(span);
            kernel.invalidate_watched(ino, off, len, Some(&when_blocked(ADMIT_AFTER, || false, unblock)))
        };
        let mut result = invalidate(all);
        // Invalidate again any pages that requests filled meanwhile. Pages outside the requested range can
        // stay, because other leases cover them.
        loop {
            let touched = self.end(ino);
            if result.is_err() || touched.is_empty() {
                break;
            }
            result = chunks(touched, all).try_for_each(&invalidate);
        }
        lock(&self.rounds).remove(&ino);
        self.changed.notify_all();
        result
    }

    /// Registers an invalidation of `ino`. If the inode is already being invalidated, this first waits for
    /// that to finish.
    fn claim(&self, recall: GrantId, ino: Ino) {
        let mut rounds = lock(&self.rounds);
        while let Some(round) = rounds.get_mut(&ino) {
            if !round.recalls.contains(&recall) {
                round.recalls.push(recall);
            }
            rounds = self.wait(rounds);
        }
        let round = InvalidationRound { recalls: vec![recall], running: 0, ranges: Vec::new() };
        rounds.insert(ino, round);
    }

    /// Waits for the requests that were started to unblock the invalidation, and returns the ranges that they
    /// accessed.
    fn end(&self, ino: Ino) -> Vec<OffsetLen> {
        let mut rounds = lock(&self.rounds);
        loop {
            let Some(round) = rounds.get_mut(&ino) else { return Vec::new() };
            if round.running == 0 {
                return std::mem::take(&mut round.ranges);
            }
            // This wait is bounded, because the requests wait only for calls to the node, which time out.
            rounds = self.wait(rounds);
        }
    }

    /// Records that a request has finished after it was allowed to run during a page invalidation, which was
    /// waiting for the request's locked pages. `range` is the part of the file that the request accessed,
    /// which must be invalidated again.
    pub(crate) fn admitted_request_done(&self, ino: Ino, range: Option<OffsetLen>) {
        if let Some(round) = lock(&self.rounds).get_mut(&ino) {
            round.running -= 1;
            add(&mut round.ranges, range);
        }
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::thread;

    use super::*;
    use crate::kernel_cache::{Watch, is_left_running};
    use crate::leases::blocked::BLOCKED_THREAD;

    const PAGE: u64 = 4096;
    const SPAN: Span = Span { start: 16 * PAGE, end: 40 * PAGE };
    const RECALL: GrantId = GrantId { term: 1, counter: 1 };

    #[test]
    fn refilled_ranges_are_chunked_without_overlap() {
        let touched =
            vec![(20 * PAGE, 2 * PAGE), (0, 17 * PAGE), (20 * PAGE, 17 * PAGE), (39 * PAGE, 9 * PAGE)];
        let found = chunks(touched, SPAN).map(to_range).map(|(off, len)| (off / PAGE, len / PAGE));
        let found: Vec<_> = found.collect();
        assert_eq!(found, [(16, 1), (20, 2), (22, 15), (39, 1)]);
        assert_eq!(chunks(vec![WHOLE], to_span(WHOLE)).map(to_range).collect::<Vec<_>>(), [WHOLE]);
        assert_eq!(chunks(vec![WHOLE], SPAN).map(|piece| to_range(piece).1).sum::<u64>(), 24 * PAGE);
    }

    /// A mock kernel with slow write-back. While it invalidates a range, a program can reread every page of
    /// the range except the last.
    struct SlowKernel {
        rounds: AtomicU32,
    }

    impl KernelCache for SlowKernel {
        fn invalidate_watched(
            &self,
            _file: Ino,
            _off: u64,
            _len: u64,
            watch: Option<Watch<'_>>,
        ) -> io::Result<()> {
            self.rounds.fetch_add(1, Ordering::SeqCst);
            for _ in 0..2 {
                if watch.expect("a watch")(BLOCKED_THREAD).is_break() {
                    return Err(io::Error::from_raw_os_error(libc::ECANCELED));
                }
                thread::sleep(ADMIT_AFTER);
            }
            Ok(())
        }

        fn invalidate_attributes(&self, _file: Ino) -> io::Result<()> {
            unreachable!("not called in this test")
        }

        fn invalidate_entry(&self, _name: (Ino, &[u8]), _expire_only: bool) -> io::Result<()> {
            unreachable!("not called in this test")
        }

        fn extend_size(&self, _file: Ino, _size: u64) -> io::Result<()> {
            unreachable!("not called in this test")
        }
    }

    #[test]
    fn recall_finishes_despite_rereads() {
        let (pages, kernel) = (PageInvalidator::default(), SlowKernel { rounds: AtomicU32::new(0) });
        let admit = |recalls: &[GrantId], span: Span| {
            assert_eq!(recalls, [RECALL]);
            let rest = span.end - span.start - PAGE;
            if rest > 0 {
                pages.admitted_request_done(Ino(7), Some((span.start, rest)));
            }
            Some(usize::from(rest > 0))
        };
        pages.invalidate(&kernel, (RECALL, Ino(7), to_span((0, 8 * PAGE))), admit).expect("no error");
        assert!((2..=8).contains(&kernel.rounds.into_inner()), "each round must shrink");
    }

    #[test]
    fn obsolete_invalidation_does_not_hold_up_the_next_recall() {
        let (pages, kernel) = (PageInvalidator::default(), SlowKernel { rounds: AtomicU32::new(0) });
        assert!(is_left_running(&pages.invalidate(&kernel, (RECALL, Ino(7), SPAN), |_, _| None)));
        assert!(lock(&pages.rounds).is_empty());
    }
}
