//! The node's tables in RocksDB, and their copies in the other state directories and on other nodes.
//!
//! `found` says what lies in a directory, `choose` which copy a start goes on with, `open` does so; `copies` keeps the
//! others as they are, `watch` makes those that are missing, and `salvage` reads what is left of damaged tables. `far` is
//! for copies on other nodes, which keep them as `standby`; `election` says whom those hear. `backup` is what
//! is left when all of them are gone.

pub(crate) mod backup;
mod catch_up;
mod choose;
mod copies;
pub(crate) mod db;
pub(crate) mod election;
mod epochs;
pub(crate) mod extent_cache;
mod far;
mod found;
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
pub(crate) mod standby;
mod watch;

pub(crate) use epochs::forget as forget_epochs;
pub(crate) use open::open;
pub use standby::unmount;
pub use watch::Watched;
pub(crate) use watch::{Watch, explain, leave_damaged};
