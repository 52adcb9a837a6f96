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
const QUERIES_MAX: usize = 4096;

/// The directory that a name was looked up in, and the name.
type QueryName = (usize, Arc<str>);

/// The most recent queries, by number.
#[derive(Default)]
pub(crate) struct QueryFiles {
    /// Seeded per process, so that numbers that the kernel cached from a previous process match no query.
    hasher: RandomState,
    recent: Mutex<(HashMap<u64, QueryName>, VecDeque<u64>)>,
}

impl QueryFiles {
    /// Remembers a query and returns its number, which is stable within this process.
    pub(crate) fn number(&self, dir: usize, name: &str) -> u64 {
        let number = MARK | self.hasher.hash_one((dir, name)) & (MARK - 1);
        let (all, order) = &mut *lock(&self.recent);
        if all.insert(number, (dir, name.into())).is_none() {
            order.push_back(number);
        }
        if order.len() > QUERIES_MAX {
            order.pop_front().and_then(|oldest| all.remove(&oldest));
        }
        number
    }

    pub(crate) fn find(&self, number: u64) -> Option<QueryName> {
        (number & MARK != 0).then(|| lock(&self.recent).0.get(&number).cloned())?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicted_query_gets_the_same_number_again() {
        let queries = QueryFiles::default();
        let first = queries.number(3, "all");
        assert_eq!(queries.find(first), Some((3, "all".into())));
        for other in 0..QUERIES_MAX {
            queries.number(3, &other.to_string());
        }
        assert_eq!((queries.find(first), queries.find(3)), (None, None));
        assert_eq!(queries.number(3, "all"), first);
    }
}
