//! The RocksDB database of one replica. It provides recent changes to other replicas that are catching up. It
//! also stores the *term history*, which records the election term in which each change was written.

use std::collections::VecDeque;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};
use std::time::Instant;

use kos_core::cluster::{LogPosition, TermHistory};
use kos_types::{Error, Kind, Result, lock};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{DB, ErrorKind, Options, ReadOptions, WriteBatch, WriteOptions};

use crate::messages::{PAYLOAD_BYTES_MAX, pack};
use crate::{Lineage, SyncMarker, damage, lineage};

/// The database key of the term history. Its value holds the number of the latest election term. For each
/// earlier term, the value also holds the sequence number of that term's last change.
///
/// This key cannot collide with the filesystem's keys, because those start with capital letters.
const HISTORY_KEY: &[u8] = b"h";
/// The size of the in-memory cache of recent changes, in bytes. Replicas that lag slightly catch up from this
/// cache. Reading the changes from the write-ahead log is slow, because the log must be scanned from its
/// start.
const RECENT_BYTES: usize = 32 << 20;

/// A cache of the latest write batches. Each batch is stored with the database's sequence number from just
/// before the batch was written.
#[derive(Default)]
struct RecentBatches {
    changes: VecDeque<(u64, Vec<u8>)>,
    bytes: usize,
}

/// The RocksDB database of one metadata replica.
pub struct ReplicaDb {
    dir: PathBuf,
    db: DB,
    sync_marker: SyncMarker,
    recent: Mutex<RecentBatches>,
    damaged_since: OnceLock<Instant>,
}

impl fmt::Debug for ReplicaDb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicaDb").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// Converts a RocksDB error. A full disk is `NoSpace`, because it must not count as a failed disk.
pub(crate) fn io(step: &'static str) -> impl Fn(rocksdb::Error) -> Error {
    move |e| {
        // RocksDB reports a full disk, or an exceeded quota of the host filesystem, only in the error text.
        let text = e.to_string();
        let is_full = ["No space left", "quota exceeded"].iter().any(|words| text.contains(words));
        Error::new(if is_full { Kind::NoSpace } else { Kind::Io }, format!("{step}: {text}"))
    }
}

fn decode_history(bytes: &[u8]) -> Result<(TermHistory, u64)> {
    serde_json::from_slice(bytes).map_err(|e| Error::new(Kind::Invalid, format!("metadata: history: {e}")))
}

impl ReplicaDb {
    /// Opens or creates the database in `dir`. Fails if the database is corrupted, or if it has lost changes
    /// that were already synced. In both cases, the replica is also marked as damaged.
    pub(crate) fn open(dir: &Path, options: &Options) -> Result<Self> {
        let db = DB::open(options, dir).inspect_err(|e| {
            if e.kind() == ErrorKind::Corruption {
                damage::mark(dir, e.as_ref());
            }
        });
        skip_static_destructors();
        let db = db.map_err(io("metadata: open"))?;
        let last = db.latest_sequence_number();
        if let Some(synced) = SyncMarker::read(dir)?.filter(|synced| *synced > last) {
            let what = format!(
                "metadata: the log in {} is damaged: {} changes that were synced are missing",
                dir.display(),
                synced - last
            );
            damage::mark(dir, &what);
            return Err(Error::new(Kind::Io, what));
        }
        // Record that all changes up to `last` are durable. No sync is needed first. While opening the
        // database, RocksDB has replayed its write-ahead log and flushed the result to a table file.
        let sync_marker = SyncMarker::create(dir, last)?;
        let replica = Self {
            dir: dir.to_owned(),
            db,
            sync_marker,
            recent: Mutex::default(),
            damaged_since: OnceLock::new(),
        };
        // If an earlier run marked this replica as damaged, read all of it again. Remove the mark only if
        // that read succeeds.
        let marker = dir.join(damage::DAMAGE_MARKER);
        if marker.exists() {
            match replica.verify(&[], usize::MAX) {
                Ok(_) => std::fs::remove_file(marker).map_err(|e| Error::io(damage::DAMAGE_MARKER, &e))?,
                Err(_) => _ = replica.damaged_since.get_or_init(Instant::now),
            }
        }
        Ok(replica)
    }

