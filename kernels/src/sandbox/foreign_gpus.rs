//! Hides the GPUs that a task was not given.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags, mount, mount_bind, unmount};

use super::bind_mount::{DetachedMount, mount_tmpfs};
use super::landlock::DEVICES;
use super::mounts::{self, SCRATCH};
use super::with_context;
use crate::Task;
use crate::gpus::{GpuVendor, RENDER_DIR, device_nodes};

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

/// Gives a task with NVIDIA GPUs a `/dev` that has only the devices which Landlock allows. NVML and NCCL can fail on a
/// GPU whose device file exists but cannot be opened. The calling process must already be in a new mount namespace.
pub(super) fn remove(task: &Task) -> io::Result<()> {
    if task.gpus.first().is_none_or(|gpu| gpu.vendor != GpuVendor::Nvidia) || nvidia_nodes(task)?.is_empty() {
        return Ok(());
    }
    mounts::stop_propagation()?;
    let dev = Path::new("/dev");
    let common = DEVICES
        .iter()
        .filter(|name| !["pts", "ptmx"].contains(name))
        .chain(&["shm"])
        .map(|name| dev.join(name));
    let allowed = common.chain(device_nodes(&task.gpus)).chain(task.devices.iter().cloned());
    let allowed = allowed.filter(|path| path.starts_with(dev) && path.exists());
    let kept = allowed.map(|path| DetachedMount::clone_recursive(&path)).collect::<io::Result<Vec<_>>>()?;
    mount_tmpfs(dev, "mode=755,size=1m")?;
    kept.iter().try_for_each(DetachedMount::attach)?;
    for (name, target) in [
        ("fd", "/proc/self/fd"),
        ("stdin", "/proc/self/fd/0"),
        ("stdout", "/proc/self/fd/1"),
        ("stderr", "/proc/self/fd/2"),
        ("ptmx", "pts/ptmx"),
    ] {
        with_context(name, symlink(target, dev.join(name)))?;
    }
    with_context("/dev/pts", fs::create_dir("/dev/pts"))?;
    // A bind mount of `ptmx` cannot find its terminals, so the task gets its own.
    let flags = MountFlags::NOSUID | MountFlags::NOEXEC;
    with_context("/dev/pts", mount("devpts", "/dev/pts", "devpts", flags, Some(c"ptmxmode=666")))
}
