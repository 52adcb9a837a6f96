//! Wrappers for NVRTC, NVIDIA's runtime compiler. The library is loaded at run time and needs no GPU.
#![expect(unsafe_code, reason = "the compiler's interface is C")]

use std::ffi::{CStr, CString, c_char, c_int};
use std::path::{Path, PathBuf};
use std::{fs, io, ptr};

use cudarc::nvrtc::result::{NvrtcError, compile_program, get_program_log};
use cudarc::nvrtc::sys::{self, nvrtcResult};

use crate::{KernelError, cuda_source};

/// C headers that kernels may include. They are supplied as empty files, because their declarations are built
/// in.
const HEADERS: [&CStr; 10] = [
    c"assert.h",
    c"float.h",
    c"limits.h",
    c"math.h",
    c"stdbool.h",
    c"stddef.h",
    c"stdint.h",
    c"stdio.h",
    c"stdlib.h",
    c"string.h",
];

/// The directories that may hold the CUDA toolkit's headers, relative to the directory of the compiler's library.
/// NVIDIA's installer and its PyPI packages use the first, and Debian's packages use the second.
const INCLUDE_DIRS: [&str; 2] = ["../include", "../../include"];

/// The input of one compilation.
#[derive(Debug)]
pub(super) struct NvrtcInput<'a> {
    /// The file name to show in diagnostics.
    pub(super) file: &'a str,
    pub(super) text: &'a str,
    /// The name of the kernel's entry function.
    pub(super) entry: &'a str,
    /// The maximum number of registers per thread. Without a limit, a block with many threads might need more
    /// registers than the GPU has, and would fail to launch.
    pub(super) registers: Option<u32>,
}

/// Returns NVRTC's major and minor version, or `None` if it is not installed.
pub(super) fn version() -> Result<Option<(c_int, c_int)>, KernelError> {
    // SAFETY: this only loads and unloads NVIDIA's library, whose initialization code is trusted.
    if !unsafe { sys::is_culib_present() } {
        return Ok(None);
    }
    let (mut major, mut minor) = (0, 0);
    // SAFETY: the library is present, and writes two integers through valid pointers.
    check_query(unsafe { sys::nvrtcVersion(&raw mut major, &raw mut minor) })?;
    Ok(Some((major, minor)))
}

/// Returns the GPU architectures that NVRTC supports, such as 90 for `sm_90`.
pub(super) fn architectures() -> Result<Vec<c_int>, KernelError> {
    let mut count = 0;
    // SAFETY: NVRTC writes one integer through a valid pointer.
    check_query(unsafe { sys::nvrtcGetNumSupportedArchs(&raw mut count) })?;
    let mut all = vec![0; usize::try_from(count).unwrap_or_default()];
    // SAFETY: the vector has as many elements as NVRTC has just reported.
    check_query(unsafe { sys::nvrtcGetSupportedArchs(all.as_mut_ptr()) })?;
    Ok(all)
}

/// Returns the directory of the headers, such as `cuda_bf16.h`, that belong to the loaded compiler.
fn include_dir() -> io::Result<Option<PathBuf>> {
    let maps = fs::read("/proc/self/maps")?;
    let maps = String::from_utf8_lossy(&maps);
    let library = maps.lines().find(|line| line.contains("/libnvrtc.so"));
    let dir = library.and_then(|line| Path::new(&line[line.find('/')?..]).parent());
    Ok(dir.and_then(|dir| {
        INCLUDE_DIRS.map(|at| dir.join(at)).into_iter().find(|dir| dir.join("cuda_fp16.h").exists())
    }))
}

fn check_query(result: nvrtcResult) -> Result<(), KernelError> {
    result.result().map_err(|e| KernelError::new(format!("CUDA's compiler: {e}")))
}

/// Compiles a kernel. Returns the diagnostics and, on success, a buffer with the entry function's mangled
/// name, a NUL byte and the machine code.
pub(super) fn compile(architecture: &str, source: &NvrtcInput<'_>) -> io::Result<(Vec<u8>, Option<Vec<u8>>)> {
    let program = NvrtcProgram::new(source)?;
    let compiled = program.compile(architecture, source.registers, include_dir()?.as_deref());
    let diagnostics = program.log()?;
    match compiled {
        Ok(()) => Ok((diagnostics, Some(program.code()?))),
        Err(NvrtcError(nvrtcResult::NVRTC_ERROR_COMPILATION)) => Ok((diagnostics, None)),
        Err(e) => Err(io::Error::other(format!("{e}: {}", String::from_utf8_lossy(&diagnostics).trim_end()))),
    }
}

