//! Remembers which directory entries were listed together, and chooses the entries to prefetch after a cache
//! miss. The `prefetch` module fetches them.

use std::sync::{Arc, Mutex};

use kos_types::fabric::Prefetch;
use kos_types::{Cache, Dirent, FileKind, Ino, lock};

use crate::limits::{PREFETCH_BYTES_MAX, PREFETCH_FILE_BYTES_MAX, READ_LEASES_PER_REQUEST_MAX};
use crate::protocol::trailer::SpareOpen;

/// The number of directory entries in one generation of the `Siblings` cache. The cache keeps two
/// generations, so it holds up to twice this number.
const ENTRIES_GENERATION: usize = 32 << 10;
/// Each cache miss in a group of directory entries prefetches this many times as many entries as the previous
/// miss.
const GROWTH: usize = 8;
/// The first cache miss in a group of directory entries prefetches the attributes of this many entries.
const FIRST_ATTRIBUTES: usize = 16;

/// The entries of a group that have not been fetched yet.
#[derive(Debug)]
struct Unfetched {
    /// Each entry's inode and the number of bytes to fetch for it, in listing order.
    entries: Vec<(Ino, u64)>,
    /// The number of entries that the next cache miss fetches.
    batch: usize,
}

impl Unfetched {
    /// Removes and returns the entries to fetch together with `missed`. Prefers the entries that follow it.
    pub(super) fn take_with(&mut self, missed: Ino) -> Vec<Ino> {
        let Some(at) = self.entries.iter().position(|&(ino, _)| ino == missed) else { return Vec::new() };
        self.entries.rotate_left(at);
        let mut bytes = 0;
        let fits = |&&(_, size): &&(Ino, u64)| {
            bytes += size;
            bytes <= PREFETCH_BYTES_MAX - PREFETCH_FILE_BYTES_MAX
        };
        let count = self.entries.iter().take(self.batch).take_while(fits).count();
        self.batch = self.batch.saturating_mul(GROWTH);
        self.entries.drain(..count).skip(1).map(|(ino, _)| ino).collect()
    }
}

#[derive(Debug)]
struct SiblingGroup {
    attributes: Unfetched,
    contents: Unfetched,
}

/// Maps each recently listed inode to its group of directory entries.
#[derive(Debug)]
pub(super) struct Siblings(Cache<Ino, Arc<Mutex<SiblingGroup>>>);

impl Siblings {
    pub(super) fn new() -> Self {
        Self(Cache::new(ENTRIES_GENERATION))
    }

    pub(super) fn record(&self, listing: &[Dirent]) {
        for entries in listing.chunks(READ_LEASES_PER_REQUEST_MAX) {
            let mut all: Vec<_> = entries.iter().map(|entry| &entry.attr).collect();
            all.retain(|attr| matches!(attr.kind, FileKind::File | FileKind::Dir));
            let small = all.iter().filter(|attr| {
                attr.kind == FileKind::File
                    && attr.size <= PREFETCH_FILE_BYTES_MAX
                    && SpareOpen::is_allowed(attr)
            });
            let group = Arc::new(Mutex::new(SiblingGroup {
                attributes: Unfetched {
                    entries: all.iter().map(|attr| (attr.ino, 0)).collect(),
                    batch: FIRST_ATTRIBUTES,
                },
                contents: Unfetched { entries: small.map(|attr| (attr.ino, attr.size)).collect(), batch: 1 },
            }));
            all.iter().for_each(|attr| self.0.insert(attr.ino, Arc::clone(&group)));
        }
    }

    pub(super) fn take_with(&self, missed: Ino, what: Prefetch) -> Vec<Ino> {
        self.0.get(missed).map_or_else(Vec::new, |group| match what {
            Prefetch::Attributes => lock(&group).attributes.take_with(missed),
            Prefetch::Contents => lock(&group).contents.take_with(missed),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_grow_wrap_around_and_fetch_each_entry_once() {
        let mut unfetched = Unfetched { entries: (0..20).map(|ino| (Ino(ino), 1000)).collect(), batch: 1 };
        let mut take = |ino| unfetched.take_with(Ino(ino)).iter().map(|ino| ino.0).collect::<Vec<_>>();
        assert_eq!(take(1), [0; 0]);
        assert_eq!(take(16), [17, 18, 19, 0, 2, 3, 4]);
        assert_eq!(take(17), [0; 0], "an evicted entry fetches no others");
        assert_eq!(take(14), [15, 5, 6, 7, 8, 9, 10, 11, 12, 13]);
    }

    #[test]
    fn batch_is_limited_in_bytes() {
        let entries = (0..100).map(|ino| (Ino(ino), PREFETCH_FILE_BYTES_MAX)).collect();
        assert_eq!(Unfetched { entries, batch: 100 }.take_with(Ino(0)).len(), 15);
    }
}
