//! Builds the mount namespace of a `host` sandbox. The job sees the machine's files as a login does, apart from its own
//! `/proc`, the GPUs of other jobs and, if it has one, its own `/tmp`.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::mount::{UnmountFlags, unmount};

use super::bind_mount::mount_tmpfs;
use super::mounts::{self, SCRATCH};
use super::{foreign_gpus, hosts, with_context};
use crate::Task;

pub(super) fn set_up(task: &Task, tmp: Option<&File>) -> io::Result<()> {
    mounts::stop_propagation()?;
    foreign_gpus::hide(task)?;
    if !task.hosts.is_empty() {
        // The bind mount keeps its file after this filesystem is gone from the namespace.
        let staging = Path::new(SCRATCH[0]);
        mount_tmpfs(staging, "mode=700")?;
        hosts::install(task, staging)?;
        with_context(SCRATCH[0], unmount(staging, UnmountFlags::DETACH))?;
    }
    tmp.map_or(Ok(()), |dir| mounts::DiskScratch::open(dir)?.attach())?;
    mounts::attach_procfs(&mounts::new_procfs()?)
}
