//! A copy of the tables, in another state directory or on another node. It is told each change after its caller was
//! answered, and a sync waits until it has them all.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use kos_store::disk_queue::WRITE_LIMIT;
use kos_types::{Error, Kind, NodeId, Result, lock, patience};
use rocksdb::{DB, Options, WriteBatch, WriteOptions};

use super::catch_up::Log;
use super::db;
use super::epochs::Epochs;
use super::far::Witness;
use super::options;
use kos_copies::SyncedNote;

/// Bytes of changes that wait for a disk that is slower than that of the tables.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// Where the changes of a copy go.
pub(crate) trait Keeper: Send + 'static {
    /// Apply changes in their order; answers the last one by its own count.
    fn write(&mut self, batches: &[Vec<u8>]) -> Result<u64>;

    /// Have them survive a power cut.
    fn sync(&mut self) -> Result<()>;

    /// Leave nothing to replay.
    fn end(&mut self) -> Result<()>;
}

/// Notes beside the tables which copies belong together.
type Note = Box<dyn Fn(&Epochs) -> Result<()> + Send + Sync>;

/// The copy. Its thread ends some time after this is dropped: its disk may hang.
pub(crate) struct Replica {
    /// Its directory, or the name of its node.
    pub(crate) dir: PathBuf,
    /// On another machine.
    pub(crate) node: Option<NodeId>,
    /// What that one is when the copy does not count.
    pub(crate) witness: Option<Witness>,
    note: Note,
    /// Syncs wait for it.
    counts: AtomicBool,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// There is something to do for its thread.
    told: Condvar,
    /// Something is done, or failed.
    done: Condvar,
}

#[derive(Debug, Default)]
struct State {
    waiting: Vec<Vec<u8>>,
    bytes: usize,
    /// Changes that came, were applied, are to be synced, and are.
    told: u64,
    applied: u64,
    wanted: u64,
    synced: u64,
    /// The last change by the tables' own count.
    last: u64,
    failed: Option<Error>,
    /// No more will come.
    ends: bool,
    ended: bool,
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// Tables in a directory of this machine that are only written.
pub(crate) struct CopiedTables {
    tables: DB,
    note: SyncedNote,
}

impl CopiedTables {
    /// Go on with those in `dir`, or make them.
    pub(crate) fn open(dir: &Path) -> Result<Self> {
        Self::open_as(&options::options_of_copy(), dir)
    }

    /// The same as these options say.
    pub(crate) fn open_as(options: &Options, dir: &Path) -> Result<Self> {
        let tables = DB::open(options, dir).map_err(db::io("metadata: cannot open the mirror"))?;
        let note = SyncedNote::begin(dir, tables.latest_sequence_number())?;
        Ok(Self { tables, note })
    }

    /// The last change by their own count.
    pub(crate) fn last(&self) -> u64 {
        self.tables.latest_sequence_number()
    }

    /// What was changed.
    pub(crate) const fn log(&self) -> &impl Log {
        &self.tables
    }
}

impl Keeper for CopiedTables {
    fn write(&mut self, batches: &[Vec<u8>]) -> Result<u64> {
        for batch in batches {
            let written = self.tables.write_opt(WriteBatch::from_data(batch), &WriteOptions::default());
            written.map_err(db::io("metadata: cannot write the mirror"))?;
        }
        Ok(self.last())
    }

    fn sync(&mut self) -> Result<()> {
        let last = self.last();
        self.tables.flush_wal(true).map_err(db::io("metadata: cannot sync the mirror"))?;
        self.note.reached(last);
        Ok(())
    }

    fn end(&mut self) -> Result<()> {
        self.tables.flush().map_err(db::io("metadata: cannot close the mirror"))
    }
}

impl Replica {
    /// Go on with the tables in `dir`, or make them.
    pub(crate) fn open(dir: &Path, counts: bool) -> Result<Self> {
        let (tables, at) = (CopiedTables::open(dir)?, dir.to_path_buf());
        let last = tables.last();
        let note = Box::new(move |epochs: &Epochs| epochs.write(&at));
        Self::begin((dir.to_path_buf(), None), tables, last, note, counts)
    }

    /// The same wherever `tables` are, whose last change is this one.
    pub(crate) fn begin(
        (dir, witness): (PathBuf, Option<Witness>),
        mut tables: impl Keeper,
        last: u64,
        note: Note,
        counts: bool,
    ) -> Result<Self> {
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
        let node = witness.as_ref().map(|witness| witness.node);
        Ok(Self { dir, node, witness, note, counts: AtomicBool::new(counts), shared })
    }

    /// Note beside it which copies belong together.
    pub(crate) fn belongs(&self, epochs: &Epochs) -> Result<()> {
        (self.note)(epochs)
    }

    pub(crate) fn counts(&self) -> bool {
        self.counts.load(Ordering::SeqCst)
    }

    /// From now on syncs wait for it.
    pub(crate) fn begin_to_count(&self) {
        self.counts.store(true, Ordering::SeqCst);
    }

    /// Tell it of changes, in their order.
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

    /// Wait until all that it was told so far is out of this machine's hands.
    pub(crate) fn await_applied(&self, limit: Duration) -> Result<()> {
        let told = lock(&self.shared.state).told;
        self.wait(limit, |state| state.applied >= told)
    }

    /// Wait until it has nearly kept up.
    pub(crate) fn await_room(&self, limit: Duration) -> Result<()> {
        self.wait(limit, |state| state.bytes < WAITING_BYTES_MAX / 8)
    }

    /// It lacks a change, or may have one too many.
    pub(crate) fn fail(&self, why: Error) {
        let mut state = lock(&self.shared.state);
        state.failed.get_or_insert(why);
        state.waiting.clear();
        state.ends = true;
        self.shared.told.notify_one();
        self.shared.done.notify_all();
    }

    /// Have it sync all that it was told so far; answers what to wait for.
    pub(crate) fn begin_sync(&self) -> u64 {
        let mut state = lock(&self.shared.state);
        state.wanted = state.told;
        self.shared.told.notify_one();
        state.told
    }

    /// Wait for a sync that was begun.
    pub(crate) fn await_sync(&self, upto: u64, limit: Duration) -> Result<()> {
        self.wait(limit, |state| state.synced >= upto)
    }

    /// Wait until all that it was told is applied; answers the last change by its own count.
    pub(crate) fn settle(&self, limit: Duration) -> Result<u64> {
        self.wait(limit, |state| state.applied >= state.told)?;
        Ok(lock(&self.shared.state).last)
    }

    /// End it, with nothing left to replay at the next start.
    pub(crate) fn close(&self, limit: Duration) -> Result<()> {
        lock(&self.shared.state).ends = true;
        self.shared.told.notify_one();
        self.wait(limit, |state| state.ended)
    }

    /// Wait until its tables are closed, once it has failed or no more will come.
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

/// Apply what comes until no more will.
fn work(shared: &Shared, tables: &mut impl Keeper) -> Result<()> {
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
