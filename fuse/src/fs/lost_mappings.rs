//! Keeps a process that has lost a lock from writing through a memory mapping.
//!
//! The kernel does not say which process has dirtied a page. The mount therefore revokes the handles of all
//! files that such a process has mapped, or could map. A page fault through a revoked handle fails, which
//! raises `SIGBUS`, and the file's dirty pages are discarded until those handles are closed.

use kos_types::lease::Span;
use kos_types::{Error, Fabric, Ino, Kind, Result};

use super::Fs;
use crate::leases::KernelNotification;

fn revoked() -> Error {
    Error::new(Kind::Io, "a process that maps the file has lost a lock")
}

impl<F: Fabric> Fs<F> {
    /// Call this after locks were lost, and before requests run again.
    pub(super) fn revoke_mappings(&self) {
        if !self.locks.any_lost() {
            return;
        }
        let files = self.locks.files_of_former_holders();
        for (handle, opened) in self.handles.files() {
            // A shared, writable mapping needs a descriptor for reading and writing.
            if opened.flags & libc::O_ACCMODE == libc::O_RDWR
                && files.as_ref().is_none_or(|files| files.contains(&opened.ino))
            {
                self.locks.revoke_mapping(handle, opened.ino);
            }
        }
    }

    /// Fails if pages must not be read through this handle.
    pub(crate) fn check_page_fault(&self, handle: u64) -> Result<()> {
        if self.locks.is_mapping_revoked(|revoked, _| revoked == handle) { Err(revoked()) } else { Ok(()) }
    }

    /// Fails if the file's dirty pages must be discarded.
    pub(super) fn check_write_back(&self, ino: Ino) -> Result<()> {
        if !self.locks.is_mapping_revoked(|_, file| file == ino) {
            return Ok(());
        }
        // The kernel keeps a page whose write-back has failed, and would show the discarded bytes.
        self.leases.notify_then(ino, KernelNotification::Invalidate(Span::ALL), Box::new(|| ()));
        Err(revoked())
    }
}
