//! Opens NVIDIA's management library, NVML, and makes the calls that its wrapper lacks.

use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{Device, Nvml};

/// Starts a session, which must be short, because an open one prevents a GPU reset. The library itself stays loaded,
/// because it leaks a descriptor each time that it is loaded.
pub(super) fn session() -> Result<Nvml, NvmlError> {
    let session = Nvml::init()?;
    let flags = libc::RTLD_LAZY | libc::RTLD_NOLOAD | libc::RTLD_NODELETE;
    #[expect(unsafe_code, reason = "the wrapper cannot pass flags to dlopen")]
    // SAFETY: the name is a C string. The library is already loaded, so none of its code runs.
    let _ = unsafe { libc::dlopen(c"libnvidia-ml.so.1".as_ptr(), flags) };
    Ok(session)
}

/// NVML's `nvmlGpuFabricInfo_t`.
#[repr(C)]
#[derive(Default)]
struct FabricInfo {
    cluster: [u8; 16],
    status: u32,
    clique: u32,
    state: u8,
}

/// Whether a GPU is attached to NVSwitch, but the fabric manager has not registered it. CUDA then fails to start.
#[expect(unsafe_code, reason = "the wrapper lacks this call")]
pub(super) fn awaits_fabric(device: &Device<'_>) -> bool {
    const SUCCESS: u32 = 0;
    const NOT_SUPPORTED: u32 = 3;
    const NO_FABRIC: u8 = 0;
    const COMPLETED: u8 = 3;
    let Ok(query) = &device.nvml().lib().nvmlDeviceGetGpuFabricInfo else { return false };
    let mut info = FabricInfo::default();
    // SAFETY: the handle is used only while `device` is borrowed.
    let handle = unsafe { device.handle() };
    // SAFETY: the handle is valid, and `info` has the layout that NVML writes.
    let result = unsafe { query(handle, (&raw mut info).cast()) };
    let is_registered = info.state == COMPLETED && matches!(info.status, SUCCESS | NOT_SUPPORTED);
    result == SUCCESS && info.state != NO_FABRIC && !is_registered
}
