//! Tells the kosfs mount which files a job may modify.
//!
//! Landlock alone is not enough. It stops the job from opening any other file. However, the job could still
//! change such a file's mode, owner, timestamps or extended attributes.

use std::io;

use rustix::fs::{Mode, OFlags, XattrFlags, fstat, open, setxattr};

use super::users::as_submitter;
use super::{SandboxConfig, mounts, with_context};
use crate::Task;

/// The extended attribute that tells the kosfs mount which files a job may modify. Its value lists the inode
/// numbers of the writable files and directories.
const CONFINE: &str = "user.kos.confine";

/// Tells the kosfs mount to let the task change only its own directory and the paths in its `writes` setting.
/// The restriction applies to all processes in the current mount namespace.
pub(super) fn restrict(sandbox_config: &SandboxConfig, task: &Task) -> io::Result<()> {
    if !mounts::kosfs_mount_points()?.contains(&sandbox_config.mount) {
        return Ok(());
    }
    let home = open(&task.home, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let mut inodes = vec![fstat(with_context("home", home)?)?.st_ino.to_string()];
    for path in &task.writes {
        let mount_path = sandbox_config.mount_path(path)?;
        inodes.push(fstat(as_submitter(task, || mount_path.open(sandbox_config))?)?.st_ino.to_string());
    }
    with_context(
        "regions",
        setxattr(&sandbox_config.mount, CONFINE, inodes.join(" ").as_bytes(), XattrFlags::empty()),
    )
}
