//! `kos-kernel` runs one compute kernel or WebAssembly program for a job.
//!
//! It starts like any other job program, in the sandbox and as the submitting user, so it has no privileges
//! of its own. It maps the files that the arguments name, runs the kernel on them, flushes the results and
//! exits.
//!
//! The main modules are:
//! - `values` parses the arguments and maps their files.
//! - `builtin` contains the built-in kernels.
//! - `registry`, `manifest`, `headers` and `signers` load and verify all other kernels from `/kos/kernels`.
//! - `cpu`, `gpu` (CUDA), `opencl` and `wasm` are the backends that run kernels.
//! - `in_place` fails a restarted task that has already modified its input.
//! - `partition` divides a kernel's grid of blocks among the tasks of a job.

mod builtin;
mod cpu;
mod cuda_source;
mod device;
mod faults;
mod gpu;
mod headers;
mod in_place;
mod manifest;
mod opencl;
mod partition;
mod registry;
mod signers;
mod values;
mod wasm;

use std::hash::BuildHasher;
use std::process::ExitCode;

use partition::{Axis, GridPart};
use registry::RegistryKernel;
use values::KernelArguments;

/// Dispatches on the command line:
///
/// - `NAME GRID BLOCK ARGUMENT…` runs a kernel. Dimensions are written as `4096,1,1`, and `-` means no grid.
/// - `--wasi MODULE ARGUMENT…` runs a WebAssembly program.
/// - `--gpu-helper` serves the requests of the GPU memory service.
/// - `--gpu-memory` serves one request from the service of release 0.4.0, which keeps running after an upgrade.
/// - `--opencl-cpu` prints the name of the OpenCL device that runs on the machine's processors.
/// - Without arguments, it lists the available kernels.
///
/// On failure, the last line on standard error gives the reason.
fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    faults::install_handlers();
    let done = match &args[..] {
        [] => registry::list().map(|()| ExitCode::SUCCESS),
        [first, args @ ..] if first == "--wasi" => wasm::run_program(args),
        [only] if only == "--gpu-helper" => gpu::serve_requests().map(|()| ExitCode::SUCCESS),
        [only] if only == "--gpu-memory" => gpu::serve_one_request().map(|()| ExitCode::SUCCESS),
        [only] if only == "--opencl-cpu" => opencl::print_cpu_device().map(|()| ExitCode::SUCCESS),
        args => KernelLaunch::parse(args).and_then(|launch| launch.run()).map(|()| ExitCode::SUCCESS),
    };
    match done {
        Ok(status) => status,
        Err(KernelError(why)) => {
            eprintln!("kernel: {why}");
            ExitCode::FAILURE
        }
    }
}

/// The parameters of one kernel launch.
#[derive(Debug, Clone)]
struct KernelLaunch {
    /// The name of a built-in kernel, or of a directory in the registry.
    name: String,
    /// The number of blocks in each dimension. Built-in kernels need no grid.
    grid: Option<[u32; 3]>,
    /// The number of threads per block in each dimension.
    block: [u32; 3],
    /// One number or file path for each parameter of the kernel.
    arguments: Vec<String>,
    /// The part of the grid that this task runs, or `None` if the job is not split.
    part: Option<GridPart>,
}

/// A one-line message that explains why a kernel failed.
#[derive(Debug)]
struct KernelError(String);

impl KernelError {
    fn new(why: impl Into<String>) -> Self {
        Self(why.into())
    }
}

impl KernelLaunch {
    fn parse(args: &[String]) -> Result<Self, KernelError> {
        let [name, grid, block, arguments @ ..] = args else {
            return Err(KernelError::new("usage: kos-kernel NAME X,Y,Z|- X,Y,Z [ARGUMENT…]"));
        };
        let extents = |word: &str| {
            let all: Option<Vec<u32>> = word.split(',').map(|extent| extent.parse().ok()).collect();
            all.and_then(|all| all.try_into().ok())
                .ok_or_else(|| KernelError::new(format!("{word}: expected three numbers, such as 4096,1,1")))
        };
        let grid = if grid == "-" { None } else { Some(extents(grid)?) };
        let number = |name| std::env::var(name).ok()?.parse().ok();
        let part = number("KOS_TASK").zip(number("KOS_TASKS")).filter(|(index, of)| index < of);
        let part = part.map(|(index, of)| GridPart { index, count: of });
        Ok(Self { name: name.clone(), grid, block: extents(block)?, arguments: arguments.to_vec(), part })
    }

    /// Runs the kernel and flushes its output files.
    fn run(&self) -> Result<(), KernelError> {
        if let Some(kernel) = builtin::find(&self.name) {
            registry::refuse_namesake(&self.name, self.grid.is_some())?;
            return self.run_built_in(&kernel);
        }
        let kernel = registry::resolve_for_job(&self.name)?;
        self.run_compiled(&kernel, &KernelArguments::of(&kernel.manifest.arguments, &self.arguments)?)
    }

    /// Runs a built-in kernel. It uses a GPU only if the job requires that.
    fn run_built_in(&self, kernel: &builtin::BuiltinKernel) -> Result<(), KernelError> {
        let is_gpu = device::is_gpu(device::DevicePreference::from_env()?, false, kernel.for_gpu.is_some())?;
        wasm::refuse_fuel()?;
        if self.part.is_some() {
            return Err(KernelError::new("a built-in kernel cannot be split: remove `parts`"));
        }
        let values = KernelArguments::of(&kernel.parameters, &self.arguments)?;
        if let Some(for_gpu) = kernel.for_gpu.filter(|_| is_gpu) {
            let builtin::GpuVersion { kernel, grid, block } = for_gpu(&values)?;
            return Self { grid: Some(grid), block, ..self.clone() }.run_compiled(&kernel, &values);
        }
        values.begin_writes()?;
        (kernel.run)(&values)?;
        values.sync()
    }

    fn run_compiled(&self, kernel: &RegistryKernel, values: &KernelArguments) -> Result<(), KernelError> {
        let has_run = match device::opencl_vendor(&kernel.manifest.source)? {
            Some(vendor) => opencl::run(&vendor, self, kernel, values)?,
            None => gpu::run(self, kernel, values)?,
        };
        if !has_run {
            cpu::run(self, kernel, values)?;
        }
        values.sync()
    }

    /// Returns this task's part of the grid and the axis along which the grid is split, or `None` if the task
    /// runs all blocks.
    fn split(&self, kernel: &RegistryKernel) -> Result<Option<(GridPart, Axis)>, KernelError> {
        let share = self.part.map(|part| {
            let axis = kernel.manifest.split.ok_or_else(|| {
                KernelError::new(
                    "this kernel cannot be split: remove `parts`, or declare in kernel.toml an axis along \
                     which blocks write to separate ranges, such as split = \"x\"",
                )
            })?;
            Ok((part, axis))
        });
        share.transpose()
    }

    fn blocks(&self) -> Result<[u32; 3], KernelError> {
        self.grid.ok_or_else(|| {
            KernelError::new("the number of blocks is missing: set grid = [BLOCKS] or threads = COUNT")
        })
    }
}

/// Returns a random string for temporary file names. A process ID would not be unique, because each job has
/// its own PID namespace.
fn unique_suffix() -> String {
    format!("{:016x}", std::hash::RandomState::new().hash_one(()))
}

/// Returns the number of cores that this process may use.
fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}
