//! Types that describe where a shard is stored and where a new shard may be placed.

use std::sync::Arc;

use kos_rpc::ShardName;
use kos_store::Location;
use kos_types::{Class, Error, Geometry, Kind, NodeId, Pin, Policy, Result, StripeId};

use super::layout::DiskTopology;
use super::machines::Machines;

/// Marks a shard as stored in the memory tier. This bit is in the first byte of an encoded location. The low
/// five bits of that byte hold the shard directory number.
const MEMORY_BIT: u8 = 0x80;

/// The bit that marks a shard as pinned in memory. It is in the first byte of an encoded location.
///
/// The bit exists for nodes that only store shards. Unlike the leader, they cannot look up the stripe's
/// storage policy in the metadata.
const PINNED_BIT: u8 = 0x40;
const SHARD_DIR_BITS: u8 = 0x1f;

/// The storage tier that holds a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum TierId {
    /// This node's data directories.
    Disk,
    /// This node's memory tier, a tmpfs.
    Memory,
    /// The shard is on another node, either in memory or on disk. The location's `shard_dir` field then holds
    /// the node's ID.
    Nodes,
}

impl TierId {
    /// All tiers, in the order of the enum's variants. Each is paired with the name of the metric that counts
    /// the bytes read from that tier.
    pub(crate) const ALL: [(Self, &str); 3] = [
        (Self::Disk, "kos_disk_bytes_read_total"),
        (Self::Memory, "kos_ram_bytes_read_total"),
        (Self::Nodes, "kos_nodes_bytes_read_total"),
    ];
}

/// A place where shards can be stored, as `(tier, number)`. The number identifies a shard directory for a
/// local tier, and a node for `TierId::Nodes`.
pub(crate) type Destination = (TierId, usize);

/// The tier to which a new shard should be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TargetTier {
    Disk,
    /// Memory, falling back to disk if the memory tier is full.
    Memory,
    /// Memory only. The write fails if the memory tier is full.
    Pinned,
}

impl TargetTier {
    /// The tier that is tried first.
    pub(crate) const fn tier(self) -> TierId {
        match self {
            Self::Disk => TierId::Disk,
            Self::Memory | Self::Pinned => TierId::Memory,
        }
    }
}

impl From<(Class, Pin)> for TargetTier {
    fn from(durability: (Class, Pin)) -> Self {
        match durability {
            (Class::Disk, _) => Self::Disk,
            (Class::Memory | Class::Scratch, Pin::None) => Self::Memory,
            (Class::Memory | Class::Scratch, Pin::Ram) => Self::Pinned,
        }
    }
}

impl From<Policy> for TargetTier {
    fn from(policy: Policy) -> Self {
        (policy.class, policy.pin).into()
    }
}

/// The location of a shard, in a local shard directory or on another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ShardLocation {
    pub(crate) tier: TierId,
    pub(crate) shard_dir: usize,
    /// The shard's byte range in a segment file. For a shard on another node, the fields are reused to name
    /// the shard. `segment` then holds the stripe id, and `offset` holds the shard's number within the
    /// stripe.
    pub(crate) location: Location,
}

impl ShardLocation {
    /// Returns the location of a shard that another node stores.
    pub(crate) fn remote(node: NodeId, (stripe, index): ShardName) -> Self {
        let location = Location { segment: stripe.0, offset: index.into(), len: 0 };
        Self { tier: TierId::Nodes, shard_dir: node.0.into(), location }
    }

    /// Returns the tier and the shard directory (or node) that hold the shard.
    pub(crate) const fn destination(&self) -> Destination {
        (self.tier, self.shard_dir)
    }

    /// Returns the node and the name of a remote shard, or `None` for a local shard.
    pub(crate) fn as_remote(&self) -> Option<(NodeId, ShardName)> {
        let Location { segment, offset, .. } = self.location;
        // The casts are lossless: a remote location is built from a `u16` node id and a `u8` shard index.
        (self.tier == TierId::Nodes)
            .then_some((NodeId(self.shard_dir as u16), (StripeId(segment), offset as u8)))
    }

    /// Encodes the location for the local shard index. Returns `None` for a remote shard, which has no index
    /// entry.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let tier = match self.tier {
            TierId::Disk => 0,
            TierId::Memory => MEMORY_BIT,
            TierId::Nodes => return None,
        };
        // The cast is safe: a store has at most 32 shard directories.
        let mut value = vec![self.shard_dir as u8 | tier];
        value.extend_from_slice(&self.location.to_bytes());
        Some(value)
    }

    /// Encodes the location with the flag that pins the shard in memory.
    pub(crate) fn encode_pinned(&self) -> Option<Vec<u8>> {
        let mut value = self.encode()?;
        value[0] |= PINNED_BIT;
        Some(value)
    }

    /// Whether an encoded location has the flag that pins the shard in memory.
    pub(crate) fn is_pinned(value: &[u8]) -> bool {
        value.first().is_some_and(|place| place & PINNED_BIT != 0)
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self> {
        let (place, location) =
            value.split_first().ok_or_else(|| Error::new(Kind::Io, "shard record: too short"))?;
        Ok(Self {
            tier: if place & MEMORY_BIT == 0 { TierId::Disk } else { TierId::Memory },
            shard_dir: usize::from(place & SHARD_DIR_BITS),
            location: Location::from_bytes(location)?,
        })
    }
}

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
    /// The number of other nodes that accept shards.
    pub(crate) remote_nodes: usize,
    /// Whether all shards must be placed on other nodes, and none in the local tiers.
    pub(crate) remote_only: bool,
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
    /// The number of nodes that take shards now, including this one.
    pub(crate) const fn nodes(&self) -> usize {
        if self.remote_only { self.remote_nodes } else { 1 + self.remote_nodes }
    }

    /// Whether a shard is on an unreachable node.
    pub(crate) fn is_unreachable(&self, shard: &ShardLocation) -> bool {
        shard.as_remote().is_some_and(|(node, _)| self.unreachable.contains(&node))
    }

    /// Returns the maximum number of shards that one stripe may have in a failure domain. The domain is the
    /// disk or node that contains the given destination. The limit enforces an even spread, so that one
    /// failure loses as few shards as possible.
    pub(crate) fn limit(&self, geometry: Geometry, (tier, place): Destination) -> usize {
        let places = match tier {
            TierId::Disk | TierId::Memory if self.remote_only => return 0,
            TierId::Disk if self.disk > 0 && self.layout.is_draining(place) => return 0,
            TierId::Disk => self.disk,
            TierId::Memory => self.memory,
            TierId::Nodes if self.drained.iter().any(|node| usize::from(node.0) == place) => return 0,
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
        let nodes = self.nodes();
        geometry.n().div_ceil(if nodes == 0 { 1 } else { nodes })
    }
}
