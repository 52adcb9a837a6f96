//! Tracks the shard writes in progress on a node. The leader polls the age of the oldest write to detect a
//! stalled disk. The node must do the tracking, because the leader does not see the shards that mounts send
//! directly to the node.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use kos_types::lock;

/// The start times of the shard writes in progress, at most one per connection.
#[derive(Default)]
pub(super) struct InFlightWrites(Mutex<Vec<Instant>>);

/// Counts a shard write as in progress until this guard is dropped.
pub(super) struct InFlightWriteGuard<'a>(&'a InFlightWrites, Instant);

impl InFlightWrites {
    pub(super) fn begin(&self) -> InFlightWriteGuard<'_> {
        let now = Instant::now();
        lock(&self.0).push(now);
        InFlightWriteGuard(self, now)
    }

    pub(super) fn oldest_age(&self) -> Duration {
        lock(&self.0).iter().min().map_or(Duration::ZERO, Instant::elapsed)
    }
}

impl Drop for InFlightWriteGuard<'_> {
    fn drop(&mut self) {
        let mut all = lock(&self.0.0);
        if let Some(nth) = all.iter().position(|began| *began == self.1) {
            all.swap_remove(nth);
        }
    }
}
