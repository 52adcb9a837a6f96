//! The node as mounts on other machines have it that code and read stripes themselves.

use std::net::SocketAddr;

use kos_rpc::{Scattered, ShardName, Shelf};
use kos_types::{Class, NodeId, Pin, Policy, Result, StripeId};

use super::Node;

impl Node {
    /// With its address, which only the first node lacks here.
    fn found(&self, node: NodeId) -> (NodeId, Option<SocketAddr>) {
        let other = self.state.stripes.tiers().nodes.find(node);
        (node, other.ok().map(|other| other.client.addr()))
    }

    /// Number a stripe and say which node is to have each shard.
    ///
    /// # Errors
    /// `Unsupported` where no other node keeps shards; `Busy`, `Io`.
    pub fn assign_stripe(&self, policy: Policy) -> Result<Scattered> {
        // The writer may just have waited for a replica, and must not wait for the same node again.
        self.note_lagging_replicas();
        let (stripe, nodes) = self.state.assign_stripe(policy)?;
        let nodes = nodes.into_iter().map(|node| self.found(node)).collect();
        Ok(Scattered { stripe, geometry: policy.geometry, len: 0, nodes })
    }

    /// All shards of such a stripe are there, with `len` bytes of a file.
    ///
    /// # Errors
    /// `Stale` when it was dropped; `Invalid` when one is missing.
    pub fn keep_stripe(&self, stripe: StripeId, len: u64) -> Result<()> {
        self.state.stripes.keep(stripe, len)
    }

    /// Which node has each shard of a stripe.
    ///
    /// # Errors
    /// `NotFound` when it is gone; `Unsupported` where no other node keeps shards.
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
