//! Identifies metadata changes, and summarizes which changes a replica has.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

/// The number of recent terms that a history remembers. A replica that ends in an older term must be
/// resynced.
const TERMS_MAX: usize = 1024;

/// The position of a metadata change in the replicated log. Two leaders may use the same number, but each
/// term has only one leader, so the pair is unique.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Hash, Serialize, Deserialize)]
pub struct At {
    /// The term of the leader that made the change.
    pub term: u64,
    /// The change's sequence number, which keeps counting across terms.
    pub number: u64,
}

/// The position of a replica's last change in each term, oldest first. The leader uses it to detect replicas
/// that have diverged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct History(Vec<At>);

impl Default for History {
    fn default() -> Self {
        Self([At::default()].into())
    }
}

/// Builds a history from positions in log order. The last position of each term is sufficient.
impl FromIterator<At> for History {
    fn from_iter<T: IntoIterator<Item = At>>(changes: T) -> Self {
        let mut history = Self::default();
        changes.into_iter().for_each(|at| history.add(at));
        history
    }
}

impl History {
    /// Returns the position of the newest change.
    #[must_use]
    pub fn last(&self) -> At {
        self.0.last().copied().unwrap_or_default()
    }

    /// Returns true if the change at position `at` is part of this history.
    #[must_use]
    pub fn has(&self, at: At) -> bool {
        let nth = self.0.partition_point(|end| end.term < at.term);
        let is_behind = |before: usize| self.0.get(before).is_some_and(|end| end.number < at.number);
        self.0.get(nth).is_some_and(|end| {
            *end == at
                || end.term == at.term && at.number < end.number && nth.checked_sub(1).is_some_and(is_behind)
        })
    }

    /// Returns the last position in the term of the change that follows `after`, or `after` itself if no
    /// change follows.
    #[must_use]
    pub fn run(&self, after: At) -> At {
        self.0.iter().find(|end| end.number > after.number).copied().unwrap_or(after)
    }

    /// Returns this history extended up to `last`. All added changes must belong to the term of `last`.
    #[must_use]
    pub fn then(mut self, last: At) -> Self {
        self.add(last);
        self
    }

    /// Extends the history up to `last`. All added changes must belong to the term of `last`.
    pub(super) fn add(&mut self, last: At) {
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

    const fn at(term: u64, number: u64) -> At {
        At { term, number }
    }

    #[test]
    fn a_change_is_known_by_term_and_number() {
        let mut history = History::default();
        assert!(history.has(At::default()) && !history.has(at(1, 1)));
        for last in [at(1, 3), at(1, 5), at(4, 9)] {
            history.add(last);
        }
        for known in [at(0, 0), at(1, 1), at(1, 5), at(4, 6), at(4, 9)] {
            assert!(history.has(known), "{known:?}");
        }
        for other in [at(1, 0), at(1, 6), at(2, 3), at(4, 5), at(4, 10), at(5, 9)] {
            assert!(!history.has(other), "{other:?}");
        }
        assert_eq!(
            [at(0, 0), at(1, 4), at(1, 5), at(4, 9)].map(|at| history.run(at)),
            [at(1, 5), at(1, 5), at(4, 9), at(4, 9)]
        );
    }

    #[test]
    fn what_is_forgotten_is_not_taken_for_known() {
        let mut history = History::default();
        (1..=2000).for_each(|term| history.add(at(term, 10 * term)));
        assert!(history.0.len() == TERMS_MAX && history.has(at(1990, 19_895)));
        assert!(!history.has(at(5, 45)) && !history.has(at(0, 0)));
    }
}
