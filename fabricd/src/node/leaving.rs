//! Draining nodes so that they can be removed. If the leader's own machine is drained, another machine must
//! take over.

use std::path::PathBuf;

use kos_types::{NodeId, Result};

use super::Node;
use crate::storage::nodes::{Nodes, OtherNode};
use crate::storage::shards;

impl Node {
    pub(super) fn nodes(&self) -> &Nodes {
        &self.state.stripes.tiers().nodes
    }

    /// Returns the nodes on this machine that store shards.
    #[must_use]
    pub fn here(&self) -> Vec<NodeId> {
        let own = (!self.nodes().is_beside()).then_some(NodeId::FIRST);
        let others = self.nodes().all().iter().filter(|node| node.is_here);
        own.into_iter().chain(others.map(|node| node.client.node())).collect()
    }

    /// Whether any storage node is on another machine.
    #[must_use]
    pub fn has_other_machines(&self) -> bool {
        self.nodes().all().iter().any(|node| !node.is_here)
    }

    /// Whether another machine has taken over as the leader, so that this server can no longer serve
    /// requests.
    #[must_use]
    pub fn is_replaced(&self) -> bool {
        self.state.db.is_over()
    }

    /// Starts moving the data off `node` and places no new data there or, if `drains` is false, ends the
    /// drain.
    ///
    /// # Errors
    /// `TimedOut` if `node` is not a member.
    pub fn drain(&self, node: NodeId, drains: bool) -> Result<()> {
        if node == NodeId::FIRST && self.nodes().other(node).is_none() {
            self.nodes().drain_own(drains);
        } else {
            self.nodes().find(node)?.drain(drains);
        }
        Ok(())
    }

    /// Notes which nodes' metadata replicas are not in sync. Their disks may hang, so a write does not wait long for them.
    pub fn note_lagging_replicas(&self) {
        let Some(record) = self.state.db.cluster_record() else { return };
        for node in self.nodes().all() {
            let id = node.client.node();
            node.set_behind(record.copies.contains(&id) && !record.in_sync.contains(&id));
        }
    }

    /// Returns the draining nodes, each with whether it can be removed yet.
    #[must_use]
    pub fn drained(&self) -> Vec<(NodeId, bool)> {
        let own = self.nodes().is_drained().then(|| (NodeId::FIRST, self.may_go()));
        let others = self.nodes().all().iter().filter(|node| node.is_drained());
        own.into_iter().chain(others.map(|node| (node.client.node(), self.is_removable(node)))).collect()
    }

    /// Whether the server's own node is drained and empty, and another machine can take over as the leader.
    fn may_go(&self) -> bool {
        let is_empty = || shards::after(&self.state.db, None, 1).is_ok_and(|found| found.is_empty());
        self.nodes().is_drained() && is_empty() && !self.heirs().is_empty()
    }

    /// Returns the nodes on other machines that accept shards and have an in-sync metadata replica.
    fn heirs(&self) -> Vec<NodeId> {
        let whole = self.state.db.copies();
        let others = self.nodes().all().iter().filter(|node| !node.is_here && node.takes_shards());
        let others = others.map(|node| node.client.node());
        others.filter(|node| whole.contains(&PathBuf::from(node.name()))).collect()
    }

    /// Returns the nodes that may take over when this server stops. Empty unless this machine is fully
    /// drained.
    pub(super) fn successors(&self) -> Vec<NodeId> {
        let others_may_go = self.nodes().all().iter().filter(|node| node.is_here).all(OtherNode::may_go);
        let may_go = others_may_go && (self.nodes().is_beside() || self.may_go());
        if may_go { self.heirs() } else { Vec::new() }
    }
}
