//! Discovers this machine's GPUs. For NVIDIA, the device files in `/dev` determine which GPUs are available.
//! Their details come from the NVML library or, without it, from `/proc`.
//!
//! `sysfs` discovers AMD's and Intel's GPUs, `usage` reports current usage, `faults` detects faults, and
//! `drained` lists the GPUs that an administrator has taken out of service.

mod drained;
mod faults;
mod nvml;
mod opencl_cpu;
mod sysfs;
mod timed_query;
mod usage;

use std::fs;
use std::path::Path;

use kos_kernels::{Gpu, GpuVendor};
use nvml_wrapper::error::NvmlError;

use crate::machine::{self, names};
use timed_query::TimedQuery;

pub use drained::{drain, drained};
pub use faults::{GpuFaults, GpuHealth};
pub use usage::{metrics, samples, usage_text};

const PROC_GPUS: &str = "/proc/driver/nvidia/gpus";
/// GPU discovery gives up after its query to the driver has timed out this many times, which takes a minute.
/// The first query after boot can be slow, because the driver initializes every GPU.
const DISCOVERY_TIMEOUTS_MAX: usize = 30;

/// Returns the GPUs that the machine offers to jobs, which are all from one vendor. If no vendor is given, this
/// is the first vendor with a GPU that is not integrated into the processor.
#[must_use]
pub fn offered(vendor: Option<GpuVendor>) -> Vec<Gpu> {
    let of_vendor = |of| match of {
        GpuVendor::Nvidia => find(),
        GpuVendor::Amd => sysfs::amd(),
        GpuVendor::Intel => sysfs::intel(),
        GpuVendor::Cpu => opencl_cpu::find(),
    };
    if let Some(vendor) = vendor {
        return of_vendor(vendor);
    }
    let discrete =
        |of| of_vendor(of).into_iter().filter(|gpu| !sysfs::is_integrated(gpu)).collect::<Vec<_>>();
    [GpuVendor::Nvidia, GpuVendor::Amd, GpuVendor::Intel]
        .into_iter()
        .map(discrete)
        .find(|gpus| !gpus.is_empty())
        .unwrap_or_default()
}

/// Returns the NVIDIA GPUs that can be assigned to jobs. Two kinds of GPU are left out:
///
/// - GPUs without a device file `/dev/nvidia<N>`. In a container, the driver may list such GPUs.
/// - GPUs that are partitioned with NVIDIA's Multi-Instance GPU (MIG) mode. They cannot be assigned whole.
#[must_use]
pub fn find() -> Vec<Gpu> {
    // Query NVIDIA's NVML library before listing `/dev`. The device files may be missing if nothing has used
    // the GPUs since boot, and the query creates them.
    let mut query = TimedQuery::new();
    let Some(queried) = (0..DISCOVERY_TIMEOUTS_MAX).find_map(|_| query.run(query_nvml)) else {
        kos_types::log!(
            "fabricd: NVIDIA's driver does not answer, so its GPUs will not be used until kosfs restarts"
        );
        return Vec::new();
    };
    let minors = names("/dev").into_iter().filter_map(|name| name.strip_prefix("nvidia")?.parse().ok());
    let mut minors: Vec<u32> = minors.collect();
    if minors.is_empty() {
        return Vec::new();
    }
    if let Ok(known) = &queried {
        // Keep only the GPUs that respond to NVML. A GPU that has stopped responding still has a device file.
        minors.retain(|&minor| known.iter().any(|(gpu, _)| gpu.minor == minor));
    }
    let known = queried.unwrap_or_else(|e| {
        kos_types::log!("fabricd: cannot query the GPUs through NVML: {e}; their memory size is unknown");
        let files =
            names(PROC_GPUS).into_iter().map(|bus| Path::new(PROC_GPUS).join(bus).join("information"));
        files.filter_map(|file| Some((parse_proc_info(&fs::read_to_string(file).ok()?)?, false))).collect()
    });
    minors.into_iter().filter_map(|minor| pick(&known, minor)).collect()
}

/// Lists the GPUs that respond to NVML. Each GPU's flag is true if it is partitioned with Multi-Instance GPU
/// (MIG) mode.
fn query_nvml() -> Result<Vec<(Gpu, bool)>, NvmlError> {
    let library = nvml::session()?;
    let gpu = |index| -> Result<_, NvmlError> {
        let device = library.device_by_index(index)?;
        let gpu = Gpu {
            minor: device.minor_number()?,
            vendor: GpuVendor::Nvidia,
            uuid: device.uuid()?,
            model: device.name()?,
            mem_bytes: match device.memory_info() {
                // A GPU that shares the machine's memory reports no size.
                Err(NvmlError::NotSupported) => 0,
                memory => memory?.total,
            },
            numa_node: device.pci_info().ok().and_then(|pci| {
                sysfs::numa_node(&format!("{:04x}:{:02x}:{:02x}.0", pci.domain, pci.bus, pci.device))
            }),
        };
        // Most models do not support MIG, so an error counts as MIG being off.
        Ok((gpu, device.mig_mode().is_ok_and(|mode| mode.current != 0)))
    };
    let mut all = Vec::new();
    for index in 0..library.device_count()? {
        match gpu(index) {
            Ok(found) => all.push(found),
            // These errors mean that the NVML library is too old, not that this GPU is faulty. Fail the whole
            // query, because every GPU would get the same error.
            Err(e @ (NvmlError::FailedToLoadSymbol(_) | NvmlError::NotSupported)) => return Err(e),
            Err(e) => kos_types::log!("fabricd: the GPU with NVML index {index} will not be used: {e}"),
        }
    }
    Ok(all)
}

/// Parses a GPU's `information` file under `/proc/driver/nvidia/gpus`.
fn parse_proc_info(text: &str) -> Option<Gpu> {
    let minor: u32 = machine::field(text, "Device Minor").parse().ok()?;
    let uuid = machine::field(text, "GPU UUID");
    // Use the minor number if there is no valid UUID. The driver shows question marks as the UUID until the
    // GPU is first used.
    let uuid = if uuid.starts_with("GPU-") && !uuid.contains('?') { uuid.into() } else { minor.to_string() };
    Some(Gpu { minor, uuid, model: machine::field(text, "Model").to_owned(), ..Gpu::default() })
}

fn pick(known: &[(Gpu, bool)], minor: u32) -> Option<Gpu> {
    match known.iter().find(|(gpu, _)| gpu.minor == minor) {
        Some((_, true)) => None,
        Some((gpu, false)) => Some(gpu.clone()),
        None => Some(Gpu { minor, uuid: minor.to_string(), model: "unknown".into(), ..Gpu::default() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_information_is_parsed_and_mig_gpus_are_excluded() {
        let text = "Model: \t\t NVIDIA A\nGPU UUID: \t GPU-1b\nDevice Minor: \t 1\n";
        let whole = parse_proc_info(text).expect("one");
        assert_eq!((&*whole.model, &*whole.uuid, whole.minor), ("NVIDIA A", "GPU-1b", 1));
        let known = [(whole.clone(), false), (Gpu { minor: 2, ..whole.clone() }, true)];
        assert_eq!((pick(&known, 1), pick(&known, 2)), (Some(whole), None));
        let unknown = pick(&known, 0).expect("it is there");
        assert_eq!((&*unknown.model, &*unknown.uuid), ("unknown", "0"));
        let unused = parse_proc_info(&text.replace("1b", "????")).expect("one");
        assert_eq!(unused.uuid, "1");
        assert_eq!(parse_proc_info("Model: x\n"), None);
    }
}
