//! Copies of sealed files that a node has near their readers, in its memory tier. The leader says which; here they are
//! made, given to other nodes in pieces, and given up where shards need their memory. [`kos_rpc::near`] says where they are.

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

/// Files of a list.
const LIST_MAX: usize = 4096;
/// What is soon there is waited for, so that it need not be asked for again: half as long as who asks waits for a word.
const SOON: Duration = Duration::from_secs(1);
/// What failed is not tried again for so long.
const REST: Duration = Duration::from_secs(2);

/// The copies of a node.
pub(super) struct Near {
    dir: PathBuf,
    table: Mutex<Table>,
    /// Something was told, or has arrived.
    changed: Condvar,
    events: Arc<Events>,
}

impl Near {
    /// Go on with the copies that an earlier process left in `dir`.
    pub(super) fn open(dir: PathBuf, events: Arc<Events>) -> Result<Self> {
        let mut table = Table::default();
        fs::create_dir_all(&dir).map_err(|e| failed(&e))?;
        let entries = fs::read_dir(&dir).and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
        for entry in entries.map_err(|e| failed(&e))? {
            let about = entry.metadata().map_err(|e| failed(&e))?;
            match entry.file_name().to_str().and_then(near::seal_of) {
                Some(seal) => table.found(seal, about.len(), about.blocks() * 512),
                // One that was not whole.
                None => fs::remove_file(entry.path()).map_err(|e| failed(&e))?,
            }
        }
        Ok(Self { dir, table: Mutex::new(table), changed: Condvar::new(), events })
    }

    fn wait<'a>(&self, table: MutexGuard<'a, Table>, time: Duration) -> MutexGuard<'a, Table> {
        self.changed.wait_timeout(table, time).unwrap_or_else(PoisonError::into_inner).0
    }

    /// Have these copies and no others, if that has changed. `usage` is that of the memory tier.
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

    /// Drop what nobody wants or reads.
    fn tidy(&self, table: &mut Table) {
        for seal in table.surplus() {
            self.drop_idle(table, seal);
        }
    }

    /// Drop a copy that nobody reads in place; answers what it took.
    fn drop_idle(&self, table: &mut Table, seal: Seal) -> u64 {
        let Some(copy) = table.copies.get(&seal) else { return 0 };
        if copy.whole && mapped_file::is_open_elsewhere(&near::whole(&self.dir, seal)) {
            return 0;
        }
        self.remove(table, seal)
    }

    /// Have nobody find a copy any more; answers what it took.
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

    /// Drop copies that nobody reads in place, the least important first, until `bytes` are free.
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

    /// A shard of so many bytes comes into memory: copies go before it is full.
    pub(super) fn make_way(&self, (used, total): (u64, u64), bytes: u64) {
        if used + bytes > total / 100 * HIGH {
            self.shrink(used + bytes - total / 100 * LOW);
        }
    }

    /// Fill `out` with a piece of a copy, and answer its checksum.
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

    /// What the copier is to work at now, if there is anything.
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

    /// Wait until there may be something to do.
    fn rest(&self, time: Duration) {
        let table = lock(&self.table);
        if !table.has_news {
            drop(self.wait(table, time));
        }
    }

    /// Bytes of a copy have arrived, with the checksums of their pieces. Who reads it meanwhile sees them now.
    fn arrived(&self, growing: &Growing, bytes: Range<u64>, sums: &[u32]) -> Result<()> {
        let mut table = lock(&self.table);
        let copy = table.drawn(growing.file.seal)?;
        copy.arrived(bytes, sums);
        copy.taken = growing.show(copy.there)?;
        drop(table);
        self.changed.notify_all();
        Ok(())
    }

    /// How much of what is being made is there.
    fn there(&self, growing: &Growing) -> Result<u64> {
        lock(&self.table).drawn(growing.file.seal).map(|copy| copy.there)
    }

    /// A copy is whole: programs may read it in place from now on.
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

    /// What was begun is not finished now; with `rests`, not soon either.
    fn give_up(&self, seal: Seal, rests: bool) {
        let mut table = lock(&self.table);
        table.drawing = None;
        if rests {
            table.rest(seal, Instant::now() + REST);
        }
    }

    /// Drop all, also those that are read: the node ends.
    pub(super) fn end(&self) -> Result<()> {
        *lock(&self.table) = Table::default();
        fs::remove_dir_all(&self.dir).map_err(|e| failed(&e))
    }
}
