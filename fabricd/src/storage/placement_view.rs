//! Says how many shards of a stripe each disk or machine may hold. This module does no I/O.

use std::sync::Arc;

use kos_core::placement::{Pool, tolerated_losses};
use kos_store::Usage;
use kos_types::{Geometry, NodeId};

use super::machines::Machines;
use super::nodes::Domains;
use super::rebuild_delay::RebuildHold;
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
    /// The machines that accept shards.
    pub(crate) pool: Pool,
    pub(crate) domains: Domains,
    /// The nodes that are being drained, and must not receive shards.
    pub(crate) drained: Vec<NodeId>,
    /// The nodes that are currently unreachable.
    pub(crate) unreachable: Vec<NodeId>,
    /// The unreachable nodes whose shards count as missing, and which of those shards wait for them.
    pub(crate) out: Vec<(NodeId, RebuildHold)>,
    /// The number of nodes that are meant to hold shards, whether they are reachable or not.
    pub(crate) members: usize,
    /// The number of racks of those nodes. A machine without a rack counts as one.
    pub(crate) racks: usize,
    /// Records which nodes run on the same machine. The other fields count all nodes of one machine as a
    /// single node.
    pub(crate) machines: Machines,
}

impl PlacementView {
    /// The number of nodes that take shards now, but at least one.
    pub(crate) fn nodes(&self) -> usize {
        self.pool.machines().len().max(1)
    }

    /// Whether a shard is on an unreachable node.
    pub(crate) fn is_unreachable(&self, shard: &ShardLocation) -> bool {
        shard.as_remote().is_some_and(|(node, _)| self.unreachable.contains(&node))
    }

    pub(crate) fn is_out(&self, node: NodeId) -> bool {
        self.out.iter().any(|(other, _)| *other == node)
    }

    /// Returns the machine or disk whose failure destroys a shard. A standalone node's memory and its only disk do not
    /// count, because no placement could spare them.
    pub(crate) fn failure_domain(&self, shard: &ShardLocation) -> Option<usize> {
        match shard.tier {
            TierId::Disk => self.has_multiple_disks.then(|| self.layout.failure_domain(shard.shard_dir)),
            TierId::Memory => None,
            TierId::Nodes => Some(self.machines.of(NodeId(shard.shard_dir as u16)).0.into()),
        }
    }

    /// Returns how many machines or disks can fail before a stripe with these shards is lost, or `None` if it is lost.
    pub(crate) fn tolerated_losses<'a>(
        &self,
        geometry: Geometry,
        shards: impl Iterator<Item = &'a ShardLocation>,
    ) -> Option<u8> {
        tolerated_losses(geometry.k(), shards.map(|shard| self.failure_domain(shard)))
    }

    /// Whether all shards must leave this disk or node.
    pub(crate) fn is_draining(&self, (tier, place): Destination) -> bool {
        match tier {
            TierId::Disk => self.disk > 0 && self.layout.is_draining(place),
            TierId::Memory => false,
            TierId::Nodes => self.drained.iter().any(|node| usize::from(node.0) == place),
        }
    }

    /// Returns by how many shards a stripe would exceed an even spread at a destination, if it had `added` more shards
    /// there. `good` holds the locations of its intact shards.
    pub(crate) fn excess_at(
        &self,
        geometry: Geometry,
        good: &[Option<ShardLocation>],
        (at @ (tier, place), added): (Destination, usize),
    ) -> usize {
        let places = match tier {
            _ if self.is_draining(at) => return self.shards_in_domain(good, at) + added,
            TierId::Disk => self.disk,
            TierId::Memory => self.memory,
            TierId::Nodes => {
                let domain = self.domains.of(NodeId(place as u16));
                let holders =
                    self.domains.holders(good.iter().flatten()).chain(std::iter::repeat_n(domain, added));
                return self.pool.limits(geometry).excess(holders, domain);
            }
        };
        // If no directory accepts shards, there is no limit, because excess shards could not move anywhere.
        let limit = if places == 0 { usize::MAX } else { geometry.n().div_ceil(places) };
        (self.shards_in_domain(good, at) + added).saturating_sub(limit)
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
}

/// Returns the space that stripes with the `codes` can use safely, in bytes of shards with the erasure code `unit`.
pub(super) fn safe_usage(pool: &Pool, unit: Geometry, codes: &[Geometry]) -> Usage {
    let coded = |pool: &Pool| (pool.room(codes) / unit.k() as u64).saturating_mul(unit.n() as u64);
    Usage { bytes_total: coded(&pool.emptied()), bytes_free: coded(pool) }
}

#[cfg(test)]
impl PlacementView {
    /// Returns the view of a cluster of eight equal machines, of which the first `working` accept shards.
    pub(crate) fn of_machines(working: usize) -> Self {
        use kos_core::placement::Machine;
        let machine = |node| Machine { domain: Domains::default().of(NodeId(node)), free: 1, total: 1 };
        let domains = (1..=8).map(|node| (NodeId(node), machine(node).domain)).collect();
        Self { pool: (1..).take(working).map(machine).collect(), domains, ..Self::default() }
    }
}
