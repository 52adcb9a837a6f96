//! Spare sandboxes, whose namespaces, cgroups and mounts are set up before their task arrives. When a task
//! starts, the launcher prepares spares for later tasks with the same settings. Each spare runs only one
//! task.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::PathBuf;

use rustix::fs::{OFlags, fcntl_setfl};
use rustix::pipe::{PipeFlags, pipe_with};

use super::{SandboxConfig, SandboxProcess, mounts, paths};
use crate::{Sandbox, Site, Task};

/// The maximum number of sandboxes that are prepared in advance. At most `SPARES_PER_KIND` of them have the
/// same settings.
///
/// Sandboxes are prepared in advance because moving a process into a cgroup is slow. Linux must synchronize
/// with all CPUs, which takes longer than many jobs run.
pub(super) const SPARES_MAX: usize = 8;
pub(super) const SPARES_PER_KIND: usize = 2;

/// The settings that cannot change once a sandbox has been set up. A task can use a sandbox that was prepared
/// in advance only if all of these settings match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SpareKind {
    uid: u32,
    cpu_milli: Option<u32>,
    mem_bytes: Option<u64>,
    pids: Option<u32>,
    covered: Vec<&'static str>,
    /// The socket of the GPU memory service, if the task has a GPU.
    gpu_memory: Option<PathBuf>,
    protects_procfs: bool,
    /// The task's GPUs. Mounts hide the others.
    gpus: Vec<crate::Gpu>,
    /// What the sandbox's `/etc/passwd` and its further mounts depend on.
    identity: (u32, Option<PathBuf>, Site),
}

impl SpareKind {
    /// Returns the task's sandbox settings, or `None` if its sandbox cannot be prepared in advance.
    ///
    /// For example, it returns `None` if the task sets `reads` or `writes`, or has network access. Such a
    /// sandbox bind-mounts specific files, and those files could change before the task starts.
    pub(super) fn of(task: &Task, sandbox_config: &SandboxConfig) -> Option<Self> {
        let Task { uid, cpu_milli, mem_bytes, pids, .. } = *task;
        let is_plain = task.image.is_none()
            && task.service.is_none()
            && task.empty_dirs.is_empty()
            && task.local_ranks.is_empty()
            && task.site.start.is_none()
            && task.site.tmp.is_none()
            && task.site.hostname.is_none()
            && task.gpus.iter().all(|gpu| gpu.render_node().is_none());
        let is_common =
            task.sandbox == Sandbox::Full && !task.network && !task.has_path_restrictions() && is_plain;
        let gpu_memory = || sandbox_config.gpu_memory().filter(|_| !task.gpus.is_empty());
        is_common.then(|| {
            let (covered, gpu_memory) = (mounts::covered(), gpu_memory());
            let protects_procfs = mounts::needs_procfs_protection(task);
            Self {
                uid,
                cpu_milli,
                mem_bytes,
                pids,
                covered,
                gpu_memory,
                protects_procfs,
                gpus: task.gpus.clone(),
                identity: (task.gid, task.user_home.clone(), task.site.clone()),
            }
        })
    }
}

#[derive(Debug)]
pub(super) struct SpareSandbox {
    pub(super) kind: SpareKind,
    pub(super) process: SandboxProcess,
    /// The pipe through which the launcher sends a task to this prepared sandbox.
    pub(super) task_writer: File,
}

impl SpareSandbox {
    /// Sends a task to this waiting sandbox without blocking. Returns false if the sandbox has exited, or if
    /// the serialized task does not fit in the pipe's buffer.
    pub(super) fn assign(&self, task: &Task) -> io::Result<bool> {
        let mut order = serde_json::to_vec(task)?;
        order.push(b'\n');
        Ok(rustix::io::write(&self.task_writer, &order) == Ok(order.len()))
    }
}

/// Creates the pipe through which a prepared sandbox receives its task. The write end is non-blocking.
pub(super) fn task_pipe() -> io::Result<(File, File)> {
    let (order, writer) = pipe_with(PipeFlags::CLOEXEC)?;
    fcntl_setfl(&writer, OFlags::NONBLOCK)?;
    Ok((order.into(), writer.into()))
}

/// Waits for the launcher to send a task through the pipe `order`. This runs inside a sandbox that was
/// prepared in advance.
pub(super) fn receive(order: File, template: &Task) -> io::Result<Task> {
    let mut line = Vec::new();
    BufReader::new(order).read_until(b'\n', &mut line)?;
    let mut task = serde_json::from_slice(&line)?;
    paths::adopt(&mut task, template);
    Ok(task)
}
