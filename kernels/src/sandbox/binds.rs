//! Shows directories of kosfs, and those that jobs may write to, at other paths in a job's image, for `--container-mounts`.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use rustix::mount::{MountFlags, MoveMountFlags, OpenTreeFlags, mount_remount, move_mount, open_tree};

use super::config::KOS;
use super::mounts::{RUN_DIR, SCRATCH};
use super::users::as_submitter;
use super::{SandboxConfig, with_context};
use crate::Task;

pub(super) struct Bind<'a> {
    pub(super) target: &'a Path,
    tree: OwnedFd,
    is_writable: bool,
}

/// Opens the sources with the submitter's permissions.
pub(super) fn open<'a>(config: &SandboxConfig, task: &'a Task) -> io::Result<Vec<Bind<'a>>> {
    let mut binds = Vec::new();
    for (source, target, is_writable) in task.image.iter().flat_map(|image| &image.mounts) {
        let refused = |why: &str| {
            io::Error::other(format!("--container-mounts={}:{}: {why}", source.display(), target.display()))
        };
        let at = if config.relative_path(source).is_ok() {
            let path = config.mount_path(source)?;
            let at = as_submitter(task, || path.open(config))?;
            if source == target && *is_writable {
                continue;
            }
            at
        } else if task.site.writable.iter().any(|dir| source.starts_with(dir)) {
            let flags = OFlags::PATH | OFlags::CLOEXEC;
            let open = || Ok(openat2(CWD, source, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?);
            as_submitter(task, open).map_err(|e| refused(&e.to_string()))?
        } else {
            return Err(refused(
                "the source must be on the kosfs mount, or in the list `writable` of sched/policy",
            ));
        };
        let mut reserved = [KOS, RUN_DIR, "/proc", "/sys", "/dev", "/etc"]
            .into_iter()
            .chain(SCRATCH)
            .map(Path::new)
            .chain([&*config.mount]);
        if reserved.any(|dir| dir.starts_with(target) || target.starts_with(dir)) {
            return Err(refused("the sandbox needs the target for itself"));
        }
        let tree = open_tree(
            at,
            "",
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH,
        )?;
        binds.push(Bind { target, tree, is_writable: *is_writable });
    }
    Ok(binds)
}

impl Bind<'_> {
    /// The user controls the image, so this follows no symbolic link.
    pub(super) fn attach(&self, task: &Task) -> io::Result<()> {
        let attach = || {
            let at = as_submitter(task, || {
                Ok(openat2(
                    CWD,
                    self.target,
                    OFlags::PATH | OFlags::CLOEXEC,
                    Mode::empty(),
                    ResolveFlags::NO_SYMLINKS,
                )?)
            })?;
            move_mount(
                &self.tree,
                "",
                at,
                "",
                MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH,
            )?;
            if !self.is_writable {
                mount_remount(
                    format!("/proc/self/fd/{}", self.tree.as_raw_fd()),
                    MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV,
                    "",
                )?;
            }
            io::Result::Ok(())
        };
        with_context(&format!("cannot mount a directory at {}", self.target.display()), attach())
    }
}
