//! Compiles a kernel's source to a shared library with clang, and caches the result.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::geteuid;

use super::cache::{self, CompileCache};
use super::{casts, translate};
use crate::cuda_source::CudaTarget;
use crate::manifest::Manifest;
use crate::registry::RegistryKernel;
use crate::{KernelError, cuda_source};

/// The compiler flags for all compute kernels. They enable fused multiply-add, which GPUs also use. They also
/// let math functions skip setting errno, because kernels never read it.
const FLAGS: [&str; 6] = [
    "-O3",
    "-march=native",
    "-ffp-contract=fast",
    "-fno-math-errno",
    "-Wno-duplicate-decl-specifier",
    "-fPIC",
];
const CXX: [&str; 6] = ["-x", "c++", "-std=c++17", "-nostdinc++", "-fno-exceptions", "-fno-rtti"];
const C: [&str; 3] = ["-x", "c", "-std=gnu17"];
const IR: [&str; 2] = ["-x", "ir"];
const LOG: &str = "build.log";
/// A marker that separates the headers from the kernel's source in the preprocessor's output.
const MARK: &str = "#pragma kos kernel\n";

/// Returns the kernel's shared library for the given block size, compiling it on a cache miss.
pub(super) fn library(kernel: &RegistryKernel, block: [u32; 3]) -> Result<File, KernelError> {
    let RegistryKernel { dir, manifest, .. } = kernel;
    // If a kernel has both C and CUDA sources, the C source is the one intended for CPUs.
    let (file, is_cuda) = match (&manifest.source.c, &manifest.source.cuda) {
        (Some(file), _) => (file, false),
        (None, Some(file)) => (file, true),
        (None, None) => {
            return Err(KernelError::new(
                "kernel.toml has no source file: add source = { cuda = \"NAME.cu\" } or source = { c = \"NAME.c\" }",
            ));
        }
    };
    let text = &kernel.text(file)?;
    let compiler =
        find_in_path("clang").ok_or_else(|| KernelError::new("clang is missing: apt-get install clang"))?;
    let build = ClangBuild { compiler, file, is_cuda, block, manifest };
    let key = build.key(text).map_err(|e| KernelError::new(format!("clang: {e}")))?;
    get_or_compile(dir, file, &key, |library| build.compile(text, library))
}

/// Returns a compiled kernel from the cache. On a cache miss, the callback `compile` builds it first. The
/// callback receives the output path. It returns the compiler's diagnostics, and whether the compilation
/// succeeded.
pub(crate) fn get_or_compile(
    dir: &Path,
    file: &str,
    key: &str,
    compile: impl FnOnce(&Path) -> io::Result<(Vec<u8>, bool)>,
) -> Result<File, KernelError> {
    let cache = CompileCache::open().map_err(|e| {
        KernelError::new(format!("cannot open the cache directory for compiled kernels: {e}"))
    })?;
    if let Some(library) = cache.find(key) {
        // Clear the build log, because errors from a previous version of the source would be misleading.
        if fs::metadata(dir.join(LOG)).is_ok_and(|log| log.len() > 0) {
            write_build_log(dir, &[]);
        }
        return Ok(library);
    }
    let (diagnostics, built) = compile(&cache.scratch(key))
        .map_err(|e| KernelError::new(format!("cannot run the compiler: {e}")))?;
    let logged = write_build_log(dir, &diagnostics);
    if built {
        return cache
            .insert(key)
            .map_err(|e| KernelError::new(format!("cannot store the compiled kernel: {e}")));
    }
    // Ignore write errors, because the job is about to fail anyway.
    let _ = io::stderr().write_all(&diagnostics);
    let hint =
        if logged { format!("; see {}", dir.join(LOG).display()) } else { "; see the errors above".into() };
    Err(KernelError::new(format!("{file} does not compile{hint}")))
}

fn find_in_path(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|dir| dir.join(program)).find_map(|file| fs::canonicalize(file).ok())
}

/// Writes `build.log` in `dir`, and returns whether that succeeded. Writes nothing if another user owns
/// `dir`, because that user could make `build.log` a link to any file.
fn write_build_log(dir: &Path, diagnostics: &[u8]) -> bool {
    let is_own = fs::metadata(dir).is_ok_and(|dir| dir.uid() == geteuid().as_raw());
    let mut options = File::options();
    options.create(true).truncate(true).write(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    is_own && options.open(dir.join(LOG)).and_then(|mut file| file.write_all(diagnostics)).is_ok()
}

struct ClangBuild<'a> {
    compiler: PathBuf,
    file: &'a str,
    is_cuda: bool,
    block: [u32; 3],
    manifest: &'a Manifest,
}

