//! The Raft state machine, which builds the cluster state by applying committed entries.

use std::io;
use std::path::Path;
use std::sync::mpsc::Sender;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use futures_util::{Stream, StreamExt as _};
use kos_core::cluster::{ClusterEntry, ClusterState};
use kos_types::{Error, Kind, Result};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};

use crate::RaftEvent;
use crate::log::RaftLog;
use crate::messages::{ApplyOutcome, LogId, Membership, RaftCommand, Snapshot, SnapshotMeta, Types};

/// The latest applied cluster state, shared with the other threads of the process.
pub(crate) type SharedClusterState = Arc<RwLock<Option<Arc<ClusterState>>>>;

#[derive(Clone)]
pub(crate) struct ClusterStateMachine {
    log: RaftLog,
    applied: Option<LogId>,
    membership: Membership,
    cluster_state: SharedClusterState,
    events: Sender<RaftEvent>,
}

/// Locks the cluster state for reading. It is `None` until the cluster's first entry has been applied.
pub(crate) fn read(cluster_state: &SharedClusterState) -> RwLockReadGuard<'_, Option<Arc<ClusterState>>> {
    cluster_state.read().unwrap_or_else(PoisonError::into_inner)
}

fn failed(e: Error) -> io::Error {
    io::Error::other(e)
}

/// Reads the cluster state from `dir` without starting Raft. Applies all logged entries, including any that
/// were never committed.
///
/// # Errors
/// `Io`, or `Unsupported` if the state was written by a later version.
pub fn read_cluster_state(dir: &Path) -> Result<Option<ClusterState>> {
    let log = RaftLog::open(dir).map_err(|e| Error::io("open the Raft state", &e))?;
    let (stored, entries) = log.modify(|stored| (stored.record.clone(), stored.entries.clone()));
    let last = stored.as_ref().and_then(|(meta, _)| meta.last_log_id).map(|last| last.index);
    let text = stored.map(|(_, text)| text).filter(|text| !text.is_empty());
    let mut cluster_state = text.map(|text| ClusterState::from_text(&text)).transpose()?;
    for entry in entries.into_values().filter(|entry| Some(entry.log_id.index) > last) {
        let EntryPayload::Normal(change) = entry.payload else { continue };
        match change {
            RaftCommand::Begin(text) => cluster_state = Some(ClusterState::from_text(&text)?),
            // The outcome is ignored, because a rejected entry leaves the state unchanged.
            RaftCommand::Entry(text) => {
                cluster_state
                    .as_mut()
                    .map(|cluster_state| Ok(cluster_state.apply(ClusterEntry::from_text(&text)?)))
                    .transpose()?;
            }
        }
    }
    Ok(cluster_state)
}

impl ClusterStateMachine {
    pub(crate) fn open(
        log: RaftLog,
        cluster_state: SharedClusterState,
        events: Sender<RaftEvent>,
    ) -> Result<Self> {
        let mut state = Self { log, applied: None, membership: Membership::default(), cluster_state, events };
        if let Some((meta, text)) = state.log.modify(|stored| stored.record.clone()) {
            state.load_snapshot(&meta, &text)?;
        }
        Ok(state)
    }

    fn load_snapshot(&mut self, meta: &SnapshotMeta, text: &str) -> Result<()> {
        (self.applied, self.membership) = (meta.last_log_id, meta.last_membership.clone());
        // Skip an empty snapshot. It was taken before the log entry that creates the cluster, so it has no
        // cluster state.
        if !text.is_empty() {
            self.publish(None, ClusterState::from_text(text)?);
        }
        Ok(())
    }

    fn publish(&self, entry: Option<ClusterEntry>, cluster_state: ClusterState) {
        let cluster_state = Arc::new(cluster_state);
        *self.cluster_state.write().unwrap_or_else(PoisonError::into_inner) =
            Some(Arc::clone(&cluster_state));
        // Ignore a failed send, because the receiver may already be gone during shutdown.
        _ = self.events.send(RaftEvent::Applied(entry, cluster_state));
    }

    /// Applies one committed entry to the cluster state. This can fail in two ways:
    /// - `Ok(Err(_))` means that the cluster state rejected the entry.
    /// - `Err(_)` means that this machine cannot decode the entry. The machine must then stop, and must not
    ///   skip the entry.
    fn apply_command(&self, change: &RaftCommand) -> Result<ApplyOutcome> {
        let entry = match change {
            RaftCommand::Begin(text) => {
                self.publish(None, ClusterState::from_text(text)?);
                return Ok(Ok(()));
            }
            RaftCommand::Entry(text) => ClusterEntry::from_text(text)?,
        };
        let before = read(&self.cluster_state).clone();
        let mut cluster_state = before.map(|before| (*before).clone()).ok_or_else(|| {
            Error::new(Kind::Invalid, "the Raft log has an entry before the creation of the cluster")
        })?;
        let outcome = cluster_state.apply(entry.clone());
        self.publish(Some(entry), cluster_state);
        Ok(outcome.map_err(|e| (e.kind(), e.step().to_owned())))
    }

    fn save_snapshot(&self) -> Result<()> {
        let text = read(&self.cluster_state)
            .as_ref()
            .map_or_else(|| Ok(String::new()), |cluster_state| cluster_state.to_text())?;
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        self.log.modify(|stored| stored.record = Some((meta, text)));
        self.log.save_in_background();
        Ok(())
    }
}

impl RaftSnapshotBuilder<Types> for ClusterStateMachine {
    type SnapshotData = String;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let stored = self.log.modify(|stored| stored.record.clone());
        // Use an empty snapshot if no entry has been applied yet.
        let empty =
            || (SnapshotMeta { last_log_id: None, last_membership: Membership::default() }, String::new());
        let (meta, snapshot) = stored.unwrap_or_else(empty);
        Ok(Snapshot { meta, snapshot })
    }
}

impl RaftStateMachine<Types> for ClusterStateMachine {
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
            let outcome: ApplyOutcome = match &entry.payload {
                EntryPayload::Blank => Ok(()),
                EntryPayload::Normal(change) => self.apply_command(change).map_err(failed)?,
                EntryPayload::Membership(members) => {
                    self.membership = Membership::new(Some(entry.log_id), members.clone());
                    Ok(())
                }
            };
            self.applied = Some(entry.log_id);
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        self.save_snapshot().map_err(failed)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: String) -> io::Result<()> {
        self.load_snapshot(meta, &snapshot).and_then(|()| self.save_snapshot()).map_err(failed)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let stored = self.log.modify(|stored| stored.record.clone());
        Ok(stored.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}
