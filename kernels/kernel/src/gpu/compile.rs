//! From a kernel's directory to what a GPU loads, by way of the driver's compiler and the cache.

use std::ffi::c_int;
use std::fs;
use std::io::Read;

use super::cuda::{Cuda, unusable};
use super::nvrtc::{self, Source};
use crate::cpu::{built, key};
use crate::manifest::{Manifest, Parameter};
use crate::registry::Kernel;
use crate::{Failed, cuda_text};

/// What kernels may count on without a header, and how their signature is held against `kernel.toml`.
const PRELUDE: &str = include_str!("prelude.h");
/// The same for one part of a grid.
const PART: &str = include_str!("part.h");

/// Registers of the threads of a block together, on every GPU.
const REGISTERS: u32 = 65536;
/// The most that one thread can have.
const REGISTERS_MAX: u32 = 255;

/// CUDA's compiler, for the GPU that is here.
pub(super) struct Compiler {
    /// As it names the GPU's.
    architecture: String,
    version: (c_int, c_int),
}

impl Compiler {
    /// Fails when what it makes does not run on this GPU, by this driver: code of a later major version is refused.
    pub(super) fn of(gpu: &Cuda) -> Result<Self, Failed> {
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

    /// What compiled kernels depend on, beside their text.
    fn target(&self) -> String {
        let (major, minor) = self.version;
        format!("{} {major}.{minor}", self.architecture)
    }

    /// The kernel for this GPU and blocks of this size: from the cache, or compiled now.
    pub(super) fn kernel(&self, kernel: &Kernel, block: [u32; 3], is_part: bool) -> Result<Vec<u8>, Failed> {
        let manifest = &kernel.manifest;
        let file = manifest.source.cuda.as_deref().unwrap_or_default();
        let prelude = if is_part { [PRELUDE, PART].concat() } else { PRELUDE.to_owned() };
        let kernel_text = kernel.text(file)?;
        let text = prelude + &text(manifest, file, kernel_text);
        let registers = registers(block);
        let source = Source { file, text: &text, entry: &manifest.entry, registers };
        let key = key([&*self.target(), &format!("{registers:?}"), &manifest.entry, &text]);
        let mut library = built(&kernel.dir, file, &key, |library| {
            if let Some(why) = cuda_text::refused(file, kernel_text, true) {
                return Ok((why.into_bytes(), false));
            }
            let (said, compiled) = nvrtc::compile(&self.architecture, &source)?;
            if let Some(compiled) = &compiled {
                fs::write(library, compiled)?;
            }
            Ok((said, compiled.is_some()))
        })?;
        let mut compiled = Vec::new();
        library
            .read_to_end(&mut compiled)
            .map_err(|e| Failed::new(format!("cannot read the compiled kernel: {e}")))?;
        Ok(compiled)
    }
}

/// Whether parts of a kernel may run on GPUs: several cannot count in the same place, as each has a copy of it.
pub(super) fn check_part(kernel: &Kernel) -> Result<(), Failed> {
    let file = kernel.manifest.source.cuda.as_deref().unwrap_or_default();
    let mut words = kernel.text(file)?.split("atomic").skip(1);
    if words.any(|rest| rest.starts_with(|first: char| first.is_ascii_uppercase())) {
        return Err(Failed::new(format!(
            "{file} uses atomic functions, so it cannot be split on GPUs: remove `parts`"
        )));
    }
    Ok(())
}

/// What a thread may have at most; none for blocks that are small enough for any kernel.
fn registers(block: [u32; 3]) -> Option<u32> {
    let threads: u32 = block.iter().product();
    // Given out to four groups of 32 threads at once, eight to each thread.
    let threads = threads.next_multiple_of(128).max(128);
    Some(REGISTERS / threads / 8 * 8).filter(|&count| count <= REGISTERS_MAX)
}

fn text(manifest: &Manifest, file: &str, text: &str) -> String {
    let kind = |parameter: &Parameter| {
        let pointer = if parameter.direction.is_some() { " *" } else { "" };
        format!("{}{pointer}", parameter.kind.in_c())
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
