//! Compiles a kernel for an OpenCL device, checks its parameters against `kernel.toml`, and caches the binary.

use std::fs;
use std::io::Read;

use opencl3::device::CL_FP_CORRECTLY_ROUNDED_DIVIDE_SQRT;
use opencl3::kernel::{CL_KERNEL_ARG_ADDRESS_LOCAL, Kernel};
use opencl3::program::Program;

use super::device::{OpenClDevice, failed};
use super::translate;
use crate::KernelError;
use crate::cpu::{get_or_compile, key};
use crate::manifest::{Number, Parameter};
use crate::registry::RegistryKernel;

/// Source code that is prepended to a kernel whose grid is split among several tasks. It makes each task see
/// the block indices and dimensions of the whole grid.
const PART: &str = include_str!("part.h");
/// A CUDA kernel with larger blocks is compiled for their size.
const UNSTATED_BLOCK_MAX: u32 = 256;

/// Returns the compiled kernel for the device, compiling it on a cache miss.
///
/// - `split_grid` holds the dimensions of the whole grid if this task runs only a part of it.
/// - `variant` is added to the cache key if the driver builds different binaries from the same source, for
///   example one per block size.
pub(super) fn kernel(
    device: &OpenClDevice,
    kernel: &RegistryKernel,
    block: [u32; 3],
    split_grid: Option<[u32; 3]>,
    variant: Option<&str>,
) -> Result<Kernel, KernelError> {
    let manifest = &kernel.manifest;
    let file = manifest.source.opencl.as_deref().or(manifest.source.cuda.as_deref()).unwrap_or_default();
    let text = &kernel.text(file)?;
    if split_grid.is_some() && uses_atomics(text) {
        return Err(KernelError::new(format!(
            "{file} uses atomic functions, so it cannot be split on OpenCL devices: remove `parts`"
        )));
    }
    let (candidates, entry) = if manifest.source.opencl.is_some() {
        (vec![format!("#line 1 {file:?}\n{text}\n")], manifest.entry.clone())
    } else {
        (translate::cuda(file, text, &manifest.entry)?, translate::renamed(&manifest.entry))
    };
    let mut prefix = split_grid
        .map(|[x, y, z]| {
            format!("#define KOS_GRID(d) ((d) == 0 ? {x}u : (d) == 1 ? {y}u : (d) == 2 ? {z}u : 1u)\n{PART}")
        })
        .unwrap_or_default();
    if block.into_iter().fold(1, u32::saturating_mul) > UNSTATED_BLOCK_MAX {
        prefix = format!("#define KOS_BLOCK {}, {}, {}\n{prefix}", block[0], block[1], block[2]);
    }
    // CUDA rounds these operations correctly, whereas OpenCL allows a small error by default.
    let can_round = device.info.single_fp_config().map_err(failed("query the device"))?
        & CL_FP_CORRECTLY_ROUNDED_DIVIDE_SQRT
        != 0;
    let rounding = if can_round && manifest.source.opencl.is_none() {
        "-cl-fp32-correctly-rounded-divide-sqrt"
    } else {
        ""
    };
    let options = format!("-cl-std=CL1.2 -cl-kernel-arg-info {rounding}");
    let driver = device
        .info
        .driver_version()
        .and_then(|driver| Ok(driver + &device.info.version()?))
        .map_err(failed("query the device"))?;
    let target = format!("opencl {} {driver} {variant:?} {manifest:?} {options} {prefix}", device.name);
    let key = key(candidates.iter().chain([&target]).map(String::as_str));
    let mut cached = get_or_compile(&kernel.dir, file, &key, |path| {
        let mut first_error = None;
        for text in &candidates {
            match build(device, &format!("{prefix}{text}"), &options, &entry, &manifest.arguments) {
                Ok(binary) => return fs::write(path, binary).map(|()| (Vec::new(), true)),
                Err(KernelError(why)) => _ = first_error.get_or_insert(why + "\n"),
            }
        }
        Ok((first_error.unwrap_or_default().into_bytes(), false))
    })?;
    let mut binary = Vec::new();
    cached
        .read_to_end(&mut binary)
        .map_err(|e| KernelError::new(format!("cannot read the compiled kernel: {e}")))?;
    let program = Program::create_and_build_from_binary(&device.context, &[&binary], "");
    program.and_then(|program| Kernel::create(&program, &entry)).map_err(failed("load the compiled kernel"))
}

/// Returns true if the source names an atomic function of CUDA or OpenCL, such as `atomicAdd` or `atom_add`.
fn uses_atomics(text: &str) -> bool {
    let mut words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.any(|word| {
        word.starts_with("atom_")
            || word
                .strip_prefix("atomic")
                .is_some_and(|rest| rest.starts_with(|c: char| c == '_' || c.is_ascii_uppercase()))
    })
}

/// Compiles OpenCL C and returns the binary. An error holds the compiler's messages.
fn build(
    device: &OpenClDevice,
    text: &str,
    options: &str,
    entry: &str,
    parameters: &[Parameter],
) -> Result<Vec<u8>, KernelError> {
    let mut program =
        Program::create_from_source(&device.context, text).map_err(failed("read the source"))?;
    if let Err(e) = program.build(device.context.devices(), options) {
        let log = program.get_build_log(device.info.id()).map_err(failed("read the build log"))?;
        return Err(KernelError::new(format!("{log}{e}")));
    }
    check_parameters(
        &Kernel::create(&program, entry).map_err(failed(&format!("find the kernel function {entry}")))?,
        parameters,
    )?;
    let binary = program.get_binaries().map_err(failed("export the compiled kernel"))?.pop();
    binary
        .filter(|binary| !binary.is_empty())
        .ok_or_else(|| KernelError::new("the OpenCL driver exports no compiled kernels"))
}

fn check_parameters(kernel: &Kernel, parameters: &[Parameter]) -> Result<(), KernelError> {
    let failed = &failed("query the kernel's parameters");
    let count = kernel.num_args().map_err(failed)?;
    if count as usize != parameters.len() {
        return Err(KernelError::new(format!(
            "kernel.toml has {} arguments, but the kernel has {count}",
            parameters.len()
        )));
    }
    for (at, parameter) in (0..).zip(parameters) {
        let (name, actual) = (&parameter.name, kernel.get_arg_type_name(at).map_err(failed)?);
        if kernel.get_arg_address_qualifier(at).map_err(failed)? == CL_KERNEL_ARG_ADDRESS_LOCAL {
            return Err(KernelError::new(format!(
                "{name}: __local parameters are not supported: declare the array in the kernel"
            )));
        }
        if !is_compatible(parameter, &actual) {
            return Err(KernelError::new(format!(
                "the type of {name} in kernel.toml does not match the kernel's type {actual}"
            )));
        }
    }
    Ok(())
}

/// Compares a declared parameter with an OpenCL type such as `float4*`, ignoring signs and vector widths. A type
/// that the kernel defines itself is accepted, because OpenCL reports only its name.
fn is_compatible(parameter: &Parameter, actual: &str) -> bool {
    let element = actual.trim_end_matches(|c: char| c == '*' || c == ' ' || c.is_ascii_digit());
    let is_same = match element {
        "char" | "uchar" => parameter.kind == Number::U8,
        "int" | "uint" => matches!(parameter.kind, Number::I32 | Number::U32),
        "long" | "ulong" => matches!(parameter.kind, Number::I64 | Number::U64),
        "float" => parameter.kind == Number::F32,
        "double" => parameter.kind == Number::F64,
        _ => true,
    };
    is_same && actual.ends_with('*') == parameter.direction.is_some()
}
