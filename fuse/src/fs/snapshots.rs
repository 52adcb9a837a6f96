//! Tells apart snapshots that have had the same number, and therefore the same inode numbers.
//!
//! The kernel may cache an inode long after its snapshot was deleted, and no mount is notified of a deletion. The
//! mount therefore asks the leader which snapshot has the number now. A snapshot is identified by the time at which
//! it was taken, in nanoseconds.

use kos_types::{Attr, Error, Fabric, Ino, Kind, ROOT, Result, Time};

use super::Fs;
use super::domain::InodeDomain;
use crate::arena::Incarnation;

impl<F: Fabric> Fs<F> {
    /// Returns when the snapshot of a request's inode was taken, or `None` if the inode is not in a snapshot.
    ///
    /// # Errors
    /// `Stale` if the snapshot was deleted, even if another snapshot has its number.
    pub(crate) fn snapshot_of(&self, node: Ino) -> Result<Option<Time>> {
        if InodeDomain::of(node) != InodeDomain::Snapshot {
            return Ok(None);
        }
        let taken = self.fabric.attr(ROOT.in_view(node.view()))?.btime;
        if !self.kernel_inodes.belongs_to(node, taken) {
            return Err(Error::new(Kind::Stale, "the snapshot was deleted"));
        }
        Ok(Some(taken))
    }

    /// Returns the result of a request on `node`, unless it may come from a later snapshot with the same number.
    pub(crate) fn if_same_snapshot<T>(&self, node: Ino, result: Result<T>) -> Result<T> {
        self.snapshot_of(node).and(result)
    }

    /// Returns the incarnation of a directory entry that is in a snapshot. `dir_snapshot` is the result of
    /// [`Self::snapshot_of`] for the directory.
    pub(crate) fn incarnation(&self, dir_snapshot: Option<Time>, entry: &Attr) -> Option<Incarnation> {
        // If the directory is in no snapshot, the entry is a snapshot's root, which was born with the snapshot.
        (InodeDomain::of(entry.ino) == InodeDomain::Snapshot)
            .then(|| self.kernel_inodes.incarnation_in(entry.ino, dir_snapshot.unwrap_or(entry.btime)))
    }

    /// Like [`Self::looked_up`], for an entry that may be in a snapshot.
    pub(crate) fn looked_up_as(&self, ino: Ino, incarnation: Option<Incarnation>) {
        match incarnation {
            Some(incarnation) => self.kernel_inodes.looked_up_as(ino, incarnation),
            None => self.looked_up(ino),
        }
    }
}
