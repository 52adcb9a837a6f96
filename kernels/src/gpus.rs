//! Assigns whole or shared GPUs to tasks, and sets the environment variables that tell a task its
//! GPUs. This runs in the launcher process, because only the launcher knows which tasks are still running.

use std::cmp::Reverse;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Task;
use crate::gpu_memory::{self, GpuMemoryStatus, VARIABLE, status};
use crate::launch::SandboxConfig;

/// The device nodes that CUDA needs in addition to `/dev/nvidia<N>`.
const CONTROL_DEVICES: [&str; 4] =
    ["/dev/nvidiactl", "/dev/nvidia-caps-imex-channels", "/dev/nvidia-uvm", "/dev/nvidia-uvm-tools"];

/// The timeout for querying the GPU memory service. It is short, because the query blocks the launcher for
/// all jobs.
const STATUS_TIMEOUT: Duration = Duration::from_millis(100);
/// How long the launcher waits for the service to evict files. After that time, the eviction continues while the
/// job starts.
const VACATE_TIMEOUT: Duration = Duration::from_millis(500);

/// The directory of the device files of AMD's and Intel's GPUs, which Linux calls render nodes.
pub(crate) const RENDER_DIR: &str = "/dev/dri";

/// The maker of a GPU, which determines its device files and its programming interfaces.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GpuVendor {
    /// NVIDIA. This is the default, because release 0.1.0 supports no other vendor.
    #[default]
    Nvidia,
    /// AMD.
    Amd,
    /// Intel.
    Intel,
    /// The machine's processors, as an OpenCL device that is scheduled like a GPU.
    Cpu,
}

impl GpuVendor {
    /// All vendors.
    pub const ALL: [Self; 4] = [Self::Nvidia, Self::Amd, Self::Intel, Self::Cpu];

    /// Returns the vendor's name as written in settings and labels.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Nvidia => "nvidia",
            Self::Amd => "amd",
            Self::Intel => "intel",
            Self::Cpu => "cpu",
        }
    }
}

/// A task's fraction of a GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuShare {
    /// The scheduler's ID for the shared GPU. Running tasks that have the same user and the same ID share one
    /// GPU.
    pub id: u32,
    /// The fraction in thousandths.
    pub milli: u32,
}

/// A GPU that a worker can assign to tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gpu {
    /// The minor device number, the N in `/dev/nvidia<N>` or `/dev/dri/renderD<N>`.
    pub minor: u32,
    /// The GPU's maker.
    #[serde(default)]
    pub vendor: GpuVendor,
    /// The GPU's UUID, or the PCI address of another vendor's GPU.
    pub uuid: String,
    /// The GPU's model name.
    pub model: String,
    /// The size of the GPU's memory, or 0 if it is unknown.
    pub mem_bytes: u64,
    /// The NUMA node to which the GPU is attached, if Linux knows it.
    #[serde(default)]
    pub numa_node: Option<u32>,
}

impl Gpu {
    /// Returns the GPU's device file if it is in `/dev/dri`.
    #[must_use]
    pub fn render_node(&self) -> Option<PathBuf> {
        matches!(self.vendor, GpuVendor::Amd | GpuVendor::Intel)
            .then(|| format!("{RENDER_DIR}/renderD{}", self.minor).into())
    }
}

