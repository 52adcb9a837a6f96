//! Makes a directory that another mount has removed behave like a removed local directory.
//!
//! A program can keep using a directory through a descriptor or as its working directory. The leader does not
//! track such uses, so it frees the inode, and later requests fail with `Stale`. Programs such as `rm -rf`
//! expect an empty directory instead, in which every name fails with ENOENT.

use kos_types::{Attr, Cache, Error, Fabric, FileKind, Ino, Kind, Result};

use super::{Fs, InodeDomain};

/// `RecentDirs` remembers up to twice this many directories, in two generations of this size. Requests for a
/// removed directory that is no longer remembered fail with ESTALE.
const DIRS_GENERATION: usize = 8192;

/// The last known attributes of the directories that the kernel has used recently.
pub(super) struct RecentDirs(Cache<Ino, Attr>);

impl Default for RecentDirs {
    fn default() -> Self {
        Self(Cache::new(DIRS_GENERATION))
    }
}

impl<F: Fabric> Fs<F> {
    /// Remembers attributes that are being sent to the kernel, if they belong to a directory.
    pub(crate) fn remember_dir(&self, attr: &Attr) {
        if attr.kind == FileKind::Dir && self.fabric.shared() && InodeDomain::of(attr.ino).is_shared() {
            self.recent_dirs.0.insert(attr.ino, attr.clone());
        }
    }

    /// If a request failed with `error` because the directory was removed, returns the directory's last
    /// attributes with a link count of zero. Otherwise returns the error.
    pub(crate) fn removed_dir(&self, dir: Ino, error: Error) -> Result<Attr> {
        let is_freed = |_: &Attr| self.fabric.attr(dir).is_err_and(|e| e.kind() == Kind::Stale);
        let last = (error.kind() == Kind::Stale).then(|| self.recent_dirs.0.get(dir)).flatten();
        last.filter(is_freed).map(|attr| Attr { nlink: 0, ..attr }).ok_or(error)
    }

    /// Replaces an error with one of the given kind, if its cause is that the directory was removed.
    pub(crate) fn error_in_dir(&self, dir: Ino, error: Error, kind: Kind) -> Error {
        self.removed_dir(dir, error).err().unwrap_or_else(|| Error::new(kind, "the directory was removed"))
    }
}
