//! The mount operations from which sandboxes are built.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, OFlags, StatVfsMountFlags, fstat, fstatvfs, open};
use rustix::mount::{
    MountFlags, MoveMountFlags, OpenTreeFlags, mount, mount_bind, mount_remount, move_mount, open_tree,
};

use super::with_context;

/// Shows `contents` in place of the existing file `target`, read-only. `staging` is a private directory for the file.
pub(super) fn replace_file(target: &Path, contents: &[u8], staging: &Path) -> io::Result<()> {
    let replace = || {
        let file = staging.join(target.file_name().unwrap_or_default());
        fs::write(&file, contents)?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644))?;
        mount_bind(&file, target)?;
        let flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
        io::Result::Ok(mount_remount(target, flags, "")?)
    };
    with_context(&target.display().to_string(), replace())
}

pub(super) fn mount_tmpfs(dir: &Path, options: &str) -> io::Result<()> {
    let options = CString::new(options)?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    with_context(&dir.display().to_string(), mount("tmpfs", dir, "tmpfs", flags, Some(&*options)))
}

/// A bind mount that is not yet attached to any path. It keeps a path visible inside a directory that the
/// sandbox hides. It is created before that directory is hidden, and attached afterwards.
pub(super) struct DetachedMount {
    pub(super) path: PathBuf,
    tree: OwnedFd,
    is_writable: bool,
}

impl DetachedMount {
    /// Creates a detached bind mount of `path`. `shown` is the path at which the job will see it.
    pub(super) fn clone_from_path(shown: &Path, path: &Path, is_writable: bool) -> io::Result<Self> {
        let at = open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        Self::clone_from_fd(shown.to_owned(), &with_context(&path.display().to_string(), at)?, is_writable)
    }

    pub(super) fn clone_from_fd(path: PathBuf, at: impl AsFd, is_writable: bool) -> io::Result<Self> {
        let flags =
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        let tree = with_context(&path.display().to_string(), open_tree(at, "", flags))?;
        Ok(Self { path, tree, is_writable })
    }

    /// Clones `path` together with all mounts below it. Each mount retains its own read-only flag.
    pub(super) fn clone_recursive(path: &Path) -> io::Result<Self> {
        let flags =
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
        let tree = with_context(&path.display().to_string(), open_tree(CWD, path, flags))?;
        Ok(Self { path: path.to_owned(), tree, is_writable: true })
    }

    pub(super) fn kind(&self) -> io::Result<FileType> {
        Ok(FileType::from_raw_mode(fstat(&self.tree)?.st_mode))
    }

    pub(super) fn attach(&self) -> io::Result<()> {
        let name = self.path.display().to_string();
        if with_context(&name, self.kind())? == FileType::Directory {
            with_context(&name, fs::create_dir_all(&self.path))?;
        } else if !self.path.exists() {
            // Create an empty file as the mount point. An existing file is left alone, because its filesystem
            // may be read-only by now.
            with_context(&name, self.path.parent().map_or(Ok(()), fs::create_dir_all))?;
            with_context(&name, File::options().create(true).append(true).open(&self.path))?;
        }
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        with_context(&name, move_mount(&self.tree, "", CWD, &self.path, flags))?;
        if self.is_writable {
            return Ok(());
        }
        // Include `nosuid` and `nodev`, and `noexec` if the mount has it. A remount clears every flag that it
        // omits, and an unprivileged user may not clear these three.
        let mut flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
        if with_context(&name, fstatvfs(&self.tree))?.f_flag.contains(StatVfsMountFlags::NOEXEC) {
            flags |= MountFlags::NOEXEC;
        }
        with_context(&name, mount_remount(&self.path, flags, ""))
    }
}
