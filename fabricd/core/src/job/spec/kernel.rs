//! Parses the keys of a job that runs a compute kernel on a CPU or GPU: `kernel`, `grid` or `threads`,
//! `block`, `device` and `parts`. The kernel's arguments come from the ordinary `args` key.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use kos_types::limits;

use super::error::SpecError;
use super::fields::Spec;
use super::tree::{SpecItem, SpecValue};

/// The job file keys that are valid only in jobs that run a compute kernel.
pub const KEYS: [&str; 6] = ["kernel", "grid", "threads", "block", "device", "parts"];
const DEFAULT_BLOCK: [u32; 3] = [256, 1, 1];
/// The maximum number of threads in a block, which matches the limit of GPUs.
const BLOCK_MAX: u64 = 1024;

/// The launch configuration of a compute kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kernel {
    /// The compute kernel's name. It names either a built-in kernel or a directory in `/kos/kernels`.
    pub name: String,
    /// The number of blocks in each dimension. Built-in kernels do not need a grid.
    pub grid: Option<[u32; 3]>,
    /// The number of threads per block in each dimension.
    pub block: [u32; 3],
    /// The kind of device that the kernel may run on.
    pub device: Device,
    /// The number of tasks that share the work. Each task runs some of the kernel's thread blocks. With
    /// `None`, the job gets as many tasks as fit when it starts.
    pub parts: Option<u32>,
}

impl Kernel {
    /// Chooses whether a task runs the compute kernel on the CPU or a GPU. `gpus` is the number of GPUs that
    /// the task has.
    ///
    /// `Device::Auto` normally chooses a GPU if the task has one. It chooses the CPU if the kernel has run on
    /// both devices before, and the CPU was faster.
    #[must_use]
    pub fn choose(&self, gpus: u32, learned_ms: impl Fn(&str) -> Option<u64>) -> Device {
        let learned_ms = |device| learned_ms(&self.workload(device));
        match self.device {
            Device::Auto if gpus == 0 => Device::Cpu,
            Device::Auto => match (learned_ms(Device::Cpu), learned_ms(Device::Gpu)) {
                (Some(cpu_ms), Some(gpu_ms)) if cpu_ms < gpu_ms => Device::Cpu,
                _ => Device::Gpu,
            },
            explicit => explicit,
        }
    }

    /// Returns the key for looking up this compute kernel's average run time on the given device. The key
    /// includes the thread count, rounded down to a power of two. Launches of similar size therefore share
    /// one average, since they take similar time.
    #[must_use]
    pub fn workload(&self, device: Device) -> String {
        let extents = self.grid.iter().flatten().chain(&self.block).map(|&extent| u64::from(extent));
        let threads = extents.fold(1, u64::saturating_mul) / u64::from(self.parts.unwrap_or(1));
        let what = if self.parts.is_none() { "parts of " } else { "" };
        format!("{} with {what}2^{} threads on {device:?}", self.name, threads.max(1).ilog2())
    }
}

/// The kind of device that runs a compute kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Device {
    /// Let `Kernel::choose` pick the CPU or a GPU.
    Auto,
    Cpu,
    Gpu,
}

impl Device {
    const ALL: [Self; 3] = [Self::Auto, Self::Cpu, Self::Gpu];

    /// Returns the device's name as written in job files.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Cpu => "cpu",
            Self::Gpu => "gpu",
        }
    }
}

/// Builds the command line that runs the job's compute kernel. `program` is the executable that launches the
/// kernel. Returns `None` if the job has no kernel.
#[must_use]
pub fn kernel_argv(program: &str, spec: &Spec) -> Option<Vec<String>> {
    let kernel = spec.kernel.as_ref()?;
    let extents = |[x, y, z]: [u32; 3]| format!("{x},{y},{z}");
    let grid = kernel.grid.map_or_else(|| "-".to_owned(), extents);
    let words = [program.to_owned(), kernel.name.clone(), grid, extents(kernel.block)];
    Some(words.into_iter().chain(spec.args.iter().cloned()).collect())
}

/// Parses the kernel keys of a job file. Returns `None` if the file names no kernel.
pub(super) fn parse(table: &[(String, SpecItem)]) -> Result<Option<Kernel>, SpecError> {
    let find = |key: &str| table.iter().find(|(name, _)| name == key).map(|(_, item)| item);
    let Some(name) = find("kernel") else {
        return match KEYS.iter().find_map(|key| Some((key, find(key)?))) {
            Some((key, item)) => {
                Err(item.error(format!("`{key}` applies only to kernel jobs: add kernel = \"NAME\"")))
            }
            None => Ok(None),
        };
    };
    if let Some(command) = find("command") {
        return Err(command.error("a job runs a kernel or a command, not both"));
    }
    if let Some(array) = find("array") {
        return Err(array.error("a kernel job cannot have `array`: use parts = COUNT to split it into tasks"));
    }
    let block = find("block").map_or(Ok(DEFAULT_BLOCK), |item| {
        let block = dimensions(item)?;
        let threads = block.into_iter().map(u64::from).fold(1, u64::saturating_mul);
        if threads > BLOCK_MAX {
            Err(item.error("block: a block can have at most 1024 threads"))
        } else {
            Ok(block)
        }
    })?;
    let grid = match (find("grid"), find("threads")) {
        (Some(_), Some(threads)) => return Err(threads.error("set either `grid` or `threads`, not both")),
        (Some(grid), None) => Some(dimensions(grid)?),
        (None, Some(threads)) => {
            let [x, y, z] = dimensions(threads)?;
            Some([x.div_ceil(block[0]), y.div_ceil(block[1]), z.div_ceil(block[2])])
        }
        (None, None) => None,
    };
    let device = find("device").map_or(Ok(Device::Auto), |item| {
        let word = item.as_text()?;
        let found = Device::ALL.into_iter().find(|device| device.name() == word);
        found.ok_or_else(|| item.error(format!("device={word}: expected auto, cpu or gpu")))
    })?;
    let parts = find("parts").map_or(Ok(Some(1)), |item| match item.as_text() {
        Ok("auto") => Ok(None),
        _ => item.as_number(1..=limits::JOB_TASKS_MAX).map(Some),
    })?;
    Ok(Some(Kernel { name: kernel_name(name)?, grid, block, device, parts }))
}

fn kernel_name(name: &SpecItem) -> Result<String, SpecError> {
    let word = name.as_text()?;
    if word.is_empty() || word.starts_with('.') || word.contains('/') {
        return Err(name.error(format!(
            "kernel={word}: expected the name of a kernel in /kos/kernels or of a built-in kernel"
        )));
    }
    Ok(word.to_owned())
}

/// Parses one to three dimensions. Omitted dimensions are 1.
fn dimensions(item: &SpecItem) -> Result<[u32; 3], SpecError> {
    let one = core::slice::from_ref(item);
    let list = if matches!(item.value, SpecValue::List(_)) { item.as_list()? } else { one };
    if list.is_empty() || list.len() > 3 {
        return Err(item.error("expected one to three numbers, such as [64, 64]"));
    }
    let mut extents = [1; 3];
    for (extent, item) in extents.iter_mut().zip(list) {
        *extent = item.as_number(1..=u32::MAX)?;
    }
    Ok(extents)
}
