//! Lets remote mounts read and write shards directly on the storage nodes. These mounts do the erasure coding
//! themselves. The metadata server tells them which node to use for each shard.

use std::net::SocketAddr;

use kos_rpc::StripeLocations;
use kos_types::{NodeId, Policy, Result, StripeId};

use super::MetadataServer;

impl MetadataServer {
    /// Stores a stripe for a mount, which tries again if the error is `Stale`.
    pub(crate) fn write_stripe_for_mount(&self, policy: Policy, data: &[u8]) -> Result<StripeId> {
        self.state.write_stripe(policy, data).map_err(|e| self.state.stripes.pool.repeatable(e))
    }

    /// Pairs `node` with its address. The address is `None` for a node that is no member.
    fn with_address(&self, node: NodeId) -> (NodeId, Option<SocketAddr>) {
        let other = self.state.stripes.pool.nodes().find(node);
        (node, other.ok().map(|other| other.client.addr()))
    }

    /// Allocates a stripe ID, and chooses the node for each shard.
    ///
    /// # Errors
    /// `Unsupported` if no other node stores shards, `Busy` or `Io`.
    pub fn assign_stripe(&self, policy: Policy) -> Result<StripeLocations> {
        // Before choosing nodes, flag each node whose metadata replica has fallen behind. Shard writes wait
        // only briefly for a flagged node.
        //
        // Such a node may have a hung disk. It may already have delayed the mount's last metadata commit, and
        // should not delay the shard writes too.
        self.note_lagging_replicas();
        let (stripe, nodes) = self.state.assign_stripe(policy)?;
        let nodes = nodes.into_iter().map(|node| self.with_address(node)).collect();
        Ok(StripeLocations { stripe, geometry: policy.geometry, len: 0, nodes })
    }

    /// Confirms that a mount has stored all shards of a stripe. The stripe must have been allocated with
    /// [`Self::assign_stripe`]. `len` is the number of bytes of file data in the stripe.
    ///
    /// # Errors
    /// `Stale` if the stripe was dropped.
    pub fn confirm_stripe(&self, stripe: StripeId, len: u64) -> Result<()> {
        self.state.stripes.complete_assigned(stripe, len)
    }

    /// Returns the node and the address of each shard of `stripe`.
    ///
    /// # Errors
    /// `NotFound` if the stripe was freed, or `Unsupported` if no other node stores shards.
    pub fn find_stripe(&self, stripe: StripeId) -> Result<StripeLocations> {
        let record = self.state.stripes.find(stripe)?;
        let geometry = record.policy.geometry;
        let nodes = (0..).take(geometry.n()).map(|index| self.with_address(record.placement.node(index)));
        Ok(StripeLocations { stripe, geometry, len: record.len, nodes: nodes.collect() })
    }
}