/// An owned NVRTC program handle.
struct NvrtcProgram {
    program: sys::nvrtcProgram,
    /// The entry function's name in the source, before C++ name mangling.
    entry: CString,
}

impl NvrtcProgram {
    fn new(source: &NvrtcInput<'_>) -> io::Result<Self> {
        let (text, file) = (CString::new(source.text)?, CString::new(source.file)?);
        let entry = CString::new(source.entry)?;
        let headers = HEADERS.iter().chain(&cuda_source::HEADERS).chain(&cuda_source::C_HEADERS);
        let names: Vec<_> = headers.map(|name| name.as_ptr()).collect();
        let empty = vec![c"".as_ptr(); names.len()];
        let mut program = ptr::null_mut();
        // SAFETY: all strings are NUL-terminated and outlive the call, and NVRTC copies them.
        checked(unsafe {
            sys::nvrtcCreateProgram(
                &raw mut program,
                text.as_ptr(),
                file.as_ptr(),
                names.len() as c_int,
                empty.as_ptr(),
                names.as_ptr(),
            )
        })?;
        let program = Self { program, entry };
        // SAFETY: the program handle was just created.
        checked(unsafe { sys::nvrtcAddNameExpression(program.program, program.entry.as_ptr()) })?;
        Ok(program)
    }

    /// Compiles machine code for exactly this architecture, so that the driver need not compile again at each
    /// launch.
    fn compile(
        &self,
        architecture: &str,
        registers: Option<u32>,
        include_dir: Option<&Path>,
    ) -> Result<(), NvrtcError> {
        let mut options = vec![
            format!("--gpu-architecture={architecture}"),
            "--std=c++17".into(),
            "-default-device".into(),
        ];
        options.extend(registers.map(|count| format!("--maxrregcount={count}")));
        // Since CUDA 13, CUB and the C++ standard library for GPUs are in the subdirectory `cccl`.
        let dirs = include_dir.into_iter().flat_map(|dir| [dir.to_owned(), dir.join("cccl")]);
        options.extend(dirs.map(|dir| format!("--include-path={}", dir.display())));
        // SAFETY: the handle was created by `new` and is valid until drop.
        unsafe { compile_program(self.program, &options) }
    }

    fn log(&self) -> io::Result<Vec<u8>> {
        // SAFETY: the handle was created by `new` and is valid until drop.
        let text = unsafe { get_program_log(self.program) }.map_err(io::Error::other)?;
        Ok(text.into_iter().map(|byte| byte as u8).take_while(|&byte| byte != 0).collect())
    }

    fn code(&self) -> io::Result<Vec<u8>> {
        let (mut name, mut bytes) = (ptr::null::<c_char>(), 0);
        // SAFETY: the program has been compiled. The mangled name is a C string that lives as long as the
        // program, and is copied here.
        let mut all = unsafe {
            checked(sys::nvrtcGetLoweredName(self.program, self.entry.as_ptr(), &raw mut name))?;
            checked(sys::nvrtcGetCUBINSize(self.program, &raw mut bytes))?;
            CStr::from_ptr(name).to_bytes_with_nul().to_vec()
        };
        let start = all.len();
        all.resize(start + bytes, 0);
        // SAFETY: the buffer has the size that NVRTC has just reported.
        checked(unsafe { sys::nvrtcGetCUBIN(self.program, all[start..].as_mut_ptr().cast()) })?;
        Ok(all)
    }
}

impl Drop for NvrtcProgram {
    fn drop(&mut self) {
        // SAFETY: the program handle is destroyed exactly once.
        let _ = unsafe { sys::nvrtcDestroyProgram(&raw mut self.program) };
    }
}

fn checked(result: nvrtcResult) -> io::Result<()> {
    result.result().map_err(io::Error::other)
}
