//! The node's background workers.
//!
//! Each module has a `start` function that spawns a polling thread and returns a `Worker`; dropping the
//! worker stops the thread. The workers decide when and how fast to act, and `storage` provides the
//! mechanisms. Bulk I/O is rate-limited. A failed round is reported and retried. A shard is freed only after
//! the metadata change that made it unnecessary is durable.
//!
//! - Space: `garbage`, `compaction`, `destage`, `packing`, `spill`, `balancer` and `cache_dirs`.
//! - Redundancy: `assessor`, `rebuild`, `scrub`, `local_shards`, `members`, `failure_detector` and `node_monitor`.
//! - Recovery: `snapshots`, `backups` and `set_aside`.
//! - Caching of sealed files: `sealed_cache` assigns them, and `sealed_copier` fills a standalone node's cache.

pub(crate) mod assessor;
pub(crate) mod backlog;
pub(crate) mod backups;
pub(crate) mod balancer;
pub(crate) mod cache_dirs;
pub(crate) mod compaction;
mod compaction_scope;
pub(crate) mod destage;
mod failure_detector;
pub(crate) mod fetchers;
pub(crate) mod garbage;
pub(crate) mod local_shards;
pub(crate) mod members;
mod node_monitor;
mod pace;
pub(crate) mod packing;
pub(crate) mod panics;
pub(crate) mod rebuild;
pub(crate) mod recode;
pub(crate) mod remote_memory;
pub(crate) mod scrub;
pub(crate) mod sealed_cache;
pub(crate) mod sealed_copier;
pub(crate) mod set_aside;
pub(crate) mod snapshots;
pub(crate) mod spill;
