//! Stripes in the node's tiers and on other nodes, and what keeps them whole. It knows the tables, but no session or job.

use kos_types::{NodeId, Result, StripeId};

pub(crate) mod abandoned;
pub(crate) mod assigned;
pub(crate) mod balance;
pub(crate) mod compare;
mod degraded;
pub(crate) mod eviction;
pub(crate) mod layout;
pub(crate) mod location;
pub(crate) mod lru;
pub(crate) mod mapped_file;
pub(crate) mod memory_shares;
pub(crate) mod memory_tier;
pub(crate) mod near;
pub(crate) mod nodes;
mod rebuild_delay;
pub(crate) mod redundancy;
pub(crate) mod repair;
pub(crate) mod reservations;
pub(crate) mod safety;
pub(crate) mod sealed_copies;
pub(crate) mod shards;
pub(crate) mod snapshots;
mod stragglers;
pub(crate) mod stripes;
mod surplus;
pub(crate) mod tiers;
pub(crate) mod writing;

/// Changes of the shards' index, to be written with the metadata they belong to.
pub(crate) type IndexChanges = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// What the log of the metadata does for stripes.
pub(crate) trait Log: Sync {
    /// Everything written before is on stable storage.
    fn sync(&self) -> Result<()>;

    /// No other machine leads: what the tables do not name, none names.
    fn confirm_lead(&self) -> Result<()>;

    /// Other nodes have these shards now, and the index of this one changes with that.
    fn move_shards(&self, shards: Vec<(StripeId, u8, NodeId)>, index: IndexChanges) -> Result<()>;
}
