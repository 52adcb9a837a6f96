//! The metadata store: a node's RocksDB database, its caches, and its mirrors or replicas.
//!
//! `db` reads and writes the database. A standalone node mirrors it into each data directory, and a sync
//! waits for all in-sync mirrors. A node refuses to start from metadata that lacks synced changes, unless the
//! administrator accepts the loss.
//!
//! - Startup: `inspect` inspects each directory, `choose` picks the newest mirror by its `epochs`, and `open`
//!   opens it.
//! - Mirrors: `mirrors` keeps them in sync, and `monitor` creates missing ones.
//! - Clusters: `cluster` starts replication, after the checks in `recovery`.
//! - Caches: `record_cache`, `extent_cache`, `overwrite_cache` and `policy_cache`.
//! - Last resorts: `salvage` reads what is left of a damaged database, and `backup` defines the backup
//!   format.

mod addresses;
pub(crate) mod backup;
mod catch_up;
pub(crate) mod choose;
pub(crate) mod cluster;
pub(crate) mod db;
pub(crate) mod epochs;
pub(crate) mod extent_cache;
pub(crate) mod group_sync;
pub(crate) mod inspect;
mod lookups;
mod mirror;
mod mirrors;
mod monitor;
mod open;
mod options;
mod overwrite_cache;
pub(crate) mod policy_cache;
pub(crate) mod record_cache;
pub(crate) mod recovery;
#[cfg(test)]
mod rng;
pub(crate) mod salvage;
pub(crate) mod staged;

pub(crate) use epochs::forget as forget_epochs;
pub use monitor::MetadataHealth;
pub(crate) use monitor::{MetadataMonitor, abandon_damaged_primary, explain};
pub(crate) use open::{newest_mirror, open};
