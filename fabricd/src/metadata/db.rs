//! The metadata store: a RocksDB database that holds the filesystem's metadata and this node's shard index.
//!
//! Writes are atomic batches, made one at a time. They are forwarded to the mirrors of a standalone node, or
//! replicated to the followers of a cluster. A write survives a process crash immediately, and a power cut
//! after `Db::sync`.
//!
//! A disk can hang, so disk I/O normally runs on dedicated threads and callers wait with a timeout. A write
//! that timed out may still take effect later. Reads (`read`) that can be served from memory run on the
//! caller's thread.

mod read;

use std::fs::File;
use std::io::Write as _;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use kos_copies::{Lead, SyncedNote};
use kos_core::numbers::UNSYNCED_MAX;
use kos_core::{Changes, Tables, keys};
use kos_store::disk_queue::{DiskQueues, SYNC_LIMIT, WRITE_LIMIT};
use kos_store::{PlaceStatus, fault};
use kos_types::lease::ClientClock;
use kos_types::{Error, Kind, Result, detection_time, lock};
use rocksdb::{DB, ErrorKind, ReadOptions, WriteBatch, WriteOptions};
use rustix::fs::fstatvfs;

use super::copies::{Copies, make_room};
use super::epochs::Epochs;
use super::options::options;
use super::recent::{Change, Recent};
use super::replica::Replica;
use super::rewritten::Rewritten;
use crate::metadata::extent_cache::ExtentCache;
use crate::sync::timed_lock::{Held, TimedLock};
use read::in_memory;

/// The subdirectory in which RocksDB archives old write-ahead logs.
const OLD_LOGS: &str = "archive";
/// With less free space than this, the next log append may fail: other writers share the disk, and RocksDB
/// allocates about 70 MiB at a time.
const NEARLY_FULL_BYTES: u64 = 256 << 20;
/// The number of records copied to a new mirror in one step, during which writes are blocked.
const COPIED_AT_ONCE: usize = 512;
/// The text in RocksDB's error for a full disk. RocksDB recovers from this error by itself once space is
/// available.
pub(super) const DISK_FULL: &str = "No space left";
/// How long a request waits for enough replicas to become reachable again.
const OTHERS_LIMIT: Duration = Duration::from_secs(40);
/// How long a request waits for a quorum to confirm that this machine is still the leader.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// The size of the test file that checks whether the disk accepts writes.
const TRIAL_BYTES: usize = 1 << 20;

/// Permission to start a sync. If the disk is nearly full, it also blocks writes until it is dropped.
pub(crate) struct Syncing {
    _quiet: Option<Held>,
}

/// Selects the thread that appends a change to the log. The append blocks if the disk hangs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum By {
    /// The calling thread, unless the disk has been slow. For a small change, switching threads costs more
    /// than the append.
    Caller,
    /// A thread of the disk's queue, so that the caller can time out.
    DiskQueue,
}

/// A node's metadata store: RocksDB with its caches, its mirrors or replication, and timeouts for disk I/O.
pub(crate) struct Db {
    own: Arc<Own>,
    dir: PathBuf,
    dir_file: File,
    /// Serializes writes to the database.
    changing: TimedLock,
    queues: DiskQueues,
    /// The I/O queue for creating new mirrors, whose disks may hang independently of this one.
    copying: DiskQueues,
    /// Read options that fail instead of accessing the disk.
    in_memory: ReadOptions,
    /// The mirrors that were dropped, with the errors, until they are reported as events.
    left: Mutex<Vec<(PathBuf, Error)>>,
}

/// The part of the store that is shared with disk operations, which can outlive a caller that has timed out.
struct Own {
    db: Log,
    /// The replication handle, if this machine is the leader of a cluster.
    lead: Option<Lead>,
    /// The mirrors of the database in other data directories.
    copies: Copies,
    /// A cache of recently read and written records.
    recent: Recent,
    maps: ExtentCache,
    rewritten: Rewritten,
    /// Set if a write has failed or the next may fail. Cleared, under the write lock, when a test write
    /// succeeds.
    refused: AtomicBool,
    /// Set once a read has found corruption.
    damaged: AtomicBool,
    /// RocksDB's count of failed flushes and compactions at the last check.
    errors: AtomicU64,
    /// Set once a sync has failed, even if its caller had already timed out.
    lost: AtomicBool,
    /// The last sequence number that is known to be durable locally and in the mirrors or replicas.
    stable: AtomicU64,
    /// Called when a write completes after its caller has timed out.
    late: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

/// The underlying RocksDB database: either opened by this store, with its sync marker, or shared with
/// replication.
enum Log {
    Own(DB, SyncedNote),
    /// The database of the local replica, on the leader of a cluster.
    Led(Arc<kos_copies::Tables>),
}

impl Deref for Log {
    type Target = DB;

