//! Maintains the in-sync set: the replicas that have every acknowledged change. Also decides which replicas
//! must have a change before the leader responds to the client.

use alloc::collections::BTreeSet;

use kos_types::NodeId;

use super::{LeaderEffect, LeaderStateMachine, ReplicaTracker};
use crate::cluster::{ClusterEntry, ReplicaStateMachine};

impl LeaderStateMachine {
    /// Returns the replicas that must have a change before the leader acknowledges it to a client:
    ///
    /// - the current in-sync set;
    /// - any proposed in-sync set, because Raft may already have committed the proposal;
    /// - the replicas that are about to join the set, because they must have every acknowledged change when
    ///   they join.
    pub(super) fn awaited(&self) -> BTreeSet<NodeId> {
        let joining = self.peers.iter().filter(|(_, peer)| peer.is_joining).map(|(node, _)| node);
        self.in_sync.iter().chain(self.proposed_in_sync.iter().flatten()).chain(joining).copied().collect()
    }

    /// Recomputes how far the changes have been replicated, and stores the result in `replicated_up_to`. A
    /// change counts as replicated once all required replicas have it (see `awaited`). The slowest of those
    /// replicas therefore determines the result.
    pub(super) fn advance_replicated(&mut self, local: &ReplicaStateMachine) {
        let awaited = self.awaited();
        let reached = |node| self.peers.get(node).map_or([0, 0], |peer| peer.reached(local));
        let least = awaited.iter().map(reached).reduce(|a, b| [a[0].min(b[0]), a[1].min(b[1])]);
        let [changes, synced] = least.unwrap_or_default();
        // Never move `replicated_up_to` backwards, even if a replica has lost changes. Those changes were
        // already acknowledged to clients.
        self.replicated_up_to = [self.replicated_up_to[0].max(changes), self.replicated_up_to[1].max(synced)];
    }

    /// Returns upper bounds on the changes that were acknowledged to clients, as two sequence numbers:
    ///
    /// - the last change that may have been acknowledged as replicated;
    /// - the last change that may have been acknowledged as durable on disk.
    pub(super) fn acknowledged(&self) -> [u64; 2] {
        self.replicated_up_to.map(|number| number.max(self.base))
    }

    /// Proposes a new set of in-sync replicas if a replica should join or leave the set. Does nothing while
    /// an earlier proposal is pending.
    pub(super) fn propose_in_sync(&mut self, local: &ReplicaStateMachine) -> Option<LeaderEffect> {
        if self.proposed_in_sync.is_some() {
            return None;
        }
        let belongs = |(node, peer): &(&NodeId, &ReplicaTracker)| self.should_be_in_sync(**node, peer, local);
        let next: BTreeSet<NodeId> = self.peers.iter().filter(belongs).map(|(&node, _)| node).collect();
        // Never propose an empty set of in-sync replicas, because at least one replica must hold every
        // acknowledged change.
        if next.is_empty() || next == self.in_sync {
            return None;
        }
        self.proposed_in_sync = Some(next.clone());
        Some(LeaderEffect::Propose(ClusterEntry::InSync { term: self.term, nodes: next }))
    }

    fn should_be_in_sync(&self, node: NodeId, peer: &ReplicaTracker, local: &ReplicaStateMachine) -> bool {
        let Some(progress) = peer.progress.filter(|progress| {
            local.can_catch_up_from(progress.last) && !peer.is_slow() && !peer.stall.needs_resync
        }) else {
            return false;
        };
        if !self.in_sync.contains(&node) {
            // A replica may join the in-sync set only after it has caught up. It must have every acknowledged
            // change. Changes that were acknowledged as durable must also be on its disk.
            let [changes, synced] = self.acknowledged();
            let reached = peer.reached(local);
            return peer.is_joining && reached[0] >= changes && reached[1] >= synced;
        }
        let leaves = progress.is_stopping || !self.replicas.contains(&node);
        // Keep the replica in the in-sync set, unless it is shutting down or is no longer assigned to its
        // machine. In those cases, a follower leaves the set at once. The leader's own replica stays until
        // the other in-sync replicas have all of its changes. Otherwise it would diverge from them, and would
        // later need a full copy of the database.
        let end = Some(local.progress().last);
        let last = |node| self.peers.get(node).and_then(|peer| peer.progress).map(|progress| progress.last);
        !leaves || node == self.local_node && self.in_sync.iter().any(|other| last(other) != end)
    }
}