impl ClangBuild<'_> {
    /// Returns a cache key that covers everything on which the library depends. The compiler is identified by
    /// its path, size and modification time, because querying its version takes longer than running a small
    /// kernel.
    fn key(&self, text: &str) -> io::Result<String> {
        let compiler = fs::metadata(&self.compiler)?;
        let machine = fs::read_to_string("/proc/cpuinfo")?;
        let features = machine.lines().find(|line| line.starts_with("flags") || line.starts_with("Features"));
        let compiler = format!("{:?} {} {}", self.compiler, compiler.len(), compiler.mtime());
        let what = format!("{:?} {:?} {FLAGS:?} {CXX:?} {C:?} {:?}", self.manifest, self.block, self.is_cuda);
        let casts = casts::replace_intrinsics(casts::EXAMPLE);
        let parts = [&compiler, features.unwrap_or_default(), &what, &casts, text];
        Ok(cache::key(parts.into_iter().chain(translate::PRELUDE)))
    }

    /// Compiles source text into a shared library at the given path. Returns the compiler's diagnostics, and
    /// whether the compilation succeeded.
    fn compile(&self, text: &str, library: &Path) -> io::Result<(Vec<u8>, bool)> {
        let marked = |text: &str| format!("# 1 \"{}\"\n{text}\n", self.file);
        if !self.is_cuda {
            return link(&mut self.clang(&C), library, &translate::c(self.manifest, &marked(text)));
        }
        let whole = [translate::HEADERS, MARK, &marked(&cuda_source::rewrite_includes(text))].concat();
        let mut preprocess = Command::new(&self.compiler);
        preprocess.args(CXX).args(["-E", "-D__CUDACC__", "-"]);
        let (diagnostics, text, succeeded) = run_with_input(&mut preprocess, &whole)?;
        let text = String::from_utf8(text).map_err(io::Error::other)?;
        let Some((_, text)) = text.split_once(MARK).filter(|_| succeeded) else {
            return Ok((diagnostics, false));
        };
        if let Some(why) = cuda_source::find_unsupported(self.file, text, CudaTarget::Cpu) {
            return Ok((why.into_bytes(), false));
        }
        let mut last = (diagnostics, false);
        for library_text in translate::cuda(self.manifest, text) {
            last = self.cuda(library, &library_text)?;
            if last.1 {
                break;
            }
        }
        Ok(last)
    }

    /// Compiles a CUDA kernel that has been translated to C++. The source is first compiled to LLVM IR. The
    /// float-to-integer conversions in the IR are then changed to behave as on a GPU. Finally, the IR is
    /// compiled into a library.
    fn cuda(&self, library: &Path, text: &str) -> io::Result<(Vec<u8>, bool)> {
        let [x, y, z] = self.block;
        let extents = [format!("-DKOS_X={x}u"), format!("-DKOS_Y={y}u"), format!("-DKOS_Z={z}u")];
        let (mut diagnostics, code, succeeded) =
            run_with_input(self.clang(&CXX).args(extents).args(casts::EMIT_IR_FLAGS).arg("-"), text)?;
        if !succeeded {
            return Ok((diagnostics, false));
        }
        let code = String::from_utf8(code).map_err(io::Error::other)?;
        let (more, succeeded) = link(&mut self.clang(&IR), library, &casts::replace_intrinsics(&code))?;
        diagnostics.extend(more);
        Ok((diagnostics, succeeded))
    }

    fn clang(&self, language: &[&str]) -> Command {
        let mut command = Command::new(&self.compiler);
        command.args(language).args(FLAGS);
        command
    }
}

/// Compiles and links `text` into a shared library. Returns the diagnostics and whether it succeeded.
fn link(clang: &mut Command, library: &Path, text: &str) -> io::Result<(Vec<u8>, bool)> {
    let (diagnostics, _, succeeded) =
        run_with_input(clang.args(["-shared", "-o"]).arg(library).args(["-", "-lm"]), text)?;
    Ok((diagnostics, succeeded))
}

/// Runs a command with `input` on its stdin. Returns its stderr, its stdout and whether it succeeded.
fn run_with_input(command: &mut Command, input: &str) -> io::Result<(Vec<u8>, Vec<u8>, bool)> {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let stdin = child.stdin.take();
    let output = std::thread::scope(|scope| {
        // Ignore write errors: a compiler that exits early stops reading, and reports the reason on stderr.
        scope.spawn(|| stdin.map(|mut pipe| pipe.write_all(input.as_bytes())));
        child.wait_with_output()
    })?;
    Ok((output.stderr, output.stdout, output.status.success()))
}
