//! Says how many shards of a stripe each disk or machine may hold. This module does no I/O.

use std::sync::Arc;

use kos_types::{Geometry, NodeId};

use super::machines::Machines;
use crate::local::layout::DiskTopology;
use crate::local::location::{Destination, ShardLocation, TierId};

/// A snapshot of the disks and nodes that currently accept shards. Placement decisions are based on it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct PlacementView {
    /// The number of working failure domains in the disk tier. On a node with several data directories, each
    /// of them is a domain. Otherwise, each shard directory is a domain.
    pub(crate) disk: usize,
    pub(crate) memory: usize,
    /// Whether the node has several data directories, which can fail independently.
    pub(crate) has_multiple_disks: bool,
    /// The failure domains and draining directories of the disk tier.
    pub(crate) layout: Arc<DiskTopology>,
    /// The number of shard nodes that accept shards.
    pub(crate) remote_nodes: usize,
    /// The nodes that are being drained, and must not receive shards.
    pub(crate) drained: Vec<NodeId>,
    /// The nodes that are currently unreachable.
    pub(crate) unreachable: Vec<NodeId>,
    /// The number of nodes that are meant to hold shards, whether they are reachable or not.
    pub(crate) members: usize,
    /// Records which nodes run on the same machine. The other fields count all nodes of one machine as a
    /// single node.
    pub(crate) machines: Machines,
}

impl PlacementView {
    /// The number of nodes that take shards now, but at least one.
    pub(crate) const fn nodes(&self) -> usize {
        if self.remote_nodes == 0 { 1 } else { self.remote_nodes }
    }

    /// Whether a shard is on an unreachable node.
    pub(crate) fn is_unreachable(&self, shard: &ShardLocation) -> bool {
        shard.as_remote().is_some_and(|(node, _)| self.unreachable.contains(&node))
    }

    /// Whether all shards must leave this disk or node.
    pub(crate) fn is_draining(&self, (tier, place): Destination) -> bool {
        match tier {
            TierId::Disk => self.disk > 0 && self.layout.is_draining(place),
            TierId::Memory => false,
            TierId::Nodes => self.drained.iter().any(|node| usize::from(node.0) == place),
        }
    }

    /// Returns the maximum number of shards that one stripe may have in a failure domain. The domain is the
    /// disk or node that contains the given destination. The limit enforces an even spread, so that one
    /// failure loses as few shards as possible.
    pub(crate) fn limit(&self, geometry: Geometry, (tier, place): Destination) -> usize {
        let places = match tier {
            _ if self.is_draining((tier, place)) => return 0,
            TierId::Disk => self.disk,
            TierId::Memory => self.memory,
            TierId::Nodes => return self.limit_of_node(geometry),
        };
        // The limit is the number of shards divided by the number of failure domains, rounded up. If no
        // domain accepts shards, there is no limit (`usize::MAX`), because excess shards could not be moved
        // anywhere.
        geometry.n().checked_div(places).map_or(usize::MAX, |_| geometry.n().div_ceil(places))
    }

    /// Counts a stripe's shards in the failure domain of the given destination. `good` holds the locations of
    /// the stripe's intact shards.
    pub(crate) fn shards_in_domain(
        &self,
        good: &[Option<ShardLocation>],
        (tier, place): Destination,
    ) -> usize {
        let domain = |place| match tier {
            TierId::Disk => self.layout.failure_domain(place),
            TierId::Memory => place,
            TierId::Nodes => self.machines.of(NodeId(place as u16)).0.into(),
        };
        let is_in_domain =
            |shard: &&ShardLocation| shard.tier == tier && domain(shard.shard_dir) == domain(place);
        good.iter().flatten().filter(is_in_domain).count()
    }

    /// Returns how many shards of one stripe a single node may hold when the stripe is spread evenly.
    pub(crate) const fn limit_of_node(&self, geometry: Geometry) -> usize {
        geometry.n().div_ceil(self.nodes())
    }
}
