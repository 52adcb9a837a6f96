//! The program that runs one kernel of a job, started like any other program of a job, as its submitter.
//! It maps the regions that the arguments name, runs the kernel over them on all cores it has, and ends.

mod builtin;
mod cpu;
mod cuda_text;
mod device;
mod faults;
mod gpu;
mod manifest;
mod registry;
mod share;
mod signers;
mod values;
mod wasm;

use std::hash::BuildHasher;
use std::process::ExitCode;

use registry::Kernel;
use share::{Axis, Part};
use values::Values;

/// Run the kernel that the words name: `NAME GRID BLOCK ARGUMENT…`, with extents as `4096,1,1` and `-` for no grid; or a
/// program in wasm: `--wasi MODULE ARGUMENT…`; or move memory of a GPU: `--gpu-memory`. Why it failed is the last line on
/// standard error. Without words, list the kernels that there are.
fn main() -> ExitCode {
    let words: Vec<_> = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    faults::tell();
    let done = match &words[..] {
        [] => registry::list().map(|()| ExitCode::SUCCESS),
        [first, words @ ..] if first == "--wasi" => wasm::run_program(words),
        [only] if only == "--gpu-memory" => gpu::move_memory().map(|()| ExitCode::SUCCESS),
        words => Launch::parse(words).and_then(|launch| launch.run()).map(|()| ExitCode::SUCCESS),
    };
    match done {
        Ok(status) => status,
        Err(Failed(why)) => {
            eprintln!("kernel: {why}");
            ExitCode::FAILURE
        }
    }
}

/// How a kernel is to be run.
#[derive(Debug)]
struct Launch {
    /// Of the kernel: a directory of the registry, or built in.
    name: String,
    /// Blocks in each direction; built-in kernels need none.
    grid: Option<[u32; 3]>,
    /// Threads of a block in each direction.
    block: [u32; 3],
    /// One for each of the signature.
    arguments: Vec<String>,
    /// Which part of the job this is; none when there is only one.
    part: Option<Part>,
}

/// Why a kernel did not run, in one line.
#[derive(Debug)]
struct Failed(String);

impl Failed {
    fn new(why: impl Into<String>) -> Self {
        Self(why.into())
    }
}

impl Launch {
    fn parse(words: &[String]) -> Result<Self, Failed> {
        let [name, grid, block, arguments @ ..] = words else {
            return Err(Failed::new("usage: kos-kernel NAME X,Y,Z|- X,Y,Z [ARGUMENT…]"));
        };
        let extents = |word: &str| {
            let all: Option<Vec<u32>> = word.split(',').map(|extent| extent.parse().ok()).collect();
            all.and_then(|all| all.try_into().ok())
                .ok_or_else(|| Failed::new(format!("{word}: expected three numbers, such as 4096,1,1")))
        };
        let grid = if grid == "-" { None } else { Some(extents(grid)?) };
        let number = |name| std::env::var(name).ok()?.parse().ok();
        let part = number("KOS_TASK").zip(number("KOS_TASKS")).filter(|(index, of)| index < of);
        let part = part.map(|(index, of)| Part { index, of });
        Ok(Self { name: name.clone(), grid, block: extents(block)?, arguments: arguments.to_vec(), part })
    }

    /// What it writes is in the regions when this returns.
    fn run(&self) -> Result<(), Failed> {
        if let Some(kernel) = builtin::find(&self.name) {
            // Only to refuse a job that wants it elsewhere.
            device::is_gpu(device::Wish::of_job()?, false, false)?;
            wasm::refuse_fuel()?;
            if self.part.is_some() {
                return Err(Failed::new("a built-in kernel cannot be split: remove `parts`"));
            }
            let values = Values::of(&kernel.parameters, &self.arguments)?;
            (kernel.run)(&values)?;
            return values.sync();
        }
        let kernel = registry::launch(&self.name)?;
        let values = Values::of(&kernel.manifest.arguments, &self.arguments)?;
        if !gpu::run(self, &kernel, &values)? {
            cpu::run(self, &kernel, &values)?;
        }
        values.sync()
    }

    /// Which part of the kernel's blocks this process runs, and along which axis; none for all of them.
    fn share(&self, kernel: &Kernel) -> Result<Option<(Part, Axis)>, Failed> {
        let share = self.part.map(|part| {
            let axis = kernel.manifest.split.ok_or_else(|| {
                Failed::new(
                    "this kernel cannot be split: remove `parts`, or declare in kernel.toml an axis along \
                     which blocks write to separate ranges, such as split = \"x\"",
                )
            })?;
            Ok((part, axis))
        });
        share.transpose()
    }

    fn blocks(&self) -> Result<[u32; 3], Failed> {
        self.grid.ok_or_else(|| {
            Failed::new("the number of blocks is missing: set grid = [BLOCKS] or threads = COUNT")
        })
    }
}

/// A word that no other process has. Numbers of processes will not do: each job has its own.
fn unique() -> String {
    format!("{:016x}", std::hash::RandomState::new().hash_one(()))
}

/// Cores that this process may use.
fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}
