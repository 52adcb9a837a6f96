//! Discovers the OpenCL device that runs on this machine's processors. The query runs in `kos-kernel`, so that the
//! daemon loads no OpenCL driver.

use std::io;
use std::process::Command;

use kos_kernels::{Gpu, GpuVendor, KERNEL};

/// The number under which the `gpus` control file lists the CPU's OpenCL device. It is higher than the minor
/// device number of any real GPU.
const NUMBER: u32 = 1000;

/// Returns the OpenCL device that runs on the CPU, or logs why there is none.
pub(super) fn find() -> Vec<Gpu> {
    query().inspect_err(|e| kos_types::log!("fabricd: --gpu-vendor cpu: {e}")).into_iter().collect()
}

fn query() -> io::Result<Gpu> {
    let output =
        Command::new(std::env::current_exe()?.with_file_name(KERNEL)).arg("--opencl-cpu").output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    let uuid = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    // Use a fixed model name. The model's words become scheduler labels, so the processor's real name would
    // produce a misleading label such as `gpu=amd`.
    Ok(Gpu { minor: NUMBER, vendor: GpuVendor::Cpu, uuid, model: "OpenCL CPU".to_owned(), ..Gpu::default() })
}
