//! The server side of kosfs, as a library.
//!
//! [`MetadataServer`] answers the requests of mounts by implementing `trait Fabric`. [`ShardNode`] stores
//! shards on each machine of a cluster.
//!
//! The main modules are:
//!
//! - `committer`: applies every metadata change. It calls `kos_core` to compute the affected records, and
//!   writes them atomically.
//! - `metadata`: stores those records in RocksDB.
//! - `storage`: stores file data as erasure-coded stripes.
//! - `local`: manages the shards in this machine's memory and disks.
//! - `sessions`: tracks each mount's open files, locks and leases.
//! - `maintenance`: runs the background threads.
//! - `check`: verifies the stored data for `kos check`.
//! - `jobs`: schedules jobs. `agent` runs their tasks on each machine.
//! - `daemon`: implements the modes of the `fabricd` executable. No other module imports it.
//! - `metrics`: collects metrics.
//! - `rescue` and `restore`: recover data offline.
//!
//! Two rules keep data and metadata consistent:
//!
//! - A stripe is first made as durable as the file's durability class requires. Only then may the metadata
//!   refer to it.
//! - When a commit removes the last reference to a stripe, that commit is first made durable. Only then is
//!   the stripe freed.
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod agent;
mod check;
mod clock;
mod committer;
mod counters;
mod crashes;
mod daemon;
mod events;
pub mod gpus;
mod jobs;
mod local;
pub mod machine;
mod maintenance;
mod metadata;
mod metrics;
pub mod migrate;
mod node;
mod options;
mod process;
mod rescue;
mod restore;
mod sessions;
mod shard_store;
mod status;
mod storage;
mod sync;
mod windows;

pub use counters::Counters;
pub use daemon::entry::main;
pub use events::EventLog;
pub use jobs::slurm_scripts::{SLURM_COMMANDS, SLURM_SCRIPT};
pub use jobs::workers::{AGENTS_MAX, WorkerStatus, Workers};
pub use jobs::{Runner, RunnerOptions, agent_connection, agent_lock, agent_protocol};
pub use local::tiers::ShardDirUsage;
pub use metadata::MetadataHealth;
pub use metadata::cluster::{bootstrap as bootstrap_cluster, prepare_to_join, sync_membership, uses_raft};
pub use metadata::recovery::survey as survey_replicas;
pub use metrics::metric_header;
pub use node::{AccountUsage, MetadataServer, StorageNodeInfo, TermStart};
pub use options::NodeOptions;
pub use rescue::{RescueCounts, RescueOptions, rescue};
pub use restore::{RestoreTarget, salvage_replica};
pub use sessions::{EmbeddedMountHooks, MountDescription, SESSION_RETENTION, Session, Sessions};
pub use shard_store::ShardNode;
pub use status::{
    ClusterStatus, DiskStatus, MaintenanceStatus, MountStatus, NodeOutage, NodeStatus, PoolSpace,
    UpgradeStatus,
};
pub use storage::memory_shares::ShareUsage;
pub use storage::redundancy::Redundancy;
