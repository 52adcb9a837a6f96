//! One mirror of the metadata database. A thread applies each write to it asynchronously, and a sync waits
//! until it has all writes.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use kos_store::disk_queue::WRITE_LIMIT;
use kos_types::{Error, Kind, Result, lock, patience};
use rocksdb::{DB, WriteBatch, WriteOptions};

use super::db;
use super::options;
use kos_copies::SyncedNote;

/// The maximum bytes of changes that are queued for a mirror whose disk is slower than the primary's.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// The handle of a mirror and its writer thread. Dropping it does not wait for the thread, because the disk
/// may hang.
pub(crate) struct Replica {
    pub(crate) dir: PathBuf,
    /// True once the mirror is complete, so that syncs wait for it.
    counts: AtomicBool,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Signalled when the writer thread has work.
    told: Condvar,
    /// Signalled when the writer thread has made progress or the mirror has failed.
    done: Condvar,
}

#[derive(Debug, Default)]
struct State {
    waiting: Vec<Vec<u8>>,
    bytes: usize,
    /// Counts of batches: enqueued, applied, requested to be synced, and synced.
    told: u64,
    applied: u64,
    wanted: u64,
    synced: u64,
    /// The last sequence number of the mirror's database.
    last: u64,
    failed: Option<Error>,
    /// Set when no more batches will arrive, so that the writer thread exits.
    ends: bool,
    ended: bool,
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// The RocksDB database of a local mirror.
pub(crate) struct CopiedTables {
    pub(super) tables: DB,
    note: SyncedNote,
}

impl CopiedTables {
    /// Opens or creates the mirror database in `dir`.
    pub(crate) fn open(dir: &Path) -> Result<Self> {
        let tables =
            DB::open(&options::options_of_copy(), dir).map_err(db::io("metadata: cannot open the mirror"))?;
        let note = SyncedNote::begin(dir, tables.latest_sequence_number())?;
        Ok(Self { tables, note })
    }

    /// Returns the database's last sequence number.
    pub(crate) fn last(&self) -> u64 {
        self.tables.latest_sequence_number()
    }

    /// Applies batches in order, and returns the last sequence number.
    pub(super) fn write(&mut self, batches: &[Vec<u8>]) -> Result<u64> {
        for batch in batches {
            let written = self.tables.write_opt(WriteBatch::from_data(batch), &WriteOptions::default());
            written.map_err(db::io("metadata: cannot write the mirror"))?;
        }
        Ok(self.last())
    }

    pub(super) fn sync(&mut self) -> Result<()> {
        let last = self.last();
        self.tables.flush_wal(true).map_err(db::io("metadata: cannot sync the mirror"))?;
        self.note.reached(last);
        Ok(())
    }

    pub(super) fn end(&mut self) -> Result<()> {
        self.tables.flush().map_err(db::io("metadata: cannot close the mirror"))
    }
}

impl Replica {
    /// Opens or creates the mirror in `dir`, and starts its thread. `counts` is true if the mirror is already
    /// in sync.
    pub(crate) fn open(dir: &Path, counts: bool) -> Result<Self> {
        let mut tables = CopiedTables::open(dir)?;
        let last = tables.last();
        let shared =
            Arc::new(Shared { state: Mutex::new(State { last, ..State::default() }), ..Shared::default() });
        let own = Arc::clone(&shared);
        let run = move || {
            let done = work(&own, &mut tables);
            drop(tables);
            let mut state = lock(&own.state);
            state.failed = done.err();
            state.waiting.clear();
            state.ended = true;
            own.done.notify_all();
        };
        let begun = thread::Builder::new().name("metadata-copy".into()).spawn(run);
        begun.map_err(|e| Error::io("metadata: cannot start the mirror's thread", &e))?;
        Ok(Self { dir: dir.to_owned(), counts: AtomicBool::new(counts), shared })
    }

    pub(crate) fn counts(&self) -> bool {
        self.counts.load(Ordering::SeqCst)
    }

    /// Marks the mirror as complete, so that syncs wait for it from now on.
    pub(crate) fn begin_to_count(&self) {
        self.counts.store(true, Ordering::SeqCst);
    }

