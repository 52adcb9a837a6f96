//! First processes that wait for a task: their namespaces, groups and mounts are there when it comes. They are made when a
//! task has begun, for the next ones like it, and each runs one.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::PathBuf;

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::pipe::{PipeFlags, pipe_with};

use super::{Leader, Site, mounts};
use crate::{Sandbox, Task};

/// Those that wait at once, and those of a kind: to enter a group takes longer than many jobs, as the kernel waits for all
/// processors.
pub(super) const SPARES_MAX: usize = 8;
pub(super) const OF_A_KIND: usize = 2;

/// All that a first process must know of its task before that comes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Kind {
    uid: u32,
    cpu_milli: Option<u32>,
    mem_bytes: Option<u64>,
    pids: Option<u32>,
    covered: Vec<&'static str>,
    /// Where it finds GPU memory, if it has a GPU.
    gpu_memory: Option<PathBuf>,
}

impl Kind {
    /// None for tasks that are like no other: where these name regions, or names are looked up, changes outside.
    pub(super) fn of(task: &Task, site: &Site) -> Option<Self> {
        let Task { uid, cpu_milli, mem_bytes, pids, .. } = *task;
        let is_plain = task.image.is_none() && task.service.is_none();
        let is_common = task.sandbox == Sandbox::Full && !task.network && !task.is_narrowed() && is_plain;
        let gpu_memory = || site.gpu_memory().filter(|_| !task.gpus.is_empty());
        is_common.then(|| {
            let (covered, gpu_memory) = (mounts::covered(), gpu_memory());
            Self { uid, cpu_milli, mem_bytes, pids, covered, gpu_memory }
        })
    }
}

#[derive(Debug)]
pub(super) struct Spare {
    pub(super) kind: Kind,
    pub(super) leader: Leader,
    /// Where it is told its task.
    pub(super) tell: File,
}

impl Spare {
    /// False when it has ended, or this is more than a pipe holds: nobody waits here.
    pub(super) fn give(&self, task: &Task) -> io::Result<bool> {
        let mut order = serde_json::to_vec(task)?;
        order.push(b'\n');
        Ok(rustix::io::write(&self.tell, &order) == Ok(order.len()))
    }
}

/// A pipe for one task: to write to it never waits.
pub(super) fn order() -> io::Result<(File, File)> {
    let (order, tell) = pipe_with(PipeFlags::CLOEXEC)?;
    fcntl_setfl(&tell, OFlags::NONBLOCK)?;
    Ok((order.into(), tell.into()))
}

/// Wait for the task.
pub(super) fn receive(order: File) -> io::Result<Task> {
    let mut line = Vec::new();
    BufReader::new(order).read_until(b'\n', &mut line)?;
    Ok(serde_json::from_slice(&line)?)
}
