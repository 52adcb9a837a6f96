//! Compiles a kernel's CUDA source for a GPU with NVRTC, and caches the result.

use std::ffi::c_int;
use std::fs;
use std::io::Read;

use super::cuda::{Cuda, unusable};
use super::nvrtc::{self, NvrtcInput};
use crate::cpu::{get_or_compile, key};
use crate::manifest::{Manifest, Parameter};
use crate::registry::RegistryKernel;
use crate::{KernelError, cuda_source};

/// Source code that is prepended to every kernel. It provides the definitions that kernels may use without an
/// `#include`. It also has templates that check the kernel's signature against `kernel.toml`.
const PRELUDE: &str = include_str!("prelude.h");
/// Additional source code that is prepended if the grid is split among several tasks. Each task then runs
/// only some of the blocks.
const PART: &str = include_str!("part.h");

/// The number of registers that the threads of one block share. It is the same on every supported GPU.
const REGISTERS_PER_BLOCK: u32 = 65536;
/// The maximum number of registers per thread.
const REGISTERS_PER_THREAD_MAX: u32 = 255;

/// The NVRTC compiler, configured for the job's GPU.
pub(super) struct GpuCompiler {
    /// The GPU's architecture as NVRTC names it, such as `sm_90`.
    architecture: String,
    version: (c_int, c_int),
}

impl GpuCompiler {
    /// Checks that NVRTC is installed and supports this GPU. NVRTC's major version must not be newer than the
    /// driver's CUDA version, or the driver would reject the compiled code.
    pub(super) fn of(gpu: &Cuda) -> Result<Self, KernelError> {
        let Some((major, minor)) = nvrtc::version()? else {
            return Err(unusable("the CUDA compiler (libnvrtc.so) is missing, or ldconfig cannot find it"));
        };
        let (known, architecture) = (gpu.version()?, gpu.architecture()?);
        if major > known {
            return Err(unusable(&format!(
                "the CUDA compiler has version {major}, but the driver supports only versions up to \
                 {known}: install libnvrtc.so.{known}"
            )));
        }
        if !nvrtc::architectures()?.contains(&architecture) {
            return Err(unusable(&format!(
                "the CUDA compiler {major}.{minor} does not support {} (sm_{architecture}): install another version",
                gpu.name()
            )));
        }
        Ok(Self { architecture: format!("sm_{architecture}"), version: (major, minor) })
    }

    /// Returns the architecture and the compiler version, for the cache key.
    fn target(&self) -> String {
        let (major, minor) = self.version;
        format!("{} {major}.{minor}", self.architecture)
    }

    /// Returns the kernel's code for this GPU and block size, compiling it on a cache miss.
    pub(super) fn kernel(
        &self,
        kernel: &RegistryKernel,
        block: [u32; 3],
        is_part: bool,
    ) -> Result<Vec<u8>, KernelError> {
        let manifest = &kernel.manifest;
        let file = manifest.source.cuda.as_deref().unwrap_or_default();
        let prelude = if is_part { [PRELUDE, PART].concat() } else { PRELUDE.to_owned() };
        let kernel_text = &kernel.text(file)?;
        let text = prelude + &text(manifest, file, kernel_text);
        let registers = registers(block);
        let source = NvrtcInput { file, text: &text, entry: &manifest.entry, registers };
        let key = key([&*self.target(), &format!("{registers:?}"), &manifest.entry, &text]);
        let mut library = get_or_compile(&kernel.dir, file, &key, |library| {
            if let Some(why) =
                cuda_source::find_unsupported(file, kernel_text, cuda_source::CudaTarget::Nvidia)
            {
                return Ok((why.into_bytes(), false));
            }
            let (diagnostics, compiled) = nvrtc::compile(&self.architecture, &source)?;
            if let Some(compiled) = &compiled {
                fs::write(library, compiled)?;
            }
            Ok((diagnostics, compiled.is_some()))
        })?;
        let mut compiled = Vec::new();
        library
            .read_to_end(&mut compiled)
            .map_err(|e| KernelError::new(format!("cannot read the compiled kernel: {e}")))?;
        Ok(compiled)
    }
}

/// Checks that the kernel's grid may be split among several GPUs. Fails if the kernel uses atomic functions.
/// Each GPU works on its own copy of the files, so atomic updates from different GPUs would be lost.
pub(super) fn check_splittable(kernel: &RegistryKernel) -> Result<(), KernelError> {
    let file = kernel.manifest.source.cuda.as_deref().unwrap_or_default();
    let text = kernel.text(file)?;
    let mut words = text.split("atomic").skip(1);
    if words.any(|rest| rest.starts_with(|first: char| first.is_ascii_uppercase()))
        || text.contains("/atomic>")
    {
        return Err(KernelError::new(format!(
            "{file} uses atomic functions, so it cannot be split on GPUs: remove `parts`"
        )));
    }
    Ok(())
}

/// Returns whether the kernel declares an array in dynamic shared memory.
pub(super) fn has_dynamic_shared_memory(kernel: &RegistryKernel) -> Result<bool, KernelError> {
    let text = kernel.text(kernel.manifest.source.cuda.as_deref().unwrap_or_default())?;
    // The two words may come in either order, with an alignment between them.
    Ok(text
        .split([';', '{', '}'])
        .any(|statement| statement.contains("extern") && statement.contains("__shared__")))
}

/// Returns the per-thread register limit for a block size, or `None` if the block is small enough to need no
/// limit.
fn registers(block: [u32; 3]) -> Option<u32> {
    let threads: u32 = block.iter().product();
    // Round as the GPU does when it allocates registers. It serves threads in groups of 128 (four warps), and
    // gives each thread a multiple of eight registers.
    let threads = threads.next_multiple_of(128).max(128);
    Some(REGISTERS_PER_BLOCK / threads / 8 * 8).filter(|&count| count <= REGISTERS_PER_THREAD_MAX)
}

fn text(manifest: &Manifest, file: &str, text: &str) -> String {
    let kind = |parameter: &Parameter| {
        let pointer = if parameter.direction.is_some() { " *" } else { "" };
        format!("{}{pointer}", parameter.kind.c_type())
    };
    let kinds: Vec<_> = manifest.arguments.iter().map(kind).collect();
    format!(
        "#line 1 \"{file}\"\n{text}\n#line 1 \"kernel.toml\"\n\
         static_assert(kos_takes<decltype(&{}), kos_list<{}>>::value, \
         \"the number or types of the arguments in kernel.toml do not match the kernel\");\n",
        manifest.entry,
        kinds.join(", ")
    )
}
