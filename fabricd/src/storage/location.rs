//! Where shards are, and where new ones may go.

use std::sync::Arc;

use kos_rpc::ShardName;
use kos_store::Location;
use kos_types::{Class, Error, Geometry, Kind, NodeId, Pin, Policy, Result, StripeId};

use super::layout::Layout;

/// Bit of an encoded place that means the memory tier; a store has at most 32 places.
const MEMORY_BIT: u8 = 0x80;

/// Another one that says to keep it there: only a node that has no tables needs it.
const PINNED_BIT: u8 = 0x40;
const PLACE_BITS: u8 = 0x1f;

/// A tier that shards are in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TierId {
    /// The state directories.
    Disk,
    /// Named memory.
    Memory,
    /// Whatever other nodes keep them in. A place is a node's number.
    Nodes,
}

impl TierId {
    /// Every one, in the order of their numbers, and what its count of bytes read is called.
    pub(crate) const ALL: [(Self, &str); 3] = [
        (Self::Disk, "kos_disk_bytes_read_total"),
        (Self::Memory, "kos_ram_bytes_read_total"),
        (Self::Nodes, "kos_nodes_bytes_read_total"),
    ];
}

/// A place among those of all tiers.
pub(crate) type PlaceId = (TierId, usize);

/// Where a new shard goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    Disk,
    /// To memory, and to disk when there is no room.
    Memory,
    /// To memory or nowhere.
    Pinned,
}

impl Target {
    /// The tier that is tried first.
    pub(crate) const fn tier(self) -> TierId {
        match self {
            Self::Disk => TierId::Disk,
            Self::Memory | Self::Pinned => TierId::Memory,
        }
    }
}

impl From<(Class, Pin)> for Target {
    fn from(kept: (Class, Pin)) -> Self {
        match kept {
            (Class::Disk, _) => Self::Disk,
            (Class::Memory | Class::Scratch, Pin::None) => Self::Memory,
            (Class::Memory | Class::Scratch, Pin::Ram) => Self::Pinned,
        }
    }
}

impl From<Policy> for Target {
    fn from(policy: Policy) -> Self {
        (policy.class, policy.pin).into()
    }
}

/// Where a shard is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ShardLocation {
    pub(crate) tier: TierId,
    pub(crate) place: usize,
    /// On another node a shard is found by its name, which stands here for a segment and an offset.
    pub(crate) location: Location,
}

impl ShardLocation {
    /// On another node.
    pub(crate) fn on(node: NodeId, (stripe, index): ShardName) -> Self {
        let location = Location { segment: stripe.0, offset: index.into(), len: 0 };
        Self { tier: TierId::Nodes, place: node.0.into(), location }
    }

    /// Its place.
    pub(crate) const fn at(&self) -> PlaceId {
        (self.tier, self.place)
    }

    /// The other node that it is on, and its name there.
    pub(crate) fn elsewhere(&self) -> Option<(NodeId, ShardName)> {
        let Location { segment, offset, .. } = self.location;
        // Both were made of smaller numbers.
        (self.tier == TierId::Nodes).then_some((NodeId(self.place as u16), (StripeId(segment), offset as u8)))
    }

    /// What the index of this node has; nothing of a shard on another one.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let tier = match self.tier {
            TierId::Disk => 0,
            TierId::Memory => MEMORY_BIT,
            TierId::Nodes => return None,
        };
        // A store has at most 32 places.
        let mut value = vec![self.place as u8 | tier];
        value.extend_from_slice(&self.location.to_bytes());
        Some(value)
    }

    /// The same, with a note that it stays in memory.
    pub(crate) fn encode_pinned(&self) -> Option<Vec<u8>> {
        let mut value = self.encode()?;
        value[0] |= PINNED_BIT;
        Some(value)
    }

    /// Whether an encoded one has that note.
    pub(crate) fn is_pinned(value: &[u8]) -> bool {
        value.first().is_some_and(|place| place & PINNED_BIT != 0)
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self> {
        let (place, location) =
            value.split_first().ok_or_else(|| Error::new(Kind::Io, "shard record: too short"))?;
        Ok(Self {
            tier: if place & MEMORY_BIT == 0 { TierId::Disk } else { TierId::Memory },
            place: usize::from(place & PLACE_BITS),
            location: Location::from_bytes(location)?,
        })
    }
}

/// How many places of each tier take shards.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct WorkingPlaces {
    /// Of those that lie in one directory of several one counts.
    pub(crate) disk: usize,
    pub(crate) memory: usize,
    /// Those of the disk tier are directories of their own, each of which may be lost.
    pub(crate) apart: bool,
    /// How those of the disk tier lie.
    pub(crate) layout: Arc<Layout>,
    /// Other nodes.
    pub(crate) others: usize,
    /// This one is to have none.
    pub(crate) only_others: bool,
    /// Nodes that are to have none.
    pub(crate) drained: Vec<NodeId>,
    /// Nodes that do not answer.
    pub(crate) silent: Vec<NodeId>,
    /// The number of nodes that are meant to hold shards, whether they answer or not.
    pub(crate) members: usize,
}

impl WorkingPlaces {
    /// The number of nodes that take shards now, including this one.
    pub(crate) const fn nodes(&self) -> usize {
        if self.only_others { self.others } else { 1 + self.others }
    }

    /// Whether a shard is on a node that does not answer.
    pub(crate) fn is_silent(&self, spot: &ShardLocation) -> bool {
        spot.elsewhere().is_some_and(|(node, _)| self.silent.contains(&node))
    }

    /// Shards of one stripe that a place may hold, with those that are lost together with it, so that losing one loses as few
    /// as can be.
    pub(crate) fn limit(&self, geometry: Geometry, (tier, place): PlaceId) -> usize {
        let places = match tier {
            TierId::Disk | TierId::Memory if self.only_others => return 0,
            TierId::Disk if self.disk > 0 && self.layout.is_left(place) => return 0,
            TierId::Disk => self.disk,
            TierId::Memory => self.memory,
            TierId::Nodes if self.drained.iter().any(|node| usize::from(node.0) == place) => return 0,
            TierId::Nodes => return self.limit_of_node(geometry),
        };
        // Where nothing takes shards there is nowhere to move one.
        geometry.n().checked_div(places).map_or(usize::MAX, |_| geometry.n().div_ceil(places))
    }

    /// Of a stripe's shards those on a place, or lost together with it.
    pub(crate) fn held(&self, good: &[Option<ShardLocation>], (tier, place): PlaceId) -> usize {
        let unit = |place| if tier == TierId::Disk { self.layout.unit(place) } else { place };
        let is_there = |spot: &&ShardLocation| spot.tier == tier && unit(spot.place) == unit(place);
        good.iter().flatten().filter(is_there).count()
    }

    /// The same of a node, this one too where it has any.
    pub(crate) const fn limit_of_node(&self, geometry: Geometry) -> usize {
        let nodes = self.nodes();
        geometry.n().div_ceil(if nodes == 0 { 1 } else { nodes })
    }
}
