//! Reports the status of the node's data directories.

use std::sync::atomic::Ordering;

use super::Node;
use crate::maintenance::disks;
use crate::status::DiskStatus;

impl Node {
    /// Whether disks were added or set to drain, and the scan for shards to move has not finished.
    #[must_use]
    pub fn has_other_disks(&self) -> bool {
        self.state.stripes.tiers().is_new.load(Ordering::SeqCst)
    }

    /// Returns the status of each data directory.
    #[must_use]
    pub fn disks(&self) -> Vec<DiskStatus> {
        disks::status(self.state.stripes.tiers(), &self.state.db)
    }
}
