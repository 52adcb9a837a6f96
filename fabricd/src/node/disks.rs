//! The state directories as people see them.

use std::path::Path;
use std::sync::atomic::Ordering;

use super::Node;
use crate::maintenance::disks;
use crate::status::DiskStatus;

impl Node {
    /// Whether some came or are to go, and what is to be moved is looked for.
    #[must_use]
    pub fn has_other_disks(&self) -> bool {
        self.state.stripes.tiers().is_new.load(Ordering::SeqCst)
    }

    /// How each state directory is.
    #[must_use]
    pub fn disks(&self) -> Vec<DiskStatus> {
        disks::status(self.state.stripes.tiers(), &self.state.db)
    }

    /// Whether the copy of the metadata that is read is in this state directory.
    #[must_use]
    pub fn reads_tables_in(&self, state: &Path) -> bool {
        self.state.db.dir().starts_with(state)
    }
}
