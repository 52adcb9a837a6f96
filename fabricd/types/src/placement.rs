//! Which node keeps which shard of a stripe.

/// A node of the cluster. No number is used again: a node that lost what it kept gets another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NodeId(pub u16);

impl NodeId {
    /// The one that a filesystem began on.
    pub const FIRST: Self = Self(1);
    /// In a [`Placement`]: the shard is missing.
    pub const NOBODY: Self = Self(0);

    /// What its directory in /kos/nodes is called, and who runs jobs there.
    #[must_use]
    pub fn name(self) -> String {
        format!("node-{}", self.0)
    }

    /// Which one is called so.
    #[must_use]
    pub fn of_name(name: &str) -> Option<Self> {
        name.strip_prefix("node-")?.parse().ok().map(Self)
    }
}

/// Shards of a stripe at most: as many as a geometry has.
const SHARDS_MAX: usize = 20;

/// The node of each shard, by the shard's number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement([NodeId; SHARDS_MAX]);

impl Placement {
    /// All of them on the first node: so it is where there is one alone.
    pub const FIRST: Self = Self([NodeId::FIRST; SHARDS_MAX]);

    /// The node of a shard.
    #[must_use]
    pub fn node(&self, shard: u8) -> NodeId {
        self.0.get(usize::from(shard)).copied().unwrap_or(NodeId::FIRST)
    }

    /// Another node keeps a shard now.
    pub fn set(&mut self, shard: u8, node: NodeId) {
        if let Some(place) = self.0.get_mut(usize::from(shard)) {
            *place = node;
        }
    }
}
