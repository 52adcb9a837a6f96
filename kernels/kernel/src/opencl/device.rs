//! Finds and opens the job's OpenCL device.

use opencl3::command_queue::CommandQueue;
use opencl3::context::Context;
use opencl3::device::{CL_DEVICE_TYPE_CPU, CL_DEVICE_TYPE_GPU, Device};
use opencl3::error_codes::ClError;
use opencl3::platform::get_platforms;

use crate::KernelError;

/// The vendor name that stands for the machine's processors.
pub(super) const CPU: &str = "cpu";

/// How a device reaches the host's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HostAccess {
    /// The device is the host's processor, so its writes go straight to the host's memory.
    Direct,
    /// The device shares the host's memory, but its driver may work on a copy and write all of it back.
    Unified,
    /// The device has its own memory.
    Separate,
}

pub(super) struct OpenClDevice {
    pub(super) queue: CommandQueue,
    pub(super) context: Context,
    pub(super) info: Device,
    pub(super) name: String,
    pub(super) host_access: HostAccess,
}

impl OpenClDevice {
    pub(super) fn open(vendor: &str) -> Result<Self, KernelError> {
        let info = find(vendor)?;
        let context = Context::from_device(&info).map_err(failed("open the device"))?;
        let queue = CommandQueue::create_default(&context, 0).map_err(failed("create a command queue"))?;
        let host_access = match info.host_unified_memory() {
            _ if vendor == CPU => HostAccess::Direct,
            Ok(true) => HostAccess::Unified,
            // A driver may reject `host_unified_memory`, which is deprecated. In that case, assume separate
            // memory, because copying the data works on every device.
            Ok(false) | Err(_) => HostAccess::Separate,
        };
        Ok(Self { queue, context, name: info.name().map_err(failed("query the device"))?, info, host_access })
    }
}

/// Returns the vendor's first device. The job's sandbox lets the driver open only the job's own GPUs.
pub(super) fn find(vendor: &str) -> Result<Device, KernelError> {
    let (kind, pci_vendor) = match vendor {
        "nvidia" => (CL_DEVICE_TYPE_GPU, Some(0x10de)),
        "amd" => (CL_DEVICE_TYPE_GPU, Some(0x1002)),
        "intel" => (CL_DEVICE_TYPE_GPU, Some(0x8086)),
        CPU => (CL_DEVICE_TYPE_CPU, None),
        _ => {
            return Err(KernelError::new(format!(
                "KOS_GPU_VENDOR={vendor}: expected nvidia, amd, intel or cpu"
            )));
        }
    };
    let missing = |why: &str| {
        KernelError::new(format!(
            "OpenCL finds no {vendor} device{why}: install libOpenCL.so.1 and the device's OpenCL driver"
        ))
    };
    let platforms = get_platforms().map_err(|e| missing(&format!(" ({e})")))?;
    // Skip a platform that fails, because it may belong to another vendor's GPU that the job cannot open.
    let mut devices =
        platforms.iter().filter_map(|platform| platform.get_devices(kind).ok()).flatten().map(Device::new);
    devices
        .find(|device| pci_vendor.is_none() || device.vendor_id().ok() == pci_vendor)
        .ok_or_else(|| missing(""))
}

/// Returns a function that adds the failed action to an OpenCL error.
pub(super) fn failed(action: &str) -> impl Fn(ClError) -> KernelError {
    move |e| KernelError::new(format!("OpenCL cannot {action}: {e}"))
}
