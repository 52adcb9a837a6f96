//! The shards in one machine's own memory and disks. A standalone node and a cluster member both use this module.
//!
//! - `tiers`, `shards` and `reader` store, index and verify shards. `open` and `identity` check them at startup.
//! - `disks`, `balance`, `strays`, `spill`, `failed_disks` and `hung_disks` are the workers.
//!   `owner` says what they need from the node.
//! - `sealed_cache` holds the cached copies of sealed files.

pub(crate) mod balance;
pub(crate) mod disks;
pub(crate) mod failed_disks;
pub(crate) mod first_dir;
pub(crate) mod hung_disks;
pub(crate) mod identity;
pub(crate) mod layout;
pub(crate) mod location;
pub(crate) mod lru;
pub(crate) mod mapped_file;
pub(crate) mod memory_pressure;
pub(crate) mod memory_tier;
pub(crate) mod mover;
mod open;
pub(crate) mod owner;
pub(crate) mod reader;
pub(crate) mod reserve;
pub(crate) mod sealed_cache;
pub(crate) mod set_aside;
pub(crate) mod shards;
pub(crate) mod spill;
pub(crate) mod strays;
pub(crate) mod tiers;
