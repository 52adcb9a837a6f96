//! Maintains the set of in-sync replicas, and decides which replicas a response must wait for.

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

    /// Updates `replicated_up_to`. A change counts as replicated once every replica in `awaited()` has it, so
    /// the slowest of those replicas sets the value.
    pub(super) fn advance_replicated(&mut self, local: &ReplicaStateMachine) {
        let awaited = self.awaited();
        let reached = |node| self.peers.get(node).map_or([0, 0], |peer| peer.reached(local));
        let least = awaited.iter().map(reached).reduce(|a, b| [a[0].min(b[0]), a[1].min(b[1])]);
        let [changes, synced] = least.unwrap_or_default();
        // Never move backwards: these changes were acknowledged, even if a replica has since lost them.
        self.replicated_up_to = [self.replicated_up_to[0].max(changes), self.replicated_up_to[1].max(synced)];
    }

    /// Returns the highest change numbers that may have been acknowledged to a client, as `[replicated,
    /// durable]`.
    pub(super) fn acknowledged(&self) -> [u64; 2] {
        self.replicated_up_to.map(|number| number.max(self.base))
    }

    /// Proposes a new in-sync set if a replica should join or leave, and no proposal is pending.
    pub(super) fn propose_in_sync(&mut self, local: &ReplicaStateMachine) -> Option<LeaderEffect> {
        if self.proposed_in_sync.is_some() {
            return None;
        }
        let belongs = |(node, peer): &(&NodeId, &ReplicaTracker)| self.should_be_in_sync(**node, peer, local);
        let next: BTreeSet<NodeId> = self.peers.iter().filter(belongs).map(|(&node, _)| node).collect();
        // The set must never be empty: at least one replica has to hold every acknowledged change.
        if next.is_empty() || next == self.in_sync {
            return None;
        }
        self.proposed_in_sync = Some(next.clone());
        Some(LeaderEffect::Propose(ClusterEntry::InSync { term: self.term, nodes: next }))
    }

    fn should_be_in_sync(&self, node: NodeId, peer: &ReplicaTracker, local: &ReplicaStateMachine) -> bool {
        let Some(progress) =
            peer.progress.filter(|progress| local.can_catch_up_from(progress.last) && !peer.is_slow())
        else {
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
        // A replica that wants to leave the in-sync set may do so at once, unless it is the leader's own. The
        // leader's replica stays until the other in-sync replicas have all of its changes. Otherwise it would
        // diverge from them and need a resync.
        let end = Some(local.progress().last);
        let last = |node| self.peers.get(node).and_then(|peer| peer.progress).map(|progress| progress.last);
        !leaves || node == self.local_node && self.in_sync.iter().any(|other| last(other) != end)
    }
}
