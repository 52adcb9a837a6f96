//! Assigns inode numbers to query files: control files whose name is a query, and which exist as soon as they
//! are looked up.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};

use kos_types::lock;

/// The highest bit of a query file's number, which places it above the control tree's entries and below the
/// jobs' virtual files.
const MARK: u64 = 1 << 45;
/// Number of queries that are remembered. An evicted inode becomes stale, so the kernel looks its name up
/// again.
const KEPT_MAX: usize = 4096;

/// The directory that a name was looked up in, and the name.
type Question = (usize, Arc<str>);

/// The most recent queries, by number.
#[derive(Default)]
pub(crate) struct Questions {
    /// Seeded per process, so that numbers that the kernel cached from a previous process match no query.
    hasher: RandomState,
    kept: Mutex<(HashMap<u64, Question>, VecDeque<u64>)>,
}

impl Questions {
    /// Remembers a query and returns its number, which is stable within this process.
    pub(crate) fn number(&self, dir: usize, name: &str) -> u64 {
        let number = MARK | self.hasher.hash_one((dir, name)) & (MARK - 1);
        let (all, order) = &mut *lock(&self.kept);
        if all.insert(number, (dir, name.into())).is_none() {
            order.push_back(number);
        }
        if order.len() > KEPT_MAX {
            order.pop_front().and_then(|oldest| all.remove(&oldest));
        }
        number
    }

    pub(crate) fn find(&self, number: u64) -> Option<Question> {
        (number & MARK != 0).then(|| lock(&self.kept).0.get(&number).cloned())?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_is_forgotten_and_comes_back_with_its_number() {
        let questions = Questions::default();
        let first = questions.number(3, "all");
        assert_eq!(questions.find(first), Some((3, "all".into())));
        for other in 0..KEPT_MAX {
            questions.number(3, &other.to_string());
        }
        assert_eq!((questions.find(first), questions.find(3)), (None, None));
        assert_eq!(questions.number(3, "all"), first);
    }
}
