//! Tells apart ordinary inodes, inodes in snapshots, and virtual inodes that the mount generates. File
//! operations handle each kind differently.

use kos_types::{Error, Ino, JobId, Kind, Result};

use crate::control::{self, SNAP};
use crate::jobs::{self, JobFile};

/// The part of the mount that an inode belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InodeDomain {
    /// An ordinary stored inode, for example under `mem/`, `jobs/` or `kernels/`.
    Stored,
    /// An immutable inode in a snapshot.
    Snapshot,
    /// The directory of snapshots.
    SnapshotDir,
    /// The mount's root, or a control file or directory.
    Control,
    /// A virtual file that is generated from a job's record.
    Job(JobId, JobFile),
}

impl InodeDomain {
    pub(crate) fn of(ino: Ino) -> Self {
        if !control::owns(ino) {
            return if ino.view() == 0 { Self::Stored } else { Self::Snapshot };
        }
        match jobs::file_of(ino) {
            Some((id, file)) => Self::Job(id, file),
            None if ino == SNAP => Self::SnapshotDir,
            None => Self::Control,
        }
    }

    /// Whether this is a real inode, which is stored in the filesystem's metadata. All other inodes are
    /// virtual, and the mount generates them.
    pub(crate) const fn is_stored(self) -> bool {
        matches!(self, Self::Stored | Self::Snapshot)
    }

    /// Whether other mounts can change the inode. If they can, this mount needs a lease to cache it.
    pub(crate) const fn is_shared(self) -> bool {
        matches!(self, Self::Stored)
    }

    /// Checks that this is a real inode, which is stored in the filesystem's metadata.
    ///
    /// # Errors
    /// `NotPermitted` for a virtual inode, whose names and attributes cannot be changed.
    pub(super) fn check_stored(self) -> Result<()> {
        if self.is_stored() { Ok(()) } else { Err(virtual_inode_error()) }
    }
}

/// Returns the error for an attempt to modify a virtual inode.
pub(super) fn virtual_inode_error() -> Error {
    Error::new(Kind::NotPermitted, "the mount's root holds only kosfs's own directories: use mem/")
}

#[cfg(test)]
mod tests {
    use kos_types::{JOBS, ROOT};

    use super::*;
    use crate::control::MOUNT_ROOT;

    #[test]
    fn inodes_are_classified_by_number() {
        let spec = JobFile::Spec.ino(JobId(7));
        let found =
            [ROOT, JOBS, ROOT.in_view(3), SNAP, MOUNT_ROOT, Ino(SNAP.0 + 1), spec].map(InodeDomain::of);
        let (stored, control) = (InodeDomain::Stored, InodeDomain::Control);
        let job = InodeDomain::Job(JobId(7), JobFile::Spec);
        assert_eq!(
            found,
            [stored, stored, InodeDomain::Snapshot, InodeDomain::SnapshotDir, control, control, job]
        );
        assert!(found[0].is_shared() && found[2].is_stored() && !found[2].is_shared());
        assert!(found[2].check_stored().is_ok() && found[6].check_stored().is_err());
    }
}
