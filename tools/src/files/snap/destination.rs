//! The state of a directory that receives streams, and the local snapshots that preserve its complete versions.

use super::attributes::{self, MARK};
use super::missing::MissingPaths;
use super::stream::{Lack, Snapshot, StreamHeader};
use crate::cli::{Exit, Failure, Outcome, print_verbatim};
use crate::files::locate;
use crate::files::snapshot_paths::{SNAPSHOTS, VersionedPath, is_missing};
use kos_types::{Ino, ignore_not_found};
use rustix::fs::{XattrFlags, fsetxattr};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

pub(super) const PROMOTED: &str = "was promoted and accepts no more streams";
/// The number of earlier snapshots that stay while the directory lacks files. The oldest ones are preferred.
const EARLIER_POINTS_MAX: usize = 16;

/// The transfer state that a destination directory stores, as JSON, in an extended attribute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TransferState {
    Has(Snapshot),
    /// A transfer is incomplete, and a stream with this header resumes it.
    Gets(StreamHeader),
    /// `kos snap promote` has begun to undo an incomplete transfer.
    Promoting,
    Promoted(Snapshot),
}

/// Opens a destination directory, and locks it against other commands on this machine.
pub(super) fn lock(dir: &Path) -> io::Result<File> {
    let top = File::open(dir.join("."))?;
    // Any user who can read a directory can lock it, so a protected copy relies on a lock that only root can take.
    let is_protected = attributes::value(&dir.join("."), kos_types::xattr::STANDBY)?.is_some();
    let locked = match lock_for_root(&top.metadata()?) {
        Some(file) => file.try_lock().and_then(|()| {
            // The lock lasts until the process exits.
            std::mem::forget(file);
            top.try_lock().or_else(|error| if is_protected { Ok(()) } else { Err(error) })
        }),
        None => top.try_lock(),
    };
    match locked {
        Err(TryLockError::WouldBlock) => {
            Err(io::Error::other("another `kos snap receive` is using the directory; wait for it or stop it"))
        }
        locked => locked.map(|()| top).map_err(io::Error::from),
    }
}

/// Opens root's lock file for a directory. Returns `None` for other users, and if /run is read-only.
fn lock_for_root(dir: &fs::Metadata) -> Option<File> {
    let path = format!("/run/kosfs-receive-{}-{}.lock", dir.dev(), dir.ino());
    let open = || File::options().append(true).create(true).mode(0o600).open(path).ok();
    rustix::process::geteuid().is_root().then(open)?
}

pub(super) fn mark(dir: &Path) -> io::Result<Option<TransferState>> {
    let unknown = |_| {
        io::Error::other(format!(
            "its attribute {MARK} was written by another version of kosfs; use a new directory"
        ))
    };
    let bytes = attributes::value(&dir.join("."), MARK.as_bytes())?;
    bytes.map(|bytes| serde_json::from_slice(&bytes).map_err(unknown)).transpose()
}

pub(super) fn set_mark(top: &File, state: &TransferState) -> io::Result<()> {
    fsetxattr(top, MARK, &serde_json::to_vec(state)?, XattrFlags::empty())?;
    top.sync_all()
}

/// Prints the directory's state for `kos snap mirror` at the other site.
pub(super) fn print_state(dir: &Path) -> Outcome {
    // A site without a mount must not look like one that has received nothing.
    VersionedPath::resolve(dir)?;
    let state = match mark(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        state => state.map_err(|error| Failure::io("access", dir, &error))?,
    };
    print_verbatim(serde_json::json!(state));
    Ok(Exit::Done)
}

pub(super) fn create_snapshot(path: &Path) -> Outcome<()> {
    fs::create_dir(path).map_err(|error| Failure::io("create the snapshot", path, &error))
}

pub(super) fn delete_snapshot(path: &Path) -> Outcome<()> {
    ignore_not_found(fs::remove_dir(path)).map_err(|error| Failure::io("delete the snapshot", path, &error))
}

/// The snapshots that contain a destination directory.
pub(super) struct RecoveryPoints {
    pub(super) mount: PathBuf,
    pub(super) dir: VersionedPath,
    pub(super) ino: u64,
}

impl RecoveryPoints {
    pub(super) fn of(dir: &Path) -> Outcome<Self> {
        let found = locate(dir)?;
        let ino = fs::metadata(dir).map_err(|error| Failure::io("access", dir, &error))?.ino();
        Ok(Self { dir: VersionedPath::resolve(&found.path)?, mount: found.mount, ino })
    }

    /// Returns the start of the names of the snapshots that [`Self::preserve`] takes.
    pub(super) fn prefix(&self) -> String {
        format!("received-{}-", self.ino)
    }

    /// If the directory is complete, takes a snapshot and then deletes those of earlier transfers that are no
    /// longer needed.
    pub(super) fn preserve(&self) -> Outcome<()> {
        let failed = |error: io::Error| Failure::io("access", &self.dir.path, &error);
        let Some(TransferState::Has(received)) = mark(&self.dir.path).map_err(failed)? else { return Ok(()) };
        let (all, prefix) = (self.mount.join(SNAPSHOTS), self.prefix());
        let name = OsString::from(format!("{prefix}{}{:09}", received.taken.0, received.taken.1));
        if self.complete_in(&name)?.is_none() {
            // A snapshot of this name exists if the directory has been renamed since the transfer.
            delete_snapshot(&all.join(&name))?;
            create_snapshot(&all.join(&name))?;
        }
        let (lacks, mut kept) = (MissingPaths::load(&self.dir.path, &received).map_err(failed)?, 0);
        for old in self.dir.snapshots()?.into_iter().rev() {
            if old.name == name || !old.name.as_encoded_bytes().starts_with(prefix.as_bytes()) {
                continue;
            }
            if kept < EARLIER_POINTS_MAX && self.may_hold_any(&old.name, &lacks)? {
                kept += 1;
            } else {
                delete_snapshot(&all.join(&old.name))?;
            }
        }
        Ok(())
    }

    /// Whether the local snapshot `name` may hold the last good version of a file that the directory now lacks. The
    /// file may have had another name there.
    fn may_hold_any(&self, name: &OsString, lacks: &MissingPaths) -> Outcome<bool> {
        let lost: Vec<_> = lacks.paths.iter().filter(|(_, lack)| **lack == Lack::Contents).collect();
        let Some(received) = self.complete_in(name)?.filter(|_| !lost.is_empty()) else { return Ok(false) };
        let dir = self.dir.in_snapshot(name);
        let before =
            MissingPaths::load(&dir, &received).map_err(|error| Failure::io("read", &dir, &error))?;
        Ok(lost.iter().any(|(path, lack)| before.paths.get(*path) != Some(lack)))
    }

    /// Returns the sender's snapshot that the directory matches in the local snapshot `name`, if any.
    pub(super) fn complete_in(&self, name: &OsString) -> Outcome<Option<Snapshot>> {
        let path = self.dir.in_snapshot(name);
        let state = (self.dir.find_in(name))
            .and_then(|found| if Ino(found.ino()).in_view(0).0 == self.ino { mark(&path) } else { Ok(None) });
        match state {
            Ok(Some(TransferState::Has(received))) => Ok(Some(received)),
            Err(error) if !is_missing(&error) => Err(Failure::io("access", &path, &error)),
            _ => Ok(None),
        }
    }
}
