//! Reads the metadata in pages, for a scan that looks up the records of one inode after another.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cell::RefCell;

use kos_types::Result;

use crate::{MetadataRead, Pair, keys};

/// The number of records that are kept for each table.
const PAGE_RECORDS: usize = 128;

/// All records with `from <= key < to`.
#[derive(Debug, Default)]
struct Page {
    from: Vec<u8>,
    to: Vec<u8>,
    records: Vec<Pair>,
}

/// Keeps one page of each table. A page only moves forward, so each table is scanned at most once, and lookups
/// in any other order cost no more than they do without the pages.
#[derive(Debug)]
pub(crate) struct ReadAhead<'a, T> {
    tables: &'a T,
    pages: Option<RefCell<BTreeMap<Vec<u8>, Page>>>,
}

impl<'a, T: MetadataRead> ReadAhead<'a, T> {
    /// Pages would become stale if the tables changed, so they are kept only if `is_frozen`.
    pub(crate) fn new(tables: &'a T, is_frozen: bool) -> Self {
        Self { tables, pages: is_frozen.then(RefCell::default) }
    }

    /// Returns up to `max` records with `from <= key < to`, or `None` if no page can hold the whole range.
    fn scan_page(&self, from: &[u8], to: &[u8], max: usize) -> Result<Option<Vec<Pair>>> {
        let table_len = if from.starts_with(keys::HISTORY) { 2 } else { 1 };
        let (Some(pages), Some(inode)) = (&self.pages, from.get(..table_len + size_of::<u64>())) else {
            return Ok(None);
        };
        let (mut pages, table) = (pages.borrow_mut(), &inode[..table_len]);
        let page = pages.entry(table.to_vec()).or_default();
        if *page.to <= *inode {
            let end = keys::prefix_end(table);
            let mut records = self.tables.scan(inode, &end, PAGE_RECORDS + 1)?;
            let next = (records.len() > PAGE_RECORDS).then(|| records.remove(PAGE_RECORDS).0);
            *page = Page { from: inode.to_vec(), to: next.unwrap_or(end), records };
        }
        let rest = &page.records[page.records.partition_point(|(key, _)| **key < *from)..];
        let found = rest.iter().take_while(|(key, _)| **key < *to).take(max);
        Ok((*page.from <= *from && *to <= *page.to).then(|| found.cloned().collect()))
    }
}

impl<T: MetadataRead> MetadataRead for ReadAhead<'_, T> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        match self.scan_page(key, &[key, &[0]].concat(), 1)? {
            Some(mut found) => Ok(found.pop().map(|(_, value)| value)),
            None => self.tables.get(key),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], max: usize) -> Result<Vec<Pair>> {
        self.scan_page(from, to, max)?.map_or_else(|| self.tables.scan(from, to, max), Ok)
    }

    fn last(&self, from: &[u8], last: &[u8]) -> Result<Option<Pair>> {
        self.tables.last(from, last)
    }
}

#[cfg(test)]
mod tests {
    use core::cell::Cell;

    use kos_types::{Ino, Seq};

    use super::*;
    use crate::InMemoryMetadata;

    const INODES: u64 = 1000;

    #[derive(Default)]
    struct Counting(InMemoryMetadata, Cell<u64>);

    impl Counting {
        fn counted(&self) -> &InMemoryMetadata {
            self.1.update(|reads| reads + 1);
            &self.0
        }
    }

    impl MetadataRead for Counting {
        fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
            self.counted().get(key)
        }

        fn scan(&self, from: &[u8], to: &[u8], max: usize) -> Result<Vec<Pair>> {
            self.counted().scan(from, to, max)
        }

        fn last(&self, from: &[u8], last: &[u8]) -> Result<Option<Pair>> {
            self.counted().last(from, last)
        }
    }

    /// Compares six lookups for each inode with the store's own answers. Returns the number of reads from the store.
    fn reads_for(order: impl Iterator<Item = u64>, is_frozen: bool) -> u64 {
        let mut store = Counting::default();
        for ino in 0..INODES {
            // One inode has more records than a page, and some have none.
            for name in 0..if ino == 500 { 200 } else { ino % 4 } {
                let key = keys::xattr(Ino(ino), &name.to_be_bytes());
                store.0.write([keys::history(&key, Seq(9)), key].map(|key| (key.clone(), Some(key))).into());
            }
        }
        let paged = ReadAhead::new(&store, is_frozen);
        for ino in order.map(Ino) {
            for key in [2_u64, 0, 199].map(|name| keys::xattr(ino, &name.to_be_bytes())) {
                assert_eq!(paged.get(&key), store.0.get(&key));
            }
            for (table, max) in [(&[][..], 2), (&[], 999), (keys::HISTORY, 999)] {
                let from = [table, &keys::xattrs(ino)].concat();
                let to = keys::prefix_end(&from);
                assert_eq!(paged.scan(&from, &to, max), store.0.scan(&from, &to, max));
            }
        }
        store.1.get()
    }

    #[test]
    fn ascending_lookups_read_the_store_in_pages() {
        assert!(reads_for(0..INODES, true) < INODES / 5);
    }

    #[test]
    fn other_orders_get_the_same_answers() {
        assert!(reads_for((0..INODES).map(|ino| ino * 617 % INODES), true) <= 6 * INODES);
    }

    #[test]
    fn tables_that_can_change_are_always_read() {
        assert_eq!(reads_for(0..INODES, false), 6 * INODES);
    }
}
