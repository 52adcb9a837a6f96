//! The commands that manage files, such as `kos seal`, `kos quota`, `kos snap` and `kos restore`. They use
//! only ordinary file operations on the mount, and so have exactly the permissions of the calling user.
//!
//! Most submodules implement one command. This module has their shared helpers, which find a path's mount,
//! read extended attributes and walk directories.

mod beneath;
pub(crate) mod check;
pub(crate) mod dedup;
pub(crate) mod du;
pub(crate) mod history;
pub(crate) mod info;
mod layout;
mod links;
pub(crate) mod maintenance;
pub(crate) mod policy;
pub(crate) mod quota;
pub(crate) mod restore;
pub(crate) mod rmtree;
pub(crate) mod seal;
pub(crate) mod sealed_cache;
mod skipped;
pub(crate) mod snap;
pub(crate) mod snapshot_paths;
pub(crate) mod upstream;
pub(crate) mod warm;

use crate::cli::{Failure, Outcome};
use crate::files::snapshot_paths::is_missing;
use kos_types::mounts::{self, Filesystem};
use rustix::fs::{getxattr, lgetxattr, llistxattr};
use rustix::io::Errno;
use serde_json::Value;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The kernel's limit for one attribute value and for the list of names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// An existing path on kosfs.
pub(crate) struct Located {
    /// The absolute path without symbolic links.
    pub(crate) path: PathBuf,
    pub(crate) mount: PathBuf,
}

/// Finds the kosfs mount that contains a path. Fails if the path is on another filesystem. Such a filesystem
/// would accept kosfs's extended attributes, but they would have no effect.
pub(crate) fn locate(given: &Path) -> Outcome<Located> {
    let path = given.canonicalize().map_err(|error| Failure::io("access", given, &error))?;
    let failed = |error| Failure::io("find the mount of", given, &error);
    if let Some(found) = in_whole_mount(&path).map_err(failed)? {
        return Ok(found);
    }
    match mounts::containing(&mounts::table().map_err(failed)?, &path) {
        Some(mount) if mount.is_kosfs() => Ok(Located { path, mount: mount.point.clone() }),
        _ => Err(Failure::new(format!(
            "{} is not on kosfs; use a path under a kosfs mount, such as /kos/mem",
            given.display()
        ))),
    }
}

/// Translates a path without symbolic links to a mount of the whole filesystem, which also has the snapshots and the
/// control files.
fn in_whole_mount(path: &Path) -> io::Result<Option<Located>> {
    Ok(Filesystem::containing(path)?.and_then(|filesystem| {
        let mount = filesystem.main().to_owned();
        let path = mount.iter().chain(&filesystem.place(path)?).collect::<PathBuf>();
        // The user may be able to enter a subtree only through its own mount.
        let is_hidden = path.symlink_metadata().is_err_and(|e| e.kind() == io::ErrorKind::PermissionDenied);
        (!is_hidden).then_some(Located { path, mount })
    }))
}

/// Returns the value of an extended attribute, or `None` if the attribute has no value.
pub(crate) fn attribute(path: &Path, name: &str) -> Outcome<Option<String>> {
    let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
    match getxattr(path, name, &mut value[..]) {
        Ok(len) => Ok(Some(String::from_utf8_lossy(&value[..len]).into_owned())),
        Err(Errno::NODATA) => Ok(None),
        Err(error) => Err(Failure::io(&format!("read {name} of"), path, &error.into())),
    }
}

/// Returns true if the policy is set on the path itself rather than inherited.
pub(crate) fn has_own_attribute(path: &Path, name: &str) -> Outcome<bool> {
    let names = attribute_names(path).map_err(|error| Failure::io("list the attributes of", path, &error))?;
    Ok(names.iter().any(|own| own == name.as_bytes()))
}

/// Returns the names of the policies and quotas that are set on an entry itself. Follows no symbolic link.
pub(crate) fn setting_names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let mut list = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    match lgetxattr(path, kos_types::xattr::SETTINGS, &mut list[..]) {
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(Vec::new()),
        len => Ok(split_names(&list[..len?], b'\n')),
    }
}

/// Returns the names of an entry's extended attributes, including the settings that listxattr(2) omits. Follows no
/// symbolic link.
pub(crate) fn attribute_names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let mut list = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    let len = llistxattr(path, &mut list[..])?;
    Ok([split_names(&list[..len], 0), setting_names(path)?].concat())
}

pub(crate) fn split_names(list: &[u8], end: u8) -> Vec<Vec<u8>> {
    list.split(|&byte| byte == end).filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect()
}

/// Reads the cluster's status from a mount.
pub(crate) fn cluster_status(mount: &Path) -> Outcome<Value> {
    let path = mount.join("sys/status");
    let text = fs::read(&path).map_err(|error| Failure::io("read", &path, &error))?;
    serde_json::from_slice(&text).map_err(|error| Failure::io("parse", &path, &error.into()))
}

/// Visits `top` and everything below it. Skips entries that are deleted during the walk, reports and skips other
/// filesystems, and follows no symbolic links below `top`.
pub(crate) fn walk(top: &Path, visit: impl FnMut(&Path, &Metadata) -> Outcome<()>) -> Outcome<()> {
    walk_past_errors(top, visit, Err)
}

/// Like [`walk`], but passes the error of each unreadable entry to `on_error`, and continues if that succeeds.
fn walk_past_errors(
    top: &Path,
    mut visit: impl FnMut(&Path, &Metadata) -> Outcome<()>,
    mut on_error: impl FnMut(Failure) -> Outcome<()>,
) -> Outcome<()> {
    let root = fs::metadata(top).map_err(|error| Failure::io("access", top, &error))?;
    visit(top, &root)?;
    let mut failed = |path: &Path, error| {
        if is_missing(&error) { Ok(()) } else { on_error(Failure::io("list", path, &error)) }
    };
    let mut dirs: Vec<PathBuf> = root.is_dir().then(|| top.to_owned()).into_iter().collect();
    if dirs.is_empty() {
        return Ok(());
    }
    let anchor = beneath::anchor(top).map_err(|error| Failure::io("access", top, &error))?;
    let mut skipped = skipped::Skipped::default();
    while let Some(dir) = dirs.pop() {
        let resolved = beneath::directory(&anchor, dir.strip_prefix(top).unwrap_or(&dir));
        let entries = resolved.and_then(|resolved| fs::read_dir(&*resolved));
        for entry in
            entries.map(Some).or_else(|error| failed(&dir, error).map(|()| None))?.into_iter().flatten()
        {
            match entry.and_then(|entry| Ok((dir.join(entry.file_name()), entry.metadata()?))) {
                Ok((path, metadata)) if metadata.dev() == root.dev() => {
                    visit(&path, &metadata)?;
                    dirs.extend(metadata.is_dir().then_some(path));
                }
                Ok((path, _)) => skipped.add(&path, skipped::OTHER_FILESYSTEM),
                Err(error) => failed(&dir, error)?,
            }
        }
    }
    Ok(())
}
