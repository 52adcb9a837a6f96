//! Stores shards in append-only segment files, in one or more *shard directories* on disk or in memory.
//!
//! The crate is responsible only for byte ranges and their durability. The caller maintains the index of
//! which shard is stored where. At startup, the caller passes all locations in that index to [`Store::open`],
//! which frees everything else.
//!
//! Invariants:
//! - Live data is never overwritten. A freed range becomes a hole, unless the caller lets a store in memory
//!   reuse it. A segment without live data is deleted.
//! - Segment numbers are never reused.
//! - After a failed sync, a directory accepts no writes until it is reopened.
//! - A hung disk blocks no caller for longer than the timeouts in the `limits` module.
//!
//! `Store` is the entry point. It uses these modules for each shard directory:
//! - `shard_dir` opens and locks the directory.
//! - `segment_log` manages its segments.
//! - `group_sync` batches its syncs.
//! - `write_behind` keeps its unwritten data within what the disk writes in a second.
//! - `disk_queue` runs its I/O with timeouts.
//! - `probe` decides whether its disk has failed.
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod buffer_pool;
mod device_activity;
pub mod disk_queue;
pub mod fault;
mod fd_cache;
mod group_sync;
mod latency;
mod limits;
mod location;
mod segment;
mod segment_log;
mod shard_dir;
mod spare_ranges;
mod store;
#[cfg(test)]
mod tests;
mod write_behind;

use kos_types::lock;

pub use buffer_pool::BufferPool;
pub use latency::DiskLatency;
pub use location::Location;
pub use segment::path as segment_path;
pub use segment_log::SegmentUsage;
pub use shard_dir::Medium;
pub use store::{Disk, ShardDirStatus, Store, Usage};
