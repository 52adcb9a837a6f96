//! The server side of kosfs, as a library. [`Node`] is the metadata server, which implements `trait Fabric`
//! for mounts, and [`ShardStore`] stores shards on each machine of a cluster.
//!
//! Every metadata change passes through `committer`, which lets `kos_core` compute its effect and writes that
//! atomically to RocksDB (`metadata`). File data is stored as erasure-coded stripes (`storage`). A stripe is
//! as durable as its class requires before the metadata refers to it, and is freed only after the commit that
//! released it is durable.
//!
//! `sessions` tracks each mount's open files, locks and leases, `maintenance` runs the background threads,
//! `jobs` runs jobs, and `figures` collects metrics. `rescue` and `go_back` recover data offline.
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod committer;
mod counters;
mod events;
mod figures;
mod go_back;
pub mod gpus;
mod jobs;
pub mod machine;
mod maintenance;
mod metadata;
pub mod migrate;
mod node;
mod rescue;
mod sessions;
mod shard_store;
mod status;
mod storage;
mod sync;

pub use counters::Counters;
pub use events::Events;
pub use figures::metric_header;
pub use go_back::Bereft;
pub use jobs::workers::{AGENTS_MAX, WorkerStatus, Workers};
pub use jobs::{Runner, RunnerOptions, agent_connection, agent_lock, agent_protocol};
pub use metadata::Watched;
pub use metadata::leading::{begin as begin_cluster, is_recorded, listen, tell_record};
pub use metadata::recovery::survey as survey_replicas;
pub use node::{AccountUsage, Begins, Node, Options, Other};
pub use rescue::{Counts, Wanted, rescue};
pub use sessions::{KEPT, Local, Session, Sessions, Who};
pub use shard_store::ShardStore;
pub use status::{Away, DiskStatus, MountStatus, NodeStatus, Space, Status, Upgrade};
pub use storage::memory_shares::ShareUsage;
pub use storage::redundancy::Redundancy;
pub use storage::tiers::PlaceUsage;
