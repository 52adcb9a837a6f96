//! Nodes that are to go, the first one among them: its place another machine takes.

use std::path::PathBuf;

use kos_types::{NodeId, Result};

use super::Node;
use crate::storage::nodes::{Nodes, OtherNode};
use crate::storage::shards;

impl Node {
    pub(super) fn nodes(&self) -> &Nodes {
        &self.state.stripes.tiers().nodes
    }

    /// The nodes of this machine that keep data.
    #[must_use]
    pub fn here(&self) -> Vec<NodeId> {
        let own = (!self.nodes().is_beside()).then_some(NodeId::FIRST);
        let others = self.nodes().all().iter().filter(|node| node.is_here);
        own.into_iter().chain(others.map(|node| node.client.node())).collect()
    }

    /// Whether other machines keep data.
    #[must_use]
    pub fn has_other_machines(&self) -> bool {
        self.nodes().all().iter().any(|node| !node.is_here)
    }

    /// Whether another machine has taken its place: nothing works here any more.
    #[must_use]
    pub fn is_replaced(&self) -> bool {
        self.state.db.is_over()
    }

    /// Have what a node has moved to others, and give it no more; or give it some again.
    ///
    /// # Errors
    /// `TimedOut` for no member.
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

    /// Those that are drained, and whether nobody misses each any more.
    #[must_use]
    pub fn drained(&self) -> Vec<(NodeId, bool)> {
        let own = self.nodes().is_drained().then(|| (NodeId::FIRST, self.may_go()));
        let others = self.nodes().all().iter().filter(|node| node.is_drained());
        own.into_iter().chain(others.map(|node| (node.client.node(), self.is_removable(node)))).collect()
    }

    /// Whether this node is drained and has no data any more, and another machine can take its place.
    fn may_go(&self) -> bool {
        let is_empty = || shards::after(&self.state.db, None, 1).is_ok_and(|found| found.is_empty());
        self.nodes().is_drained() && is_empty() && !self.heirs().is_empty()
    }

    /// Those of other machines that have all of the metadata.
    fn heirs(&self) -> Vec<NodeId> {
        let whole = self.state.db.copies();
        let others = self.nodes().all().iter().filter(|node| !node.is_here && node.takes_shards());
        let others = others.map(|node| node.client.node());
        others.filter(|node| whole.contains(&PathBuf::from(node.name()))).collect()
    }

    /// Of whom one is to take its place when it ends: of nobody, unless this machine is to go.
    pub(super) fn successors(&self) -> Vec<NodeId> {
        let others_may_go = self.nodes().all().iter().filter(|node| node.is_here).all(OtherNode::may_go);
        let may_go = others_may_go && (self.nodes().is_beside() || self.may_go());
        if may_go { self.heirs() } else { Vec::new() }
    }
}
