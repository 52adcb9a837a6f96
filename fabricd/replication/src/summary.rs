//! What a machine reports about its replica, and the recovery decisions that follow from such reports. No I/O happens here.

use kos_core::cluster::{ClusterState, LogPosition};
use kos_raft::RaftPosition;
use kos_types::NodeId;
use serde::{Deserialize, Serialize};

use crate::Lineage;

/// A recovery skips this many terms. The abandoned machines may have held elections of their own, and a change is identified by
/// its term and number, so no term may be used twice.
pub const RECOVERY_TERMS: u64 = 1024;

/// The wire form of a [`ReplicaSummary`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WireSummary {
    /// The cluster state, serialized as TOML.
    pub(crate) cluster_state: String,
    pub(crate) position: RaftPosition,
    pub(crate) last: LogPosition,
    pub(crate) changed: Option<u64>,
    pub(crate) is_damaged: bool,
    pub(crate) lineage: Lineage,
    /// The machine has set aside a replica that may hold acknowledged changes.
    pub(crate) has_abandoned: bool,
}

/// The state of one machine's replica.
#[derive(Debug, Clone)]
pub struct ReplicaSummary {
    /// The machine that holds the replica.
    pub node: NodeId,
    /// The cluster state as that machine knows it.
    pub cluster_state: ClusterState,
    /// The position of the machine's Raft log.
    pub position: RaftPosition,
    /// The replica's last change.
    pub last: LogPosition,
    /// The replica's lineage.
    pub lineage: Lineage,
    /// When the replica last synced a change, in seconds since 1970.
    pub changed: Option<u64>,
    /// Part of the replica cannot be read.
    pub is_damaged: bool,
    /// The cluster files (keys and member list) that the machine received from a leader. Empty if the machine
    /// was itself the last leader.
    pub cluster_files: Vec<u8>,
}

impl ReplicaSummary {
    /// Whether the replica can be the source of a resync.
    #[must_use]
    pub const fn is_usable(&self) -> bool {
        self.last.number > 0 && !self.is_damaged
    }

    /// Whether the replica is usable, and is in sync according to its own machine's cluster state.
    #[must_use]
    pub fn is_in_sync(&self) -> bool {
        self.is_usable() && self.cluster_state.in_sync.contains(&self.node)
    }

    /// Whether this peer proves that the state of machine `own` was rolled back, and that `own` would lead with that state.
    ///
    /// Nothing is committed without the only voter, so no peer can know a committed entry that the only voter lacks.
    #[must_use]
    pub fn proves_rollback(
        &self,
        own: NodeId,
        cluster_state: &ClusterState,
        position: &RaftPosition,
    ) -> bool {
        let term = |cluster_state: &ClusterState| cluster_state.leader.map(|(term, _)| term);
        let is_ahead =
            self.position.applied > position.last || term(&self.cluster_state) > term(cluster_state);
        self.cluster_state.id == cluster_state.id && position.voters == [own].into() && is_ahead
    }

    /// Whether this peer is the only voter and lacks entries that the machine with `cluster_state` and `position` knows to be committed.
    #[must_use]
    pub fn was_rolled_back(&self, cluster_state: &ClusterState, position: &RaftPosition) -> bool {
        self.cluster_state.id == cluster_state.id
            && self.position.voters == [self.node].into()
            && position.applied > self.position.last
    }
}

/// The usable replica with the latest change. The first of several equal replicas wins.
pub fn newest<'a>(replicas: impl IntoIterator<Item = &'a ReplicaSummary>) -> Option<&'a ReplicaSummary> {
    replicas.into_iter().filter(|one| one.is_usable()).min_by_key(|one| std::cmp::Reverse(one.last))
}

#[cfg(test)]
mod tests {
    use kos_core::cluster::MachineDetails;

    use super::*;

    const fn at(term: u64, number: u64) -> LogPosition {
        LogPosition { term, number }
    }

    #[test]
    fn peer_ahead_of_the_only_voter_proves_a_rollback() {
        let (own, other) = (NodeId(1), NodeId(2));
        let cluster_state = ClusterState::new(7, own, String::new(), MachineDetails::default());
        let position = RaftPosition { last: 9, applied: 8, voters: [own].into() };
        let peer = |last, applied| ReplicaSummary {
            node: other,
            cluster_state: cluster_state.clone(),
            position: RaftPosition { last, applied, ..position.clone() },
            last: at(1, 5),
            lineage: Lineage::default(),
            changed: None,
            is_damaged: false,
            cluster_files: Vec::new(),
        };
        assert!(!peer(10, 9).proves_rollback(own, &cluster_state, &position), "entry 10 is not committed");
        assert!(peer(10, 10).proves_rollback(own, &cluster_state, &position));
        let three = RaftPosition { voters: [own, other, NodeId(3)].into(), ..position.clone() };
        assert!(!peer(10, 10).proves_rollback(own, &cluster_state, &three), "the others have a quorum");
    }
}
