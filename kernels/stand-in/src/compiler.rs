//! The simulated NVRTC. It compiles CUDA source for the CPU with clang, into a shared library that exports a
//! [`crate::device::Kernel`] for each entry function.

use std::ffi::{CStr, CString, c_char, c_int};
use std::fs;
use std::io::{self, Write};
use std::process::{Command, Stdio};
use std::slice;

use cudarc::nvrtc::sys::nvrtcResult::{self, *};

use crate::{put, setting, should_fail};

/// The magic bytes at the start of simulated GPU code. The code's length is stored right after them, because
/// `cuModuleLoadData` has no length parameter.
pub(crate) const MAGIC: [u8; 8] = *b"no GPU!\n";

const PRELUDE: &str = include_str!("kernel.h");
const FLAGS: [&str; 9] =
    ["-std=c++17", "-O1", "-w", "-fPIC", "-shared", "-nostdinc", "-nostdinc++", "-xc++", "-"];

/// An NVRTC program: its source and the results of compiling it.
struct SimulatedProgram {
    text: String,
    headers: Vec<String>,
    entries: Vec<String>,
    names: Vec<CString>,
    log: Vec<u8>,
    code: Vec<u8>,
}

fn text(at: *const c_char) -> String {
    // SAFETY: the caller passes a NUL-terminated string.
    unsafe { CStr::from_ptr(at) }.to_string_lossy().into_owned()
}

fn texts(at: *const *const c_char, count: c_int) -> Vec<String> {
    // SAFETY: the caller passes an array of `count` string pointers.
    let all = unsafe { slice::from_raw_parts(at, count as usize) };
    all.iter().copied().map(text).collect()
}

/// Runs `work` as the body of an NVRTC call, unless the test injects a failure. `function` is the call's
/// name.
fn api_call(function: &str, work: impl FnOnce() -> nvrtcResult) -> nvrtcResult {
    if should_fail(function) { NVRTC_ERROR_INTERNAL_ERROR } else { work() }
}

