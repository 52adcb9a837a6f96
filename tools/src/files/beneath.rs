//! Resolves paths beneath an open directory without following symbolic links. Commands that root runs on users' trees
//! reach every entry through this module, so that a link cannot redirect them. The paths may have any length.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{Mode, OFlags, open, openat};

const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// A short path that starts at an open directory, and has one more component. That component may be a symbolic link.
pub(crate) struct Resolved {
    dir: File,
    path: PathBuf,
}

impl Resolved {
    /// Returns a path of the directory that holds the entry.
    pub(crate) fn parent(&self) -> PathBuf {
        by_descriptor(&self.dir).join(".")
    }
}

impl std::ops::Deref for Resolved {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

/// Returns a path that refers to this open inode even if it is renamed.
pub(crate) fn by_descriptor(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Opens the directory at which resolution starts. This path is trusted, so it may contain symbolic links.
pub(crate) fn anchor(top: &Path) -> io::Result<File> {
    Ok(open(top, DIRECTORY, Mode::empty())?.into())
}

/// Resolves the directory `relative`. A symbolic link on the way gives `ENOTDIR`.
pub(crate) fn directory(top: &File, relative: &Path) -> io::Result<Resolved> {
    let mut dir = top.try_clone()?;
    for component in relative.components() {
        let Component::Normal(name) = component else { return Err(outside()) };
        dir = openat(&dir, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?.into();
    }
    Ok(Resolved { path: by_descriptor(&dir).join("."), dir })
}

/// Resolves the directory that holds `relative`, which need not exist. An empty path names `top`.
pub(crate) fn entry(top: &File, relative: &Path) -> io::Result<Resolved> {
    let mut components = relative.components();
    match components.next_back() {
        None => directory(top, relative),
        Some(Component::Normal(name)) => {
            let Resolved { dir, .. } = directory(top, components.as_path())?;
            Ok(Resolved { path: by_descriptor(&dir).join(name), dir })
        }
        Some(_) => Err(outside()),
    }
}

/// Like [`entry`], for an absolute path that had no symbolic links when it was found.
pub(crate) fn canonical_entry(path: &Path) -> io::Result<Resolved> {
    entry(&anchor(Path::new("/"))?, path.strip_prefix("/").map_err(|_| outside())?)
}

/// Opens an entry itself, even a symbolic link, for use with [`by_descriptor`].
pub(crate) fn pin(path: &Path) -> io::Result<File> {
    Ok(open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Refuses to let root follow a user's symbolic link to somebody else's directory, on the way to `path`.
pub(crate) fn check_links(path: &Path) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    for dir in path.ancestors().skip(1) {
        if let (Ok(link), Ok(target)) = (fs::symlink_metadata(dir), fs::metadata(dir))
            && link.is_symlink()
            && ![0, target.uid()].contains(&link.uid())
        {
            let (dir, user) = (dir.display(), link.uid());
            return Err(io::Error::other(format!(
                "{dir} is a symbolic link of user {user} to another user's directory; give the real path if you mean it"
            )));
        }
    }
    Ok(())
}

fn outside() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the path leads outside of its directory")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_link_or_parent_directory_is_followed() {
        let root = tempfile::tempdir().expect("a directory");
        fs::create_dir_all(root.path().join("top/real")).expect("creates");
        std::os::unix::fs::symlink("real", root.path().join("top/link")).expect("links");
        let top = anchor(&root.path().join("top")).expect("opens");
        let resolves = |path: &str| entry(&top, Path::new(path)).is_ok();
        assert_eq!(["", "real/new", "link"].map(resolves), [true; 3]);
        assert_eq!(["link/new", "../top", "real/..", "/real"].map(resolves), [false; 4]);
        assert!(directory(&top, Path::new("link")).is_err());
    }
}
