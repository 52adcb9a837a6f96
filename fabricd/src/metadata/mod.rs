//! The metadata store: a node's RocksDB database, its caches, and its mirrors or replicas.
//!
//! A standalone node keeps a mirror of the database in each data directory. A sync waits for all in-sync
//! mirrors. If the metadata has lost synced changes, the node refuses to start unless the administrator
//! accepts the loss.
//!
//! The main submodules are:
//!
//! - `db`: reads and writes the database, and replaces a failed primary with a mirror.
//! - `inspect`, `choose` and `open`: at startup, examine each mirror, pick the newest one and open it.
//! - `epochs`: records which mirrors are up to date.
//! - `mirrors`: keeps the mirrors in sync.
//! - `monitor`: creates missing mirrors.
//! - `recovery`: checks a cluster member's replica before replication starts.
//! - `cluster`: starts replication.
//! - `record_cache`, `extent_cache`, `overwrite_cache` and `policy_cache`: the caches.
//! - `salvage`: reads what is left of a damaged database.
//! - `backup`: defines the backup format.

mod addresses;
pub(crate) mod backup;
pub(crate) mod branch;
mod catch_up;
pub(crate) mod changed_files;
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
mod prefix_cache;
pub(crate) mod record_cache;
pub(crate) mod recovery;
#[cfg(test)]
mod rng;
pub(crate) mod salvage;
pub(crate) mod staged;

pub(crate) use epochs::forget as forget_epochs;
pub use monitor::MetadataHealth;
pub(crate) use monitor::{MetadataMonitor, explain};
pub(crate) use open::{newest_mirror, open};
