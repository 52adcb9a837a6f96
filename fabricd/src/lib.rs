//! The server side of kosfs, as a library. [`MetadataServer`] answers the requests of mounts by implementing
//! `trait Fabric`, and [`ShardNode`] stores shards on each machine of a cluster.
//! Every metadata change passes through `committer`. It calls `kos_core` to compute the affected records, and
//! writes them atomically to RocksDB (`metadata`). File data is stored as erasure-coded stripes (`storage`).
//! Two rules order data and metadata:
//! - Before the metadata refers to a stripe, the stripe is as durable as the file's durability class
//!   requires.
//! - A stripe is freed only after the commit that removed the last reference to it is durable.
//!
//! `sessions` tracks each mount's open files, locks and leases, `maintenance` runs the background threads,
//! `jobs` runs jobs, and `metrics` collects metrics. `rescue` and `restore` recover data offline.
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod committer;
mod counters;
mod events;
pub mod gpus;
mod jobs;
pub mod machine;
mod maintenance;
mod metadata;
mod metrics;
pub mod migrate;
mod node;
mod rescue;
mod restore;
mod sessions;
mod shard_store;
mod status;
mod storage;
mod sync;

pub use counters::Counters;
pub use events::EventLog;
pub use jobs::workers::{AGENTS_MAX, WorkerStatus, Workers};
pub use jobs::{Runner, RunnerOptions, agent_connection, agent_lock, agent_protocol};
pub use metadata::MetadataHealth;
pub use metadata::cluster::{bootstrap as bootstrap_cluster, prepare_to_join, sync_membership, uses_raft};
pub use metadata::recovery::survey as survey_replicas;
pub use metrics::metric_header;
pub use node::{AccountUsage, MetadataServer, NodeOptions, StorageNodeInfo, TermStart};
pub use rescue::{RescueCounts, RescueOptions, rescue};
pub use restore::RestoreTarget;
pub use sessions::{EmbeddedMountHooks, MountDescription, SESSION_RETENTION, Session, Sessions};
pub use shard_store::ShardNode;
pub use status::{ClusterStatus, DiskStatus, MountStatus, NodeOutage, NodeStatus, PoolSpace, UpgradeStatus};
pub use storage::memory_shares::ShareUsage;
pub use storage::redundancy::Redundancy;
pub use storage::tiers::ShardDirUsage;
