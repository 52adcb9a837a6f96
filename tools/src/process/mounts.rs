//! Finds mount points without accessing any mount, and lazily unmounts dead kosfs mounts.

use std::io;
use std::path::{Path, PathBuf};

use kos_types::mounts::topmost;
pub(crate) use kos_types::mounts::{MountEntry, table, unescape};

const SYMLINKS_MAX: usize = 40;

/// Returns the topmost mount at `dir`, if `dir` is a mount point.
pub(crate) fn at(dir: &Path) -> io::Result<Option<MountEntry>> {
    Ok(topmost(&table()?, dir).cloned())
}

/// Returns the canonical socket path in a mount source of the form `DIR/kos.sock[:/subtree]`. Returns `None`
/// for other sources, or if `DIR` does not exist.
pub(crate) fn socket_of(source: &str) -> Option<PathBuf> {
    let end = source.rfind("kos.sock:/").map_or(source.len(), |at| at + "kos.sock".len());
    let socket = Path::new(&source[..end]);
    let dir = socket.parent()?.canonicalize().ok()?;
    (socket.file_name()? == "kos.sock").then(|| dir.join("kos.sock"))
}

/// Returns the absolute path of a mount point, with symbolic links resolved. Never accesses the mounted
/// filesystem, which may hang.
pub(crate) fn resolve(dir: &Path) -> io::Result<PathBuf> {
    let table = table()?;
    let mut path = std::path::absolute(dir)?;
    for _hop in 0..SYMLINKS_MAX {
        path = canonicalize_parent(&path)?;
        if table.iter().any(|mount| mount.point == path) {
            return Ok(path);
        }
        let Ok(target) = std::fs::read_link(&path) else { return Ok(path) };
        path = path.parent().unwrap_or_else(|| Path::new("/")).join(target);
    }
    Err(io::Error::other("too many levels of symbolic links"))
}

/// Canonicalizes the parent directory but not the last component. If the parent does not exist, the path is
/// returned unchanged.
fn canonicalize_parent(path: &Path) -> io::Result<PathBuf> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        // The path is `/` or ends in `..`, so it has no last component to preserve.
        return path.canonicalize();
    };
    match parent.canonicalize() {
        Ok(parent) => Ok(parent.join(name)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(path.to_path_buf()),
        Err(error) => Err(error),
    }
}

/// Lazily unmounts a kosfs mount. Panics for any other filesystem.
pub(crate) fn detach(mount: &MountEntry) -> io::Result<()> {
    assert!(mount.is_kosfs(), "refusing to unmount a filesystem that is not kosfs");
    kos_fuse::detach_dead(&mount.point)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_names_its_socket() {
        let root = Some(PathBuf::from("/kos.sock"));
        assert_eq!(socket_of("/kos.sock"), root);
        assert_eq!(socket_of("/proc/../kos.sock:/mem/a:/b"), root);
        assert_eq!(socket_of("/none/kos.sock"), None);
        assert_eq!(socket_of("kosfs"), None);
    }

    #[test]
    fn a_path_resolves_without_its_last_name_existing() {
        assert_eq!(resolve(Path::new("/proc/../no-such-dir")).ok(), Some(PathBuf::from("/no-such-dir")));
        assert_eq!(resolve(Path::new("/")).ok(), Some(PathBuf::from("/")));
    }
}