    /// Returns the position of the last change in the replica in `dir`. Also returns the replica's
    /// [`Lineage`], a marker for detecting a rolled-back leader.
    ///
    /// This works even while another process has the replica open. A database that has never been replicated
    /// reports term 0.
    pub(crate) fn last_change_in(dir: &Path, options: &Options) -> Result<(LogPosition, Lineage)> {
        let mut options = options.clone();
        options.create_if_missing(false);
        let db = DB::open_for_read_only(&options, dir, false).map_err(io("metadata: open"))?;
        let stored = db.get(HISTORY_KEY).map_err(io("metadata: history"))?;
        let term = stored.map(|bytes| decode_history(&bytes)).transpose()?.map_or(0, |(_, term)| term);
        let lineage = db.get(lineage::KEY).map_err(io("metadata: lineage"))?;
        Ok((LogPosition { term, number: db.latest_sequence_number() }, Lineage::decode(lineage.as_deref())))
    }

    /// Reads the replica's [`Lineage`], the marker that is used to detect a rolled-back leader.
    ///
    /// # Errors
    /// `Io`.
    pub fn lineage(&self) -> Result<Lineage> {
        let stored = self.db.get(lineage::KEY).inspect_err(|e| self.note_error(e));
        Ok(Lineage::decode(stored.map_err(io("metadata: lineage"))?.as_deref()))
    }

    /// Turns a database that has never been replicated into a replica.
    ///
    /// Every replica stores a *term history*, which records the election term in which each change was
    /// written. This function writes and syncs a history that assigns all existing changes to term 0. Without
    /// a history, the database would be replaced by an empty replica at the next start.
    pub(crate) fn begin_history(&self) -> Result<TermHistory> {
        self.db
            .write(Self::term_start_batch(&TermHistory::default(), 0, None)?)
            .map_err(io("metadata: history"))?;
        self.sync(self.last_sequence())?;
        Ok(TermHistory::default().extended_to(LogPosition { term: 0, number: self.last_sequence() }))
    }

    /// Marks the replica as damaged if `error` reports corruption.
    pub fn note_error(&self, error: &rocksdb::Error) {
        if error.kind() == ErrorKind::Corruption && self.damaged_since.set(Instant::now()).is_ok() {
            damage::mark(&self.dir, error.as_ref());
        }
    }

