//! Assigns GPUs to tasks for their exclusive use, and sets the environment variables that tell a task its
//! GPUs. This runs in the launcher process, because only the launcher knows which tasks are still running.

use std::cmp::Reverse;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Task;
use crate::gpu_memory::{GpuMemoryStatus, VARIABLE, status};
use crate::launch::SandboxConfig;

/// The device nodes that CUDA needs in addition to `/dev/nvidia<N>`.
const CONTROL_DEVICES: [&str; 3] = ["/dev/nvidiactl", "/dev/nvidia-uvm", "/dev/nvidia-uvm-tools"];

/// The timeout for querying the GPU memory service. It is short, because the query blocks the launcher for
/// all jobs.
const STATUS_TIMEOUT: Duration = Duration::from_millis(100);

/// A GPU that a worker can assign to tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gpu {
    /// The minor device number, the N in `/dev/nvidia<N>`.
    pub minor: u32,
    /// The GPU's identifier in `CUDA_VISIBLE_DEVICES`.
    pub uuid: String,
    /// The GPU's model name.
    pub model: String,
    /// The size of the GPU's memory, or 0 if it is unknown.
    pub mem_bytes: u64,
}

/// Chooses free GPUs for a task. `task.gpus` lists the candidates before the call, and only the chosen GPUs
/// afterwards. GPUs that already have the task's input files in memory are preferred. Also sets
/// `CUDA_VISIBLE_DEVICES` and `KOS_GPU_MEMORY` for the task.
///
/// `taken` lists the minor device numbers of the GPUs that other tasks are using.
pub(crate) fn assign(task: &mut Task, taken: &[u32], sandbox_config: &SandboxConfig) -> io::Result<()> {
    let wanted = task.gpu_count as usize;
    task.gpus.retain(|gpu| !taken.contains(&gpu.minor));
    if task.gpus.len() < wanted {
        return Err(io::Error::other(format!("it needs {wanted} GPUs, and {} are free", task.gpus.len())));
    }
    let memory = sandbox_config.gpu_memory().filter(|_| wanted > 0);
    if task.gpus.len() > wanted
        && let Some(resident) = memory.as_deref().and_then(|socket| status(socket, STATUS_TIMEOUT).ok())
    {
        let names: Vec<_> = input_paths(task)
            .filter_map(|path| sandbox_config.relative_path(path).ok())
            .map(Path::to_owned)
            .collect();
        let is_named = |name: &Path| {
            sandbox_config.relative_path(name).is_ok_and(|name| names.iter().any(|own| own == name))
        };
        task.gpus.sort_by_cached_key(|gpu| Reverse(resident_bytes(gpu, &resident, is_named)));
    }
    task.gpus.truncate(wanted);
    if wanted > 0 {
        // Use UUIDs instead of indices, because CUDA numbers only the accessible GPUs, in its own order.
        let names: Vec<_> = task.gpus.iter().map(|gpu| gpu.uuid.as_str()).collect();
        task.env.push(("CUDA_VISIBLE_DEVICES".to_owned(), names.join(",")));
        let memory = memory.map(|socket| (VARIABLE.to_owned(), socket.to_string_lossy().into_owned()));
        task.env.extend(memory);
    }
    Ok(())
}

/// Returns the paths that a task is likely to read. These are the paths in its `reads` setting and its
/// command-line arguments. Arguments are included because compute kernels receive their files that way.
fn input_paths(task: &Task) -> impl Iterator<Item = &Path> {
    task.argv.iter().map(Path::new).chain(task.reads.iter().map(PathBuf::as_path))
}

/// Returns the total size of the files that are resident on `gpu` and match the predicate.
fn resident_bytes(gpu: &Gpu, resident: &[GpuMemoryStatus], matches: impl Fn(&Path) -> bool) -> u64 {
    let files =
        resident.iter().filter(|resident| resident.minor == gpu.minor).flat_map(|resident| &resident.files);
    files.filter(|file| matches(Path::new(&file.name))).map(|file| file.bytes).sum()
}

/// Returns the device nodes that a program needs to use these GPUs. Some of them may not exist on this
/// machine.
pub(crate) fn device_nodes(gpus: &[Gpu]) -> Vec<PathBuf> {
    let own = gpus.iter().map(|gpu| format!("/dev/nvidia{}", gpu.minor).into());
    let common = CONTROL_DEVICES.into_iter().filter(|_| !gpus.is_empty()).map(PathBuf::from);
    own.chain(common).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu_memory::GpuResidentFile;

    #[test]
    fn bytes_of_named_files_count_for_the_gpu_that_has_them() {
        let resident = |minor, names: &[&str]| {
            let file =
                |name: &&str| GpuResidentFile { bytes: 8, owner: 0, programs: 0, name: (*name).to_owned() };
            let files = names.iter().map(file).collect();
            GpuMemoryStatus { minor, bytes_total: 100, bytes_used: 8, is_drained: false, files }
        };
        let all = [resident(0, &["/kos/mem/a", "/kos/mem/b"]), resident(1, &["/kos/mem/b", "/kos/mem/c"])];
        let on = |minor| {
            let gpu = Gpu { minor, uuid: String::new(), model: String::new(), mem_bytes: 0 };
            resident_bytes(&gpu, &all, |name| name != "/kos/mem/a")
        };
        assert_eq!([on(0), on(1), on(2)], [8, 16, 0]);
    }
}
