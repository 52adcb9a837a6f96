//! Invalidates cached pages when the mount's session with the leader may have expired.
//!
//! Pages are skipped if a pending request has locked them. The request may be waiting for the leader, and
//! would block the invalidation. Skipping is safe, because programs cannot read such a page until the request
//! has filled it.

use std::thread;
use std::time::{Duration, Instant};

use kos_types::Ino;
use kos_types::lease::Span;

use super::pages::to_pages;
use crate::parallel::run_parallel;

/// The maximum number of invalidation passes. Each pass retries the pages that were locked in the previous
/// pass. If a request keeps its pages locked through all passes, it is assumed to be waiting for the leader.
const PASSES_MAX: usize = 10;
/// The time limit for invalidating the pages. They must be gone before the leader gives this mount's expired
/// leases to another mount.
const LIMIT: Duration = Duration::from_millis(300);
/// The delay between passes.
const PASS_DELAY: Duration = Duration::from_millis(5);

/// A byte range of a file.
type FileSpan = (Ino, Span);

/// Splits file ranges into two lists. The first holds the pages that requests have locked, and the second
/// holds the rest. The callback `held` returns a file's locked ranges.
fn split_locked(pieces: &[FileSpan], held: impl Fn(Ino) -> Vec<Span>) -> (Vec<FileSpan>, Vec<FileSpan>) {
    let (mut all_held, mut all_free) = (Vec::new(), Vec::new());
    for &(ino, span) in pieces {
        let mut free = vec![span];
        for pages in held(ino) {
            let pages = to_pages(pages).intersection(span);
            if pages.start < pages.end {
                all_held.push((ino, pages));
                free = free.into_iter().flat_map(|part| part.minus(pages)).collect();
            }
        }
        all_free.extend(free.into_iter().map(|part| (ino, part)));
    }
    (all_held, all_free)
}

/// Invalidates the cached pages of the given ranges, except for pages that requests have locked. The callback
/// `held` returns a file's locked ranges, and the callback `drop` invalidates one range.
pub(crate) fn invalidate_unlocked(
    mut pieces: Vec<FileSpan>,
    held: impl Fn(Ino) -> Vec<Span>,
    drop: impl Fn(FileSpan) + Clone + Send + Sync + 'static,
) {
    let until = Instant::now() + LIMIT;

    for _ in 0..PASSES_MAX {
        let (mut remaining, free) = split_locked(&pieces, &held);
        // Invalidate the unlocked ranges, and keep the unfinished ones for the next pass. A range stays
        // unfinished if a request has just locked one of its pages. The next pass sees that lock and skips
        // the page.
        remaining.extend(run_parallel(free, until, drop.clone()));
        if remaining.is_empty() {
            return;
        }
        pieces = remaining;
        thread::sleep(PASS_DELAY);
    }
}

/// Like [`invalidate_unlocked`] for one file, but without a time limit.
///
/// The callback `drop` returns false if it has stopped waiting because a request has locked a page of its range. The
/// ranges around that page are then invalidated separately.
pub(crate) fn invalidate_all_unlocked(
    ino: Ino,
    held: impl Fn(Ino) -> Vec<Span>,
    drop: impl Fn(Span) -> bool,
) {
    let mut pieces = vec![(ino, Span::ALL)];
    while !pieces.is_empty() {
        (_, pieces) = split_locked(&pieces, &held);
        pieces.retain(|&(_, span)| !drop(span));
    }
}

/// Invalidates single pages that may or may not be locked, without waiting for those that are.
pub(crate) fn invalidate_if_unlocked(pages: Vec<FileSpan>, drop: impl Fn(FileSpan) + Send + Sync + 'static) {
    run_parallel(pages, Instant::now() + LIMIT, drop);
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Arc, Mutex};

    use super::*;

    /// A multiple of every page size.
    const PAGE: u64 = 64 << 10;

    const fn pages(from: u64, to: u64) -> Span {
        Span { start: from * PAGE, end: to * PAGE }
    }

    #[test]
    fn locked_pages_are_skipped_until_unlocked() {
        let (polls, dropped) = (AtomicUsize::new(0), Arc::new(Mutex::new(Vec::new())));
        let held = |ino| {
            let polls = polls.fetch_add(1, Ordering::SeqCst);
            // Simulate two requests that lock pages. A read keeps two pages locked for the whole test. A
            // short write unlocks its pages after a few polls.
            let short = (polls < 3).then_some(Span { start: 5 * PAGE + 7, end: 7 * PAGE - 9 });
            if ino == Ino(7) { [pages(2, 4)].into_iter().chain(short).collect() } else { Vec::new() }
        };
        let gone = Arc::clone(&dropped);
        invalidate_unlocked(vec![(Ino(7), Span::ALL), (Ino(8), Span::ALL)], held, move |piece| {
            gone.lock().expect("a lock").push(piece)
        });
        let mut dropped = dropped.lock().expect("a lock").clone();
        dropped.sort_unstable();
        let rest = Span { start: 7 * PAGE, end: u64::MAX };
        let expected = [
            (Ino(7), pages(0, 2)),
            (Ino(7), pages(4, 5)),
            (Ino(7), pages(5, 7)),
            (Ino(7), rest),
            (Ino(8), Span::ALL),
        ];
        assert_eq!(dropped, expected);
    }

    /// A request locks a page just before it is invalidated, so the invalidation blocks there. Checks that
    /// another pass still invalidates the pages after it.
    #[test]
    fn newly_locked_page_does_not_block_others() {
        let (page_lock, dropped) = (Arc::new(Mutex::new(())), Arc::new(Mutex::new(Vec::new())));
        let waits = page_lock.lock().expect("a lock");
        let is_known = AtomicUsize::new(0);
        let held =
            |_| if is_known.fetch_add(1, Ordering::SeqCst) == 0 { Vec::new() } else { vec![pages(3, 4)] };
        let (kernel, gone) = (Arc::clone(&page_lock), Arc::clone(&dropped));
        invalidate_unlocked(vec![(Ino(7), Span::ALL)], held, move |(_, span)| {
            if span.overlaps(pages(3, 4)) {
                drop(kernel.lock());
            }
            gone.lock().expect("a lock").push(span);
        });
        let mut dropped = dropped.lock().expect("a lock").clone();
        dropped.sort_unstable();
        assert_eq!(dropped, [pages(0, 3), Span { start: 4 * PAGE, end: u64::MAX }]);
        drop(waits);
    }

    #[test]
    fn complete_invalidation_passes_a_newly_locked_page() {
        let (polls, dropped) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
        let held = |_| if polls.fetch_add(1, Ordering::SeqCst) == 0 { Vec::new() } else { vec![pages(3, 4)] };
        invalidate_all_unlocked(Ino(7), held, |span| {
            let is_free = !span.overlaps(pages(3, 4));
            dropped.lock().expect("a lock").extend(is_free.then_some(span));
            is_free
        });
        assert_eq!(*dropped.lock().expect("a lock"), [pages(0, 3), Span { start: 4 * PAGE, end: u64::MAX }]);
    }
}