    /// Whether a read has found corruption.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.damaged_since().is_some()
    }

    /// When a read first found corruption.
    pub(crate) fn damaged_since(&self) -> Option<Instant> {
        self.damaged_since.get().copied()
    }

    /// Checks for corruption by reading up to `count` records, starting at key `from`. Returns the key at
    /// which to continue, or `None` at the end of the database.
    pub(crate) fn verify(&self, from: &[u8], count: usize) -> Result<Option<Vec<u8>>> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let mut records = self.db.raw_iterator_opt(options);
        records.seek(from);
        for _ in 0..count {
            if !records.valid() {
                break;
            }
            records.next();
        }
        records.status().inspect_err(|e| self.note_error(e)).map_err(io("metadata: verify"))?;
        Ok(records.key().map(<[u8]>::to_vec))
    }

    /// The number of failed flushes and compactions.
    pub(crate) fn background_errors(&self) -> u64 {
        self.db.property_int_value("rocksdb.background-errors").ok().flatten().unwrap_or(0)
    }

    /// Returns the RocksDB handle. Writes must go through `LeaderHandle::write`, so that they are replicated.
    #[must_use]
    pub const fn db(&self) -> &DB {
        &self.db
    }

    /// Returns the database directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the sequence number of the last change.
    pub(crate) fn last_sequence(&self) -> u64 {
        self.db.latest_sequence_number()
    }

    /// Returns the term history, which records the election term in which each change was written. Returns
    /// `None` if the database has data but has never been replicated.
    pub(crate) fn history(&self) -> Result<Option<TermHistory>> {
        let Some(bytes) =
            self.db.get(HISTORY_KEY).inspect_err(|e| self.note_error(e)).map_err(io("metadata: history"))?
        else {
            return Ok((self.last_sequence() == 0).then(TermHistory::default));
        };
        let (before, term) = decode_history(&bytes)?;
        Ok(Some(before.extended_to(LogPosition { term, number: self.last_sequence() })))
    }

    /// Builds the first write batch of a new leader's term.
    ///
    /// The batch stores the number of the new term. It also stores the last sequence number of each earlier
    /// term, taken from the parameter `before`. If the caller passes a `Lineage`, the batch stores that too.
    /// A lineage is a marker for detecting a rolled-back leader.
    pub(crate) fn term_start_batch(
        before: &TermHistory,
        term: u64,
        lineage: Option<Lineage>,
    ) -> Result<WriteBatch> {
        let text = serde_json::to_vec(&(before, term))
            .map_err(|e| Error::new(Kind::Invalid, format!("metadata: history: {e}")))?;
        let mut batch = WriteBatch::default();
        batch.put(HISTORY_KEY, text);
        if let Some(lineage) = lineage {
            batch.put(lineage::KEY, lineage.encode());
        }
        Ok(batch)
    }

    /// Appends replicated write batches. The last batch must end exactly at sequence number `upto`. Otherwise
    /// the call fails and writes nothing.
    pub(crate) fn append(&self, changes: &[&[u8]], upto: u64) -> Result<()> {
        let batches: Vec<_> = changes.iter().map(|change| WriteBatch::from_data(change)).collect();
        let count: u64 = batches.iter().map(|batch| batch.len() as u64).sum();
        if self.last_sequence() + count != upto {
            return Err(Error::new(
                Kind::Invalid,
                "replication: the changes do not end at the announced sequence number",
            ));
        }
        for (batch, change) in batches.into_iter().zip(changes) {
            let after = self.last_sequence();
            self.db
                .write_opt(batch, &WriteOptions::default())
                .map_err(io("metadata: write to the replica"))?;
            self.cache_batch(after, change.to_vec());
        }
        Ok(())
    }

    /// Adds a write batch to the cache, and evicts the oldest batches if the cache is full. `after` is the
    /// database's sequence number from just before the batch was written.
    pub(crate) fn cache_batch(&self, after: u64, change: Vec<u8>) {
        let RecentBatches { changes, bytes } = &mut *lock(&self.recent);
        *bytes += change.len();
        changes.push_back((after, change));
        while *bytes > RECENT_BYTES && changes.len() > 1 {
            *bytes -= changes.pop_front().map_or(0, |(_, change)| change.len());
        }
    }

    /// Packs consecutive changes into one message payload. It packs the changes with sequence numbers in the
    /// range `number + 1..=upto`, and stops early if the payload is full.
    ///
    /// Returns the payload and the sequence number of its last change. The payload is empty if the
    /// write-ahead log no longer has the first requested change.
    pub(crate) fn changes_after(&self, number: u64, upto: u64) -> Result<(Vec<u8>, u64)> {
        let (mut data, mut last) = (Vec::new(), number);
        let mut add = |change: &[u8], data: &mut Vec<u8>| {
            let next = last + WriteBatch::from_data(change).len() as u64;
            let fits = next <= upto && (data.is_empty() || data.len() + change.len() <= PAYLOAD_BYTES_MAX);
            if fits {
                pack(data, change);
                last = next;
            }
            fits
        };
        {
            let recent = lock(&self.recent);
            let first = recent.changes.partition_point(|(after, _)| *after < number);
            if recent.changes.get(first).is_some_and(|(after, _)| *after == number) {
                _ = recent.changes.iter().skip(first).all(|(_, change)| add(change, &mut data));
                return Ok((data, last));
            }
        }
        let Ok(log) = self.db.get_updates_since(number) else { return Ok((data, last)) };
        let mut next = number + 1;
        for change in log {
            // Treat a read error as the end of the log, because the last record may be only partly written
            // yet.
            let Ok((first, batch)) = change else { break };
            if first != next || !add(batch.data(), &mut data) {
                break;
            }
            next += batch.len() as u64;
        }
        Ok((data, last))
    }

    /// Fails while RocksDB refuses writes. It does so after `ENOSPC`, until it has found space and resumed by itself.
    pub(crate) fn check_writable(&self) -> Result<()> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db.write_opt(WriteBatch::default(), &options).map_err(io("metadata: write"))
    }

    /// Syncs the write-ahead log, and records that the changes up to `upto` are durable.
    pub(crate) fn sync(&self, upto: u64) -> Result<()> {
        // RocksDB never resumes once it has tried to sync a log to which a write has failed.
        self.check_writable()?;
        self.db.flush_wal(true).map_err(io("metadata: sync"))?;
        self.sync_marker.advance(upto);
        Ok(())
    }

    /// Creates a RocksDB checkpoint in `dir`, which should be on the same filesystem.
    pub(crate) fn create_checkpoint(&self, dir: &Path) -> Result<()> {
        let made = Checkpoint::new(&self.db).and_then(|copy| copy.create_checkpoint(dir));
        made.map_err(io("metadata: create a checkpoint"))
    }

    /// Flushes the memtables, so that the next start has no log to replay.
    pub(crate) fn flush(&self) -> Result<()> {
        self.db.flush().map_err(io("metadata: last flush"))?;
        self.sync_marker.advance(self.last_sequence());
        Ok(())
    }
}

