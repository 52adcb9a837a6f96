//! Identifies metadata changes, and summarizes which changes a replica has.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

/// The number of recent leader terms that a `TermHistory` remembers. If a replica falls further behind than
/// this, its database must be replaced with a complete copy (a resync).
const TERMS_MAX: usize = 1024;

/// The position of a metadata change in the replicated log: a leader's term and a sequence number. The number
/// alone is not unique, because two leaders can assign it to different changes. The pair is unique, because
/// each term has only one leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Hash, Serialize, Deserialize)]
pub struct LogPosition {
    /// The term of the leader that made the change.
    pub term: u64,
    /// The change's sequence number, which keeps counting across terms.
    pub number: u64,
}

/// A summary of which changes a metadata replica has. The list has one entry per leader term, oldest first.
/// Each entry is the position of the last change made during that term. The leader uses the summary to detect
/// replicas that have diverged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermHistory(Vec<LogPosition>);

impl Default for TermHistory {
    fn default() -> Self {
        Self([LogPosition::default()].into())
    }
}

/// Builds a `TermHistory` from the positions of a replica's changes, in log order. It is enough to pass the
/// last position of each term.
impl FromIterator<LogPosition> for TermHistory {
    fn from_iter<T: IntoIterator<Item = LogPosition>>(changes: T) -> Self {
        let mut history = Self::default();
        changes.into_iter().for_each(|at| history.extend_to(at));
        history
    }
}

impl TermHistory {
    /// Returns the position of the newest change.
    #[must_use]
    pub fn last(&self) -> LogPosition {
        self.0.last().copied().unwrap_or_default()
    }

    /// Returns true if the replica is known to have the change at position `at`.
    #[must_use]
    pub fn contains(&self, at: LogPosition) -> bool {
        let nth = self.0.partition_point(|end| end.term < at.term);
        let is_behind = |before: usize| self.0.get(before).is_some_and(|end| end.number < at.number);
        self.0.get(nth).is_some_and(|end| {
            *end == at
                || end.term == at.term && at.number < end.number && nth.checked_sub(1).is_some_and(is_behind)
        })
    }

    /// Returns the next end of a leader term that comes after the given position. The end of a term is the
    /// position of the last change made during that term. If there are no later changes, returns the given
    /// position.
    #[must_use]
    pub fn term_end_after(&self, after: LogPosition) -> LogPosition {
        self.0.iter().find(|end| end.number > after.number).copied().unwrap_or(after)
    }

    /// Returns this history, extended to include all changes up to the position `last`. All of the added
    /// changes must have been made during the leader term `last.term`.
    #[must_use]
    pub fn extended_to(mut self, last: LogPosition) -> Self {
        self.extend_to(last);
        self
    }

    /// Records that the replica now has all changes up to the position `last`. All of the added changes must
    /// have been made during the leader term `last.term`.
    pub(super) fn extend_to(&mut self, last: LogPosition) {
        match self.0.last_mut() {
            Some(end) if end.term == last.term => *end = last,
            _ => self.0.push(last),
        }
        let old = self.0.len().saturating_sub(TERMS_MAX);
        self.0.drain(..old);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(term: u64, number: u64) -> LogPosition {
        LogPosition { term, number }
    }

    #[test]
    fn a_change_is_known_by_term_and_number() {
        let mut history = TermHistory::default();
        assert!(history.contains(LogPosition::default()) && !history.contains(at(1, 1)));
        for last in [at(1, 3), at(1, 5), at(4, 9)] {
            history.extend_to(last);
        }
        for known in [at(0, 0), at(1, 1), at(1, 5), at(4, 6), at(4, 9)] {
            assert!(history.contains(known), "{known:?}");
        }
        for other in [at(1, 0), at(1, 6), at(2, 3), at(4, 5), at(4, 10), at(5, 9)] {
            assert!(!history.contains(other), "{other:?}");
        }
        assert_eq!(
            [at(0, 0), at(1, 4), at(1, 5), at(4, 9)].map(|at| history.term_end_after(at)),
            [at(1, 5), at(1, 5), at(4, 9), at(4, 9)]
        );
    }

    #[test]
    fn history_does_not_contain_trimmed_terms() {
        let mut history = TermHistory::default();
        (1..=2000).for_each(|term| history.extend_to(at(term, 10 * term)));
        assert!(history.0.len() == TERMS_MAX && history.contains(at(1990, 19_895)));
        assert!(!history.contains(at(5, 45)) && !history.contains(at(0, 0)));
    }
}
