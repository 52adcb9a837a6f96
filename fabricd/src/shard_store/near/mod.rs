//! A shard node's cache of sealed files: complete copies in the memory tier, which local applications read
//! directly.
//!
//! The leader sends a prioritized list of files to cache, and `table` decides what to fetch and evict.
//! `copier` fetches each file either from another node's cache (`chain`) or from its shards (`scattered`).
//! The node serves cached blocks to other nodes, even from an incomplete entry. [`kos_rpc::near`] defines the
//! file names.
//!
//! The cache uses at most half of the memory tier, and shrinks when shards need the memory. A complete entry
//! that an application has open is not evicted.

mod chain;
mod copier;
mod growing;
mod own;
mod scattered;
mod table;

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kos_rpc::{NearFile, NearStatus, near};
use kos_types::{Error, Kind, Result, Seal, gone, lock};

pub(super) use self::copier::start;
use self::growing::{Growing, failed};
use self::table::{PIECE, Table};
use crate::events::Events;
use crate::storage::eviction::{HIGH, LOW};
use crate::storage::mapped_file;

/// Maximum number of files that the leader may assign to the cache.
const LIST_MAX: usize = 4096;
/// How long a request waits for a block that is still being fetched, which saves a retry. This is half of the
/// requester's timeout.
const SOON: Duration = Duration::from_secs(1);
/// Delay before a failed fetch is retried.
const REST: Duration = Duration::from_secs(2);

/// A shard node's cache of sealed files.
pub(super) struct Near {
    dir: PathBuf,
    table: Mutex<Table>,
    /// Notified when the leader sends a new list of files, and when blocks arrive.
    changed: Condvar,
    events: Arc<Events>,
}

impl Near {
    /// Opens the cache in `dir`, keeping the complete entries that an earlier process left there.
    pub(super) fn open(dir: PathBuf, events: Arc<Events>) -> Result<Self> {
        let mut table = Table::default();
        fs::create_dir_all(&dir).map_err(|e| failed(&e))?;
        let entries = fs::read_dir(&dir).and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
        for entry in entries.map_err(|e| failed(&e))? {
            let about = entry.metadata().map_err(|e| failed(&e))?;
            match entry.file_name().to_str().and_then(near::seal_of) {
                Some(seal) => table.found(seal, about.len(), about.blocks() * 512),
                // The file belongs to an incomplete entry.
                None => fs::remove_file(entry.path()).map_err(|e| failed(&e))?,
            }
        }
        Ok(Self { dir, table: Mutex::new(table), changed: Condvar::new(), events })
    }

