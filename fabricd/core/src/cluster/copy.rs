//! The state machine of a metadata replica.
//!
//! A replica stores its [`History`], including the term and number of its last change, inside the metadata
//! database, so that the two change atomically.

use serde::{Deserialize, Serialize};

use super::{At, History};

/// A request from the leader to a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Appends the changes after `after`, up to and including `last`. They all belong to one term. If `after
    /// == last`, the request carries no changes and only asks for the replica's status.
    Add {
        /// The position at which the replica must end for the append to apply.
        after: At,
        /// The position of the last change in this request.
        last: At,
        /// The number of the last change that may have been acknowledged to a client.
        settled: u64,
    },
    /// Resyncs the replica: replaces it with a complete database that has the given history.
    Replace(History),
    /// Makes all of the replica's changes durable on disk.
    Sync,
}

/// A disk operation that the caller must perform before it calls `Copy::next` again. Syncs may run
/// concurrently with other tasks; the other tasks run one at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Task {
    /// Write the received changes and the replica's new position. The write survives a process crash, but not
    /// a power failure.
    Write,
    /// Write the replacement database next to the current one, and sync it.
    WriteBeside,
    /// Swap the replacement database in for the current one.
    Exchange,
    /// Sync all changes up to this position to disk.
    Sync(At),
    /// Store the machine's boot ID next to the replica, which marks the replica as up to date until the next
    /// reboot.
    Note,
}

/// A replica's progress, which it returns in response to every [`Request`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Has {
    /// The position of the replica's last change.
    pub last: At,
    /// The number of the last change that is durable on disk.
    pub synced: u64,
    /// True if the replica still has every change that it ever acknowledged. A reboot can lose unsynced
    /// changes.
    pub is_sure: bool,
    /// True if the replica's process wants to shut down, and is waiting to be removed from the in-sync set.
    pub ends: bool,
}

/// The error for a request from a deposed leader. It holds the newer term that the replica knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced(pub u64);

/// The replication state of one machine's metadata replica.
#[derive(Debug, Clone)]
pub struct Copy {
    /// The highest term seen. Requests from leaders of lower terms are rejected.
    term: u64,
    history: History,
    /// The number of the oldest change that is still in the replica's log.
    log: u64,
    synced: u64,
    is_sure: bool,
    ends: bool,
}

impl Copy {
    /// Resumes a replica that has `history`. `term` is the highest term that this machine's Raft knows.
    ///
    /// The replica is up to date only if its stored boot ID is the current one or it was shut down cleanly.
    /// Otherwise a power failure may have lost its unsynced changes.
    #[must_use]
    pub const fn new(history: History, term: u64, is_sure: bool) -> Self {
        Self { term, history, log: 0, synced: 0, is_sure, ends: false }
    }

    /// Records that the log was trimmed and now starts at change number `first`.
    pub const fn cut_log(&mut self, first: u64) {
        self.log = first;
    }

    /// Announces that this replica's process is shutting down, so that the leader removes it from the in-sync
    /// set or transfers the leadership.
    pub const fn end(&mut self) {
        self.ends = true;
    }

    /// Returns the progress to report to the leader.
    #[must_use]
    pub fn has(&self) -> Has {
        Has { last: self.history.last(), synced: self.synced, is_sure: self.is_sure, ends: self.ends }
    }

    /// Returns the summary of which changes this replica has.
    #[must_use]
    pub const fn history(&self) -> &History {
        &self.history
    }

    /// Returns true if another replica that ends at `after` can catch up from this replica's log, without a
    /// resync.
    #[must_use]
    pub fn continues(&self, after: At) -> bool {
        self.history.has(after) && after.number + 1 >= self.log
    }

    /// Returns the next request for catching up another replica that ends at `after`: an append if possible,
    /// or else a resync. See [`Request::Add`] for the last parameter.
    #[must_use]
    pub fn next_for(&self, after: At, settled: u64) -> Request {
        if self.continues(after) {
            Request::Add { after, last: self.history.run(after), settled }
        } else {
            Request::Replace(self.history.clone())
        }
    }

