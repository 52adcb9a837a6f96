//! One mirror of the metadata database. A thread applies each write to the mirror asynchronously. A sync
//! waits until the mirror has all earlier writes on disk.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_store::disk_queue::DISK_WRITE_TIMEOUT;
use kos_types::{Error, Kind, Result, lock, scaled_timeout};
use rocksdb::{DB, WriteBatch, WriteOptions};

use super::db;
use super::options;
use kos_replication::{PendingDigest, SyncMarker};

/// The maximum total size of the changes that wait in a mirror's queue. The queue grows if the mirror's disk
/// is slower than the primary database's disk.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// How long `kos check` may hold up writes while a mirror applies its queue.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The handle of a mirror and its writer thread. Dropping it does not wait for the thread, because the disk
/// may hang.
pub(crate) struct Mirror {
    pub(crate) dir: PathBuf,
    /// True once all existing records have been copied to the mirror. From then on, every metadata sync also
    /// waits for this mirror.
    is_in_sync: AtomicBool,
    shared: Arc<MirrorShared>,
    /// The database, which the writer thread owns.
    db: Weak<DB>,
}

#[derive(Debug, Default)]
struct MirrorShared {
    state: Mutex<MirrorQueue>,
    /// Signalled when the writer thread has work.
    has_work: Condvar,
    /// Signalled when the writer thread has made progress or the mirror has failed.
    done: Condvar,
}

#[derive(Debug, Default)]
struct MirrorQueue {
    waiting: Vec<Vec<u8>>,
    bytes: usize,
    /// The number of write batches that have been queued so far. The next three fields count the batches that
    /// have progressed further:
    ///
    /// - `applied`: written to the mirror.
    /// - `sync_requested`: covered by a sync request.
    /// - `synced`: durable on the mirror's disk.
    enqueued: u64,
    applied: u64,
    sync_requested: u64,
    synced: u64,
    /// The last sequence number of the mirror's database.
    last_sequence: u64,
    failed: Option<Error>,
    /// Set when no more batches will arrive, so that the writer thread exits.
    is_closing: bool,
    is_closed: bool,
}

impl fmt::Debug for Mirror {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mirror").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// The RocksDB database of a local mirror.
pub(crate) struct MirrorDb {
    pub(super) db: Arc<DB>,
    sync_marker: SyncMarker,
}

impl MirrorDb {
    /// Opens or creates the mirror database in `dir`.
    pub(crate) fn open(dir: &Path) -> Result<Self> {
        let target =
            DB::open(&options::mirror_options(), dir).map_err(db::io("metadata: cannot open the mirror"))?;
        let note = SyncMarker::create(dir, target.latest_sequence_number())?;
        Ok(Self { db: Arc::new(target), sync_marker: note })
    }

    /// Returns the database's last sequence number.
    pub(crate) fn last_sequence(&self) -> u64 {
        self.db.latest_sequence_number()
    }

    /// Applies batches in order, and returns the last sequence number.
    pub(super) fn write(&mut self, batches: &[Vec<u8>]) -> Result<u64> {
        for batch in batches {
            let written = self.db.write_opt(WriteBatch::from_data(batch), &WriteOptions::default());
            written.map_err(db::io("metadata: cannot write the mirror"))?;
        }
        Ok(self.last_sequence())
    }

    pub(super) fn sync(&mut self) -> Result<()> {
        let last = self.last_sequence();
        self.db.flush_wal(true).map_err(db::io("metadata: cannot sync the mirror"))?;
        self.sync_marker.advance(last);
        Ok(())
    }

    pub(super) fn end(&mut self) -> Result<()> {
        self.db.flush().map_err(db::io("metadata: cannot close the mirror"))
    }
}

impl Mirror {
    /// Opens or creates the mirror in `dir`, and starts its thread. `is_in_sync` is true if the mirror is already
    /// in sync.
    pub(crate) fn open(dir: &Path, is_in_sync: bool) -> Result<Self> {
        let mut target = MirrorDb::open(dir)?;
        let (last, db) = (target.last_sequence(), Arc::downgrade(&target.db));
        let shared = Arc::new(MirrorShared {
            state: Mutex::new(MirrorQueue { last_sequence: last, ..MirrorQueue::default() }),
            ..MirrorShared::default()
        });
        let own = Arc::clone(&shared);
        let run = move || {
            let done = work(&own, &mut target);
            drop(target);
            let mut state = lock(&own.state);
            state.failed = done.err();
            state.waiting.clear();
            state.is_closed = true;
            own.done.notify_all();
        };
        let begun = thread::Builder::new().name("metadata-copy".into()).spawn(run);
        begun.map_err(|e| Error::io("metadata: cannot start the mirror's thread", &e))?;
        Ok(Self { dir: dir.to_owned(), is_in_sync: AtomicBool::new(is_in_sync), shared, db })
    }

    pub(crate) fn is_in_sync(&self) -> bool {
        self.is_in_sync.load(Ordering::SeqCst)
    }

    /// Marks the mirror as complete, so that syncs wait for it from now on.
    pub(crate) fn mark_in_sync(&self) {
        self.is_in_sync.store(true, Ordering::SeqCst);
    }

