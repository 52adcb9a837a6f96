//! Raft's persistent state: the vote, the log entries, and a snapshot of the applied cluster state. All of it
//! is one small file, which is rewritten and synced before a vote or an entry is acknowledged.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::io::{self, ErrorKind};
use std::ops::RangeBounds;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use kos_types::lock;
use kos_types::state_files::RAFT_STATE_FILE;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::backoff::ElectionBackoff;
use crate::checksum::{self, Checksum};
use crate::clock::now;
use crate::file::{self, StateFileWriter};
use crate::messages::{LogEntry, LogId, SnapshotMeta, Types, Vote};

/// The contents of `raft.json`.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct PersistentState {
    vote: Option<Vote>,
    #[serde(default)]
    committed: Option<LogId>,
    /// This machine may start an election only once its log has an entry from this term or a later one. Until
    /// then, the machine is still catching up, and could elect itself with an outdated state. See
    /// [`crate::replay`].
    #[serde(skip)]
    awaited_term: u64,
    /// The last entry that was purged from the log.
    purged: Option<LogId>,
    pub(crate) entries: BTreeMap<u64, LogEntry>,
    /// The latest Raft snapshot. The first item holds the snapshot's log position and Raft membership. The
    /// second item is the cluster state as text.
    pub(crate) record: Option<(SnapshotMeta, String)>,
}

impl PersistentState {
    fn last(&self) -> Option<LogId> {
        self.entries.last_key_value().map(|(_, entry)| entry.log_id).or(self.purged)
    }
}

/// The Raft log store: the persistent state in memory, and the writer that saves it to `raft.json`.
#[derive(Clone)]
pub(crate) struct RaftLog {
    state: Arc<Mutex<PersistentState>>,
    /// Counts modifications of `state`. Incremented only while `state` is locked.
    changes: Arc<AtomicU64>,
    /// The writer of `raft.json`, and a count of the modifications that are already in the file. The writer
    /// is `None` once the log is closed. The count is copied from the field `changes` at each write.
    ///
    /// Lock this mutex before the mutex `state`.
    writer: Arc<Mutex<(Option<StateFileWriter>, u64)>>,
    /// The latest vote and the last log entry that are known to be on disk.
    durable: Arc<Mutex<(Option<Vote>, Option<LogId>)>>,
    pub(crate) backoff: Arc<Mutex<ElectionBackoff>>,
}

fn parse(bytes: &[u8]) -> Result<PersistentState, String> {
    if checksum::check(bytes) == Checksum::Differs {
        return Err("its checksum does not match".to_owned());
    }
    serde_json::from_slice(bytes).map_err(|e| e.to_string())
}

/// Builds the error that stops the machine from starting with a damaged `raft.json`. Falling back to an empty
/// state would be unsafe. The machine would forget its vote, and could vote twice in one term.
fn damaged(dir: &Path, why: &str) -> io::Error {
    let path = dir.join(RAFT_STATE_FILE);
    let advice = "remove this machine with `kos forget` on another machine, then join it again";
    io::Error::new(ErrorKind::InvalidData, format!("{} is damaged ({why}): {advice}", path.display()))
}

