//! Runs CUDA C kernels on a GPU.
//!
//! `compile` builds the kernel with NVRTC. `stage` uploads the file arguments to GPU memory and downloads the
//! results, using the copy threads in `ring`. Large sealed inputs can instead be mapped from the GPU memory
//! service (`held`), whose helper process is implemented in `mover`. `cuda`, `memory` and `nvrtc` wrap
//! NVIDIA's libraries, which are loaded at run time.

mod compile;
mod cuda;
mod held;
mod memory;
mod mover;
mod nvrtc;
mod packet;
mod ring;
mod stage;

use super::device::{self, Wish};
use super::registry::Kernel;
use super::values::Values;
use super::{Failed, Launch, wasm};
use compile::Compiler;
use cuda::Cuda;
use stage::Stage;

pub(super) use mover::run as move_memory;

/// CUDA's limits on the number of blocks in each grid dimension. `DEPTH_MAX` limits the threads in a block's
/// z dimension.
const GRID_MAX: [u32; 3] = [i32::MAX.cast_unsigned(), 65535, 65535];
const DEPTH_MAX: u32 = 64;

/// Runs a kernel from the registry on a GPU. Returns false, without running the kernel, if it should run on
/// CPUs instead.
pub(super) fn run(launch: &Launch, kernel: &Kernel, values: &Values) -> Result<bool, Failed> {
    let Some((gpu, compiler)) = of_job(launch, kernel)? else { return Ok(false) };
    wasm::refuse_fuel()?;
    let Blocks { first, own, grid, is_part } = Blocks::of(launch, kernel)?;
    if own.contains(&0) {
        // This part is empty, because there are more parts than blocks along the split axis.
        return Ok(true);
    }
    let lane = gpu.lane()?;
    let loaded = lane.load(&compiler.kernel(kernel, launch.block, is_part)?)?;
    if is_part {
        lane.set(&loaded, c"kos_part", &[first, grid])?;
    }
    let stage = Stage::new(&lane, &kernel.manifest.arguments, values, is_part)?;
    stage.send()?;
    lane.launch(&loaded, own, launch.block, stage.arguments())?;
    stage.fetch()?;
    Ok(true)
}

/// The blocks that this task runs: the index of the first block and the number of blocks, in each dimension.
struct Blocks {
    first: [u32; 3],
    own: [u32; 3],
    /// The dimensions of the whole grid, across all parts.
    grid: [u32; 3],
    is_part: bool,
}

impl Blocks {
    fn of(launch: &Launch, kernel: &Kernel) -> Result<Self, Failed> {
        let (grid, part) = (launch.blocks()?, launch.share(kernel)?);
        let (first, own) = part.map_or(([0; 3], grid), |(part, axis)| part.grid(grid, axis));
        Ok(Self { first, own, grid, is_part: part.is_some() })
    }

    /// Checks the grid and block dimensions against CUDA's launch limits.
    fn check(&self, block: [u32; 3]) -> Result<(), Failed> {
        if self.own.iter().zip(GRID_MAX).any(|(&own, most)| own > most) {
            return Err(Failed::new(format!(
                "grid = {:?}: a GPU supports at most {GRID_MAX:?} blocks: put the largest dimension first, \
                 or set `parts`",
                self.own
            )));
        }
        if block[2] > DEPTH_MAX {
            return Err(Failed::new(format!(
                "block = {block:?}: a GPU supports at most {DEPTH_MAX} threads in the last dimension: put \
                 the largest dimension first"
            )));
        }
        Ok(())
    }
}

fn of_job(launch: &Launch, kernel: &Kernel) -> Result<Option<(Cuda, Compiler)>, Failed> {
    let wish = Wish::of_job()?;
    let has_gpu = std::env::var_os("CUDA_VISIBLE_DEVICES").is_some_and(|gpus| !gpus.is_empty());
    if !device::is_gpu(wish, has_gpu, kernel.manifest.source.cuda.is_some())? {
        return Ok(None);
    }
    let can = if launch.part.is_some() { compile::check_part(kernel) } else { Ok(()) };
    let can = can.and_then(|()| Blocks::of(launch, kernel)?.check(launch.block));
    let open = |()| {
        let gpu = Cuda::open()?;
        let compiler = Compiler::of(&gpu)?;
        Ok((gpu, compiler))
    };
    match can.and_then(open) {
        Err(Failed(why)) if wish == Wish::Auto => {
            eprintln!("kernel: {why}; running on the CPU instead");
            Ok(None)
        }
        opened => opened.map(Some),
    }
}
