//! A simulated GPU for tests, which programs load in place of NVIDIA's libraries.
//!
//! It implements the parts of the CUDA driver (`driver`, `memory`), NVRTC (`compiler`) and NVML (`monitor`)
//! that kosfs and its examples use. Kernels run on the CPU, and GPU memory is process memory. Asynchronous
//! work runs only when its stream is synchronized, which exposes missing synchronization. The library's file
//! name differs from NVIDIA's, so it is never loaded by accident.
//!
//! Tests configure it with space-separated settings in the environment variable `STAND_IN`:
//!
//! - `fail=cuMemAlloc_v2:3`: the third call of that function fails.
//! - `free=1000`: the number of free bytes of GPU memory.
//! - `refused=2`: the first two attempts to pin host memory fail.
//! - `shared=1024`: the bytes of dynamic shared memory that a launch must request. The default is 0.
//! - `architecture=80`: the GPU's compute capability.
//! - `version=12`: the newest major CUDA version that the driver supports.
//! - `makes=75`: the architecture that the compiler supports.
//! - `lost=PATH`: the GPU is unavailable while this file exists.
//! - `lost_minor=1`: NVML reports that `/dev/nvidia1` has fallen off the bus.
//! - `faults=DIR`: NVML reports a fault of GPU N while `DIR/lost-N`, `DIR/ecc-N` or `DIR/remap-N` exists. With
//!   `DIR/idle-N` its current utilization is 0, and with `DIR/bursts-N` its samples show 50%.
//! - `hangs=PATH`: initializing NVML blocks while this file exists.
//! - `creates=PATH`: initializing NVML creates this file, as the real library creates missing device nodes.
//! - `parts=1`: the GPU is partitioned with MIG.
#![expect(unsafe_code, reason = "implements a C API")]

mod compiler;
mod device;
mod driver;
mod memory;
mod monitor;

use std::str::FromStr;
use std::sync::atomic::{AtomicU32, Ordering};

/// Returns the value of the setting `name` in `STAND_IN`.
fn setting<T: FromStr>(name: &str) -> Option<T> {
    let all = std::env::var("STAND_IN").ok()?;
    all.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
}

/// Returns whether the `fail` setting selects this call of `function`.
fn should_fail(function: &str) -> bool {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    let Some(failure) = setting::<String>("fail") else { return false };
    let (name, number) = failure.split_once(':').unwrap_or((&failure, "1"));
    name == function && CALLS.fetch_add(1, Ordering::Relaxed) + 1 == number.parse().unwrap_or(1)
}

/// Stores a result through an output pointer of the C API.
fn put<T>(at: *mut T, value: T) {
    // SAFETY: NVIDIA's API requires the caller to pass a pointer that is valid for writing one `T`.
    unsafe { at.write(value) }
}
