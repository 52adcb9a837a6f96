//! The core logic of kosfs, without any I/O.
//!
//! The filesystem's metadata is a deterministic state machine over an ordered key-value store
//! (`MetadataRead`). `apply` turns one command into a reply and a set of changes, which the caller writes
//! atomically. The crate is `no_std` and has no clock, threads, sockets, files or randomness, so the same
//! code runs in the daemon and in simulations.
//!
//! - `keys` and `record` define the stored format, and `read` implements queries.
//! - `consistency` verifies the invariants of the stored records.
//! - `namespace`, `extents`, `quota`, `history` and `session` implement the commands.
//! - `attributes` validates the `user.kos.*` attributes, and `policy` resolves their inheritance.
//! - `cache_dir` defines cache directories, and `cache_eviction` and `cache_tree` decide what they evict.
//! - `upstream` defines the directories that are linked to a bucket or a model hub.
//! - `job` has the job lifecycle and the scheduler.
//! - `lease` keeps the caches of mounts coherent.
//! - `cluster` has the rules for replication and failover.
//! - `clock` and `timers` keep stored times meaningful when the wall clock is wrong.
//! - `flapping` decides how far a machine is trusted after repeated outages.
//! - `placement` decides where shards belong.
//! - `sealed_cache` decides which nodes cache sealed files.
#![no_std]
extern crate alloc;

mod acl;
pub mod admin;
mod apply;
mod attributes;
pub mod auto_snapshots;
pub mod backlog;
mod bounded_toml;
pub mod cache_dir;
pub mod cache_eviction;
pub mod cache_tree;
pub mod clock;
pub mod cluster;
pub mod consistency;
mod extents;
pub mod fences;
pub mod flapping;
pub mod fragmentation;
mod history;
pub mod id_counters;
mod invariants;
pub mod job;
pub mod keys;
pub mod lease;
pub mod maintenance;
mod metadata_store;
mod namespace;
pub mod placement;
pub mod policy;
pub mod promises;
pub mod quota;
mod quotas;
pub mod read;
mod read_ahead;
pub mod record;
pub mod repair;
pub mod rights;
pub mod sealed_cache;
mod session;
pub mod settings;
mod snapshot_scratch;
mod snapshot_usage;
mod snapshot_view;
pub mod timers;
pub mod tree_removal;
pub mod truncation;
mod txn;

pub mod upstream;
mod usage;
pub mod visibility;

pub use apply::{Applied, apply, initialise, initialise_for};
pub use history::{HistoryPage, SnapshotNeeds, history_page, snapshots};
pub use metadata_store::{Changes, InMemoryMetadata, MetadataRead, Overlay, Pair};
pub use quotas::shares;
pub use session::outcome_of_fenced;
pub use snapshot_usage::{SnapshotUsage, usage_by_snapshot};
pub use snapshot_view::SnapshotView;
pub use txn::CommandEffect;