/// Runs the body of an API function that operates on a program handle, unless the test injects a failure.
fn with_program(
    function: &str,
    program: *mut SimulatedProgram,
    work: impl FnOnce(&mut SimulatedProgram),
) -> nvrtcResult {
    api_call(function, || {
        // SAFETY: the pointer comes from `nvrtcCreateProgram`, and the caller does not use it concurrently.
        work(unsafe { &mut *program });
        NVRTC_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn nvrtcVersion(major: *mut c_int, minor: *mut c_int) -> nvrtcResult {
    api_call("nvrtcVersion", || {
        put(major, 13);
        put(minor, 0);
        NVRTC_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn nvrtcGetNumSupportedArchs(count: *mut c_int) -> nvrtcResult {
    api_call("nvrtcGetNumSupportedArchs", || {
        put(count, 1);
        NVRTC_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn nvrtcGetSupportedArchs(all: *mut c_int) -> nvrtcResult {
    api_call("nvrtcGetSupportedArchs", || {
        put(all, setting("makes").or_else(|| setting("architecture")).unwrap_or(0));
        NVRTC_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn nvrtcCreateProgram(
    program: *mut *mut SimulatedProgram,
    source: *const c_char,
    _file: *const c_char,
    count: c_int,
    headers: *const *const c_char,
    names: *const *const c_char,
) -> nvrtcResult {
    api_call("nvrtcCreateProgram", || {
        assert!(texts(headers, count).iter().all(String::is_empty), "headers must be empty");
        let (text, headers) = (text(source), texts(names, count));
        let (entries, names) = Default::default();
        let new = SimulatedProgram { text, headers, entries, names, log: Vec::new(), code: Vec::new() };
        put(program, Box::into_raw(Box::new(new)));
        NVRTC_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn nvrtcDestroyProgram(program: *mut *mut SimulatedProgram) -> nvrtcResult {
    api_call("nvrtcDestroyProgram", || {
        // SAFETY: the pointer comes from `nvrtcCreateProgram`, and the caller does not use it again.
        drop(unsafe { Box::from_raw(*program) });
        NVRTC_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn nvrtcAddNameExpression(program: *mut SimulatedProgram, name: *const c_char) -> nvrtcResult {
    with_program("nvrtcAddNameExpression", program, |program| program.entries.push(text(name)))
}

#[unsafe(no_mangle)]
extern "C" fn nvrtcCompileProgram(
    program: *mut SimulatedProgram,
    count: c_int,
    options: *const *const c_char,
) -> nvrtcResult {
    let architecture = format!("--gpu-architecture=sm_{}", setting("architecture").unwrap_or(0));
    assert!(texts(options, count).contains(&architecture), "missing compiler option {architecture}");
    let mut succeeded = false;
    let result = with_program("nvrtcCompileProgram", program, |program| {
        succeeded = program.compile().expect("clang");
    });
    if result == NVRTC_SUCCESS && !succeeded { NVRTC_ERROR_COMPILATION } else { result }
}

#[unsafe(no_mangle)]
extern "C" fn nvrtcGetProgramLogSize(program: *mut SimulatedProgram, bytes: *mut usize) -> nvrtcResult {
    with_program("nvrtcGetProgramLogSize", program, |program| put(bytes, program.log.len()))
}

#[unsafe(no_mangle)]
extern "C" fn nvrtcGetProgramLog(program: *mut SimulatedProgram, log: *mut u8) -> nvrtcResult {
    with_program("nvrtcGetProgramLog", program, |program| copy(&program.log, log))
}

#[unsafe(no_mangle)]
extern "C" fn nvrtcGetLoweredName(
    program: *mut SimulatedProgram,
    entry: *const c_char,
    name: *mut *const c_char,
) -> nvrtcResult {
    with_program("nvrtcGetLoweredName", program, |program| {
        let entry = text(entry);
        let at = program.entries.iter().position(|other| *other == entry).expect("a name that was added");
        put(name, program.names[at].as_ptr());
    })
}

#[unsafe(no_mangle)]
extern "C" fn nvrtcGetCUBINSize(program: *mut SimulatedProgram, bytes: *mut usize) -> nvrtcResult {
    with_program("nvrtcGetCUBINSize", program, |program| put(bytes, program.code.len()))
}

#[unsafe(no_mangle)]
extern "C" fn nvrtcGetCUBIN(program: *mut SimulatedProgram, code: *mut u8) -> nvrtcResult {
    with_program("nvrtcGetCUBIN", program, |program| copy(&program.code, code))
}

fn copy(from: &[u8], to: *mut u8) {
    // SAFETY: the caller has queried the size and provides a buffer of that size.
    unsafe { to.copy_from_nonoverlapping(from.as_ptr(), from.len()) }
}

/// Makes each array in dynamic shared memory an alias of `kos_dynamic` in `kernel.h`.
fn bind_dynamic_arrays(text: &str) -> String {
    let statements = text.split(';').map(|statement| match statement.split_once("extern __shared__") {
        Some((before, array)) => format!("{before}extern{array} asm(\"kos_dynamic\")"),
        None => statement.to_owned(),
    });
    statements.collect::<Vec<_>>().join(";")
}

impl SimulatedProgram {
    /// Compiles the program with clang, and returns whether that succeeded.
    fn compile(&mut self) -> io::Result<bool> {
        let dir = std::env::temp_dir().join(format!("kosfs-no-gpu-{}", std::process::id()));
        fs::create_dir_all(&dir)?;
        for header in &self.headers {
            fs::write(dir.join(header), "")?;
        }
        let library = dir.join("library");
        let mut text = [PRELUDE, &bind_dynamic_arrays(&self.text)].concat();
        for entry in &self.entries {
            let (name, has_barrier) = (format!("kos_kernel_{entry}"), self.text.contains("__syncthreads"));
            text += &format!(
                "kos_kernel {name} = {{kos_thread<&{entry}>, kos_count({entry}), {has_barrier}}};\n"
            );
            self.names.push(CString::new(name)?);
        }
        let mut clang = Command::new("clang");
        clang.arg("-I").arg(&dir).arg("-o").arg(&library).args(FLAGS);
        let mut clang = clang.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let fed = clang.stdin.take().map(|mut pipe| pipe.write_all(text.as_bytes()));
        let output = clang.wait_with_output()?;
        fed.transpose()?;
        // The log is NUL-terminated, as in the real NVRTC.
        self.log = [&*output.stderr, &[0]].concat();
        if output.status.success() {
            let library = fs::read(&library)?;
            self.code = [&MAGIC[..], &library.len().to_ne_bytes(), &library].concat();
        }
        fs::remove_dir_all(&dir)?;
        Ok(output.status.success())
    }
}
