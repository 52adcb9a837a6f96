//! Builds the mount namespace of a `host` sandbox. The job sees the machine's files as a login does, apart from its own
//! `/proc`, the GPUs of other jobs and, if it has one, its own `/tmp`.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::mount::{UnmountFlags, mount_bind, unmount};

use super::bind_mount::mount_tmpfs;
use super::mounts::{self, SCRATCH};
use super::{hosts, with_context};
use crate::Task;
use crate::gpus::{RENDER_DIR, device_nodes};

pub(super) fn set_up(task: &Task, tmp: Option<&File>) -> io::Result<()> {
    mounts::stop_propagation()?;
    let (own, mut foreign) = (device_nodes(&task.gpus), Vec::new());
    for entry in fs::read_dir("/dev")? {
        let path = entry?.path();
        let minor = path.to_str().and_then(|path| path.strip_prefix("/dev/nvidia"));
        if minor.is_some_and(|minor| minor.parse::<u32>().is_ok()) && !own.contains(&path) {
            foreign.push(path);
        }
    }
    if !(foreign.is_empty() && task.hosts.is_empty()) {
        // The bind mounts keep their files after this filesystem is gone from the namespace.
        let staging = Path::new(SCRATCH[0]);
        mount_tmpfs(staging, "mode=700")?;
        hosts::install(task, staging)?;
        let closed = staging.join("closed");
        File::options().write(true).create_new(true).mode(0o000).open(&closed)?;
        foreign.iter().try_for_each(|gpu| with_context("hide a GPU", mount_bind(&closed, gpu)))?;
        with_context(SCRATCH[0], unmount(staging, UnmountFlags::DETACH))?;
    }
    if Path::new(RENDER_DIR).exists() {
        mounts::show_only_own_render_nodes(task)?;
    }
    tmp.map_or(Ok(()), |dir| mounts::DiskScratch::open(dir)?.attach())?;
    mounts::attach_procfs(&mounts::new_procfs()?)
}
