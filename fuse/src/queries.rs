//! Assigns inode numbers to query files. A query file is a virtual file whose name is a query, such as a job
//! search, and whose contents are the result. Looking the name up creates the file.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};

use kos_types::lock;

/// A bit that is set in the inode number of every query file (a virtual file whose name is a query). The bit
/// gives these files their own range of inode numbers. Ordinary control files have lower numbers, and the
/// virtual files of jobs have higher ones.
const MARK: u64 = 1 << 45;
/// Number of queries that are remembered. Forgetting an older query is harmless: its inode is reported as
/// stale, and the kernel then looks the name up again.
const QUERIES_MAX: usize = 4096;

/// Identifies a query file by its parent directory and its file name.
type QueryName = (usize, Arc<str>);

/// Maps inode numbers to the most recently used query files, which are virtual files whose name is a query.
#[derive(Default)]
pub(crate) struct QueryFiles {
    /// Hashes a query to its inode number. Each process uses a different seed. After a restart, the kernel
    /// may still use old inode numbers, and the new seed keeps them from matching any query.
    hasher: RandomState,
    recent: Mutex<(HashMap<u64, QueryName>, VecDeque<u64>)>,
}

impl QueryFiles {
    /// Remembers a query, and returns the number that identifies its virtual file. The same query gets the
    /// same number for as long as this process runs.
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
