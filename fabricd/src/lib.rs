//! The daemon as a library: the committer over RocksDB, the stripes over the store, and the
//! background work. [`Node`] is the embedded implementation of the Fabric seam.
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
pub use metadata::leading::{
    Programs, begin as begin_cluster, call_others, is_recorded, listen, tell_record,
};
pub use metadata::recovery::survey as survey_replicas;
pub use metadata::{Watched, unmount};
pub use node::{AccountUsage, Begins, Node, Options, Other};
pub use rescue::{Counts, Wanted, rescue};
pub use sessions::{KEPT, Local, Session, Sessions, Who};
pub use shard_store::ShardStore;
pub use shard_store::older::speak_older;
pub use status::{Away, DiskStatus, MountStatus, NodeStatus, Space, Status, Upgrade};
pub use storage::memory_shares::ShareUsage;
pub use storage::redundancy::Redundancy;
pub use storage::tiers::PlaceUsage;
