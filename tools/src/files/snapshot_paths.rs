//! Finds where a file's older versions are located in snapshots, given the file's path on the mount. The file
//! itself may have been deleted.

use super::{Located, beneath, in_whole_mount};
use crate::cli::{Failure, Outcome, shell_quote};
use kos_types::{Ino, JOB_TREES, names_in_snapshot};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The directories under the mount point that hold the live files and the snapshots.
const TREE: &str = "mem";
pub(crate) const SNAPSHOTS: &str = "snap";

pub(crate) struct VersionedPath {
    /// The absolute live path, with symbolic links in its parent directories resolved.
    pub(crate) path: PathBuf,
    /// The path relative to its top-level directory, such as the mount's `mem`. Empty for that directory itself.
    pub(crate) relative: PathBuf,
    /// The name and the inode of the top-level directory, unless that is `mem`.
    other_tree: Option<(&'static str, Ino)>,
    /// The directory that contains all snapshots.
    snapshots: PathBuf,
}

pub(crate) struct ListedSnapshot {
    pub(crate) name: OsString,
    /// When the snapshot was taken, as seconds and nanoseconds since the Unix epoch.
    pub(crate) taken: (i64, i64),
}

impl VersionedPath {
    pub(crate) fn resolve(path: &Path) -> Outcome<Self> {
        let failed = |error| Failure::io("find", path, &error);
        let absolute = resolve_parents(path).map_err(failed)?;
        let parts = in_whole_mount(&absolute).map_err(failed)?.and_then(|Located { path, mount }| {
            let other_tree = JOB_TREES.into_iter().find(|(name, _)| path.starts_with(mount.join(name)));
            let top = mount.join(other_tree.map_or(TREE, |(name, _)| name));
            let relative = path.strip_prefix(top).ok()?.to_owned();
            Some((path, relative, other_tree, mount.join(SNAPSHOTS)))
        });
        let Some((path, relative, other_tree, snapshots)) =
            parts.filter(|(.., snapshots)| snapshots.is_dir())
        else {
            let what = "has no snapshots: they cover only mem, home, jobs and kernels in a full kosfs mount, such as /kos/mem";
            return Err(Failure::new(format!("{} {what}", absolute.display())));
        };
        Ok(Self { path, relative, other_tree, snapshots })
    }

    /// All snapshots, the newest first.
    pub(crate) fn snapshots(&self) -> Outcome<Vec<ListedSnapshot>> {
        snapshots(&self.snapshots)
    }

    /// Returns the name of the newest snapshot that contains the path.
    pub(crate) fn newest(&self) -> Outcome<OsString> {
        for ListedSnapshot { name, .. } in self.snapshots()? {
            let path = self.in_snapshot(&name);
            match self.find_in(&name) {
                Ok(_) => return Ok(name),
                Err(error) if is_missing(&error) => {}
                Err(error) => return Err(Failure::io("access", &path, &error)),
            }
        }
        Err(self.in_no_snapshot())
    }

    pub(crate) fn in_no_snapshot(&self) -> Failure {
        let path = self.path.display();
        Failure::new(format!("no snapshot contains {path}; check the path, or run `kos snap list`"))
    }

    /// Returns the metadata of the path's version in the snapshot `name`. The path counts as missing if a parent
    /// directory was a symbolic link at that time.
    pub(crate) fn find_in(&self, name: &OsStr) -> io::Result<fs::Metadata> {
        let relative = self.top(name).ok_or(io::ErrorKind::NotFound)?.join(&self.relative);
        beneath::entry(&beneath::anchor(&self.snapshots)?, &relative)?.symlink_metadata()
    }

    /// Returns the corresponding path in the snapshot `name`. Check it with [`Self::find_in`] before using it.
    pub(crate) fn in_snapshot(&self, name: &OsString) -> PathBuf {
        self.snapshots.join(self.top(name).unwrap_or_else(|| name.into())).join(&self.relative)
    }

    /// Returns the top-level directory's path in the snapshot `name`, relative to the directory of all snapshots.
    /// Returns `None` if the snapshot lacks that directory.
    fn top(&self, name: &OsStr) -> Option<PathBuf> {
        let Some((tree, ino)) = self.other_tree else { return Some(name.into()) };
        // Any user can create a directory with such a name in `mem`, so only the inode number identifies the tree.
        let is_tree = |top: &PathBuf| {
            fs::symlink_metadata(self.snapshots.join(top))
                .is_ok_and(|found| Ino(found.ino()).in_view(0) == ino)
        };
        names_in_snapshot(tree).map(|top| Path::new(name).join(top)).find(is_tree)
    }
}

/// Whether an entry in the root of a snapshot stands for a top-level directory other than `mem`.
pub(crate) fn is_other_tree(entry: &fs::Metadata) -> bool {
    JOB_TREES.iter().any(|&(_, tree)| tree == Ino(entry.ino()).in_view(0))
}

/// Lists a snapshot directory, newest first.
pub(crate) fn snapshots(dir: &Path) -> Outcome<Vec<ListedSnapshot>> {
    let read = || {
        let mut all = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            match entry.metadata() {
                Ok(found) => {
                    all.push(ListedSnapshot {
                        name: entry.file_name(),
                        taken: (found.ctime(), found.ctime_nsec()),
                    });
                }
                // Skip a snapshot that was deleted during the listing.
                Err(error) if is_missing(&error) => {}
                Err(error) => return Err(error),
            }
        }
        all.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.taken));
        Ok(all)
    };
    read().map_err(|error| Failure::io("read", dir, &error))
}

pub(crate) fn no_such_snapshot(name: &OsStr) -> Failure {
    Failure::new(format!(
        "there is no snapshot {}; run `kos snap list` to see the snapshots",
        shell_quote(name)
    ))
}

/// Returns whether an error means that a path or one of its parent directories does not exist.
pub(crate) fn is_missing(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory | io::ErrorKind::StaleNetworkFileHandle
    )
}

/// Makes a path absolute and resolves symbolic links in the parent directories that exist. The last component
/// is not resolved.
pub(super) fn resolve_parents(path: &Path) -> io::Result<PathBuf> {
    let absolute = std::path::absolute(path)?;
    beneath::check_links(&absolute)?;
    let mut missing = Vec::new();
    let mut dir = absolute.as_path();
    while let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) {
        missing.push(name);
        match parent.canonicalize() {
            Ok(found) => return Ok(missing.iter().rev().fold(found, |path, name| path.join(name))),
            Err(error) if is_missing(&error) => dir = parent,
            Err(error) => return Err(error),
        }
    }
    // `dir` is the root or ends in `..`, so it has no name to split off. Resolve it as a whole.
    dir.canonicalize()
}
