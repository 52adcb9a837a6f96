//! Dropping cached pages while programs read them. The kernel waits for a page that is being read, and that read may be
//! parked until the lease is back for which the page is dropped. To break the deadlock, parked requests are admitted
//! when the kernel takes too long, and the pages that they filled are dropped in another round.

use std::collections::HashMap;
use std::io;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kos_types::lease::{GrantId, Span};
use kos_types::{Ino, lock};

use crate::kernel_cache::Caches;

/// Dropping takes some microseconds a page, unless the kernel waits for a request.
pub(crate) const STUCK: Duration = Duration::from_millis(5);
/// More ranges than this are the whole file: as many as requests can wait, so that each round is smaller than the one before.
const RANGES_MAX: usize = 1024;
/// Looks at nothing at all.
const IDLE: Duration = Duration::from_secs(1);

/// Bytes from an offset on; all from there for no bytes.
pub(crate) type Range = (u64, u64);
const WHOLE: Range = (0, 0);

/// Bytes dropped at once of what admitted requests filled. A program may read the first page again while the kernel
/// writes the last one back, but not the last one: so each round has less to drop.
const PIECE: u64 = 64 << 10;

/// The bytes of a range.
pub(crate) const fn bytes((off, len): Range) -> Span {
    Span { start: off, end: if len == 0 { u64::MAX } else { off.saturating_add(len) } }
}

/// The same the other way.
pub(crate) const fn range(span: Span) -> Range {
    (span.start, if span.end == u64::MAX { 0 } else { span.end - span.start })
}

/// What of these ranges lies within `all`, in pieces, each byte once.
fn pieces(mut ranges: Vec<Range>, all: Span) -> impl Iterator<Item = Span> {
    ranges.sort_unstable();
    let mut next = all.start;
    ranges.into_iter().flat_map(move |touched| {
        let span = bytes(touched).and(all);
        let start = span.start.max(next);
        next = next.max(span.end);
        // A range without an end is dropped at once.
        let step = if span.end == u64::MAX { u64::MAX } else { PIECE };
        let mut left = Span { start, end: span.end };
        std::iter::from_fn(move || {
            let piece = Span { start: left.start, end: left.start.saturating_add(step).min(left.end) };
            left.start = piece.end;
            (piece.start < piece.end).then_some(piece)
        })
    })
}

/// Runs after the kernel was notified.
pub(crate) type Then = Box<dyn FnOnce() + Send>;

/// Too many ranges are the whole file.
fn add(ranges: &mut Vec<Range>, range: Option<Range>) {
    if ranges.len() == RANGES_MAX {
        *ranges = vec![WHOLE];
    }
    ranges.extend(range);
}

fn wait_for<'a>(wake: &Condvar, state: MutexGuard<'a, State>, time: Duration) -> MutexGuard<'a, State> {
    wake.wait_timeout(state, time).unwrap_or_else(PoisonError::into_inner).0
}

#[derive(Debug)]
struct Round {
    /// For which recall, if it is for one, and others that wait for the inode and have thrown out nothing yet.
    recalls: Vec<GrantId>,
    /// What the kernel is dropping, and since when.
    since: Option<(Instant, Span)>,
    /// Requests are being admitted: their number is not known yet.
    admitting: bool,
    /// Admitted requests that have not ended; below zero when they end before they are counted.
    running: i64,
    /// The ranges that they touched.
    ranges: Vec<Range>,
}

/// A notification that the kernel gets before a request is answered.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Tell {
    /// Drop all pages.
    Drop,
    /// The file has at least so many bytes.
    Enlarge(u64),
}

#[derive(Default)]
struct State {
    rounds: HashMap<Ino, Round>,
    /// Ranges whose pages hold bytes of another offset.
    wrong: HashMap<Ino, Vec<Range>>,
    /// Notifications to send, and what runs after each: it answers a request.
    waiting: Vec<(Ino, Tell, Then)>,
    stopping: bool,
}

/// The inodes whose pages are being dropped.
#[derive(Default)]
pub(crate) struct Pages {
    state: Mutex<State>,
    changed: Condvar,
    /// Notified when the kernel begins to drop pages, and did not before.
    begun: Condvar,
}

