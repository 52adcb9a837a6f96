//! Kernels on processors: their source is compiled for this machine and for one size of blocks, loaded, and called for
//! blocks on all cores that the process may use.

pub(crate) mod cache;
mod casts;
mod compile;
mod fission;
mod grid;
mod guard;
mod names;
mod translate;
pub(crate) mod words;

use super::registry::Kernel;
use super::share::Share;
use super::values::Values;
use super::{Failed, Launch, wasm};

// For every device whose compiled kernels are kept.
pub(super) use cache::key;
pub(super) use compile::built;

/// Run a kernel of the registry.
pub(super) fn run(launch: &Launch, kernel: &Kernel, values: &Values) -> Result<(), Failed> {
    let source = &kernel.manifest.source;
    // Who wrote it in C too means that for processors.
    if let (Some(file), None) = (&source.wasm, &source.c) {
        if launch.part.is_some() {
            return Err(Failed::new("a WebAssembly kernel cannot be split: remove `parts`"));
        }
        let (path, module) = (kernel.dir.join(file), kernel.bytes(file));
        return wasm::run_kernel(&path, module, &kernel.manifest, values, launch.blocks()?);
    }
    wasm::refuse_fuel()?;
    let grid = launch.blocks()?;
    let part = launch.share(kernel)?;
    let share = part.map_or_else(|| Share::whole(grid), |(part, axis)| Share::of(grid, axis, part));
    let library = compile::library(kernel, launch.block)?;
    grid::run(grid::load(&library)?, &values.pointers(), grid, share);
    Ok(())
}

#[cfg(test)]
mod tests;
