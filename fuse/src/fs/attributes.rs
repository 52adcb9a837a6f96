//! Gets and sets the attributes of inodes.

use kos_types::{Attr, Fabric, Ino, Result, SetAttr};

use super::Fs;
use super::domain::{InodeDomain, virtual_inode_error};
use crate::control::WriteControl;

/// Whether a setattr request only truncates the file, as a shell redirection does. The request may also set
/// the mtime or clear the setuid bits, because the kernel can add both to a truncation.
pub(super) fn is_truncation(set: &SetAttr) -> bool {
    let SetAttr { size, mtime, kill_suidgid, .. } = *set;
    *set == SetAttr { size, mtime, kill_suidgid, ..SetAttr::default() }
}

impl<F: Fabric> Fs<F> {
    pub(crate) fn attr(&self, ino: Ino) -> Result<Attr> {
        match InodeDomain::of(ino) {
            InodeDomain::Stored | InodeDomain::Snapshot => self.files.attr(ino),
            InodeDomain::Control | InodeDomain::SnapshotDir => self.control.attr(ino),
            InodeDomain::Job(id, file) => self.job_file_attr(id, file),
        }
    }

    pub(crate) fn set_attr(&self, ino: Ino, set: SetAttr) -> Result<Attr> {
        match InodeDomain::of(ino) {
            InodeDomain::Stored | InodeDomain::Snapshot => {}
            InodeDomain::Control | InodeDomain::SnapshotDir => return self.truncate_control(ino, &set),
            InodeDomain::Job(id, file) => return self.job_file_set(id, file, &set),
        }
        if set.size.is_some() {
            self.await_seal(ino)?;
        }
        self.await_submission(ino);
        if let Some(attr) = self.submissions.recent.set(ino, &set) {
            // This file was just submitted as a job, which removed it. A tool such as cp is still setting its
            // attributes. Report success, so that the tool does not fail.
            return Ok(attr);
        }
        let attr = self.files.set_attr(ino, set);
        self.leases.names.forget_attr(ino);
        attr
    }

    /// Handles the truncation of a control file, as by `O_TRUNC`. Only control files that accept commands can
    /// be truncated here.
    fn truncate_control(&self, ino: Ino, set: &SetAttr) -> Result<Attr> {
        let file = self.control.file(ino)?;
        match (&file.write, set.size) {
            (Some(WriteControl::Commands(write)), Some(to)) if is_truncation(set) => {
                if to.size == 0 {
                    write(&[], &|| Ok(()))?;
                }
                self.control.attr(ino)
            }
            _ => Err(virtual_inode_error()),
        }
    }
}
