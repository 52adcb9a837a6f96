//! Updates a running leader's list of cluster members, and decides whether a drained machine can be removed.

use kos_rpc::{Identity, MemberEntry};
use kos_types::Result;

use super::MetadataServer;
use crate::storage::nodes::RemoteNode;

impl MetadataServer {
    /// Makes an elected leader use these storage nodes from now on. The shards of removed nodes are rebuilt
    /// in the background. Calls must not overlap.
    ///
    /// # Errors
    /// If `identity` cannot be used to connect to a new node. The members are then unchanged.
    pub fn set_members(&self, members: &[MemberEntry], identity: &Identity) -> Result<()> {
        self.nodes().set_members(members, identity)?;
        self.state.policies.set_default_geometry(self.state.stripes.pool.geometry_now());
        self.state.update_memory_shares();
        Ok(())
    }

    /// Says why shards may be missing or misplaced although no defect is known. The health is `ok` only if the
    /// stripes were assessed for the current topology, every node has listed its shards since it last returned, and
    /// the nodes and disks were probed recently.
    #[must_use]
    pub fn pending_check(&self) -> Option<&'static str> {
        let (stripes, nodes, state) =
            (&self.state.stripes, self.nodes().all(), self.state.db.cluster_state());
        // After a drain is cancelled, the machine must also count for the metadata replicas again.
        let is_returning = |node: &RemoteNode| {
            !node.is_drained()
                && state
                    .as_ref()
                    .is_some_and(|state| kos_core::cluster::roles::is_drained(state, node.client.node()))
        };
        if self.nodes().has_unlisted() {
            Some("a node came back and is being checked for missing shards")
        } else if nodes.iter().any(|node| is_returning(node)) {
            Some("a node is no longer drained, and kosfs is checking where the metadata replicas belong")
        } else if nodes.iter().any(|node| node.is_unpolled())
            || stripes.pool.local().is_some_and(|local| local.tiers.is_unprobed())
        {
            Some("the nodes and disks have not been probed recently (see the daemon's log)")
        } else {
            stripes.pending_assessment()
        }
    }

    /// Returns true if a drained machine can be switched off: it stores no shards, holds no metadata replica,
    /// and does not vote in leader elections.
    pub(super) fn is_removable(&self, node: &RemoteNode) -> bool {
        node.is_removable()
            && !self.state.db.leadership().is_some_and(|lead| lead.depends_on(node.client.node()))
    }
}
