//! Opens NVIDIA's management library, NVML.

use nvml_wrapper::Nvml;
use nvml_wrapper::error::NvmlError;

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
