//! Reads from the metadata store. Cached data is read on the caller's thread, and disk reads run on another
//! thread with a timeout.

use std::sync::Arc;
use std::time::Duration;

use kos_core::{MetadataRead, Pair, keys};
use kos_types::{Error, Result};
use rocksdb::{DB, ReadOptions, ReadTier};

use super::{DISK_WRITE_TIMEOUT, MetadataStore, Primary};
use crate::metadata::overwrite_cache::{self, ExtentRecords, OverwriteLookup};

/// The timeout for reading metadata from disk. It is as long as the write timeout. Giving up sooner would not
/// help, because the data cannot be read from anywhere else.
const READ_TIMEOUT: Duration = DISK_WRITE_TIMEOUT;
/// Limits how many deleted or overwritten keys RocksDB may skip while it searches a file's extents. If a
/// search exceeds the limit, the file's extents are loaded into `OverwriteCache` and searched there.
const SKIPPED_MAX: u64 = 32;
/// The text in RocksDB's error when a search exceeds `SKIPPED_MAX`.
const SKIPPED: &str = "internal keys skipped";

impl MetadataStore {
    /// Runs a query. The first try runs on the calling thread, and may use only data that is in memory. If
    /// the query needs the disk, it runs again on a disk I/O thread.
    fn read<T: Send + 'static>(
        &self,
        step: &'static str,
        read: impl Fn(&DB, ReadOptions) -> RocksResult<T> + Send + Sync + 'static,
    ) -> Result<T> {
        // The second try also handles any error of the first.
        read(&self.inner.primary(), in_memory())
            .or_else(|_| self.read_from_disk(step, move |db| read(db, ReadOptions::default())))
    }

    /// Runs a query over the key range between `from` and `to`. The caller supplies two versions of the
    /// query. `in_db` searches RocksDB, and is the usual choice. `in_cache` searches `OverwriteCache`, and is
    /// used for the extents of a heavily overwritten file.
    fn search<T: Send + 'static>(
        &self,
        step: &'static str,
        (from, to): (&[u8], &[u8]),
        in_cache: impl Fn(&ExtentRecords) -> T,
        in_db: impl Fn(&DB, ReadOptions) -> RocksResult<T> + Send + Sync + 'static,
    ) -> Result<T> {
        let file = |key| if keys::is_extent(key) { keys::file_of(key) } else { None };
        let Some(ino) = file(from).filter(|ino| file(to) == Some(*ino)) else {
            return self.read(step, in_db);
        };
        match self.inner.overwrite_cache.find(ino, &in_cache) {
            OverwriteLookup::Found(found) => return Ok(found),
            OverwriteLookup::TooMany => {}
            OverwriteLookup::Miss => {
                let mut options = in_memory();
                options.set_max_skippable_internal_keys(SKIPPED_MAX);
                match in_db(&self.inner.primary(), options) {
                    Err(e) if e.to_string().contains(SKIPPED) => {
                        let (first, end) = (keys::extent(ino, 0), keys::extent(ino, u64::MAX));
                        let all = scan_in(&first, &end, overwrite_cache::EXTENTS_MAX + 1);
                        if let Some(found) =
                            self.inner.overwrite_cache.load(ino, in_cache, || self.read(step, all))?
                        {
                            return Ok(found);
                        }
                    }
                    Err(_) => {}
                    Ok(found) => return Ok(found),
                }
            }
        }
        self.read(step, in_db)
    }

    /// Runs `read` on a disk thread, and waits up to `READ_TIMEOUT`. If the primary fails, repeats the query on
    /// the mirror that replaces it.
    fn read_from_disk<T: Send + 'static>(
        &self,
        step: &'static str,
        read: impl Fn(&DB) -> RocksResult<T> + Send + Sync + 'static,
    ) -> Result<T> {
        let read = Arc::new(read);
        loop {
            self.queues.check()?;
            let (primary, read) = (self.inner.primary(), Arc::clone(&read));
            let query = move || (read(&primary).map_err(|e| primary.read_error(step, &e)), primary);
            match self.queues.reads.submit(query, drop)?.wait_for(READ_TIMEOUT)? {
                (Ok(found), _) => return Ok(found),
                (Err(e), primary) => self.inner.fail_over(&primary, e)?,
            }
        }
    }

    /// Keeps the current primary open, so that a snapshot of it can be taken.
    pub(crate) fn pin(&self) -> PinnedMetadata<'_> {
        PinnedMetadata { store: self, primary: self.inner.primary() }
    }

    /// Calls `f` for every record whose key starts with `prefix`, in key order.
    pub(crate) fn each(&self, prefix: &[u8], mut f: impl FnMut(&[u8], &[u8]) -> Result<()>) -> Result<()> {
        let mut from = prefix.to_vec();
        loop {
            let (primary, mut options) = (self.inner.primary(), ReadOptions::default());
            options.set_iterate_upper_bound(keys::prefix_end(prefix));
            match walk(&primary, &mut from, options, &mut f)? {
                Ok(()) => return Ok(()),
                Err(e) => self.inner.fail_over(&primary, e)?,
            }
        }
    }

    /// Decodes all records with `from <= key < to`. Unlike `scan`, it copies no record, and does not evict the blocks that
    /// applications are using.
    pub(crate) fn decode_all<T: Send + 'static>(
        &self,
        from: Vec<u8>,
        to: Vec<u8>,
        decode: fn(&[u8], &[u8]) -> Result<T>,
    ) -> Result<Vec<T>> {
        self.read_from_disk("metadata: scan", move |db| {
            let mut options = ReadOptions::default();
            options.set_iterate_upper_bound(to.clone());
            options.fill_cache(false);
            let (mut iter, mut decoded) = (db.raw_iterator_opt(options), Vec::new());
            iter.seek(&from);
            while let Some((key, value)) = iter.item() {
                match decode(key, value) {
                    Ok(item) => decoded.push(item),
                    Err(e) => return Ok(Err(e)),
                }
                iter.next();
            }
            iter.status().map(|()| Ok(decoded))
        })?
    }

    /// Calls `f` for every record of a consistent snapshot, unaffected by concurrent writes.
    pub(crate) fn each_in_snapshot(&self, f: impl FnMut(&[u8], &[u8]) -> Result<()>) -> Result<()> {
        let (pinned, mut options) = (self.pin(), ReadOptions::default());
        // Do not let a full scan evict the blocks that applications are using.
        options.fill_cache(false);
        walk(&pinned.primary, &mut Vec::new(), options, f)?.map_err(|e| pinned.abandon(e))
    }
}

