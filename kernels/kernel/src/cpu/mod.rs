//! Runs C and CUDA C kernels on CPUs.
//!
//! The submodules are:
//! - `translate` turns CUDA source into C++ that loops over the threads of a block.
//! - `tokens`, `variables`, `bounds_check` and `fission` tokenize and analyse the source for that
//!   translation.
//! - `compile` builds a shared library for this machine and one block size.
//! - `cache` stores the compiled libraries.
//! - `grid` loads a library and runs the blocks on all cores that the process may use.

mod bounds_check;
pub(crate) mod cache;
mod casts;
mod compile;
mod fission;
mod grid;
pub(crate) mod tokens;
mod translate;
mod variables;

use super::partition::BlockSet;
use super::registry::RegistryKernel;
use super::values::KernelArguments;
use super::{KernelError, KernelLaunch, wasm};

// These functions are re-exported so that the other backends can use the same cache of compiled kernels.
pub(super) use cache::key;
pub(super) use compile::get_or_compile;

/// Runs a kernel from the registry on CPUs.
pub(super) fn run(
    launch: &KernelLaunch,
    kernel: &RegistryKernel,
    values: &KernelArguments,
) -> Result<(), KernelError> {
    let source = &kernel.manifest.source;
    // If a kernel has both C source and a WebAssembly module, the C source takes precedence.
    if let (Some(file), None) = (&source.wasm, &source.c) {
        if launch.part.is_some() {
            return Err(KernelError::new("a WebAssembly kernel cannot be split: remove `parts`"));
        }
        let (path, module) = (kernel.dir.join(file), kernel.bytes(file));
        values.begin_writes()?;
        return wasm::run_kernel(&path, module, &kernel.manifest, values, launch.blocks()?);
    }
    wasm::refuse_fuel()?;
    let grid = launch.blocks()?;
    let part = launch.split(kernel)?;
    let share = part.map_or_else(|| BlockSet::whole(grid), |(part, axis)| BlockSet::of(grid, axis, part));
    let library = compile::library(kernel, launch.block)?;
    let loaded = grid::load(&library)?;
    values.begin_writes()?;
    grid::run(loaded, &values.pointers(), grid, share);
    Ok(())
}

#[cfg(test)]
mod tests;
