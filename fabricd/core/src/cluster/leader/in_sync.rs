//! Maintains the set of in-sync replicas, and decides which replicas a response must wait for.

use alloc::collections::BTreeSet;

use kos_types::NodeId;

use super::{Effect, Leader, Peer};
use crate::cluster::{Copy, Entry};

impl Leader {
    /// Returns the replicas that must have a change before it is acknowledged.
    ///
    /// These are the in-sync set, any proposed in-sync set (Raft may already have committed it), and the
    /// replicas that are about to join, which must be complete when they do.
    pub(super) fn awaited(&self) -> BTreeSet<NodeId> {
        let coming = self.peers.iter().filter(|(_, peer)| peer.comes).map(|(node, _)| node);
        self.in_sync.iter().chain(self.next.iter().flatten()).chain(coming).copied().collect()
    }

    /// Advances `all_have` to the progress of the slowest awaited replica.
    pub(super) fn settle(&mut self, own: &Copy) {
        let awaited = self.awaited();
        let reached = |node| self.peers.get(node).map_or([0, 0], |peer| peer.reached(own));
        let least = awaited.iter().map(reached).reduce(|a, b| [a[0].min(b[0]), a[1].min(b[1])]);
        let [changes, synced] = least.unwrap_or_default();
        // Never move backwards: these changes were acknowledged, even if a replica has since lost them.
        self.all_have = [self.all_have[0].max(changes), self.all_have[1].max(synced)];
    }

    /// Returns the highest change numbers that may have been acknowledged to a client, as `[replicated,
    /// durable]`.
    pub(super) fn settled(&self) -> [u64; 2] {
        self.all_have.map(|number| number.max(self.base))
    }

    /// Proposes a new in-sync set if a replica should join or leave, and no proposal is pending.
    pub(super) fn choose(&mut self, own: &Copy) -> Option<Effect> {
        if self.next.is_some() {
            return None;
        }
        let belongs = |(node, peer): &(&NodeId, &Peer)| self.belongs(**node, peer, own);
        let next: BTreeSet<NodeId> = self.peers.iter().filter(belongs).map(|(&node, _)| node).collect();
        // The set must never be empty: at least one replica has to hold every acknowledged change.
        if next.is_empty() || next == self.in_sync {
            return None;
        }
        self.next = Some(next.clone());
        Some(Effect::Propose(Entry::InSync { term: self.term, nodes: next }))
    }

    fn belongs(&self, node: NodeId, peer: &Peer, own: &Copy) -> bool {
        let Some(has) = peer.has.filter(|has| own.continues(has.last) && !peer.is_slow()) else {
            return false;
        };
        if !self.in_sync.contains(&node) {
            // Earlier changes and syncs were acknowledged without this replica, so it must catch up on both
            // before it joins.
            let [changes, synced] = self.settled();
            let reached = peer.reached(own);
            return peer.comes && reached[0] >= changes && reached[1] >= synced;
        }
        let leaves = has.ends || !self.copies.contains(&node);
        // The leader leaves the set only once the others have its last changes. Otherwise its replica would
        // diverge and need a resync.
        let end = Some(own.has().last);
        let last = |node| self.peers.get(node).and_then(|peer| peer.has).map(|has| has.last);
        !leaves || node == self.own && self.in_sync.iter().any(|other| last(other) != end)
    }
}
