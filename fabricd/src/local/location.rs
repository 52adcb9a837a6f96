//! Types that describe where a shard is stored and where a new shard may be placed.

use kos_rpc::ShardName;
use kos_store::Location;
use kos_types::{Class, Error, Kind, NodeId, Pin, Policy, Result, StripeId};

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

/// Merges the locations that are adjacent on a disk, so that one hole frees them all.
pub(crate) fn coalesce(mut locations: Vec<ShardLocation>) -> Vec<ShardLocation> {
    let start =
        |at: &ShardLocation| (at.tier == TierId::Disk, at.shard_dir, at.location.segment, at.location.offset);
    locations.sort_unstable_by_key(start);
    locations.dedup_by(|next, first| {
        let end = (true, first.shard_dir, first.location.segment, first.location.offset + first.location.len);
        let is_adjacent = first.tier == TierId::Disk && start(next) == end;
        first.location.len += if is_adjacent { next.location.len } else { 0 };
        is_adjacent
    });
    locations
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

/// Returns the round-robin offset that is used to choose a directory for a shard. The offset depends on the
/// stripe ID, which spreads the load over the directories.
pub(crate) fn placement_rotation((id, index): ShardName) -> usize {
    (id.0 as usize).wrapping_add(usize::from(index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_adjacent_ranges_of_one_segment_on_disk_are_merged() {
        let at = |(tier, segment, offset, len)| ShardLocation {
            tier,
            shard_dir: 0,
            location: Location { segment, offset, len },
        };
        let (disk, memory) = (TierId::Disk, TierId::Memory);
        let apart =
            [(memory, 1, 0, 4), (memory, 1, 4, 4), (disk, 1, 0, 12), (disk, 1, 16, 4), (disk, 2, 20, 4)];
        let given =
            [(disk, 1, 8, 4), apart[4], apart[1], (disk, 1, 0, 4), apart[3], (disk, 1, 4, 4), apart[0]];
        assert_eq!(coalesce(given.map(at).into()), apart.map(at));
    }
}
