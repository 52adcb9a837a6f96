//! Runs kernels on an OpenCL device. The OpenCL library is loaded at run time.
//!
//! - `device` finds and opens the job's device.
//! - `translate` turns CUDA C into OpenCL C.
//! - `compile` builds the kernel and caches the result.
//! - `launch` gives the device the kernel's files, and runs the kernel.
//! - `pocl` configures PoCL, the OpenCL implementation for processors.

mod compile;
mod device;
mod launch;
mod pocl;
mod translate;

use std::io::{self, Write};

use crate::device::DevicePreference;
use crate::registry::RegistryKernel;
use crate::values::KernelArguments;
use crate::{KernelError, KernelLaunch, wasm};
use device::{CPU, OpenClDevice, failed};
use launch::WorkRange;
use pocl::PoclScratch;

/// Runs a kernel on the job's device, which is from `vendor`. Returns false, without running the kernel, if it
/// should run on CPUs instead.
pub(super) fn run(
    vendor: &str,
    launch: &KernelLaunch,
    kernel: &RegistryKernel,
    values: &KernelArguments,
) -> Result<bool, KernelError> {
    wasm::refuse_fuel()?;
    let (grid, part) = (launch.blocks()?, launch.split(kernel)?);
    let (first, count) = part.map_or(([0; 3], grid), |(part, axis)| part.grid(grid, axis));
    if count.contains(&0) {
        // This task has no blocks to run, because there are more tasks than blocks. Report success.
        return Ok(true);
    }
    let range = WorkRange::new(first, count, launch.block, part.is_some());
    let variant = (vendor == CPU).then(|| pocl::variant(&range));
    let _scratch = variant.as_deref().map(|variant| PoclScratch::create(Some(variant))).transpose()?;
    let prepared = OpenClDevice::open(vendor).and_then(|device| {
        let compiled =
            compile::kernel(&device, kernel, launch.block, part.map(|_| grid), variant.as_deref())?;
        range.check(&device, &compiled)?;
        Ok((device, compiled))
    });
    let may_use_cpu =
        DevicePreference::from_env()? == DevicePreference::Auto && !kernel.manifest.source.is_opencl_only();
    match prepared {
        Ok((device, compiled)) => {
            values.begin_writes()?;
            launch::run(&device, &compiled, &range, &kernel.manifest.arguments, values).map(|()| true)
        }
        Err(KernelError(why)) if may_use_cpu => {
            eprintln!("kernel: {why}; running on the CPU instead");
            Ok(false)
        }
        Err(e) => Err(e),
    }
}

/// Prints the name of the OpenCL device that runs on the machine's processors. Fails if there is none.
pub(super) fn print_cpu_device() -> Result<(), KernelError> {
    let _scratch = PoclScratch::create(None)?;
    let name = device::find(CPU)?.name().map_err(failed("query the device"))?;
    writeln!(io::stdout(), "{name}").map_err(|e| KernelError::new(e.to_string()))
}
