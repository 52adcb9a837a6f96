//! Makes a container image the root filesystem of a sandbox, without modifying the image.
//!
//! The new root is a tmpfs, and the image's top-level entries are bind-mounted into it. The sandbox may need
//! a mount point that the image lacks. Each directory on the path to that mount point is then created in the
//! tmpfs, and the image's entries in it are bind-mounted one by one.

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use rustix::fs::{
    AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, fstat, mkdirat, openat, openat2, readlinkat, statat,
    symlinkat,
};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount};
use rustix::process::{chdir, pivot_root};

use super::bind_mount::mount_tmpfs;
use super::mounts::SCRATCH;
use super::users::as_submitter;
use super::with_context;
use crate::Task;

/// A required mount point: its path relative to the directory being populated, and whether it is a directory
/// or a file.
pub(super) type MountTarget<'a> = (&'a Path, FileType);

/// Pivots this process's root to the image, and ensures that the given mount points exist.
pub(super) fn pivot_to_image(image: &OwnedFd, task: &Task, targets: &[MountTarget<'_>]) -> io::Result<()> {
    let new = Path::new(SCRATCH[0]);
    // Make the job's submitter the owner of the new root. This process acts as that user while it populates
    // the root, so that the image's file permissions are enforced.
    mount_tmpfs(new, &format!("mode=755,size=16m,uid={},gid={}", task.uid, task.gid))?;
    let targets: Vec<_> =
        targets.iter().map(|&(path, kind)| (path.strip_prefix("/").unwrap_or(path), kind)).collect();
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let to = rustix::fs::open(new, flags, Mode::empty())?;
    with_context("image", as_submitter(task, || populate(image, &to, &targets)))?;
    with_context("root", chdir(new))?;
    with_context("root", pivot_root(".", "."))?;
    // Detach the old root, which `pivot_root` has stacked on top of the new root.
    with_context("root", unmount(".", UnmountFlags::DETACH))?;
    Ok(chdir("/")?)
}

/// Populates the new directory `to` with the entries of the image directory `from`, and creates missing mount
/// points.
fn populate(from: &OwnedFd, to: &OwnedFd, targets: &[MountTarget<'_>]) -> io::Result<()> {
    for entry in Dir::read_from(from)? {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name == "." || name == ".." {
            continue;
        }
        let at: Vec<_> = targets.iter().filter_map(|target| below(target, name)).collect();
        let added = match FileType::from_raw_mode(statat(from, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode) {
            // Skip this entry, because the sandbox needs its path as a mount point. Mount points are created
            // after the loop.
            _ if at.iter().any(|(path, _)| path.as_os_str().is_empty()) => Ok(()),
            FileType::Directory if at.iter().all(|target| has_target(from, name, target)) => {
                mkdirat(to, name, Mode::from_raw_mode(0o755))?;
                bind_entry(from, to, name)
            }
            FileType::Directory => populate_subdir(from, to, name, &at),
            _ if !at.is_empty() => Ok(()),
            FileType::Symlink => Ok(symlinkat(readlinkat(from, name, Vec::new())?, to, name)?),
            FileType::RegularFile => make_file(to, name).and_then(|()| bind_entry(from, to, name)),
            _ => Ok(()),
        };
        with_context(&name.to_string_lossy(), added)?;
    }
    targets.iter().try_for_each(|target| create_target(to, target))
}

/// Strips the leading component `name` from a mount point's path. Returns `None` if the path does not start
/// with that component.
fn below<'a>(&(path, kind): &MountTarget<'a>, name: &OsStr) -> Option<MountTarget<'a>> {
    Some((path.strip_prefix(name).ok()?, kind))
}

/// Returns whether the image's directory `name` already contains the mount point, with the right file type.
fn has_target(from: &OwnedFd, name: &OsStr, &(path, kind): &MountTarget<'_>) -> bool {
    let inside = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let found =
        openat2(from, Path::new(name).join(path), OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), inside);
    found.and_then(fstat).is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == kind)
}

fn bind_entry(from: &OwnedFd, to: &OwnedFd, name: &OsStr) -> io::Result<()> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_SYMLINK_NOFOLLOW
        | OpenTreeFlags::AT_RECURSIVE;
    let tree = open_tree(from, name, flags)?;
    Ok(move_mount(&tree, "", to, name, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

fn populate_subdir(
    from: &OwnedFd,
    to: &OwnedFd,
    name: &OsStr,
    targets: &[MountTarget<'_>],
) -> io::Result<()> {
    mkdirat(to, name, Mode::from_raw_mode(0o755))?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let [from, to] = [from, to].map(|dir| openat(dir, name, flags, Mode::empty()));
    populate(&from?, &to?, targets)
}

fn make_file(to: &OwnedFd, name: &OsStr) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    match openat(to, name, flags, Mode::from_raw_mode(0o644)) {
        Ok(_) | Err(Errno::EXIST) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

/// Creates a mount point and its parent directories if they are missing.
fn create_target(to: &OwnedFd, &(path, kind): &MountTarget<'_>) -> io::Result<()> {
    let mut parts = path.iter();
    let Some(name) = parts.next() else { return Ok(()) };
    let rest = parts.as_path();
    if rest.as_os_str().is_empty() && kind != FileType::Directory {
        return make_file(to, name);
    }
    match mkdirat(to, name, Mode::from_raw_mode(0o755)) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(e) => return Err(e.into()),
    }
    if rest.as_os_str().is_empty() {
        return Ok(());
    }
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    create_target(&openat(to, name, flags, Mode::empty())?, &(rest, kind))
}