    fn deref(&self) -> &DB {
        match self {
            Self::Own(db, _) => db,
            Self::Led(tables) => tables.db(),
        }
    }
}

impl Log {
    /// Records that all changes up to `upto` are durable. A replicated database records this itself.
    fn reached(&self, upto: u64) {
        if let Self::Own(_, note) = self {
            note.reached(upto);
        }
    }
}

impl Own {
    fn append(&self, changes: Vec<Change>) -> Result<()> {
        let (mut batch, mut files) = (WriteBatch::default(), Vec::new());
        for (key, value) in &changes {
            // The keys of one file are adjacent, so comparing with the previous inode removes duplicates.
            files.extend(keys::mapped(key).filter(|ino| files.last() != Some(ino)));
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        let copied = self.copies.any().then(|| batch.data().to_vec());
        let append = || {
            fault::at(fault::TABLES_WRITE).map_err(|e| Error::io("metadata: write", &e))?;
            let write =
                |batch| self.db.write_opt(batch, &WriteOptions::default()).map_err(io("metadata: write"));
            match &self.lead {
                Some(lead) => lead.write(batch, write)?,
                None => write(batch)?,
            }
            fault::at(fault::TABLES_WRITTEN).map_err(|e| Error::io("metadata: written", &e))
        };
        let changing = self.rewritten.begin(&files, &changes);
        let appended = self.recent.change(changes, || self.maps.change(&files, append));
        self.rewritten.end(&files, changing, appended.is_ok());
        match (&appended, copied) {
            (_, None) => {}
            (Ok(()), Some(batch)) => self.copies.tell(&batch),
            (Err(e), Some(_)) => self.copies.lose_all(e),
        }
        self.refused.fetch_or(appended.is_err(), Ordering::Relaxed);
        appended
    }

    /// Converts a RocksDB error, and marks the store as damaged if the error reports corruption.
    fn seen(&self, step: &'static str, e: &rocksdb::Error) -> Error {
        if let Log::Led(tables) = &self.db {
            tables.note_error(e);
        }
        self.damaged.fetch_or(e.kind() == ErrorKind::Corruption, Ordering::Relaxed);
        io(step)(e.clone())
    }
}

/// Converts a disk timeout into an I/O error which warns that the request may still take effect.
pub(crate) fn unanswered(e: Error) -> Error {
    let what = "metadata: the disk does not answer; the request may still take effect";
    if e.kind() == Kind::TimedOut { Error::new(Kind::Io, what) } else { e }
}

pub(super) fn io(step: &'static str) -> impl Fn(rocksdb::Error) -> Error {
    move |e| {
        // RocksDB reports a full disk, or an exceeded quota of the host filesystem, only in the error text.
        let text = e.to_string();
        let is_full = [DISK_FULL, "quota exceeded"].iter().any(|words| text.contains(words));
        Error::new(if is_full { Kind::NoSpace } else { Kind::Io }, format!("{step}: {text}"))
    }
}

impl Db {
    /// Opens or creates the primary database in `dir`, with `copies` as its mirrors.
    pub(super) fn open(dir: &Path, copies: Copies) -> Result<Self> {
        // Delete the logs that this database archived while it was a mirror.
        match std::fs::remove_dir_all(dir.join(OLD_LOGS)) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                return Err(Error::io("metadata: old logs", &e));
            }
            _ => {}
        }
        let db = DB::open(&options(), dir).map_err(io("metadata: open"))?;
        let dir_file = File::open(dir).map_err(|e| Error::io("metadata: directory", &e))?;
        // On opening, RocksDB flushes the replayed log to a table file, so all changes are durable.
        let note = SyncedNote::begin(dir, db.latest_sequence_number())?;
        Ok(Self::of(dir, dir_file, Log::Own(db, note), copies, None))
    }