impl Pages {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn wait<'a>(&self, state: MutexGuard<'a, State>, time: Duration) -> MutexGuard<'a, State> {
        wait_for(&self.changed, state, time)
    }

    /// Drop all pages of a range of a file, also those that are filled meanwhile.
    pub(crate) fn drop_all(
        &self,
        kernel: &dyn Caches,
        recall: Option<GrantId>,
        (ino, all): (Ino, Span),
    ) -> io::Result<()> {
        self.claim(recall, ino);
        let throw_out = |span| {
            self.begin(ino, span);
            let (off, len) = range(span);
            kernel.drop_range(ino, off, len)
        };
        let mut result = throw_out(all);
        // Pages outside of the range are there under leases that nobody waits for here.
        loop {
            let touched = self.end(ino);
            if result.is_err() || touched.is_empty() {
                break;
            }
            result = pieces(touched, all).try_for_each(&throw_out);
        }
        self.state().rounds.remove(&ino);
        self.changed.notify_all();
        result
    }

    /// One at a time for each inode.
    fn claim(&self, recall: Option<GrantId>, ino: Ino) {
        let mut state = self.state();
        while let Some(round) = state.rounds.get_mut(&ino) {
            round.recalls.extend(recall.filter(|recall| !round.recalls.contains(recall)));
            state = self.wait(state, IDLE);
        }
        let round = Round {
            recalls: recall.into_iter().collect(),
            since: None,
            admitting: false,
            running: 0,
            ranges: Vec::new(),
        };
        state.rounds.insert(ino, round);
    }

    fn begin(&self, ino: Ino, span: Span) {
        let mut state = self.state();
        let is_first = state.rounds.values().all(|round| round.since.is_none());
        if let Some(round) = state.rounds.get_mut(&ino) {
            round.since = Some((Instant::now(), span));
        }
        // Otherwise it looks at them anyway.
        if is_first {
            self.begun.notify_all();
        }
    }

    /// Wait for admitted requests, and answer the ranges that they touched.
    fn end(&self, ino: Ino) -> Vec<Range> {
        let mut state = self.state();
        loop {
            let Some(round) = state.rounds.get_mut(&ino) else { return Vec::new() };
            round.since = None;
            if !round.admitting && round.running == 0 {
                return std::mem::take(&mut round.ranges);
            }
            // They wait for the fabric, and that has deadlines.
            state = self.wait(state, IDLE);
        }
    }

    /// An admitted request was answered.
    pub(crate) fn ended(&self, ino: Ino, range: Option<Range>) {
        if let Some(round) = self.state().rounds.get_mut(&ino) {
            round.running -= 1;
            add(&mut round.ranges, range);
        }
        self.changed.notify_all();
    }

    /// Have the pages of a range dropped soon: the kernel cached an append at an outdated end of the file.
    pub(crate) fn wrong(&self, ino: Ino, range: Range) {
        add(self.state().wrong.entry(ino).or_default(), Some(range));
        self.changed.notify_all();
    }

    /// Notify the kernel of a file, in a thread that may wait for its pages, and then run something.
    pub(crate) fn tell_then(&self, ino: Ino, tell: Tell, then: Then) {
        self.state().waiting.push((ino, tell, then));
        self.changed.notify_all();
    }

    /// Send the notifications that others ask for, until [`Self::stop`]. `each` is called each second.
    pub(crate) fn tell_for_others(&self, kernel: &dyn Caches, mut each: impl FnMut()) {
        let drop_ranges = |ino: Ino, ranges: &[Range]| {
            let dropped = ranges.iter().try_for_each(|&(off, len)| kernel.drop_range(ino, off, len));
            if let Err(e) = dropped {
                kos_types::log!(
                    "kos-fuse: cannot invalidate the page cache of inode {}, so \
                     reads may return stale data: {e}",
                    ino.0
                );
            }
        };
        let mut last = Instant::now();
        let mut state = self.state();
        while !state.stopping {
            let (wrong, waiting) = (std::mem::take(&mut state.wrong), std::mem::take(&mut state.waiting));
            if wrong.is_empty() && waiting.is_empty() && last.elapsed() < IDLE {
                state = self.wait(state, IDLE);
                continue;
            }
            drop(state);
            wrong.into_iter().for_each(|(ino, ranges)| drop_ranges(ino, &ranges));
            for (ino, tell, then) in waiting {
                match tell {
                    Tell::Drop => drop_ranges(ino, &[WHOLE]),
                    Tell::Enlarge(size) => {
                        if let Err(e) = kernel.enlarge(ino, size) {
                            kos_types::log!(
                                "kos-fuse: cannot update the size of inode {}, so memory \
                                 mappings may see a shorter file: {e}",
                                ino.0
                            );
                        }
                    }
                }
                then();
            }
            if last.elapsed() >= IDLE {
                each();
                last = Instant::now();
            }
            state = self.state();
        }
        // They are answered all the same: the mount ends, and nobody reads old pages any more.
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        waiting.into_iter().for_each(|(.., then)| then());
    }

    /// Admit requests where the kernel waits for them, until [`Self::stop`]. `admit` answers how many.
    pub(crate) fn watch(&self, admit: impl Fn(&[GrantId], Ino, Span) -> usize) {
        let mut state = self.state();
        while !state.stopping {
            let stuck = |round: &Round| round.since.filter(|(since, _)| since.elapsed() >= STUCK);
            let found = state.rounds.iter_mut().find_map(|(&ino, round)| Some((ino, stuck(round)?.1, round)));
            let Some((ino, span, round)) = found else {
                let busy = state.rounds.values().any(|round| round.since.is_some());
                state = wait_for(&self.begun, state, if busy { STUCK } else { IDLE });
                continue;
            };
            round.admitting = true;
            round.since = Some((Instant::now(), span));
            let recalls = round.recalls.clone();
            drop(state);
            let admitted = admit(&recalls, ino, span);
            state = self.state();
            if let Some(round) = state.rounds.get_mut(&ino) {
                round.admitting = false;
                round.running += i64::try_from(admitted).unwrap_or(i64::MAX);
            }
            self.changed.notify_all();
        }
    }

    pub(crate) fn stop(&self) {
        self.state().stopping = true;
        self.changed.notify_all();
        self.begun.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::thread;

    use super::*;

    const PAGE: u64 = 4096;
    const SPAN: Span = Span { start: 16 * PAGE, end: 40 * PAGE };
    const RECALL: GrantId = GrantId { term: 1, counter: 1 };

    #[test]
    fn what_was_let_in_goes_in_pieces_and_once() {
        let touched =
            vec![(20 * PAGE, 2 * PAGE), (0, 17 * PAGE), (20 * PAGE, 17 * PAGE), (39 * PAGE, 9 * PAGE)];
        let found = pieces(touched, SPAN).map(range).map(|(off, len)| (off / PAGE, len / PAGE));
        let found: Vec<_> = found.collect();
        assert_eq!(found, [(16, 1), (20, 2), (22, 15), (39, 1)]);
        assert_eq!(pieces(vec![WHOLE], bytes(WHOLE)).map(range).collect::<Vec<_>>(), [WHOLE]);
        assert_eq!(pieces(vec![WHOLE], SPAN).map(|piece| range(piece).1).sum::<u64>(), 24 * PAGE);
    }

    /// A kernel that is slow to write pages back, and a program that wants the first of them again, but cannot have the last one,
    /// which is being written.
    struct Slow<'a> {
        pages: &'a Pages,
        rounds: AtomicU32,
    }

    impl Caches for Slow<'_> {
        fn drop_range(&self, _file: Ino, _off: u64, _len: u64) -> io::Result<()> {
            self.rounds.fetch_add(1, Ordering::SeqCst);
            thread::sleep(4 * STUCK);
            Ok(())
        }

        fn drop_attributes(&self, _file: Ino) -> io::Result<()> {
            unreachable!("nobody asks for it")
        }

        fn drop_name(&self, _name: (Ino, &[u8]), _stays: bool) -> io::Result<()> {
            unreachable!("nobody asks for it")
        }

        fn enlarge(&self, _file: Ino, _size: u64) -> io::Result<()> {
            unreachable!("nobody asks for it")
        }
    }

    #[test]
    fn a_recall_ends_though_programs_want_its_pages_again() {
        let pages = Pages::default();
        let kernel = Slow { pages: &pages, rounds: AtomicU32::new(0) };
        thread::scope(|scope| {
            scope.spawn(|| {
                pages.watch(|recalls, ino, span| {
                    assert_eq!((recalls, ino), (&[RECALL][..], Ino(7)));
                    let rest = span.end - span.start - PAGE;
                    if rest > 0 {
                        kernel.pages.ended(ino, Some((span.start, rest)));
                    }
                    usize::from(rest > 0)
                });
            });
            pages.drop_all(&kernel, Some(RECALL), (Ino(7), bytes((0, 8 * PAGE)))).expect("no error");
            pages.stop();
        });
        assert!((2..=8).contains(&kernel.rounds.into_inner()), "each is about less");
    }
}
