//! Runs CUDA C kernels on a GPU.
//!
//! The submodules are:
//! - `compile` builds the kernel with NVRTC, NVIDIA's runtime compiler.
//! - `stage` uploads the file arguments to GPU memory and downloads the results.
//! - `transfer` has the threads that copy this data.
//! - `cuda`, `memory` and `nvrtc` wrap NVIDIA's libraries, which are loaded at run time.
//!
//! The node's GPU memory service caches sealed (immutable) files in GPU memory. Two more submodules work with
//! that service:
//! - `resident` maps large inputs from the cache instead of uploading them.
//! - `mover` implements the helper process that makes the service's CUDA calls.

mod compile;
mod cuda;
mod memory;
mod mover;
mod nvrtc;
mod packet;
mod resident;
pub(crate) mod stage;
mod transfer;

use super::device::{self, DevicePreference};
use super::registry::RegistryKernel;
use super::values::KernelArguments;
use super::{KernelError, KernelLaunch, wasm};
use compile::GpuCompiler;
use cuda::Cuda;
use stage::StagedArguments;

pub(super) use mover::{serve_one_request, serve_requests};

/// CUDA's limits on the number of blocks in each grid dimension. `DEPTH_MAX` limits the threads in a block's
/// z dimension.
const GRID_MAX: [u32; 3] = [i32::MAX.cast_unsigned(), 65535, 65535];
const DEPTH_MAX: u32 = 64;

/// Runs a kernel from the registry on a GPU. Returns false, without running the kernel, if it should run on
/// CPUs instead.
pub(super) fn run(
    launch: &KernelLaunch,
    kernel: &RegistryKernel,
    values: &KernelArguments,
) -> Result<bool, KernelError> {
    let Some((gpu, compiler)) = select_gpu(launch, kernel)? else { return Ok(false) };
    wasm::refuse_fuel()?;
    let SubGrid { first, count, grid, is_part } = SubGrid::of(launch, kernel)?;
    if count.contains(&0) {
        // This task has no blocks to run. That happens if there are more tasks than blocks along the axis on
        // which the grid is split.
        return Ok(true);
    }
    let stream = gpu.stream()?;
    let mut loaded = stream.load(&compiler.kernel(kernel, launch.block, is_part)?)?;
    if kernel.manifest.shared_bytes.is_some() || compile::has_dynamic_shared_memory(kernel)? {
        loaded.reserve_shared_memory(kernel.manifest.shared_bytes)?;
    }
    if is_part {
        stream.set_global(&loaded, c"kos_part", &[first, grid])?;
    }
    let stage = StagedArguments::new(&stream, &kernel.manifest.arguments, values, is_part)?;
    stage.upload()?;
    stream.launch(&loaded, count, launch.block, stage.arguments())?;
    values.begin_writes()?;
    stage.download()?;
    Ok(true)
}

/// The blocks that this task runs: the index of the first block and the number of blocks, in each dimension.
struct SubGrid {
    first: [u32; 3],
    count: [u32; 3],
    /// The dimensions of the whole grid, including the blocks that other tasks run.
    grid: [u32; 3],
    is_part: bool,
}

impl SubGrid {
    fn of(launch: &KernelLaunch, kernel: &RegistryKernel) -> Result<Self, KernelError> {
        let (grid, part) = (launch.blocks()?, launch.split(kernel)?);
        let (first, count) = part.map_or(([0; 3], grid), |(part, axis)| part.grid(grid, axis));
        Ok(Self { first, count, grid, is_part: part.is_some() })
    }

    /// Checks the grid and block dimensions against CUDA's launch limits.
    fn check(&self, block: [u32; 3]) -> Result<(), KernelError> {
        if self.count.iter().zip(GRID_MAX).any(|(&count, max)| count > max) {
            return Err(KernelError::new(format!(
                "grid = {:?}: a GPU supports at most {GRID_MAX:?} blocks: put the largest dimension first, \
                 or set `parts`",
                self.count
            )));
        }
        if block[2] > DEPTH_MAX {
            return Err(KernelError::new(format!(
                "block = {block:?}: a GPU supports at most {DEPTH_MAX} threads in the last dimension: put \
                 the largest dimension first"
            )));
        }
        Ok(())
    }
}

fn select_gpu(
    launch: &KernelLaunch,
    kernel: &RegistryKernel,
) -> Result<Option<(Cuda, GpuCompiler)>, KernelError> {
    let preference = DevicePreference::from_env()?;
    let has_gpu = std::env::var_os("CUDA_VISIBLE_DEVICES").is_some_and(|gpus| !gpus.is_empty());
    if !device::is_gpu(preference, has_gpu, kernel.manifest.source.cuda.is_some())? {
        return Ok(None);
    }
    let supported = if launch.part.is_some() { compile::check_splittable(kernel) } else { Ok(()) };
    let supported = supported.and_then(|()| SubGrid::of(launch, kernel)?.check(launch.block));
    let open = |()| {
        let gpu = Cuda::open()?;
        let compiler = GpuCompiler::of(&gpu)?;
        Ok((gpu, compiler))
    };
    match supported.and_then(open) {
        Err(KernelError(why)) if preference == DevicePreference::Auto => {
            eprintln!("kernel: {why}; running on the CPU instead");
            Ok(None)
        }
        opened => opened.map(Some),
    }
}
