//! Chooses whether a kernel runs on CPUs or on one of its job's GPUs.

use super::Failed;

/// The device that the job requests through `KOS_DEVICE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wish {
    /// Use a GPU if possible, and CPUs otherwise.
    Auto,
    Cpu,
    Gpu,
}

impl Wish {
    pub(super) fn of_job() -> Result<Self, Failed> {
        let word = std::env::var_os("KOS_DEVICE").unwrap_or_else(|| "auto".into());
        match word.to_str() {
            Some("auto") => Ok(Self::Auto),
            Some("cpu") => Ok(Self::Cpu),
            Some("gpu") => Ok(Self::Gpu),
            _ => Err(Failed::new(format!("KOS_DEVICE={}: expected auto, cpu or gpu", word.display()))),
        }
    }
}

/// Returns whether to run on a GPU. `has_gpu` means that the job was given a GPU, and `has_cuda` that the
/// kernel has CUDA source.
pub(super) fn is_gpu(wish: Wish, has_gpu: bool, has_cuda: bool) -> Result<bool, Failed> {
    match wish {
        Wish::Auto => Ok(has_gpu && has_cuda),
        Wish::Cpu => Ok(false),
        Wish::Gpu if has_cuda => Ok(true),
        Wish::Gpu => Err(Failed::new(
            "device = \"gpu\" needs CUDA C source, but this kernel runs only on CPUs: set device = \"auto\"",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_is_taken_when_the_job_has_one_and_the_kernel_can() {
        for has_gpu in [true, false] {
            for has_cuda in [true, false] {
                let is = |wish| is_gpu(wish, has_gpu, has_cuda).ok();
                assert_eq!(is(Wish::Auto), Some(has_gpu && has_cuda));
                assert_eq!(is(Wish::Cpu), Some(false));
                assert_eq!(is(Wish::Gpu), has_cuda.then_some(true));
            }
        }
    }
}
