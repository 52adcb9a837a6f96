//! The data path: stores erasure-coded stripes on a standalone node or on a cluster's nodes, and maintains their
//! redundancy. It uses the metadata store, but knows nothing about sessions or jobs.
//!
//! `Stripes` is the entry point. A stripe's metadata record says which node holds each shard, and each node's
//! *shard index* says where the shard is in its segment files.
//!
//! Invariants:
//! - Shards are as durable as their class requires before a commit references them.
//! - An old shard is freed only after the change that replaces it is durable, unless it was damaged anyway.
//! - Every read is verified against checksums, and repairs use only shards whose hash is correct.
//!
//! Main parts:
//! - Writing: `reservations`, `writing`, `assigned` and `degraded`.
//! - Reading and freeing: `stripes` and `decoding`.
//! - Placement: `pool` holds the backend, which is either `local` or `remote_shards` with `nodes`.
//! - Even fullness: `balance` for the disks of a standalone node, and `machine_balance` for a cluster.
//! - Redundancy: `topology`, `redundancy`, `safety` and `rebuild_delay` decide; `assessment` fills the table in
//!   `defects`; `repair`, `moves`, `reconcile`, `surplus` and `strays` act.
//! - Summaries that save reading all stripe records: `range_summary` and `ranges`.
//! - Policies: `protection` compares a stripe with a policy; `policy_changes` and `recode_queue` apply that.
//! - Memory: `memory_shares`, `eviction` and `remote_memory`.
//! - Caching of sealed files: `cache_coordinator` decides, and `local::sealed_cache` holds the copies.

use kos_types::{NodeId, Result, StripeId};

pub(crate) use crate::local::shards::IndexChanges;

pub(crate) mod abandoned;
pub(crate) mod assessment;
pub(crate) mod assigned;
pub(crate) mod availability;
pub(crate) mod balance;
pub(crate) mod cache_coordinator;
pub(crate) mod cache_dirs;
pub(crate) mod decoding;
mod defects;
mod degraded;
pub(crate) mod deleted_data;
pub(crate) mod eviction;
mod machine_balance;
mod machines;
pub(crate) mod memory_shares;
mod moves;
pub(crate) mod nodes;
pub(crate) mod packing;
pub(crate) mod pinned_memory;
pub(crate) mod placement_view;
pub(crate) mod policy_changes;
pub(crate) mod pool;
pub(crate) mod protection;
pub(crate) mod range_summary;
pub(crate) mod ranges;
pub(crate) mod rebuild_delay;
pub(crate) mod rebuild_progress;
pub(crate) mod recode_queue;
pub(crate) mod reconcile;
pub(crate) mod redundancy;
mod remote_memory;
mod remote_repair;
pub(crate) mod remote_shards;
pub(crate) mod repair;
pub(crate) mod reservations;
pub(crate) mod safety;
pub(crate) mod snapshots;
mod stragglers;
pub(crate) mod strays;
pub(crate) mod stripes;
mod surplus;
pub(crate) mod topology;
pub(crate) mod upstreams;
pub(crate) mod writing;

/// The operations that the storage layer needs from the metadata log.
pub(crate) trait StorageLog: Sync {
    /// Makes all earlier metadata changes durable.
    fn sync(&self) -> Result<()>;

    /// Confirms that this node is still the leader. Call this before freeing unreferenced shards, because a
    /// newer leader's metadata could reference them.
    fn confirm_leadership(&self) -> Result<()>;

    /// Records in the metadata that shards have moved to other nodes. Each entry of `shards` is (stripe,
    /// shard number, new node).
    fn move_shards(&self, shards: Vec<(StripeId, u8, NodeId)>) -> Result<()>;
}
