//! Decides whether a drained machine can be removed from the cluster.

use super::MetadataServer;
use crate::storage::nodes::RemoteNode;

impl MetadataServer {
    /// Returns true if a drained machine can be switched off: it stores no shards, holds no metadata replica,
    /// and does not vote in leader elections.
    pub(super) fn is_removable(&self, node: &RemoteNode) -> bool {
        node.is_removable()
            && !self.state.db.leadership().is_some_and(|lead| lead.depends_on(node.client.node()))
    }
}