    /// Queues a batch for the mirror. Blocks while the queue is full, and marks the mirror as failed if that
    /// times out.
    pub(crate) fn tell(&self, batch: Vec<u8>) {
        let full = |state: &State| state.bytes > WAITING_BYTES_MAX;
        if self.wait(WRITE_LIMIT, |state| !full(state)).is_err() {
            self.fail(Error::new(Kind::TimedOut, "its disk is too slow"));
        }
        let mut state = lock(&self.shared.state);
        if state.failed.is_none() && !state.ended {
            state.bytes += batch.len();
            state.waiting.push(batch);
            state.told += 1;
            self.shared.told.notify_one();
        }
    }

    /// Waits until the mirror's queue is nearly empty.
    pub(crate) fn await_room(&self, limit: Duration) -> Result<()> {
        self.wait(limit, |state| state.bytes < WAITING_BYTES_MAX / 8)
    }

    /// Marks the mirror as failed and stops its thread, because it may no longer match the primary.
    pub(crate) fn fail(&self, why: Error) {
        let mut state = lock(&self.shared.state);
        state.failed.get_or_insert(why);
        state.waiting.clear();
        state.ends = true;
        self.shared.told.notify_one();
        self.shared.done.notify_all();
    }

    /// Requests a sync of all batches queued so far. Returns the position to pass to `await_sync`.
    pub(crate) fn begin_sync(&self) -> u64 {
        let mut state = lock(&self.shared.state);
        state.wanted = state.told;
        self.shared.told.notify_one();
        state.told
    }

    /// Waits until the mirror has synced up to the position that `begin_sync` returned.
    pub(crate) fn await_sync(&self, upto: u64, limit: Duration) -> Result<()> {
        self.wait(limit, |state| state.synced >= upto)
    }

    /// Waits until the queue is fully applied, and returns the mirror's last sequence number.
    pub(crate) fn settle(&self, limit: Duration) -> Result<u64> {
        self.wait(limit, |state| state.applied >= state.told)?;
        Ok(lock(&self.shared.state).last)
    }

    /// Applies the remaining batches, then flushes and closes the mirror.
    pub(crate) fn close(&self, limit: Duration) -> Result<()> {
        lock(&self.shared.state).ends = true;
        self.shared.told.notify_one();
        self.wait(limit, |state| state.ended)
    }

    /// Waits until the database of a failed or closing mirror is closed.
    pub(crate) fn await_end(&self, limit: Duration) -> Result<()> {
        let state = lock(&self.shared.state);
        let ended = self.shared.done.wait_timeout_while(state, patience(limit), |state| !state.ended);
        let has_ended = ended.unwrap_or_else(PoisonError::into_inner).0.ended;
        let late = || {
            Error::new(Kind::TimedOut, "metadata: cannot close a mirror, because its disk does not answer")
        };
        if has_ended { Ok(()) } else { Err(late()) }
    }

    fn wait(&self, limit: Duration, done: impl Fn(&State) -> bool) -> Result<()> {
        let until = Instant::now() + patience(limit);
        let mut state = lock(&self.shared.state);
        loop {
            if let Some(e) = &state.failed {
                return Err(e.clone());
            }
            if done(&state) {
                return Ok(());
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() || state.ended {
                return Err(Error::new(Kind::TimedOut, "its disk does not answer"));
            }
            state = self.shared.done.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        lock(&self.shared.state).ends = true;
        self.shared.told.notify_one();
    }
}

/// The writer thread: applies and syncs queued batches until the mirror is closed or fails.
fn work(shared: &Shared, tables: &mut CopiedTables) -> Result<()> {
    loop {
        let idle =
            |state: &mut State| state.waiting.is_empty() && state.wanted <= state.synced && !state.ends;
        let state = shared.told.wait_while(lock(&shared.state), idle);
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        if let Some(e) = &state.failed {
            return Err(e.clone());
        }
        if state.waiting.is_empty() && state.wanted <= state.synced {
            break;
        }
        let batches = std::mem::take(&mut state.waiting);
        let sync = state.wanted > state.synced;
        drop(state);
        let last = if batches.is_empty() { None } else { Some(tables.write(&batches)?) };
        if sync {
            tables.sync()?;
        }
        let mut state = lock(&shared.state);
        state.bytes -= batches.iter().map(Vec::len).sum::<usize>().min(state.bytes);
        state.applied += batches.len() as u64;
        state.last = last.unwrap_or(state.last);
        if sync {
            state.synced = state.applied;
        }
        shared.done.notify_all();
    }
    tables.end()
}
