//! Reports the status of the node's data directories.

use super::MetadataServer;
use crate::local::disks;
use crate::status::DiskStatus;

impl MetadataServer {
    /// Returns the status of each data directory.
    #[must_use]
    pub fn disks(&self) -> Vec<DiskStatus> {
        self.state.stripes.pool.local().map_or_else(Vec::new, |local| disks::status(&local.tiers))
    }

    /// Whether a working disk of a standalone node has no complete metadata mirror yet.
    #[must_use]
    pub fn lacks_mirror(&self) -> bool {
        self.state.db.in_sync_copies().len() + 1
            < self.disks().iter().filter(|disk| disk.state == "up").count()
    }
}