/// Chooses free GPUs for a task. `task.gpus` lists the candidates before the call, and only the chosen GPUs
/// afterwards. GPUs that already have the task's input files in memory are preferred. Also sets
/// the environment variables that describe the GPUs to the task. `hides_others` says that the sandbox shows only the
/// chosen GPUs.
pub(crate) fn assign(
    task: &mut Task,
    running: &[&Task],
    sandbox_config: &SandboxConfig,
    hides_others: bool,
) -> io::Result<()> {
    let wanted = task.gpu_count as usize;
    let share = |task: &Task| task.gpu_share.map(|share| (task.uid, share.id));
    match running.iter().find(|other| task.gpu_share.is_some() && share(other) == share(task)) {
        Some(partner) => task.gpus.retain(|gpu| partner.gpus.contains(gpu)),
        None => task.gpus.retain(|gpu| running.iter().all(|other| !other.gpus.contains(gpu))),
    }
    if task.gpus.len() < wanted {
        return Err(io::Error::other(format!("it needs {wanted} GPUs, and {} are free", task.gpus.len())));
    }
    let memory = sandbox_config.gpu_memory().filter(|_| wanted > 0);
    if task.gpus.len() > wanted
        && let Some(resident) = memory.as_deref().and_then(|socket| status(socket, STATUS_TIMEOUT).ok())
    {
        let inputs = input_paths(task, sandbox_config);
        let is_named = |name: &Path| inputs.iter().any(|input| name.starts_with(input));
        task.gpus.sort_by_cached_key(|gpu| Reverse(resident_bytes(gpu, &resident, is_named)));
    }
    task.gpus.truncate(wanted);
    let Some(first) = task.gpus.first() else { return Ok(()) };
    task.env.push(("KOS_GPU_VENDOR".to_owned(), first.vendor.name().to_owned()));
    if let Some(bytes) = task.gpus.iter().map(|gpu| gpu.mem_bytes).min().filter(|&bytes| bytes > 0) {
        let bytes = task.gpu_share.map_or(bytes, |share| bytes.saturating_mul(share.milli.into()) / 1000);
        let ranks_per_gpu = task.local_ranks.len().div_ceil(wanted).max(1) as u64;
        task.env.push(("KOS_GPU_MEM".to_owned(), (bytes / ranks_per_gpu).to_string()));
    }
    let list = |item: fn((usize, &Gpu)) -> String| {
        task.gpus.iter().enumerate().map(item).collect::<Vec<_>>().join(",")
    };
    if task.env.iter().any(|(name, _)| name == "SLURM_GPUS_ON_NODE") {
        task.env.push(("SLURM_JOB_GPUS".to_owned(), list(|(_, gpu)| gpu.minor.to_string())));
    }
    if first.vendor == GpuVendor::Nvidia {
        // Many launchers accept only numbers. CUDA counts the GPUs that it finds, so numbers are safe only if the
        // others are hidden.
        let uuids = list(|(_, gpu)| gpu.uuid.clone());
        let visible = if hides_others { list(|(number, _)| number.to_string()) } else { uuids.clone() };
        task.env.extend([("CUDA_VISIBLE_DEVICES".to_owned(), visible), ("KOS_GPU_UUIDS".to_owned(), uuids)]);
        let memory = memory.map(|socket| (VARIABLE.to_owned(), socket.to_string_lossy().into_owned()));
        task.env.extend(memory);
    }
    Ok(())
}

/// Frees the memory that other programs' cached files take on the GPUs that a task has to itself.
pub(crate) fn vacate(task: &Task, sandbox_config: &SandboxConfig) {
    for_each_whole_gpu(task, sandbox_config, |socket, minor| {
        gpu_memory::vacate(socket, minor, &input_paths(task, sandbox_config), VACATE_TIMEOUT)
    });
}

/// Keeps preloaded files off the GPUs that a task has to itself, until the task's top process exits.
pub(crate) fn reserve(task: &Task, pidfd: BorrowedFd<'_>, sandbox_config: &SandboxConfig) {
    for_each_whole_gpu(task, sandbox_config, |socket, minor| {
        gpu_memory::reserve(socket, minor, pidfd, STATUS_TIMEOUT)
    });
}

/// Sends a request about each GPU to the GPU memory service. A failure does not prevent the task from starting.
fn for_each_whole_gpu(
    task: &Task,
    sandbox_config: &SandboxConfig,
    request: impl Fn(&Path, u32) -> io::Result<()>,
) {
    if task.gpu_share.is_some() || task.gpus.first().is_none_or(|gpu| gpu.vendor != GpuVendor::Nvidia) {
        return;
    }
    let Some(socket) = sandbox_config.gpu_memory() else { return };
    if let Err(e) = task.gpus.iter().try_for_each(|gpu| request(&socket, gpu.minor)) {
        kos_types::log!("kos-kernels: cached files may take GPU memory from job {}: {e}", task.attempt.job);
    }
}

/// Returns the files and directories that a task is likely to read, below both the mount point and `/kos`. These
/// are the paths in its `reads` setting and its command-line arguments. Arguments are included because compute
/// kernels receive their files that way.
fn input_paths(task: &Task, sandbox_config: &SandboxConfig) -> Vec<PathBuf> {
    let arguments = task.argv.iter().map(|argument| {
        argument
            .strip_prefix('-')
            .and_then(|option| option.split_once('='))
            .map_or(&**argument, |(_, value)| value)
    });
    let paths = arguments.map(Path::new).chain(task.reads.iter().map(PathBuf::as_path));
    let relative = paths.filter_map(|path| sandbox_config.relative_path(path).ok());
    relative.flat_map(|path| [sandbox_config.mount.join(path), Path::new("/kos").join(path)]).collect()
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
    let mut nodes: Vec<_> = gpus.iter().filter_map(Gpu::render_node).collect();
    match gpus.first().map(|gpu| gpu.vendor) {
        Some(GpuVendor::Nvidia) => {
            nodes.extend(gpus.iter().map(|gpu| format!("/dev/nvidia{}", gpu.minor).into()));
            nodes.extend(CONTROL_DEVICES.map(PathBuf::from));
        }
        Some(GpuVendor::Amd) => nodes.push("/dev/kfd".into()),
        Some(GpuVendor::Intel | GpuVendor::Cpu) | None => {}
    }
    nodes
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
            let gpu = Gpu { minor, ..Gpu::default() };
            resident_bytes(&gpu, &all, |name| name != "/kos/mem/a")
        };
        assert_eq!([on(0), on(1), on(2)], [8, 16, 0]);
    }
}
