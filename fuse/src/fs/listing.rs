//! Listings of directories.

use kos_types::{Dirent, Fabric, FileKind, Ino, Kind, ROOT, Result};

use super::Fs;
use super::domain::InodeDomain;
use crate::control::{MOUNT_ROOT, SNAP, TREES};

/// The readdir cookies of `.` and `..`.
const DOT: u64 = 1;
const DOTDOT: u64 = 2;
/// The number of directory entries fetched from the node per call. One call usually fills the kernel's buffer
/// of one page, which holds about a hundred entries.
const BATCH: usize = 128;

impl<F: Fabric> Fs<F> {
    /// Lists a directory by calling `add` for each entry. The callback returns true when the reply is full,
    /// which ends the listing.
    /// - `after` is the readdir cookie of the last entry already listed.
    /// - `sizes` says whether the files' attributes must include buffered writes.
    pub(crate) fn list(
        &self,
        dir: Ino,
        after: u64,
        sizes: bool,
        mut add: impl FnMut(&Dirent) -> bool,
    ) -> Result<()> {
        if after < DOT && add(&self.dirent(DOT, b".", dir)?) {
            return Ok(());
        }
        if after < DOTDOT && add(&self.dirent(DOTDOT, b"..", self.parent(dir)?)?) {
            return Ok(());
        }
        match InodeDomain::of(dir) {
            InodeDomain::Stored | InodeDomain::Snapshot => self.list_stored(dir, after, sizes, add),
            InodeDomain::SnapshotDir => self.list_snapshots(after, add),
            InodeDomain::Control | InodeDomain::Job(..) => {
                for (cookie, name, ino) in self.control.list(dir, after)? {
                    if add(&self.dirent(cookie, name.as_bytes(), ino)?) {
                        break;
                    }
                }
                Ok(())
            }
        }
    }

    fn dirent(&self, cookie: u64, name: &[u8], ino: Ino) -> Result<Dirent> {
        Ok(Dirent { cookie, name: name.to_vec(), attr: self.attr(ino)? })
    }

    /// Returns the inode that `..` refers to in `dir`.
    pub(super) fn parent(&self, dir: Ino) -> Result<Ino> {
        match InodeDomain::of(dir) {
            InodeDomain::Stored if TREES.iter().any(|&(_, tree)| tree == dir) => Ok(MOUNT_ROOT),
            InodeDomain::Snapshot if dir == ROOT.in_view(dir.view()) => Ok(SNAP),
            InodeDomain::Stored | InodeDomain::Snapshot => self.fabric.parent(dir),
            InodeDomain::Control | InodeDomain::SnapshotDir | InodeDomain::Job(..) => {
                self.control.parent(dir)
            }
        }
    }

    /// Lists `snap/`. Cookies are derived from snapshot IDs, so they stay stable when other snapshots are
    /// created or deleted.
    fn list_snapshots(&self, after: u64, mut add: impl FnMut(&Dirent) -> bool) -> Result<()> {
        let mut all = self.fabric.snapshots()?;
        all.sort_unstable_by_key(|snapshot| snapshot.view);
        for snapshot in all {
            let cookie = DOTDOT + snapshot.view;
            if cookie > after && add(&self.dirent(cookie, &snapshot.name, ROOT.in_view(snapshot.view))?) {
                break;
            }
        }
        Ok(())
    }

    fn list_stored(
        &self,
        dir: Ino,
        after: u64,
        sizes: bool,
        mut add: impl FnMut(&Dirent) -> bool,
    ) -> Result<()> {
        if self.job_files_list(dir, after, &mut add)? {
            return Ok(());
        }
        let mut after = after;
        loop {
            let entries = self.fabric.list(dir, after, BATCH)?;
            let Some(last) = entries.last() else { return Ok(()) };
            after = last.cookie;
            for mut entry in entries {
                if sizes && entry.attr.kind == FileKind::File {
                    // Refresh the entry's attributes. Skip the entry if its file has been deleted since the
                    // listing was fetched.
                    match self.attr(entry.attr.ino) {
                        Ok(attr) => entry.attr = attr,
                        Err(e) if e.kind() == Kind::Stale => continue,
                        Err(e) => return Err(e),
                    }
                }
                if add(&entry) {
                    return Ok(());
                }
            }
        }
    }
}