impl RaftLog {
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        fs::create_dir_all(dir)?;
        let state = file::read(dir)?.map(|bytes| parse(&bytes).map_err(|why| damaged(dir, &why)));
        Ok(Self::with(dir, state.transpose()?.unwrap_or_default()))
    }

    /// Opens the log for a Raft node that starts. openraft treats a vote that it has read as durable, but the previous
    /// process may have been killed before it synced that vote.
    pub(crate) fn open_durably(dir: &Path) -> io::Result<Self> {
        let log = Self::open(dir)?;
        let has_voted = lock(&log.state).vote.is_some();
        match has_voted.then(|| log.write()) {
            // A full Btrfs or ZFS filesystem cannot even overwrite a file.
            Some(Err(e)) if e.kind() == ErrorKind::StorageFull => file::sync(dir)?,
            written => written.unwrap_or(Ok(()))?,
        }
        Ok(log)
    }

    fn with(dir: &Path, state: PersistentState) -> Self {
        Self {
            state: Arc::new(Mutex::new(state)),
            changes: Arc::new(AtomicU64::new(1)),
            writer: Arc::new(Mutex::new((Some(StateFileWriter::new(dir)), 0))),
            // Assume that nothing is durable until this process has written the state once. The state may
            // have been loaded from a file that was never synced. That happens if the previous process was
            // killed between writing and syncing its temporary file.
            durable: Arc::default(),
            backoff: Arc::default(),
        }
    }

    pub(crate) fn modify<T>(&self, change: impl FnOnce(&mut PersistentState) -> T) -> T {
        let mut state = lock(&self.state);
        self.changes.fetch_add(1, Ordering::Relaxed);
        change(&mut state)
    }

    /// Writes the state to `raft.json`. All earlier changes are on disk when this returns. Callers that wait
    /// at the same time share one write.
    fn write(&self) -> io::Result<()> {
        let needed = self.changes.load(Ordering::Relaxed);
        let (writer, written) = &mut *lock(&self.writer);
        if *written >= needed {
            return Ok(());
        }
        let (text, changes, durable) = {
            let state = lock(&self.state);
            (serde_json::to_vec(&*state)?, self.changes.load(Ordering::Relaxed), (state.vote, state.last()))
        };
        writer.as_mut().ok_or_else(|| io::Error::other("the Raft log is closed"))?.write(text)?;
        (*written, *lock(&self.durable)) = (changes, durable);
        Ok(())
    }

    /// Finishes the pending writes and refuses later ones, so that the directory can be opened again.
    pub(crate) fn close(&self) -> io::Result<()> {
        let was_written = lock(&self.writer).1 > 0;
        let written = if was_written { self.write() } else { Ok(()) };
        lock(&self.writer).0 = None;
        written
    }

    /// Returns true if `vote` is on disk, and so are all log entries up to `entry`.
    pub(crate) fn is_durable(&self, vote: Vote, entry: Option<LogId>) -> bool {
        let (durable_vote, durable_entry) = *lock(&self.durable);
        let state = lock(&self.state);
        let is_logged = |id: LogId| state.entries.get(&id.index).is_some_and(|entry| entry.log_id == id);
        durable_vote == Some(vote) && entry <= durable_entry && entry.is_none_or(is_logged)
    }

    /// Whether `vote` is on disk, and the log on disk reaches at least `entry`.
    pub(crate) fn has_stored(&self, vote: Vote, entry: LogId) -> bool {
        let (durable_vote, durable_entry) = *lock(&self.durable);
        durable_vote == Some(vote) && durable_entry >= Some(entry)
    }

    /// Runs `write` on a blocking thread, so that a slow disk does not stall the async runtime.
    async fn save(&self) -> io::Result<()> {
        let log = self.clone();
        spawn_blocking(move || log.write()).await.map_err(io::Error::other)?
    }

    /// Checks whether the log is recent enough for this machine to start an election. The answer is passed to
    /// the callback `act`. The log cannot change while the callback runs.
    ///
    /// The parameter `term` is the minimum Raft term that the last log entry must have. This minimum never
    /// decreases: the highest value passed in any call so far applies.
    pub(crate) fn check_term(&self, term: u64, act: impl FnOnce(bool)) {
        let mut state = lock(&self.state);
        state.awaited_term = state.awaited_term.max(term);
        act(state.last().map_or(0, |last| last.leader_id.term) >= state.awaited_term);
    }

    /// Saves the state in the background. Waiting is unnecessary: if the process dies before the write, the
    /// next start rebuilds the cluster state from the log entries.
    pub(crate) fn save_in_background(&self) {
        let log = self.clone();
        spawn_blocking(move || {
            if let Err(e) = log.write() {
                kos_types::log!(
                    "kos-raft: cannot save the cluster state: {e}; it is rebuilt from the Raft log at the next start"
                );
            }
        });
    }
}

/// Returns true if `dir` contains a Raft state file. The stored state may be empty, as it is on a machine
/// that is waiting for a leader to contact it.
#[must_use]
pub fn has_raft_state(dir: &Path) -> bool {
    dir.join(RAFT_STATE_FILE).exists()
}

/// Resets the Raft state in `dir`, so that the machine starts without a cluster and waits for a leader to
/// contact it. Raft must not be running.
///
/// # Errors
/// `Io`.
pub fn reset_raft_state(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    RaftLog::with(dir, PersistentState::default()).write()?;
    crate::learner::remove_marker(dir)
}

impl RaftLogReader<Types> for RaftLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<LogEntry>> {
        Ok(lock(&self.state).entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(lock(&self.state).vote)
    }
}

impl RaftLogStorage<Types> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let state = lock(&self.state);
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: state.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.modify(|state| state.vote = Some(*vote));
        self.save().await?;
        lock(&self.backoff).voted(now(), vote.leader_id.term);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // Update the commit index only in memory, and let the next write save it. If a crash loses the index,
        // the leader sends it again.
        self.modify(|state| state.committed = committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(lock(&self.state).committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.modify(|state| {
            state.entries.extend(entries.into_iter().map(|entry| (entry.log_id.index, entry)))
        });
        let log = self.clone();
        spawn_blocking(move || flushed.io_completed(log.write()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let next = last.map_or(0, |last| last.index + 1);
        self.modify(|state| drop(state.entries.split_off(&next)));
        self.save().await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.modify(|state| {
            state.entries = state.entries.split_off(&(upto.index + 1));
            state.purged = Some(upto);
        });
        self.save().await
    }
}
