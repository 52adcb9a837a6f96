//! Chooses whether a kernel runs on CPUs or on one of its job's GPUs.

use super::KernelError;
use super::manifest::Source;

/// The device that the job requests through `KOS_DEVICE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DevicePreference {
    /// Use a GPU if possible, and CPUs otherwise.
    Auto,
    Cpu,
    Gpu,
}

impl DevicePreference {
    pub(super) fn from_env() -> Result<Self, KernelError> {
        let word = std::env::var_os("KOS_DEVICE").unwrap_or_else(|| "auto".into());
        match word.to_str() {
            Some("auto") => Ok(Self::Auto),
            Some("cpu") => Ok(Self::Cpu),
            Some("gpu") => Ok(Self::Gpu),
            _ => Err(KernelError::new(format!("KOS_DEVICE={}: expected auto, cpu or gpu", word.display()))),
        }
    }
}

/// Returns whether to run on a GPU. `has_gpu` means that the job was given a GPU, and `has_cuda` that the
/// kernel has CUDA source.
pub(super) fn is_gpu(
    preference: DevicePreference,
    has_gpu: bool,
    has_cuda: bool,
) -> Result<bool, KernelError> {
    match preference {
        DevicePreference::Auto => Ok(has_gpu && has_cuda),
        DevicePreference::Cpu => Ok(false),
        DevicePreference::Gpu if has_cuda => Ok(true),
        DevicePreference::Gpu => Err(KernelError::new(
            "device = \"gpu\" needs CUDA C source or OpenCL source, but this kernel runs only on CPUs: set device = \"auto\"",
        )),
    }
}

/// Returns the vendor of the job's device if the kernel should run on that device through OpenCL. On NVIDIA's GPUs,
/// CUDA is preferred.
pub(super) fn opencl_vendor(source: &Source) -> Result<Option<String>, KernelError> {
    let is_allowed = DevicePreference::from_env()? != DevicePreference::Cpu;
    let is_suitable =
        |vendor: &String| if source.cuda.is_some() { vendor != "nvidia" } else { source.opencl.is_some() };
    let vendor = std::env::var("KOS_GPU_VENDOR").ok().filter(|vendor| is_allowed && is_suitable(vendor));
    if vendor.is_none() && source.is_opencl_only() {
        return Err(KernelError::new(
            "this kernel has only OpenCL source, so its job needs a device: set device = \"gpu\"",
        ));
    }
    Ok(vendor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_uses_gpu_if_assigned_and_kernel_has_cuda() {
        for has_gpu in [true, false] {
            for has_cuda in [true, false] {
                let is = |preference| is_gpu(preference, has_gpu, has_cuda).ok();
                assert_eq!(is(DevicePreference::Auto), Some(has_gpu && has_cuda));
                assert_eq!(is(DevicePreference::Cpu), Some(false));
                assert_eq!(is(DevicePreference::Gpu), has_cuda.then_some(true));
            }
        }
    }
}