/// Calls `f` for the records from the key `from` on, and advances `from` past each of them. The outer result is
/// that of the callback, and the inner result is that of the database.
fn walk(
    primary: &Primary,
    from: &mut Vec<u8>,
    options: ReadOptions,
    mut f: impl FnMut(&[u8], &[u8]) -> Result<()>,
) -> Result<Result<()>> {
    let mut iter = primary.raw_iterator_opt(options);
    iter.seek(&from);
    while let Some((key, value)) = iter.item() {
        f(key, value)?;
        key.clone_into(from);
        from.push(0);
        iter.next();
    }
    Ok(iter.status().map_err(|e| primary.read_error("metadata: scan", &e)))
}

impl MetadataRead for MetadataStore {
    fn keys(&self, prefix: &[u8]) -> Result<std::collections::BTreeSet<Vec<u8>>> {
        self.inner.prefix_cache.keys(prefix, || self.scan_prefix(prefix, usize::MAX))
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let look_up = || {
            self.inner.primary().get_opt(key, &self.in_memory).or_else(|_| {
                let key = key.to_vec();
                self.read_from_disk("metadata: get", move |db| db.get(&key))
            })
        };
        self.inner.record_cache.get(key, look_up)
    }

    fn scan(&self, from: &[u8], to: &[u8], max: usize) -> Result<Vec<Pair>> {
        if from >= to {
            return Ok(Vec::new());
        }
        if keys::inode_prefix(from) == Some(from) && to == keys::prefix_end(from) {
            return self
                .inner
                .prefix_cache
                .scan(from, max, |max| self.read("metadata: scan", scan_in(from, to, max)));
        }
        let in_cache = |extents: &ExtentRecords| extents.scan(from, to, max);
        self.search("metadata: scan", (from, to), in_cache, scan_in(from, to, max))
    }

    fn last(&self, from: &[u8], last: &[u8]) -> Result<Option<Pair>> {
        let in_cache = |extents: &ExtentRecords| extents.last(from, last);
        self.search("metadata: last", (from, last), in_cache, last_in(from, last))
    }
}

/// One primary database, which stays open even if the store replaces it.
pub(crate) struct PinnedMetadata<'a> {
    store: &'a MetadataStore,
    primary: Arc<Primary>,
}

impl PinnedMetadata<'_> {
    pub(crate) fn frozen(&self) -> FrozenMetadata<'_> {
        FrozenMetadata { pinned: self, snapshot: self.primary.snapshot() }
    }

    /// Replaces the primary after a failed read, and returns the read's error. A snapshot cannot continue in another
    /// database, but the caller's next attempt can succeed.
    fn abandon(&self, error: Error) -> Error {
        self.store.inner.fail_over(&self.primary, error.clone()).err().unwrap_or(error)
    }
}

