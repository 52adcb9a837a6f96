//! The metadata server's support for remote mounts, which encode stripes themselves and exchange the shards
//! directly with the nodes.

use std::net::SocketAddr;

use kos_rpc::{Scattered, ShardName, Shelf};
use kos_types::{Class, NodeId, Pin, Policy, Result, StripeId};

use super::Node;

impl Node {
    /// Pairs `node` with its address. The address is `None` for the server's own node.
    fn found(&self, node: NodeId) -> (NodeId, Option<SocketAddr>) {
        let other = self.state.stripes.tiers().nodes.find(node);
        (node, other.ok().map(|other| other.client.addr()))
    }

    /// Allocates a stripe ID, and chooses the node for each shard.
    ///
    /// # Errors
    /// `Unsupported` if no other node stores shards, `Busy` or `Io`.
    pub fn assign_stripe(&self, policy: Policy) -> Result<Scattered> {
        // Refresh the lagging nodes first. The writer may just have waited for a slow replica, and must not
        // wait for that node again with its shards.
        self.note_lagging_replicas();
        let (stripe, nodes) = self.state.assign_stripe(policy)?;
        let nodes = nodes.into_iter().map(|node| self.found(node)).collect();
        Ok(Scattered { stripe, geometry: policy.geometry, len: 0, nodes })
    }

    /// Confirms that a mount has stored all shards of an assigned stripe, which holds `len` bytes of file
    /// data.
    ///
    /// # Errors
    /// `Stale` if the stripe was dropped, or `Invalid` if a shard is missing.
    pub fn keep_stripe(&self, stripe: StripeId, len: u64) -> Result<()> {
        self.state.stripes.keep(stripe, len)
    }

    /// Returns the node and the address of each shard of `stripe`.
    ///
    /// # Errors
    /// `NotFound` if the stripe was freed, or `Unsupported` if no other node stores shards.
    pub fn find_stripe(&self, stripe: StripeId) -> Result<Scattered> {
        let record = self.state.stripes.find(stripe)?;
        let geometry = record.policy.geometry;
        let nodes = (0..).take(geometry.n()).map(|index| self.found(record.placement.node(index)));
        Ok(Scattered { stripe, geometry, len: record.len, nodes: nodes.collect() })
    }
}

impl Shelf for Node {
    fn put(&self, shard: ShardName, _: (Class, Pin), bytes: &[u8]) -> Result<()> {
        self.state.stripes.take_in(shard, bytes)
    }

    fn read(&self, shard: ShardName, at: u64, out: &mut [u8]) -> Result<()> {
        self.state.stripes.shards.read_stored(shard, at, out, |_| ())
    }
}