    /// Queues a batch for the mirror. Blocks while the queue is full, and marks the mirror as failed if that
    /// times out.
    pub(crate) fn enqueue(&self, batch: Vec<u8>) {
        let full = |state: &MirrorQueue| state.bytes > QUEUE_BYTES_MAX;
        if self.wait(DISK_WRITE_TIMEOUT, |state| !full(state)).is_err() {
            self.fail(Error::new(Kind::TimedOut, "its disk is too slow"));
        }
        let mut state = lock(&self.shared.state);
        if state.failed.is_none() && !state.is_closed {
            state.bytes += batch.len();
            state.waiting.push(batch);
            state.enqueued += 1;
            self.shared.has_work.notify_one();
        }
    }

    /// Waits until the mirror's queue is nearly empty.
    pub(crate) fn await_queue_space(&self, limit: Duration) -> Result<()> {
        self.wait(limit, |state| state.bytes < QUEUE_BYTES_MAX / 8)
    }

    /// Marks the mirror as failed, and stops its writer thread. Called when the mirror's contents may no
    /// longer match the primary database.
    pub(crate) fn fail(&self, why: Error) {
        let mut state = lock(&self.shared.state);
        state.failed.get_or_insert(why);
        state.waiting.clear();
        state.is_closing = true;
        self.shared.has_work.notify_one();
        self.shared.done.notify_all();
    }

    /// Requests a sync of all batches queued so far. Returns the position to pass to `await_sync`.
    pub(crate) fn begin_sync(&self) -> u64 {
        let mut state = lock(&self.shared.state);
        state.sync_requested = state.enqueued;
        self.shared.has_work.notify_one();
        state.enqueued
    }

    /// Waits until the mirror has synced up to the position that `begin_sync` returned.
    pub(crate) fn await_sync(&self, upto: u64, limit: Duration) -> Result<()> {
        self.wait(limit, |state| state.synced >= upto)
    }

    /// Waits until the queue is fully applied, and returns the mirror's last sequence number.
    pub(crate) fn drain(&self, limit: Duration) -> Result<u64> {
        self.wait(limit, |state| state.applied >= state.enqueued)?;
        Ok(lock(&self.shared.state).last_sequence)
    }

    /// Applies the queue, and starts to hash the mirror's records.
    pub(crate) fn start_digest(&self) -> Result<PendingDigest> {
        self.drain(DIGEST_TIMEOUT)?;
        let db = self.db.upgrade().ok_or_else(|| Error::new(Kind::Io, "the mirror is closed"))?;
        PendingDigest::start(db, |db| db)
    }

    /// Applies the remaining batches, then flushes and closes the mirror.
    pub(crate) fn close(&self, limit: Duration) -> Result<()> {
        lock(&self.shared.state).is_closing = true;
        self.shared.has_work.notify_one();
        self.wait(limit, |state| state.is_closed)
    }

    /// Like [`Self::close`], but also waits until no running digest keeps the database open.
    pub(crate) fn release(&self, limit: Duration) -> Result<()> {
        self.close(limit)?;
        let until = Instant::now() + DIGEST_TIMEOUT;
        while self.db.strong_count() > 0 && Instant::now() < until {
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Waits until the database of a failed or closing mirror is closed.
    pub(crate) fn await_closed(&self, limit: Duration) -> Result<()> {
        let state = lock(&self.shared.state);
        let ended =
            self.shared.done.wait_timeout_while(state, scaled_timeout(limit), |state| !state.is_closed);
        let has_ended = ended.unwrap_or_else(PoisonError::into_inner).0.is_closed;
        let late = || {
            Error::new(Kind::TimedOut, "metadata: cannot close a mirror, because its disk does not answer")
        };
        if has_ended { Ok(()) } else { Err(late()) }
    }

    fn wait(&self, limit: Duration, done: impl Fn(&MirrorQueue) -> bool) -> Result<()> {
        let until = Instant::now() + scaled_timeout(limit);
        let mut state = lock(&self.shared.state);
        loop {
            if let Some(e) = &state.failed {
                return Err(e.clone());
            }
            if done(&state) {
                return Ok(());
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() || state.is_closed {
                return Err(Error::new(Kind::TimedOut, "its disk does not answer"));
            }
            state = self.shared.done.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        lock(&self.shared.state).is_closing = true;
        self.shared.has_work.notify_one();
    }
}

/// The writer thread: applies and syncs queued batches until the mirror is closed or fails.
fn work(shared: &MirrorShared, target: &mut MirrorDb) -> Result<()> {
    loop {
        let idle = |state: &mut MirrorQueue| {
            state.waiting.is_empty() && state.sync_requested <= state.synced && !state.is_closing
        };
        let state = shared.has_work.wait_while(lock(&shared.state), idle);
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        if let Some(e) = &state.failed {
            return Err(e.clone());
        }
        if state.waiting.is_empty() && state.sync_requested <= state.synced {
            break;
        }
        let batches = std::mem::take(&mut state.waiting);
        let sync = state.sync_requested > state.synced;
        drop(state);
        let last = if batches.is_empty() { None } else { Some(target.write(&batches)?) };
        if sync {
            target.sync()?;
        }
        let mut state = lock(&shared.state);
        state.bytes -= batches.iter().map(Vec::len).sum::<usize>().min(state.bytes);
        state.applied += batches.len() as u64;
        state.last_sequence = last.unwrap_or(state.last_sequence);
        if sync {
            state.synced = state.applied;
        }
        shared.done.notify_all();
    }
    target.end()
}
