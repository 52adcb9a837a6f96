//! The Raft state machine, which builds the cluster state by applying committed entries.

use std::io;
use std::path::Path;
use std::sync::mpsc::Sender;
use std::sync::{Arc, RwLock, RwLockReadGuard};

use futures_util::{Stream, StreamExt as _};
use kos_core::cluster::{Entry, Record};
use kos_types::{Error, Kind, NodeId, Result};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};

use crate::News;
use crate::log::Log;
use crate::messages::{Change, LogId, Membership, Outcome, Snapshot, SnapshotMeta, Types};

/// The latest applied cluster state, shared with the other threads of the process.
pub(crate) type Shared = Arc<RwLock<Option<Arc<Record>>>>;

#[derive(Clone)]
pub(crate) struct State {
    log: Log,
    applied: Option<LogId>,
    membership: Membership,
    record: Shared,
    news: Sender<News>,
}

/// Locks the cluster state for reading. It is `None` until the cluster's first entry has been applied.
pub(crate) fn read(record: &Shared) -> RwLockReadGuard<'_, Option<Arc<Record>>> {
    record.read().expect("nothing panics under this lock")
}

fn failed(e: Error) -> io::Error {
    io::Error::other(e)
}

/// Reads the cluster state from `dir` without starting Raft. Applies all logged entries, including any that
/// were never committed.
///
/// # Errors
/// `Io`, or `Unsupported` if the state was written by a later version.
pub fn kept(dir: &Path) -> Result<Option<Record>> {
    let log = Log::open(dir).map_err(|e| Error::io("open the Raft state", &e))?;
    let (kept, entries) = log.change(|kept| (kept.record.clone(), kept.entries.clone()));
    let last = kept.as_ref().and_then(|(meta, _)| meta.last_log_id).map(|last| last.index);
    let text = kept.map(|(_, text)| text).filter(|text| !text.is_empty());
    let mut record = text.map(|text| Record::of_text(&text)).transpose()?;
    for entry in entries.into_values().filter(|entry| Some(entry.log_id.index) > last) {
        let EntryPayload::Normal(change) = entry.payload else { continue };
        match change {
            Change::Begin(text) => record = Some(Record::of_text(&text)?),
            // The outcome is ignored, because a rejected entry leaves the state unchanged.
            Change::Entry(text) => {
                record.as_mut().map(|record| Ok(record.apply(Entry::of_text(&text)?))).transpose()?;
            }
        }
    }
    Ok(record)
}

impl State {
    pub(crate) fn open(log: Log, record: Shared, news: Sender<News>) -> Result<Self> {
        let mut state = Self { log, applied: None, membership: Membership::default(), record, news };
        if let Some((meta, text)) = state.log.change(|kept| kept.record.clone()) {
            state.learn(&meta, &text)?;
        }
        Ok(state)
    }

    fn learn(&mut self, meta: &SnapshotMeta, text: &str) -> Result<()> {
        (self.applied, self.membership) = (meta.last_log_id, meta.last_membership.clone());
        // A snapshot from before the cluster's first entry has no cluster state.
        if !text.is_empty() {
            self.show(None, Record::of_text(text)?);
        }
        Ok(())
    }

    fn show(&self, entry: Option<Entry>, record: Record) {
        let record = Arc::new(record);
        *self.record.write().expect("nothing panics under this lock") = Some(Arc::clone(&record));
        // The receiver may already be gone during shutdown.
        _ = self.news.send(News::Record(entry, record));
    }

    /// Applies one committed entry. A rejected entry is a normal `Outcome`. An error means that this machine
    /// cannot read the entry, and must stop rather than skip it.
    fn change(&self, change: &Change) -> Result<Outcome> {
        let entry = match change {
            Change::Begin(text) => {
                self.show(None, Record::of_text(text)?);
                return Ok(Ok(None));
            }
            Change::Entry(text) => Entry::of_text(text)?,
        };
        let before = read(&self.record).clone();
        let mut record = before.map(|before| (*before).clone()).ok_or_else(|| {
            Error::new(Kind::Invalid, "the Raft log has an entry before the creation of the cluster")
        })?;
        let outcome = record.apply(entry.clone());
        self.show(Some(entry), record);
        Ok(outcome.map_err(|e| (e.kind(), e.step().to_owned())))
    }

    fn keep(&self) -> Result<()> {
        let text =
            read(&self.record).as_ref().map_or_else(|| Ok(String::new()), |record| record.to_text())?;
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        self.log.change(|kept| kept.record = Some((meta, text)));
        self.log.save_soon();
        Ok(())
    }
}

impl RaftSnapshotBuilder<Types> for State {
    type SnapshotData = String;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let kept = self.log.change(|kept| kept.record.clone());
        // Before the first entry the snapshot is empty.
        let empty =
            || (SnapshotMeta { last_log_id: None, last_membership: Membership::default() }, String::new());
        let (meta, snapshot) = kept.unwrap_or_else(empty);
        Ok(Snapshot { meta, snapshot })
    }
}

impl RaftStateMachine<Types> for State {
    type SnapshotData = String;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let outcome: Outcome = match &entry.payload {
                EntryPayload::Blank => Ok(None::<NodeId>),
                EntryPayload::Normal(change) => self.change(change).map_err(failed)?,
                EntryPayload::Membership(members) => {
                    self.membership = Membership::new(Some(entry.log_id), members.clone());
                    Ok(None)
                }
            };
            self.applied = Some(entry.log_id);
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        self.keep().map_err(failed)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: String) -> io::Result<()> {
        self.learn(meta, &snapshot).and_then(|()| self.keep()).map_err(failed)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let kept = self.log.change(|kept| kept.record.clone());
        Ok(kept.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}