    /// Creates the store of a cluster's leader on top of the local replica.
    ///
    /// # Errors
    /// `Busy` while a resync replaces the replica, or `Io`.
    pub(crate) fn lead(lead: Lead) -> Result<Self> {
        let tables = lead.tables()?;
        let dir = tables.dir().to_owned();
        let dir_file = File::open(&dir).map_err(|e| Error::io("metadata: directory", &e))?;
        let copies = Copies::new(dir.clone(), Epochs::default(), Vec::new());
        Ok(Self::of(&dir, dir_file, Log::Led(tables), copies, Some(lead)))
    }

    fn of(dir: &Path, dir_file: File, db: Log, copies: Copies, lead: Option<Lead>) -> Self {
        let own = Own {
            db,
            lead,
            copies,
            recent: Recent::default(),
            maps: ExtentCache::default(),
            rewritten: Rewritten::default(),
            refused: AtomicBool::new(false),
            damaged: AtomicBool::new(false),
            errors: AtomicU64::new(0),
            lost: AtomicBool::new(false),
            stable: AtomicU64::new(0),
            late: OnceLock::new(),
        };
        Self {
            own: Arc::new(own),
            dir: dir.to_path_buf(),
            dir_file,
            changing: TimedLock::default(),
            queues: DiskQueues::new("metadata"),
            copying: DiskQueues::new("copies"),
            in_memory: in_memory(),
            left: Mutex::default(),
        }
    }

    /// Returns the cache of recently used extent maps.
    pub(crate) fn maps(&self) -> &ExtentCache {
        &self.own.maps
    }

    /// # Errors
    /// `TimedOut` while the disk does not respond.
    pub(crate) fn check(&self) -> Result<()> {
        self.queues.check()
    }

    /// Returns the health of the metadata disk. Must be called periodically, because this call also detects a
    /// write that is stalled on its caller's thread.
    pub(crate) fn status(&self) -> PlaceStatus {
        self.queues.look(WRITE_LIMIT);
        let (silent_since, silences) = (self.queues.silent_since(), self.queues.silences());
        PlaceStatus { dir: self.dir.clone(), failed: None, silent_since, silences }
    }

    /// Registers the callback for a write that completes after its caller has timed out. Only the first
    /// registration takes effect.
    pub(crate) fn when_late(&self, act: impl Fn() + Send + Sync + 'static) {
        let _ = self.own.late.set(Box::new(act));
    }

    /// Writes `changes` atomically. They survive a process crash when this returns, and a power cut after
    /// [`Self::sync`].
    ///
    /// # Errors
    /// `TimedOut` if the disk was already stalled, in which case nothing is written. After `Io` or `NoSpace`,
    /// the changes may have been written or may be written later.
    pub(crate) fn write(&self, changes: impl IntoIterator<Item = Change>) -> Result<()> {
        self.write_by(By::DiskQueue, changes)
    }

    /// Like [`Self::write`], on the thread that `by` selects. With `By::Caller`, the call can block for as
    /// long as the disk hangs.
    pub(crate) fn write_by(&self, by: By, changes: impl IntoIterator<Item = Change>) -> Result<()> {
        let changes = changes.into_iter().collect();
        let held = self.changing.take(|| self.check())?;
        self.append(by, held, changes).map(drop)
    }

    /// Appends `changes` to the log, and returns the write lock `held`. After a timeout, the lock stays held
    /// until the append actually finishes.
    fn append(&self, by: By, held: Held, changes: Vec<Change>) -> Result<Held> {
        if by == By::Caller && !self.queues.is_slow() {
            let _seen = self.queues.here();
            return self.own.append(changes).map(|()| held);
        }
        let own = Arc::clone(&self.own);
        let asked = self.queues.writes.ask(
            move || (own.append(changes), own, held),
            |(written, own, _turn)| {
                if let (Ok(()), Some(late)) = (written, own.late.get()) {
                    late();
                }
            },
        );
        let (written, _own, held) = asked?.wait_for(WRITE_LIMIT).map_err(unanswered)?;
        written.map(|()| held)
    }