/// Makes the process exit without running the static destructors of `RocksDB`. The last thread that uses a database
/// closes it, and would abort the process if it did so after those destructors. Call this after opening a database.
///
/// # Panics
/// If there is no memory for an exit handler.
#[expect(unsafe_code, reason = "no safe wrapper registers an exit handler")]
pub fn skip_static_destructors() {
    use std::ffi::{c_int, c_void};
    unsafe extern "C" {
        safe fn on_exit(handler: extern "C" fn(c_int, *mut c_void), argument: *mut c_void) -> c_int;
        safe fn _exit(status: c_int) -> !;
    }
    extern "C" fn exit_now(status: c_int, _: *mut c_void) {
        _exit(status)
    }
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        assert_eq!(on_exit(exit_now, std::ptr::null_mut()), 0, "cannot register an exit handler")
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> Options {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_wal_ttl_seconds(60);
        options
    }

    fn change(number: u8) -> WriteBatch {
        let mut batch = WriteBatch::default();
        batch.put([number], [number; 100]);
        batch.delete([number, number]);
        batch
    }

    #[test]
    fn lagging_replica_catches_up_from_cache_and_log() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().expect("a directory"));
        let tables = ReplicaDb::open(dirs[0].path(), &options()).expect("opens");
        let other = ReplicaDb::open(dirs[1].path(), &options()).expect("opens");
        for number in 0..200 {
            let (after, batch) = (tables.last_sequence(), change(number));
            let bytes = batch.data().to_vec();
            tables.db.write(batch).expect("writes");
            tables.cache_batch(after, bytes);
        }
        let catch_up = |tables: &ReplicaDb, upto: u64| {
            while other.last_sequence() < upto {
                let (data, last) = tables.changes_after(other.last_sequence(), upto).expect("reads");
                assert!(last > other.last_sequence() && last <= upto);
                other.append(&crate::messages::unpack(&data).expect("changes"), last).expect("adds");
            }
        };
        catch_up(&tables, 100);
        tables.flush().expect("ends");
        drop(tables);
        let tables = ReplicaDb::open(dirs[0].path(), &options()).expect("opens");
        assert_eq!(tables.last_sequence(), 400);
        catch_up(&tables, 400);
        let made = dirs[2].path().join("made");
        tables.create_checkpoint(&made).expect("makes a copy");
        let third = ReplicaDb::open(&made, &options()).expect("opens");
        assert_eq!(third.last_sequence(), 400, "a checkpoint keeps sequence numbers");
        for number in 0..200 {
            assert_eq!(other.db.get([number]).expect("reads"), third.db.get([number]).expect("reads"));
        }
        let mut forgetful = options();
        forgetful.set_wal_ttl_seconds(0);
        drop(third);
        let third = ReplicaDb::open(&made, &forgetful).expect("opens");
        assert_eq!(third.changes_after(10, 400), Ok((Vec::new(), 10)), "it has no log of that");
    }

    #[test]
    fn history_is_stored_in_the_database() {
        let dir = tempfile::tempdir().expect("a directory");
        let tables = ReplicaDb::open(dir.path(), &options()).expect("opens");
        assert_eq!(tables.history(), Ok(Some(TermHistory::default())));
        tables
            .db
            .write(ReplicaDb::term_start_batch(&TermHistory::default(), 4, None).expect("encodes"))
            .expect("writes");
        tables.db.write(change(1)).expect("writes");
        let history = tables.history().expect("reads").expect("a history");
        assert_eq!(history.last(), LogPosition { term: 4, number: 3 });
        tables.db.write(ReplicaDb::term_start_batch(&history, 6, None).expect("encodes")).expect("writes");
        let history = tables.history().expect("reads").expect("a history");
        assert!(
            history.contains(LogPosition { term: 4, number: 3 })
                && !history.contains(LogPosition { term: 4, number: 4 })
        );
        assert_eq!(history.last(), LogPosition { term: 6, number: 4 });
    }

    #[test]
    fn damage_is_remembered_until_the_replica_is_readable() {
        let dir = tempfile::tempdir().expect("a directory");
        let open = || ReplicaDb::open(dir.path(), &options()).expect("opens");
        let tables = open();
        tables.db.write(change(1)).expect("writes");
        tables.flush().expect("flushes");
        let table = dir.path().join(tables.db.live_files().expect("lists")[0].name.trim_start_matches('/'));
        drop(tables);
        damage::mark(dir.path(), "a bad block");
        for is_damaged in [true, false] {
            let mut bytes = std::fs::read(&table).expect("reads");
            bytes[10] ^= 4;
            std::fs::write(&table, bytes).expect("writes");
            assert_eq!(open().is_damaged(), is_damaged);
            assert_eq!(dir.path().join(damage::DAMAGE_MARKER).exists(), is_damaged);
        }
    }
}
