//! The state of automatic snapshots, shared between the node's threads. It records how much space could be
//! freed by deleting those snapshots. It also holds a callback that flushes the mounts before a snapshot is
//! taken.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, OnceLock};
use std::time::Instant;

use kos_types::{Result, Seq};

/// A callback that makes all mounts commit their buffered writes.
pub(crate) type FlushMounts = Box<dyn Fn() -> Result<()> + Send + Sync>;

#[derive(Default)]
pub(crate) struct AutoSnapshotState {
    /// Flushes the mounts before a snapshot or backup. Unset if the node serves no mounts.
    pub(crate) flush: OnceLock<FlushMounts>,
    /// Set when the snapshot schedule has changed, to notify the snapshot worker.
    pub(crate) rules_changed: AtomicBool,
    /// The bytes that deleting all automatic snapshots but the newest would free.
    pub(crate) reclaimable_bytes: AtomicU64,
    /// When the last event about a full pool was logged.
    pub(crate) advised_at: Mutex<Option<Instant>>,
    /// Held while snapshots are being deleted to free space. Other writers that need space wait on this lock.
    ///
    /// The value inside the mutex prevents useless scans for snapshots to delete. A scan that finds nothing
    /// to free stores the current commit sequence number here. No further scan runs until there is a newer
    /// commit.
    pub(crate) reclaim_lock: Mutex<Option<Seq>>,
}
