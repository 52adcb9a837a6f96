//! Decides whether a drained machine can be removed from the cluster.

use super::Node;
use crate::storage::nodes::OtherNode;

impl Node {
    /// Returns true if a drained machine can be switched off: it has no shards, no metadata replica and no vote.
    pub(super) fn is_removable(&self, node: &OtherNode) -> bool {
        node.may_go() && !self.state.db.leadership().is_some_and(|lead| lead.depends_on(node.client.node()))
    }
}
