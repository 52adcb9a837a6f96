//! The metadata store: a node's RocksDB database, its caches, and its mirrors or replicas.
//!
//! `db` reads and writes the database. A standalone node mirrors it into each data directory, and a sync
//! waits for all in-sync mirrors. A node refuses to start from metadata that lacks synced changes, unless the
//! administrator accepts the loss.
//!
//! - Startup: `found` inspects each directory, `choose` picks the newest mirror by its `epochs`, and `open`
//!   opens it.
//! - Mirrors: `copies` keeps them in sync, and `watch` creates missing ones.
//! - Clusters: `leading` starts replication, after the checks in `recovery`.
//! - Caches: `recent`, `extent_cache`, `rewritten` and `policy_cache`.
//! - Last resorts: `salvage` reads what is left of a damaged database, and `backup` defines the backup
//!   format.

pub(crate) mod backup;
mod catch_up;
pub(crate) mod choose;
mod copies;
pub(crate) mod db;
pub(crate) mod epochs;
pub(crate) mod extent_cache;
pub(crate) mod found;
pub(crate) mod group_sync;
pub(crate) mod leading;
mod lookups;
mod open;
mod options;
mod places;
pub(crate) mod policy_cache;
pub(crate) mod recent;
pub(crate) mod recovery;
mod replica;
mod rewritten;
#[cfg(test)]
mod rng;
pub(crate) mod salvage;
pub(crate) mod staged;
mod watch;

pub(crate) use epochs::forget as forget_epochs;
pub(crate) use open::{newest_mirror, open};
pub use watch::Watched;
pub(crate) use watch::{Watch, explain, leave_damaged};
