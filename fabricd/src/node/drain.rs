//! Taking nodes out of service, by a drain or for maintenance. If that concerns the leader's own machine, another
//! machine must take over.

use kos_types::admin::AdminOp;
use kos_types::{Fabric as _, NodeId, Op, Result};

use super::MetadataServer;
use crate::local::reserve;
use crate::storage::nodes::RemoteNodes;
use crate::windows::MaintenanceWindows;

impl MetadataServer {
    pub(super) fn nodes(&self) -> &RemoteNodes {
        self.state.stripes.pool.nodes()
    }

    /// If `drains` is true, starts moving the data off `node`, and places no new data there. If `drains` is
    /// false, returns the node to normal use.
    ///
    /// # Errors
    /// `TimedOut` if `node` is not a member.
    pub fn drain(&self, node: NodeId, drains: bool) -> Result<()> {
        self.nodes().find(node)?.drain(drains);
        Ok(())
    }

    pub(crate) fn maintenance(&self) -> &MaintenanceWindows {
        &self.state.stripes.maintenance
    }

    /// Begins or ends a maintenance durably, because the machine may be switched off next.
    pub(crate) fn change_maintenance(&self, op: AdminOp) -> Result<()> {
        self.state.propose(Op::Admin(op))?;
        self.sync()
    }

    /// Keeps the leadership away from the nodes that are in maintenance or have a full disk.
    pub(crate) fn update_handicaps(&self) {
        if let Some(lead) = self.state.db.leadership() {
            lead.set_handicaps(self.state.handicaps());
        }
    }

    /// Whether this machine's disk is so full that the metadata must not grow.
    pub(crate) fn lacks_metadata_space(&self) -> bool {
        reserve::check_growth(&self.state.db.dir()).is_err()
    }

    /// Marks a node as lagging if its metadata replica has fallen behind. Such a node may have a hung disk,
    /// so shard writes wait only briefly for it.
    pub fn note_lagging_replicas(&self) {
        let Some(cluster_state) = self.state.db.cluster_state() else { return };
        for node in &*self.nodes().all() {
            let id = node.client.node();
            node.set_lagging(cluster_state.copies.contains(&id) && !cluster_state.in_sync.contains(&id));
        }
    }

    /// Returns the nodes that are set to drain. The flag is true if the node is ready to be removed.
    #[must_use]
    pub fn drained(&self) -> Vec<(NodeId, bool)> {
        let members = self.nodes().all();
        let others = members.iter().filter(|node| node.is_drained());
        others.map(|node| (node.client.node(), self.is_removable(node))).collect()
    }
}
