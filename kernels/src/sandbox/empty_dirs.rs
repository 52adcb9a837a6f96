//! Mounts the private, empty directories that a Kubernetes Job requests with `emptyDir` volumes.

use std::path::PathBuf;
use std::{fs, io};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};

use super::bind_mount::mount_tmpfs;
use super::mounts::SCRATCH;
use super::users::as_submitter;
use super::with_context;
use crate::Task;

/// Returns the internal path at which the tmpfs of each `emptyDir` volume is mounted, before it is
/// bind-mounted at the path that the job requested. The job's user cannot change the internal paths, so
/// access rules can safely refer to them.
pub(super) fn sources(task: &Task) -> impl Iterator<Item = PathBuf> {
    (0..task.empty_dirs.len()).map(|index| format!("/run/kos-volumes/{index}").into())
}

pub(super) fn mount_all(task: &Task) -> io::Result<()> {
    for ((target, size_bytes), source) in task.empty_dirs.iter().zip(sources(task)) {
        let size = size_bytes.iter().chain(&task.mem_bytes).min().map(|bytes| format!(",size={bytes}"));
        fs::create_dir_all(&source)?;
        mount_tmpfs(&source, &format!("mode=1777{}", size.unwrap_or_default()))?;
        let open_target = || {
            if SCRATCH.iter().any(|dir| target.starts_with(dir)) {
                fs::create_dir_all(target)?;
            }
            // Refuse symbolic links, which could lead to a directory that the sandbox depends on.
            let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
            Ok(openat2(CWD, target, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?)
        };
        let context = format!("mountPath {}", target.display());
        let at = with_context(&context, as_submitter(task, open_target))?;
        let tree =
            open_tree(CWD, &source, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
        move_mount(&tree, "", &at, "", flags)?;
    }
    Ok(())
}