    fn wait<'a>(&self, table: MutexGuard<'a, Table>, time: Duration) -> MutexGuard<'a, Table> {
        self.changed.wait_timeout(table, time).unwrap_or_else(PoisonError::into_inner).0
    }

    /// Handles a poll by the leader and returns the cache's status. `files` is the new list of files to
    /// cache, or `None` if it is unchanged. `usage` is the used and total bytes of the memory tier.
    pub(super) fn tell(&self, files: Option<Vec<NearFile>>, usage: (u64, u64)) -> Result<NearStatus> {
        let mut table = lock(&self.table);
        match &files {
            Some(files) if files.len() > LIST_MAX => {
                return Err(Error::new(
                    Kind::TooLarge,
                    "cache: the list has more files than a node can cache",
                ));
            }
            Some(_) => self.changed.notify_all(),
            None if table.was_told() => {}
            None => {
                return Err(Error::new(
                    Kind::Stale,
                    "cache: this node has restarted and has no list of files to cache",
                ));
            }
        }
        table.asked(files, usage);
        self.tidy(&mut table);
        Ok(NearStatus { files: table.progress(), room: table.room(usage) })
    }

    /// Evicts the entries that the leader no longer lists and that no application has open.
    fn tidy(&self, table: &mut Table) {
        for seal in table.surplus() {
            self.drop_idle(table, seal);
        }
    }

    /// Evicts an entry unless an application has it open. Returns the bytes freed.
    fn drop_idle(&self, table: &mut Table, seal: Seal) -> u64 {
        let Some(copy) = table.copies.get(&seal) else { return 0 };
        if copy.whole && mapped_file::is_open_elsewhere(&near::whole(&self.dir, seal)) {
            return 0;
        }
        self.remove(table, seal)
    }

    /// Deletes an entry even if it is in use. Returns the bytes of memory that it occupied.
    fn remove(&self, table: &mut Table, seal: Seal) -> u64 {
        let Some(copy) = table.remove(seal) else { return 0 };
        let growing = [near::progress(&self.dir, seal), near::growing(&self.dir, seal)];
        let files = if copy.whole { vec![near::whole(&self.dir, seal)] } else { growing.to_vec() };
        for file in files {
            if let Err(e) = gone(fs::remove_file(file)) {
                kos_types::log!(
                    "fabricd: cannot delete the cached copy of inode {}: {e}; the next start deletes it",
                    seal.ino.0
                );
            }
        }
        copy.taken
    }

    /// Evicts entries that no application has open, lowest priority first, until `bytes` have been freed.
    pub(super) fn shrink(&self, bytes: u64) {
        let mut table = lock(&self.table);
        let mut freed = 0;
        for seal in table.least_important() {
            if freed >= bytes {
                break;
            }
            freed += self.drop_idle(&mut table, seal);
        }
    }

    /// Evicts entries if storing a shard of `bytes` would take the memory tier above its high watermark.
    pub(super) fn make_way(&self, (used, total): (u64, u64), bytes: u64) {
        if used + bytes > total / 100 * HIGH {
            self.shrink(used + bytes - total / 100 * LOW);
        }
    }

    /// Reads the block at offset `at` of a cache entry into `out`, for another node. Returns the block's
    /// checksum.
    pub(super) fn piece(&self, seal: Seal, at: u64, out: &mut [u8]) -> Result<u32> {
        let away = || Error::new(Kind::NotFound, "cache: the block is not cached on this node");
        if !at.is_multiple_of(PIECE as u64) || out.is_empty() || out.len() > PIECE {
            return Err(Error::new(Kind::Invalid, "cache: a request must cover exactly one block"));
        }
        let until = Instant::now() + SOON;
        let mut table = lock(&self.table);
        let (file, known) = loop {
            if let Some((sum, whole)) = table.piece(seal, at, out.len())? {
                let path = if whole { near::whole(&self.dir, seal) } else { near::growing(&self.dir, seal) };
                break (File::open(path).map_err(|e| failed(&e))?, sum);
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() || !table.is_wanted(seal) {
                return Err(away());
            }
            table = self.wait(table, left);
        };
        drop(table);
        file.read_exact_at(out, at).map_err(|e| failed(&e))?;
        let sum = kos_code::checksum(out);
        if known == 0 {
            lock(&self.table).learn(seal, at, sum);
        } else if known != sum {
            let ino = seal.ino.0;
            self.events.add(
                "damaged",
                &format!("the cached copy of inode {ino} is damaged at byte {at} and will be fetched again"),
            );
            self.remove(&mut lock(&self.table), seal);
            return Err(Error::new(Kind::Io, "cache: the cached copy is damaged"));
        }
        Ok(sum)
    }

    /// Chooses the next file to fetch, makes space for it and opens its entry. Returns `None` if nothing can
    /// be fetched now.
    fn begin(&self, usage: (u64, u64)) -> Result<Option<Growing>> {
        let mut table = lock(&self.table);
        table.has_news = false;
        self.tidy(&mut table);
        let Some(file) = table.next(usage, Instant::now()) else { return Ok(None) };
        let mut short = table.missing(&file, usage);
        for seal in table.less_important(file.seal) {
            if short > 0 {
                short = short.saturating_sub(self.drop_idle(&mut table, seal));
            }
        }
        if short > 0 {
            table.rest(file.seal, Instant::now() + REST);
            return Ok(None);
        }
        let there = table.begin(file);
        let growing = Growing::open(&self.dir, file, there).inspect_err(|_| {
            self.remove(&mut table, file.seal);
            table.rest(file.seal, Instant::now() + REST);
        });
        growing.map(Some)
    }

    /// Waits up to `time` for the leader to send a new list of files.
    fn rest(&self, time: Duration) {
        let table = lock(&self.table);
        if !table.has_news {
            drop(self.wait(table, time));
        }
    }

    /// Records that the range `bytes` has been fetched, with the checksums of its blocks, and publishes the
    /// progress to readers.
    fn arrived(&self, growing: &Growing, bytes: Range<u64>, sums: &[u32]) -> Result<()> {
        let mut table = lock(&self.table);
        let copy = table.drawn(growing.file.seal)?;
        copy.arrived(bytes, sums);
        copy.taken = growing.show(copy.there)?;
        drop(table);
        self.changed.notify_all();
        Ok(())
    }

    /// Returns the length of the entry's fetched prefix. Fails with `Interrupted` if the fetch was cancelled.
    fn there(&self, growing: &Growing) -> Result<u64> {
        lock(&self.table).drawn(growing.file.seal).map(|copy| copy.there)
    }

    /// Marks a fully fetched entry as complete, so that applications can read it directly.
    fn finish(&self, growing: &Growing) -> Result<()> {
        let (mut table, seal) = (lock(&self.table), growing.file.seal);
        let copy = table.drawn(seal)?;
        if copy.there < copy.size {
            return Err(Error::new(Kind::Io, "cache: the cached copy is incomplete"));
        }
        fs::rename(near::growing(&self.dir, seal), near::whole(&self.dir, seal)).map_err(|e| failed(&e))?;
        copy.whole = true;
        table.drawing = None;
        fs::remove_file(near::progress(&self.dir, seal)).map_err(|e| failed(&e))
    }

    /// Abandons the current fetch, and optionally delays the next attempt for this file.
    fn give_up(&self, seal: Seal, rests: bool) {
        let mut table = lock(&self.table);
        table.drawing = None;
        if rests {
            table.rest(seal, Instant::now() + REST);
        }
    }

    /// Deletes all entries at shutdown, including those that are in use.
    pub(super) fn end(&self) -> Result<()> {
        *lock(&self.table) = Table::default();
        fs::remove_dir_all(&self.dir).map_err(|e| failed(&e))
    }
}