    /// Advances the handling of `request` from the leader of `term`. `done` is the task that the caller has
    /// just completed. Returns the next task, or `None` when the caller should respond with [`Self::has`].
    ///
    /// # Errors
    /// `Replaced` if the replica knows a higher term.
    pub fn next(
        &mut self,
        term: u64,
        request: &Request,
        done: Option<Task>,
    ) -> Result<Option<Task>, Replaced> {
        // Record the completed task before checking the term: the disk has changed even if the leader was
        // deposed.
        match (request, done) {
            (Request::Add { last, .. }, Some(Task::Write)) => self.history.add(*last),
            (Request::Replace(history), Some(Task::Exchange)) => {
                self.history = history.clone();
                self.synced = history.last().number;
            }
            // A resync may have replaced the database while the sync was running.
            (_, Some(Task::Sync(at))) if self.history.has(at) => self.synced = self.synced.max(at.number),
            _ => {}
        }
        if term < self.term {
            return Err(Replaced(self.term));
        }
        self.term = term;
        let own = self.history.last();
        Ok(match (request, done) {
            (Request::Add { after, last, .. }, None) if *after == own && last.number > own.number => {
                Some(Task::Write)
            }
            // The replica has regained every acknowledged change that a power failure could have lost, so it
            // is up to date again.
            (Request::Add { last, settled, .. }, None | Some(Task::Write))
                if *last == own && own.number >= *settled && !self.is_sure =>
            {
                self.is_sure = true;
                Some(Task::Note)
            }
            // Stage the new database before the swap, so that a power failure always leaves one complete
            // replica.
            (Request::Replace(_), None) => Some(Task::WriteBeside),
            (Request::Replace(_), Some(Task::WriteBeside)) => Some(Task::Exchange),
            (Request::Sync, None) if self.synced < own.number => Some(Task::Sync(own)),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;
    use alloc::vec::Vec;

    use super::*;

    const fn at(term: u64, number: u64) -> At {
        At { term, number }
    }

    const fn add(after: At, last: At, settled: u64) -> Request {
        Request::Add { after, last, settled }
    }

    /// Runs `request` to completion, and returns the disk tasks that the replica asked for.
    fn ask(copy: &mut Copy, term: u64, request: &Request) -> Result<Vec<Task>, Replaced> {
        let mut done = Vec::new();
        while let Some(task) = copy.next(term, request, done.last().copied())? {
            done.push(task);
        }
        Ok(done)
    }

    #[test]
    fn it_adds_what_follows_its_end_and_hears_no_earlier_leader() {
        let mut copy = Copy::new(History::default(), 3, true);
        assert_eq!(ask(&mut copy, 2, &add(at(0, 0), at(2, 1), 0)), Err(Replaced(3)));
        assert_eq!(ask(&mut copy, 3, &add(at(0, 0), at(3, 4), 0)), Ok(vec![Task::Write]));
        for elsewhere in [at(3, 3), at(2, 4), at(3, 5)] {
            assert_eq!(ask(&mut copy, 5, &add(elsewhere, at(5, 9), 0)), Ok(vec![]), "the append is ignored");
        }
        assert_eq!((copy.has().last, copy.has().synced), (at(3, 4), 0));
        assert_eq!(ask(&mut copy, 5, &Request::Sync), Ok(vec![Task::Sync(at(3, 4))]));
        assert_eq!(copy.has().synced, 4);
        assert_eq!(ask(&mut copy, 4, &Request::Sync), Err(Replaced(5)));
    }

    #[test]
    fn after_a_reboot_it_is_sure_once_it_has_what_was_answered() {
        let mut copy = Copy::new([at(1, 7)].into_iter().collect(), 1, false);
        assert_eq!(ask(&mut copy, 2, &add(at(1, 7), at(1, 8), 9)), Ok(vec![Task::Write]));
        assert!(!copy.has().is_sure);
        assert_eq!(ask(&mut copy, 2, &add(at(1, 8), at(1, 9), 9)), Ok(vec![Task::Write, Task::Note]));
        assert!(copy.has().is_sure);
    }

    #[test]
    fn one_that_went_another_way_is_made_anew_beside_the_old_one() {
        let own = Copy::new([at(1, 7), at(3, 9)].into_iter().collect(), 3, true);
        assert_eq!(own.next_for(at(1, 5), 0), add(at(1, 5), at(1, 7), 0), "one term at a time");
        assert_eq!(own.next_for(at(1, 7), 0), add(at(1, 7), at(3, 9), 0));
        let anew = own.next_for(at(1, 8), 0);
        assert_eq!(anew, Request::Replace(own.history().clone()));
        let mut other = Copy::new([at(1, 8)].into_iter().collect(), 1, true);
        assert_eq!(other.next(3, &anew, None), Ok(Some(Task::WriteBeside)));
        assert_eq!(other.has().last, at(1, 8), "the old one is there until the new one is on disk");
        assert_eq!(other.next(3, &anew, Some(Task::WriteBeside)), Ok(Some(Task::Exchange)));
        assert_eq!(other.next(3, &anew, Some(Task::Exchange)), Ok(None));
        assert_eq!((other.has().last, other.has().synced), (at(3, 9), 9));
    }
}
