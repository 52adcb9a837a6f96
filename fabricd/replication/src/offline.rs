//! Access to a machine's replica, and to those of its peers, while the machine takes no part in replication.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use kos_core::cluster::{ClusterState, LogPosition, TermHistory};
use kos_raft::RaftPosition;
use kos_types::state_files::METADATA_DIR;
use kos_types::{Error, NodeId, Result};
use rocksdb::Options;

use crate::messages::{Envelope, ReplicationMessage, ReplicationResponse, decode, encode};
use crate::replica::{RELEASE_TIMEOUT, unexpected};
use crate::summary::{ReplicaSummary, WireSummary};
use crate::{ReplicaDb, ReplicationTransport, SyncMarker, damage, resync, set_aside};

/// The timeout for requesting a peer's replica summary.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);

/// A replica that has not started replication yet, and can therefore be inspected, set aside or replaced.
pub struct OfflineReplica<'a> {
    /// This machine's node ID.
    pub node_id: NodeId,
    /// The directory that holds the replica and the Raft state.
    pub dir: &'a Path,
    /// How RocksDB opens the replica.
    pub options: &'a Options,
    /// The transport to the other machines.
    pub network: &'a dyn ReplicationTransport,
}

impl std::fmt::Debug for OfflineReplica<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Offline").field("own", &self.node_id).field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl OfflineReplica<'_> {
    fn call(
        &self,
        node: NodeId,
        message: ReplicationMessage,
        limit: Duration,
    ) -> Result<(ReplicationResponse, Vec<u8>)> {
        let envelope = encode(&Envelope { cluster: 0, from: self.node_id, message })?;
        let (answer, data) = self.network.call(node, &envelope, &[], limit)?;
        Ok((decode(&answer)?, data))
    }

    /// Asks all other machines in `cluster_state` about their replicas. A machine that does not answer, runs release 0.1.0, or belongs
    /// to neither this cluster nor a successor is left out.
    #[must_use]
    pub fn survey(&self, cluster_state: &ClusterState) -> Vec<ReplicaSummary> {
        let ask = |node: NodeId| {
            let (ReplicationResponse::Summary(report), cluster_files) =
                self.call(node, ReplicationMessage::Summary, SURVEY_TIMEOUT).ok()?
            else {
                return None;
            };
            let WireSummary { cluster_state, position, last, lineage, changed, is_damaged, .. } = report;
            let cluster_state = ClusterState::from_text(&cluster_state).ok()?;
            Some(ReplicaSummary {
                node,
                cluster_state,
                position,
                last,
                lineage,
                changed,
                is_damaged,
                cluster_files,
            })
        };
        thread::scope(|scope| {
            let others =
                cluster_state.current_machines().map(|(node, _)| node).filter(|node| *node != self.node_id);
            let asked: Vec<_> = others.map(|node| scope.spawn(move || ask(node))).collect();
            let answers = asked.into_iter().filter_map(|asked| asked.join().ok().flatten());
            answers.filter(|peer| peer.cluster_state.cluster_ids().contains(&cluster_state.id)).collect()
        })
    }

    /// Describes the machine's own replica without changing it. A replica that cannot be opened counts as damaged.
    ///
    /// # Errors
    /// `Io` if the Raft log cannot be read.
    pub fn summary(&self, cluster_state: ClusterState) -> Result<ReplicaSummary> {
        let tables = self.dir.join(METADATA_DIR);
        let read = ReplicaDb::last_change_in(&tables, self.options);
        let is_damaged = self.is_damaged() || read.is_err() && tables.exists();
        let (last, lineage) = read.unwrap_or_default();
        Ok(ReplicaSummary {
            node: self.node_id,
            cluster_state,
            position: RaftPosition::read(self.dir)?,
            is_damaged,
            last,
            lineage,
            changed: SyncMarker::last_sync_time(&tables),
            cluster_files: Vec::new(),
        })
    }

    /// Whether damage was found in the machine's replica.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.dir.join(METADATA_DIR).join(damage::DAMAGE_MARKER).exists()
    }

    /// Keeps using a damaged replica, because no peer has a better one. The next scrub finds the damage again.
    ///
    /// # Errors
    /// `Io`.
    pub fn keep_damaged(&self) -> Result<()> {
        let removed = kos_types::ignore_not_found(fs::remove_file(
            self.dir.join(METADATA_DIR).join(damage::DAMAGE_MARKER),
        ));
        removed.map_err(|e| Error::io(damage::DAMAGE_MARKER, &e))
    }

    /// Sets the machine's replica aside. The machine then starts with an empty one, which the leader resyncs.
    ///
    /// # Errors
    /// `Io`.
    pub fn set_aside(&self, reason: &str) -> Result<()> {
        let moved = set_aside::replica(self.dir, &resync::recover_db_dir(self.dir)?, reason);
        moved.map(drop).map_err(|e| Error::io("set the metadata replica aside", &e))
    }

    /// Sets the machine's replica aside because the cluster has continued from an older state.
    ///
    /// # Errors
    /// `Io`.
    pub fn abandon(&self) -> Result<()> {
        self.set_aside(crate::lineage::ABANDONED)
    }

    /// Replaces the machine's replica, which ends at `own_last`, with that of `source`. The old replica is set aside unless the
    /// new one has all its changes.
    ///
    /// # Errors
    /// `TimedOut` or `Io`; the old replica then stays.
    pub fn adopt(&self, source: NodeId, own_last: LogPosition) -> Result<()> {
        resync::recover_db_dir(self.dir)?;
        let history =
            download(self.dir, self.options, |message| self.call(source, message, RELEASE_TIMEOUT))?;
        let is_contained = own_last.number > 0 && history.contains(own_last);
        resync::swap_in_download(
            self.dir,
            (!is_contained).then_some("a metadata replica that a newer one replaced"),
        )
    }
}

/// Downloads another machine's replica next to the one in `dir`, verifies it, and returns its history.
pub(crate) fn download(
    dir: &Path,
    options: &Options,
    ask: impl Fn(ReplicationMessage) -> Result<(ReplicationResponse, Vec<u8>)>,
) -> Result<TermHistory> {
    let files = match ask(ReplicationMessage::CreateCheckpoint)?.0 {
        ReplicationResponse::Files(files) => files,
        other => return Err(unexpected(&other)),
    };
    let fetch = |name: &str, at| {
        ask(ReplicationMessage::ReadChunk { name: name.to_owned(), at }).map(|(_, chunk)| chunk)
    };
    let tables = ReplicaDb::open(&resync::download_files(dir, &files, fetch)?, options)?;
    // Damage must not spread from one replica to the next.
    tables.verify(&[], usize::MAX)?;
    tables.sync(tables.last_sequence())?;
    tables.history()?.ok_or_else(|| Error::new(kos_types::Kind::Io, "the downloaded replica has no history"))
}
