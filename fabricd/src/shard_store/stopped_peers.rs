//! Remembers which other nodes have announced a clean stop. Every node does so, because any may become the leader that
//! has to decide how long to wait for them.

use std::collections::BTreeSet;
use std::sync::Mutex;

use kos_types::{NodeId, lock};

#[derive(Default)]
pub(super) struct StoppedPeers(Mutex<BTreeSet<NodeId>>);

impl StoppedPeers {
    pub(super) fn note_stop(&self, node: NodeId) {
        lock(&self.0).insert(node);
    }

    /// Call this when a node introduces itself, as it does after each start.
    pub(super) fn note_start(&self, node: NodeId) {
        lock(&self.0).remove(&node);
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        lock(&self.0).contains(&node)
    }
}