    /// Checks that the store accepts writes. After a failed write, it finds out by writing an empty batch.
    pub(crate) fn take_changes_again(&self) -> Result<()> {
        self.taking_changes().map(drop)
    }

    /// Checks that the store accepts writes, and returns the write lock.
    fn taking_changes(&self) -> Result<Held> {
        // Hold the lock throughout the test write, so that concurrent callers wait for its result instead of
        // assuming success.
        let held = self.changing.take(|| self.check())?;
        if !self.own.refused.load(Ordering::Relaxed) {
            return Ok(held);
        }
        let held = self.append(By::DiskQueue, held, Vec::new())?;
        self.own.refused.store(false, Ordering::Relaxed);
        Ok(held)
    }

    /// Checks that a sync is safe now, and returns the permit for [`Self::sync`].
    ///
    /// RocksDB recovers from an append that failed on a full disk by starting a new log. However, syncing the
    /// failed log is a fatal error for it. If the disk is nearly full, the permit therefore blocks writes for
    /// the duration of the sync.
    ///
    /// # Errors
    /// While the store accepts no writes.
    pub(crate) fn begin_sync(&self) -> Result<Syncing> {
        let quiet = self.taking_changes()?;
        let free = fstatvfs(&self.dir_file).map(|vfs| vfs.f_bavail.saturating_mul(vfs.f_frsize));
        // If the free space is unknown, assume that the disk is nearly full.
        let is_nearly_full = free.map_or(true, |free| free < NEARLY_FULL_BYTES);
        Ok(Syncing { _quiet: is_nearly_full.then_some(quiet) })
    }

    /// Makes all earlier writes durable, including in the mirrors or replicas.
    ///
    /// # Errors
    /// `TimedOut` if the disk is stalled; the writes may still become durable. `Io` if the sync failed, so
    /// that durability is unknown.
    pub(crate) fn sync(&self, begun: Syncing) -> Result<()> {
        fault::at(fault::LOG_SYNC).map_err(|e| Error::io("metadata: sync", &e))?;
        if fault::fsync_is_out() {
            return Ok(());
        }
        self.check()?;
        // Skip the sync if nothing has changed. This is common, because applications sync a file and then its
        // directory.
        let changes = self.own.db.latest_sequence_number();
        if changes == self.own.stable.load(Ordering::SeqCst) && !self.has_lost_sync() {
            return Ok(());
        }
        if let Some(lead) = &self.own.lead {
            lead.settle(true, SYNC_LIMIT)?;
            self.own.stable.fetch_max(changes, Ordering::SeqCst);
            return Ok(());
        }
        let copies = self.own.copies.begin_sync();
        let own = Arc::clone(&self.own);
        let sync = move || {
            let upto = own.db.latest_sequence_number();
            let synced = own.db.flush_wal(true).map_err(io("metadata: sync"));
            own.lost.fetch_or(synced.is_err(), Ordering::SeqCst);
            if synced.is_ok() {
                own.db.reached(upto);
            }
            // Release the permit only when the sync has really finished, even if the caller has timed out.
            drop(begun);
            (synced, own)
        };
        let (synced, own) = self.queues.syncs.ask(sync, drop)?.wait_for(SYNC_LIMIT)?;
        synced?;
        if own.lost.load(Ordering::SeqCst) {
            return Err(Error::new(Kind::Io, "metadata: cannot sync, because an earlier sync failed"));
        }
        let failed = self.own.copies.end_sync(copies)?;
        lock(&self.left).extend(failed);
        self.own.stable.fetch_max(changes, Ordering::SeqCst);
        Ok(())
    }

    /// Waits until the replicas on other machines, if any, have all changes written so far.
    ///
    /// # Errors
    /// `Io`. The changes may or may not survive.
    pub(crate) fn await_far(&self) -> Result<()> {
        if let Some(lead) = &self.own.lead {
            let left_open =
                |e: Error| Error::new(Kind::Io, format!("{}; the request may still take effect", e.step()));
            return lead.settle(false, detection_time(OTHERS_LIMIT)).map_err(left_open);
        }
        Ok(())
    }

