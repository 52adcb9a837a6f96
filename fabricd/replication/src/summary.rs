//! Defines the summary in which a machine describes its metadata replica to other machines. Also makes the
//! recovery decisions that are based on these summaries. No I/O happens here.

use kos_core::cluster::{ClusterState, LogPosition};
use kos_raft::RaftPosition;
use kos_types::NodeId;
use serde::{Deserialize, Serialize};

use crate::Lineage;

/// The number of election terms that `kos recover` skips, so that no term is used twice.
///
/// Machines that took no part in the recovery may already have reached later terms. If the recovered cluster
/// reused one of those terms, two different changes could get the same term and sequence number.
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
    /// True if the machine still stores an old replica that it no longer uses. That replica may hold
    /// acknowledged changes, which `kos rescue` can recover.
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
    /// Identifies the history of changes that the replica belongs to. Replicas compare this value to detect a
    /// leader that was rolled back to older metadata.
    pub lineage: Lineage,
    /// When the replica last synced a change, in seconds since 1970.
    pub changed: Option<u64>,
    /// True if part of the replica cannot be read.
    pub is_damaged: bool,
    /// An archive of the cluster's keys and member list, as stored on the peer that sent this summary. Empty
    /// if the peer does not have these files.
    pub cluster_files: Vec<u8>,
}

impl ReplicaSummary {
    /// Whether the replica can be the source of a resync.
    #[must_use]
    pub const fn is_usable(&self) -> bool {
        self.last.number > 0 && !self.is_damaged
    }

    /// Returns true if the replica is usable, and the machine that holds it believes that it is in sync. That
    /// belief comes from the machine's own copy of the cluster state.
    #[must_use]
    pub fn is_in_sync(&self) -> bool {
        self.is_usable() && self.cluster_state.in_sync.contains(&self.node)
    }

    /// Returns a sort key that is higher for a more recent cluster state. The key is `(term offset, Raft log
    /// index)`.
    ///
    /// The log index normally shows which state is newer, but `kos recover` restarts the Raft log. The term
    /// offset is therefore compared first. It is a number that the cluster adds to Raft's terms, and every
    /// `kos recover` raises it.
    const fn state_version(&self) -> (u64, u64) {
        (self.cluster_state.term(0), self.position.applied)
    }

    /// Returns true if one of `peers` has an in-sync replica that can replace this replica.
    ///
    /// Two copies of the cluster state must list the peer as in sync: the peer's own copy, and the newest
    /// copy that any machine has reported. The peer's own copy is not enough, because a peer that was cut off
    /// still believes that it is in sync.
    pub(crate) fn has_substitute(&self, peers: &[Self]) -> bool {
        let latest = peers.iter().chain([self]).max_by_key(|one| one.state_version()).unwrap_or(self);
        peers.iter().any(|peer| peer.is_in_sync() && latest.cluster_state.in_sync.contains(&peer.node))
    }

    /// Returns true if this peer and the local machine have ended up in two rival clusters. That happens when
    /// `kos recover` is run separately on two parts of one cluster. The parameter `own` is the local
    /// machine's cluster state.
    pub(crate) fn was_recovered_apart_from(&self, own: &ClusterState) -> bool {
        are_rivals(&own.cluster_ids(), &self.cluster_state.cluster_ids())
    }

    /// Returns true if the local machine was provably rolled back, for example to an old disk image. `self`
    /// is a peer's summary. The other arguments describe the local machine.
    ///
    /// The check applies only if the local machine believes that it is the only Raft voter. Such a machine
    /// would elect itself. A sole voter takes part in every commit, so no peer can normally be ahead of it.
    /// If the peer is ahead, the local machine must have lost log entries.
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

    /// Returns true if this peer was rolled back to an older state. `cluster_state` and `position` describe
    /// the local machine.
    ///
    /// The check applies only if the peer is the only Raft voter. A sole voter must have every committed log
    /// entry. If the local machine has committed entries that the peer lacks, the peer must have lost them.
    #[must_use]
    pub fn was_rolled_back(&self, cluster_state: &ClusterState, position: &RaftPosition) -> bool {
        self.cluster_state.id == cluster_state.id
            && self.position.voters == [self.node].into()
            && position.applied > self.position.last
    }
}

/// Whether two clusters come from separate recoveries of one cluster. Each argument lists a cluster's current
/// ID, followed by its earlier IDs.
#[must_use]
pub fn are_rivals(ours: &[u64], theirs: &[u64]) -> bool {
    ours.iter().any(|id| theirs.contains(id)) && !theirs.contains(&ours[0]) && !ours.contains(&theirs[0])
}

/// Returns the most up-to-date replica, ignoring replicas that are empty or damaged. On a tie, returns the
/// replica that comes first.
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

    fn summary(node: u16, applied: u64, in_sync: &[u16]) -> ReplicaSummary {
        let mut cluster_state = ClusterState::new(7, NodeId(1), String::new(), MachineDetails::default());
        cluster_state.in_sync = in_sync.iter().copied().map(NodeId).collect();
        ReplicaSummary {
            node: NodeId(node),
            cluster_state,
            position: RaftPosition { last: applied, applied, voters: [NodeId(1)].into() },
            last: at(1, 5),
            lineage: Lineage::default(),
            changed: None,
            is_damaged: false,
            cluster_files: Vec::new(),
        }
    }

    #[test]
    fn peer_that_missed_its_removal_from_the_in_sync_set_is_no_substitute() {
        let peer = || summary(2, 8, &[1, 2]);
        assert!(!summary(1, 9, &[1]).has_substitute(&[peer()]));
        assert!(!summary(1, 8, &[1, 2]).has_substitute(&[peer(), summary(3, 9, &[1])]));
        assert!(summary(1, 9, &[1, 2]).has_substitute(&[peer()]));
        assert!(summary(1, 7, &[1]).has_substitute(&[peer()]), "the peer has caught up since");
    }

    #[test]
    fn separate_recoveries_differ_from_successive_ones() {
        let mut peer = summary(2, 1, &[2]);
        let original = peer.cluster_state.clone();
        peer.cluster_state = original.successor_cluster(8, NodeId(2));
        assert!(peer.was_recovered_apart_from(&original.successor_cluster(9, NodeId(1))));
        for own in [&original, &peer.cluster_state, &peer.cluster_state.successor_cluster(9, NodeId(1))] {
            assert!(!peer.was_recovered_apart_from(own), "{}", own.id);
        }
    }
}
