//! Detects damaged blocks in a metadata replica. A follower serves no reads and would not notice damage, so a
//! background scrub reads the whole replica periodically.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use kos_core::cluster::{CONNECTIVITY_CHECK_AFTER, ClusterState};
use kos_raft::now;
use kos_types::NodeId;

use crate::replica::{Replica, ReplicaInner};

/// The name of the file that marks a replica's directory as damaged. The daemon replaces a marked replica at
/// its next start.
pub const DAMAGE_MARKER: &str = "KOSFS-RESYNC";
/// The time between two scrubs. A scrub reads the whole replica to detect damaged blocks.
const SCRUB_INTERVAL: Duration = Duration::from_hours(6);
/// The number of records that the background check for damage reads between two pauses.
const RECORDS: usize = 4096;
const PAUSE: Duration = Duration::from_millis(50);
/// How long a leader with a damaged replica waits for another replica to catch up and take over.
///
/// The wait is limited, because the other replica may never catch up. It may need a full copy of the
/// metadata, and the leader cannot provide that from a damaged replica.
const CATCH_UP: Duration = Duration::from_secs(60);
const IDLE: Duration = Duration::from_secs(1);

/// Marks the replica in `dir` as damaged.
pub(crate) fn mark(dir: &Path, why: &str) {
    kos_types::log!("kos-replication: the metadata replica in {} is damaged: {why}", dir.display());
    if let Err(e) = fs::write(dir.join(DAMAGE_MARKER), why) {
        kos_types::log!("kos-replication: cannot mark {} as damaged: {e}", dir.display());
    }
}

impl ReplicaInner {
    pub(crate) fn needs_resync(&self) -> bool {
        let has_source = || {
            self.cluster_state().is_some_and(|record| record.in_sync.iter().any(|node| *node != self.node_id))
        };
        self.replica_db().is_ok_and(|tables| tables.is_damaged()) && has_source()
    }

    /// Returns true if the local replica is damaged, and another machine is expected to take over as the
    /// leader. A takeover is expected in two cases:
    /// - Another machine has an in-sync replica.
    /// - Another machine is reachable and has a replica that may still catch up, for example after a restart
    ///   of the whole cluster. This case applies only for a limited time (`CATCH_UP`) after the damage was
    ///   found.
    pub(crate) fn awaits_intact_replica(&self) -> bool {
        let Some(found) = self.replica_db().ok().and_then(|tables| tables.damaged_since()) else {
            return false;
        };
        let is_catching_up = |record: Arc<ClusterState>| {
            let answers = |(node, at): (NodeId, u64)| {
                now() <= at + CONNECTIVITY_CHECK_AFTER
                    && node != self.node_id
                    && record.copies.contains(&node)
            };
            self.raft().last_heartbeats().into_iter().any(answers)
        };
        self.needs_resync() || found.elapsed() < CATCH_UP && self.cluster_state().is_some_and(is_catching_up)
    }
}

/// Scrubs the replica by reading all of it. A scrub runs at startup, every six hours, and after a failed
/// compaction. Returns when the channel `stop` is disconnected.
pub fn scrub(replica: &Replica, stop: &Receiver<()>) {
    let (mut next, mut began, mut errors) = (Some(Vec::new()), Instant::now(), 0);
    while stop.recv_timeout(if next.is_some() { PAUSE } else { IDLE }) == Err(RecvTimeoutError::Timeout) {
        // Try again later if the database is unavailable, as it is while a resync replaces it.
        let Ok(tables) = replica.replica_db() else { continue };
        if let Some(from) = &next {
            next = tables.verify(from, RECORDS).unwrap_or_else(|e| {
                kos_types::log!("kos-replication: {e}");
                None
            });
        } else if began.elapsed() > SCRUB_INTERVAL || tables.background_errors() != errors {
            (next, began, errors) = (Some(Vec::new()), Instant::now(), tables.background_errors());
        }
    }
}
