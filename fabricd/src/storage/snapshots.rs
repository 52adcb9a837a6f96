//! The node's shared state for automatic snapshots: the space that only they use, and the callback that
//! flushes the mounts before a snapshot.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, OnceLock};

use kos_types::{Result, Seq};

/// A callback that makes all mounts commit their buffered writes.
pub(crate) type FlushMounts = Box<dyn Fn() -> Result<()> + Send + Sync>;

#[derive(Default)]
pub(crate) struct AutoSnapshotState {
    /// Flushes the mounts before a snapshot or backup. Unset if the node serves no mounts.
    pub(crate) flush: OnceLock<FlushMounts>,
    /// Set when the snapshot schedule has changed, to notify the snapshot worker.
    pub(crate) rules_changed: AtomicBool,
    /// The bytes that deleting all automatic snapshots would free.
    pub(crate) reclaimable_bytes: AtomicU64,
    /// Locked while snapshots are deleted to free space, so that other writers wait for that space. Holds the
    /// last commit at which nothing could be freed, to avoid repeating the scan.
    pub(crate) reclaim_lock: Mutex<Option<Seq>>,
}
