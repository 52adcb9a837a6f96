//! Maintains the in-sync set: the replicas that have every acknowledged change. Also decides which replicas
//! must have a change before the leader responds to the client.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use kos_types::NodeId;

use super::{LeaderEffect, LeaderStateMachine, ReplicaTracker, ReplicationChannel};
use crate::cluster::{ClusterEntry, OVERDUE_AFTER, ReplicaStateMachine, SLOWER_FACTOR};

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
        if self.in_sync.len() < self.in_sync_min {
            return;
        }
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
        let may_remove = self.has_enough_healthy(local);
        let belongs = |(node, peer): &(&NodeId, &ReplicaTracker)| {
            if self.in_sync.contains(node) {
                !self.is_leaving(**node, peer, local) && (is_healthy(peer, local) || !may_remove)
            } else {
                self.may_join(peer, local)
            }
        };
        let next: BTreeSet<NodeId> = self.peers.iter().filter(belongs).map(|(&node, _)| node).collect();
        // Never propose an empty set of in-sync replicas, because at least one replica must hold every
        // acknowledged change.
        if next.is_empty() || next == self.in_sync {
            return None;
        }
        self.proposed_in_sync = Some(next.clone());
        Some(LeaderEffect::Propose(ClusterEntry::InSync { term: self.term, nodes: next }))
    }

    /// Returns the age at which a request on `channel` is overdue. The measure is the slowest replica that the leader
    /// cannot do without, so equally slow replicas all stay in sync.
    pub(super) fn overdue_after(&self, now: u64, channel: ReplicationChannel) -> u64 {
        let in_sync = self.in_sync.iter().filter_map(|node| self.peers.get(node));
        let mut latencies: Vec<u64> = in_sync.map(|peer| peer.latency(now, channel)).collect();
        latencies.sort_unstable();
        let needed = latencies.get(self.in_sync_min - 1).copied().unwrap_or(u64::MAX);
        self.failure_timeout.scale(OVERDUE_AFTER).max(needed.saturating_mul(SLOWER_FACTOR))
    }

    /// Returns whether enough replicas would remain in sync without the slow, silent and diverged ones. Otherwise
    /// they all stay, because the fault may be the leader's, and each of them can still replace it.
    pub(super) fn has_enough_healthy(&self, local: &ReplicaStateMachine) -> bool {
        let counts = |(node, peer): &(&NodeId, &ReplicaTracker)| {
            if self.in_sync.contains(node) { is_healthy(peer, local) } else { self.may_join(peer, local) }
        };
        self.peers.iter().filter(counts).count() >= self.in_sync_min
    }

    /// A replica may join the in-sync set once it has every acknowledged change. Changes that were acknowledged as
    /// durable must also be on its disk.
    fn may_join(&self, peer: &ReplicaTracker, local: &ReplicaStateMachine) -> bool {
        let [changes, synced] = self.acknowledged();
        let reached = peer.reached(local);
        is_healthy(peer, local) && peer.is_joining && reached[0] >= changes && reached[1] >= synced
    }

    /// Returns whether an in-sync replica should leave because it is shutting down, or is no longer assigned to its
    /// machine. A follower leaves at once. The leader's own replica stays until the other in-sync replicas have all of
    /// its changes. Otherwise it would diverge from them, and would later need a full copy of the database.
    fn is_leaving(&self, node: NodeId, peer: &ReplicaTracker, local: &ReplicaStateMachine) -> bool {
        let wants_to =
            peer.progress.is_some_and(|progress| progress.is_stopping) || !self.replicas.contains(&node);
        let end = Some(local.progress().last);
        let last = |node| self.peers.get(node).and_then(|peer| peer.progress).map(|progress| progress.last);
        wants_to && (node != self.local_node || self.in_sync.iter().all(|other| last(other) == end))
    }
}

/// Returns whether a replica responds in time, and can follow the leader without a resync.
fn is_healthy(peer: &ReplicaTracker, local: &ReplicaStateMachine) -> bool {
    let can_follow = peer.progress.is_some_and(|progress| local.can_catch_up_from(progress.last));
    can_follow
        && !peer.is_slow()
        && !peer.stall.needs_resync
        && !(peer.is_resyncing && peer.is_busy(ReplicationChannel::Changes))
}