    /// Returns the cluster state, if this machine is the leader of a cluster.
    pub(crate) fn cluster_record(&self) -> Option<Arc<kos_core::cluster::Record>> {
        self.own.lead.as_ref()?.record()
    }

    /// Waits until the store's current contents would survive a failover, so that they can be shown to a
    /// client.
    ///
    /// # Errors
    /// `Io` or `TimedOut` if another machine may be the leader.
    pub(crate) fn await_shown(&self, clock: Option<ClientClock>) -> Result<()> {
        self.own.lead.as_ref().map_or(Ok(()), |lead| lead.settle_for(clock, detection_time(CONFIRM_TIMEOUT)))
    }

    /// Waits until it is certain that this machine still led when a client sent a message.
    ///
    /// # Errors
    /// `Io` or `TimedOut` if another machine may lead.
    pub(crate) fn confirm_lead_at(&self, clock: ClientClock) -> Result<()> {
        self.own.lead.as_ref().map_or(Ok(()), |lead| lead.confirm(clock, detection_time(CONFIRM_TIMEOUT)))
    }

    /// Syncs if too many changes are unsynced. A start after a power cut skips only a fixed range of IDs, so
    /// losing more changes could cause IDs to be reused.
    pub(crate) fn bound_loss(&self) -> Result<()> {
        let unsynced = self.own.db.latest_sequence_number() - self.own.stable.load(Ordering::SeqCst);
        if unsynced > UNSYNCED_MAX { self.sync_alone() } else { Ok(()) }
    }

    /// Drops the mirror in `dir`, whose data directory is being drained.
    pub(crate) fn part_from(&self, dir: &Path) -> Result<()> {
        self.own.copies.part_from(dir)
    }

    /// Returns the time left on the leader's lease, or zero if another machine may be the leader.
    pub(crate) fn leads_for(&self) -> Duration {
        self.own.lead.as_ref().map_or(Duration::MAX, Lead::answers_for)
    }

    /// Returns this machine's leadership of a Raft cluster, or `None` on any other node.
    pub(crate) fn leadership(&self) -> Option<&Lead> {
        self.own.lead.as_ref()
    }

    /// Whether this node is the elected leader of a Raft cluster, rather than a standalone node.
    pub(crate) fn is_elected(&self) -> bool {
        self.own.lead.is_some()
    }

    /// Whether the leader's lease is valid, so that no other machine can be the leader.
    pub(crate) fn leads(&self) -> bool {
        !self.leads_for().is_zero()
    }

    /// Waits until it is certain that this machine is still the leader.
    ///
    /// # Errors
    /// `TimedOut` or `Io` if another machine may be the leader.
    pub(crate) fn confirm_lead(&self) -> Result<()> {
        self.own.lead.as_ref().map_or(Ok(()), |lead| lead.settle(false, detection_time(CONFIRM_TIMEOUT)))
    }

    /// Syncs directly, without sharing the sync with other callers through `GroupSync`.
    pub(crate) fn sync_alone(&self) -> Result<()> {
        self.sync(self.begin_sync()?)
    }

    /// Returns the directories of the in-sync mirrors, and the node names of the in-sync replicas.
    pub(crate) fn copies(&self) -> Vec<PathBuf> {
        if let Some(record) = self.own.lead.as_ref().and_then(|lead| lead.record()) {
            return record.in_sync.iter().map(|node| node.name().into()).collect();
        }
        self.own.copies.dirs()
    }

    /// Returns the mirrors that were dropped since the last call, each with its error.
    pub(crate) fn take_left(&self) -> Vec<(PathBuf, Error)> {
        std::mem::take(&mut lock(&self.left))
    }

    /// Returns the directory of the primary database.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Whether a read has found corruption in the database.
    pub(crate) fn is_damaged(&self) -> bool {
        self.own.damaged.load(Ordering::Relaxed)
    }

    /// Whether a sync has failed, so that it is unknown which changes are durable.
    pub(crate) fn has_lost_sync(&self) -> bool {
        self.own.lost.load(Ordering::SeqCst)
    }