/// The metadata as it was at one moment. Reads bypass the store's caches and timeouts.
pub(crate) struct FrozenMetadata<'a> {
    pinned: &'a PinnedMetadata<'a>,
    snapshot: rocksdb::Snapshot<'a>,
}

impl FrozenMetadata<'_> {
    fn read<T>(&self, query: impl FnOnce(&DB, ReadOptions) -> RocksResult<T>) -> Result<T> {
        let (primary, mut options) = (&self.pinned.primary, ReadOptions::default());
        options.set_snapshot(&self.snapshot);
        query(primary, options).map_err(|e| self.pinned.abandon(primary.read_error("metadata: read", &e)))
    }
}

impl MetadataRead for FrozenMetadata<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.read(|db, options| db.get_opt(key, &options))
    }

    fn scan(&self, from: &[u8], to: &[u8], max: usize) -> Result<Vec<Pair>> {
        if from >= to { Ok(Vec::new()) } else { self.read(scan_in(from, to, max)) }
    }

    fn last(&self, from: &[u8], last: &[u8]) -> Result<Option<Pair>> {
        self.read(last_in(from, last))
    }
}

/// The result of a RocksDB read.
type RocksResult<T> = std::result::Result<T, rocksdb::Error>;

/// Returns a query for at most `max` records with `from <= key < to`, in order.
fn scan_in(
    from: &[u8],
    to: &[u8],
    max: usize,
) -> impl Fn(&DB, ReadOptions) -> RocksResult<Vec<Pair>> + Send + Sync + use<> {
    let (from, to) = (from.to_vec(), to.to_vec());
    move |db, mut options| {
        options.set_iterate_upper_bound(to.clone());
        let mut out = Vec::new();
        let mut iter = db.raw_iterator_opt(options);
        iter.seek(&from);
        while out.len() < max {
            let Some((key, value)) = iter.item() else { break };
            out.push((key.to_vec(), value.to_vec()));
            iter.next();
        }
        iter.status().map(|()| out)
    }
}

/// Returns a query for the last record with `from <= key <= last`.
fn last_in(
    from: &[u8],
    last: &[u8],
) -> impl Fn(&DB, ReadOptions) -> RocksResult<Option<Pair>> + Send + Sync + use<> {
    let (from, last) = (from.to_vec(), last.to_vec());
    move |db, mut options| {
        options.set_iterate_lower_bound(from.clone());
        let mut iter = db.raw_iterator_opt(options);
        iter.seek_for_prev(&last);
        let found = iter.item().map(|(key, value)| (key.to_vec(), value.to_vec()));
        iter.status().map(|()| found)
    }
}

/// Returns read options that make RocksDB fail with `Incomplete` instead of accessing the disk.
pub(super) fn in_memory() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_read_tier(ReadTier::BlockCache);
    options
}

#[cfg(test)]
mod tests {
    use kos_types::Ino;

    use super::*;
    use crate::metadata::epochs::Epochs;
    use crate::metadata::mirrors::MirrorSet;

    #[test]
    fn search_over_many_tombstones_caches_the_extents() {
        let dir = tempfile::tempdir().expect("directory");
        let copies = MirrorSet::new(dir.path().into(), Epochs::default(), Vec::new());
        let db = MetadataStore::open(dir.path(), copies).expect("opens");
        for (ino, is_scan) in [(Ino(7), false), (Ino(8), true)] {
            let extent = |off| keys::extent(ino, off);
            let (first, end) = (extent(0), extent(1000));
            db.write((0..1000).map(|off| (extent(off), Some(vec![1])))).expect("writes");
            db.write((1..999).map(|off| (extent(off), None))).expect("writes");
            if is_scan {
                assert_eq!(db.scan(&first, &end, 9).map(|found| found.len()), Ok(2));
            } else {
                assert_eq!(db.last(&first, &extent(998)), Ok(Some((first.clone(), vec![1]))));
            }
            assert!(
                matches!(db.inner.overwrite_cache.find(ino, |_| ()), OverwriteLookup::Found(())),
                "RocksDB's error text has changed"
            );
            db.write([(extent(5), Some(vec![2]))]).expect("writes");
            assert_eq!(db.last(&first, &extent(998)), Ok(Some((extent(5), vec![2]))));
            assert_eq!(db.scan(&extent(1), &end, 9), Ok(vec![(extent(5), vec![2]), (extent(999), vec![1])]));
        }
    }
}
