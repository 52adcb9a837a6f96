//! Hides the GPUs that a task was not given, in sandboxes where Landlock does not deny access to them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::mount::{UnmountFlags, mount_bind, unmount};

use super::bind_mount::mount_tmpfs;
use super::mounts::{self, SCRATCH};
use super::with_context;
use crate::Task;
use crate::gpus::{RENDER_DIR, device_nodes};

/// Returns the device files of the NVIDIA GPUs that the task must not open.
fn nvidia_nodes(task: &Task) -> io::Result<Vec<PathBuf>> {
    let (own, mut foreign) = (device_nodes(&task.gpus), Vec::new());
    for entry in fs::read_dir("/dev")? {
        let path = entry?.path();
        let minor = path.to_str().and_then(|path| path.strip_prefix("/dev/nvidia"));
        if minor.is_some_and(|minor| minor.parse::<u32>().is_ok()) && !own.contains(&path) {
            foreign.push(path);
        }
    }
    Ok(foreign)
}

/// Whether [`hide`] has anything to do.
pub(super) fn exist(task: &Task) -> io::Result<bool> {
    Ok(Path::new(RENDER_DIR).exists() || !nvidia_nodes(task)?.is_empty())
}

/// Covers the device files of other GPUs. The calling process must already be in a new mount namespace.
pub(super) fn hide(task: &Task) -> io::Result<()> {
    mounts::stop_propagation()?;
    let foreign = nvidia_nodes(task)?;
    if !foreign.is_empty() {
        // The bind mounts keep their file after this filesystem is gone from the namespace.
        let staging = Path::new(SCRATCH[0]);
        mount_tmpfs(staging, "mode=700")?;
        let closed = staging.join("closed");
        File::options().write(true).create_new(true).mode(0o000).open(&closed)?;
        foreign.iter().try_for_each(|gpu| with_context("hide a GPU", mount_bind(&closed, gpu)))?;
        with_context(SCRATCH[0], unmount(staging, UnmountFlags::DETACH))?;
    }
    if Path::new(RENDER_DIR).exists() { mounts::show_only_own_render_nodes(task) } else { Ok(()) }
}
