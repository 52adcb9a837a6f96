//! Maintains `jobs/rejected/`. A rejected job file is stored there as `NAME`, and the reason for the
//! rejection as `NAME.error`. Only the latest rejection of each name is kept. Both files are private,
//! because the reason may quote the job file.

use kos_types::{Cred, Fabric, FileKind, Ino, JOBS, JOBS_REJECTED, Kind, Op, Result, Submitter, limits};

use super::Fs;
use crate::jobs::is_temporary_name;

/// Maximum number of entries in `rejected/`. The oldest are removed first.
const REJECTED_MAX: usize = 512;

fn error_name(name: &[u8]) -> Vec<u8> {
    [name, b".error"].concat()
}

impl<F: Fabric> Fs<F> {
    /// Writes the reason for a rejection to `rejected/NAME.error`. If that fails, the error is logged and the
    /// file is still rejected.
    pub(super) fn record_rejection(&self, name: &[u8], submitter: &Submitter, why: &str) {
        let written =
            self.remove_rejected(&error_name(name)).and_then(|()| self.prune_rejected()).and_then(|()| {
                let cred = Cred { uid: submitter.uid, gid: submitter.gid };
                let made = self.create_rejected(&error_name(name), 0o600, cred)?;
                self.files.write(made, Some(0), format!("{why}\n").as_bytes()).map(drop)
            });
        if let Err(e) = written {
            kos_types::log!("kos-fuse: cannot write rejected/{}.error: {e}", String::from_utf8_lossy(name));
        }
    }

    /// Removes `rejected/NAME` and `rejected/NAME.error`. Called when a new job file with the same name is
    /// accepted.
    pub(super) fn clear_rejection(&self, name: &[u8]) {
        for entry in [error_name(name), name.to_vec()] {
            if let Err(e) = self.remove_rejected(&entry) {
                kos_types::log!("kos-fuse: cannot remove rejected/{}: {e}", String::from_utf8_lossy(&entry));
            }
        }
    }

    /// Moves a rejected job file to `rejected/`, so that its contents are not lost.
    ///
    /// The file is copied and unlinked instead of renamed. The kernel still caches the old name in `jobs/`,
    /// so after a rename, the next submission under that name would open the rejected file.
    pub(super) fn move_to_rejected(&self, name: &[u8], ino: Ino) -> Result<()> {
        let attr = match self.fabric.lookup(JOBS, name) {
            Ok(attr) if attr.ino == ino => attr,
            // An earlier close has already moved the file to `rejected/`, so only its old inode remains to be
            // freed.
            _ => {
                if let Ok(attr) = self.fabric.attr(ino) {
                    self.free_if_unused(&attr);
                }
                return Ok(());
            }
        };
        self.remove_rejected(name)?;
        self.prune_rejected()?;
        let size = self.attr(ino)?.size;
        let copy = self.create_rejected(name, attr.mode & 0o700, Cred { uid: attr.uid, gid: attr.gid })?;
        if size > 0 {
            self.files.clone_range((ino, 0), (copy, 0), size)?;
        }
        self.submissions.recent.add(name, attr);
        self.unlink_internal((JOBS, name))
    }

    fn create_rejected(&self, name: &[u8], mode: u32, cred: Cred) -> Result<Ino> {
        let op = Op::Create {
            parent: JOBS_REJECTED,
            name: name.to_vec(),
            kind: FileKind::File,
            mode,
            umask: 0,
            cred,
            rdev: 0,
            target: Vec::new(),
        };
        self.fabric.propose(op)?.into_attr().map(|made| made.ino)
    }

    fn remove_rejected(&self, name: &[u8]) -> Result<()> {
        match self.fabric.lookup(JOBS_REJECTED, name) {
            Ok(_) => self.unlink_internal((JOBS_REJECTED, name)),
            Err(e) if e.kind() == Kind::NotFound => Ok(()),
            Err(e) => Err(e),
        }
    }

    fn prune_rejected(&self) -> Result<()> {
        let entries = self.fabric.list(JOBS_REJECTED, 0, limits::LIST_ENTRIES_MAX)?;
        let surplus = (entries.len() + 1).saturating_sub(REJECTED_MAX);
        entries.iter().take(surplus).try_for_each(|entry| self.unlink_internal((JOBS_REJECTED, &entry.name)))
    }

    /// Handles the job files that are left in `jobs/` at startup. They were still being written when the
    /// previous process stopped.
    ///
    /// `resumes` is true if this process has taken over a running mount. The submissions then continue.
    /// Otherwise the files are rejected.
    pub(crate) fn recover_submissions(&self, resumes: bool) -> Result<()> {
        let mut after = 0;
        match self.fabric.attr(JOBS) {
            // This node has no `jobs/` directory, so there are no submissions to recover.
            Err(e) if e.kind() == Kind::Stale => return Ok(()),
            other => other?,
        };
        loop {
            let entries = self.fabric.list(JOBS, after, limits::LIST_ENTRIES_MAX)?;
            let Some(last) = entries.last() else { return Ok(()) };
            after = last.cookie;
            for entry in entries {
                let is_own = !self.is_client_mount || !self.writers_of(entry.attr.ino).is_empty();
                if entry.attr.kind == FileKind::File && !is_temporary_name(&entry.name) && is_own {
                    let (uid, gid) = (entry.attr.uid, entry.attr.gid);
                    let owner = Submitter { uid, gid, ..Submitter::default() };
                    if resumes {
                        self.resume_submission(&entry, owner)?;
                        continue;
                    }
                    self.record_rejection(
                        &entry.name,
                        &owner,
                        "the node stopped before the job file was closed; submit it again",
                    );
                    self.move_to_rejected(&entry.name, entry.attr.ino)?;
                }
            }
        }
    }
}
