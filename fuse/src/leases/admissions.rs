//! Tracks the requests that run during a recall.
//!
//! A cached write or a truncation can block the invalidation of a recall whose lease it waits for. The lease client then
//! lets the request run despite the recall, which is called *admitting* it. An admitted write may leave pages in the
//! cache, so another round of invalidation follows.

use std::collections::HashMap;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use kos_types::lease::{GrantId, Span};
use kos_types::{Ino, lock};

use super::spans::hull;

#[derive(Debug)]
struct Round {
    /// The recall that started this invalidation, and the later recalls of the same inode, which wait for it.
    recalls: Vec<GrantId>,
    /// The number of admitted requests that have not finished. It is briefly negative if a request finishes before it
    /// has been counted.
    running: i64,
    /// The pages that admitted writes have filled.
    refilled: Option<Span>,
}

type Rounds = HashMap<Ino, Round>;

#[derive(Default)]
pub(crate) struct Admissions {
    rounds: Mutex<Rounds>,
    changed: Condvar,
}

impl Admissions {
    fn wait<'a>(&self, rounds: MutexGuard<'a, Rounds>) -> MutexGuard<'a, Rounds> {
        self.changed.wait(rounds).unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `invalidate` for a recalled span, and again for whatever admitted requests have put into it. Only one
    /// recall of a file does so at a time.
    pub(crate) fn repeat<E>(
        &self,
        (recall, ino, all): (GrantId, Ino, Span),
        invalidate: impl Fn(Span) -> Result<(), E>,
    ) -> Result<(), E> {
        self.claim(recall, ino);
        let mut result = invalidate(all);
        // Pages outside the span can stay, because other leases cover them.
        while let Some(refilled) =
            self.await_admitted(ino).filter(|pages| result.is_ok() && pages.overlaps(all))
        {
            result = invalidate(refilled.intersection(all));
        }
        lock(&self.rounds).remove(&ino);
        self.changed.notify_all();
        result
    }

    fn claim(&self, recall: GrantId, ino: Ino) {
        let mut rounds = lock(&self.rounds);
        while let Some(round) = rounds.get_mut(&ino) {
            if !round.recalls.contains(&recall) {
                round.recalls.push(recall);
            }
            rounds = self.wait(rounds);
        }
        rounds.insert(ino, Round { recalls: vec![recall], running: 0, refilled: None });
    }

    /// Calls `admit` with the file's waiting recalls. The callback returns how many requests it has started.
    pub(crate) fn admit(&self, ino: Ino, admit: impl FnOnce(&[GrantId]) -> usize) {
        let recalls = lock(&self.rounds).get(&ino).map(|round| round.recalls.clone());
        let admitted = i64::try_from(admit(&recalls.unwrap_or_default())).unwrap_or(i64::MAX);
        lock(&self.rounds).entry(ino).and_modify(|round| round.running += admitted);
    }

    /// Waits for the admitted requests, and returns the pages that they have filled.
    fn await_admitted(&self, ino: Ino) -> Option<Span> {
        let mut rounds = lock(&self.rounds);
        loop {
            let round = rounds.get_mut(&ino)?;
            if round.running == 0 {
                return round.refilled.take();
            }
            // This wait is bounded, because the requests wait only for calls to the node, which time out.
            rounds = self.wait(rounds);
        }
    }

    /// Records that an admitted request has finished, and which pages it has filled.
    pub(crate) fn finished(&self, ino: Ino, filled: Option<Span>) {
        if let Some(round) = lock(&self.rounds).get_mut(&ino) {
            round.running -= 1;
            round.refilled = round.refilled.into_iter().chain(filled).reduce(hull);
        }
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Ino = Ino(7);
    const RECALL: GrantId = GrantId { term: 1, counter: 1 };
    const RECALLED: Span = Span { start: 10, end: 40 };

    /// Returns the spans that are invalidated if the first round admits a write and ends with `result`.
    fn rounds(filled: Option<Span>, result: Result<(), ()>) -> Vec<Span> {
        let (admissions, spans) = (Admissions::default(), Mutex::new(Vec::new()));
        let invalidate = |span| {
            lock(&spans).push(span);
            if span == RECALLED {
                admissions.admit(FILE, |recalls| {
                    assert_eq!(recalls, [RECALL]);
                    admissions.finished(FILE, filled);
                    1
                });
            }
            result
        };
        assert_eq!(admissions.repeat((RECALL, FILE, RECALLED), invalidate), result);
        assert!(lock(&admissions.rounds).is_empty(), "the file's next recall could not start");
        spans.into_inner().expect("no panic")
    }

    #[test]
    fn pages_of_an_admitted_write_are_dropped_again() {
        let filled = Some(Span { start: 30, end: 50 });
        assert_eq!(rounds(filled, Ok(())), [RECALLED, Span { start: 30, end: 40 }]);
        assert_eq!(rounds(None, Ok(())), [RECALLED]);
        assert_eq!(rounds(filled, Err(())), [RECALLED]);
    }
}