    /// Returns the error with which the store currently rejects writes, if any. Called periodically.
    pub(crate) fn refusal(&self) -> Option<Error> {
        // After a flush or compaction that failed RocksDB may refuse the next change.
        let errors = self.own.db.property_int_value("rocksdb.background-errors").ok().flatten().unwrap_or(0);
        if errors != self.own.errors.swap(errors, Ordering::Relaxed) {
            self.own.refused.store(true, Ordering::Relaxed);
        }
        if !self.own.refused.load(Ordering::Relaxed) {
            return None;
        }
        self.take_changes_again().err().filter(|e| e.kind() != Kind::TimedOut)
    }

    /// Tests whether the disk can write and sync a file. If it can, the store's errors come from this
    /// process's RocksDB state, not from the disk.
    pub(crate) fn disk_works(&self) -> bool {
        let path = self.dir.with_extension("trial");
        let write = move || {
            let mut file = File::create(&path)?;
            let written = file.write_all(&vec![1; TRIAL_BYTES]).and_then(|()| file.sync_all());
            std::fs::remove_file(&path).and(written)
        };
        self.queues
            .writes
            .ask(write, drop)
            .is_ok_and(|asked| asked.wait_for(WRITE_LIMIT).is_ok_and(|done| done.is_ok()))
    }

    /// Creates a mirror in `dir` while writes continue. Stops early if `go_on` returns false. Returns whether
    /// the mirror is complete.
    pub(crate) fn copy_to(&self, dir: &Path, go_on: impl Fn() -> bool) -> Result<bool> {
        self.copying.check()?;
        let (path, epochs) = (dir.to_owned(), self.own.copies.epochs());
        let make = move || make_room(&path, &epochs).and_then(|()| Replica::open(&path, false));
        let replica = Arc::new(self.copying.writes.ask(make, drop)?.wait_for(WRITE_LIMIT)??);
        self.own.copies.begin(&replica);
        let done = self.copy_all(&replica, go_on);
        if !matches!(done, Ok(true)) {
            self.own.copies.give_up(&replica);
        }
        done
    }

    /// Copies all records to a new mirror in batches. The mirror already receives every new write; a key that
    /// it gets early is simply overwritten with the current value.
    fn copy_all(&self, replica: &Arc<Replica>, go_on: impl Fn() -> bool) -> Result<bool> {
        let (mut from, end) = (Vec::new(), [u8::MAX]);
        while go_on() {
            replica.await_room(WRITE_LIMIT)?;
            // Read the batch into the cache first, so that writers are not blocked during disk reads.
            self.scan(&from, &end, COPIED_AT_ONCE)?;
            let _nothing_changes = self.changing.take(|| self.check())?;
            let pairs = self.scan(&from, &end, COPIED_AT_ONCE)?;
            let mut batch = WriteBatch::default();
            pairs.iter().for_each(|(key, value)| batch.put(key, value));
            replica.tell(batch.data().to_vec());
            match pairs.last() {
                Some((last, _)) if pairs.len() == COPIED_AT_ONCE => from = [last.as_slice(), &[0]].concat(),
                _ => {
                    let last = replica.settle(WRITE_LIMIT)?;
                    // The mirror's log matches the primary's only from this point on, so sync the primary to
                    // keep a power cut from setting it back further.
                    self.own.db.flush_wal(true).map_err(io("metadata: sync"))?;
                    self.own.copies.complete(replica, self.own.db.latest_sequence_number(), last)?;
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Flushes the database and closes its mirrors. The next start then does not depend on the write-ahead log.
    pub(crate) fn close(&self) {
        if self.own.lead.is_some() {
            // Replication owns this database, which stays open under the next leader.
            return;
        }
        // If the flush fails, as on a full disk, the log remains and is replayed at the next start.
        if let Err(e) = self.own.db.flush() {
            kos_types::log!(
                "fabricd: {}",
                io("metadata: the final flush failed, so the next start replays the log")(e)
            );
        }
        self.own.db.reached(self.own.db.latest_sequence_number());
        self.own.copies.close();
    }

    /// Flushes and closes the mirrors, but not the primary database.
    pub(crate) fn end_copies(&self) {
        self.own.copies.close();
    }
}

/// Combines a command's metadata changes and the shard index changes `more` into one batch.
pub(crate) fn join(changes: Changes, more: Vec<Change>) -> Vec<Change> {
    changes.into_iter().chain(more).collect()
}
