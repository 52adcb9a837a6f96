//! Runs WebAssembly programs with WASI preview 1.
//!
//! A program can access the job's own directories, and the directories in the job's `reads` and `writes`
//! settings. If the job has neither setting, the program can access the whole mount. It has no access to
//! other files, the network or other processes.

use std::collections::BTreeMap;
use std::env::{current_dir, var_os};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use wasmtime::Linker;
use wasmtime_wasi::filesystem::WasiFilesystemCtx;
use wasmtime_wasi::p1::{self, WasiP1Ctx};
use wasmtime_wasi::{FsPerms, I32Exit, WasiCtxBuilder, WasiView};

use super::batch::{self, Environment};
use super::{WasmLimits, module};
use crate::{KernelError, registry};

/// A second path under which jobs see the kosfs mount, whatever its actual mount point is.
const KOS: &str = "/kos";
const MODULE_BYTES_MAX: u64 = 64 << 20;

/// Runs a WASI program once for each task in the batch, and returns the highest exit status. `words` is the
/// command line: `[--reads=PATH…] [--writes=PATH…] MODULE [ARGUMENT…]`.
pub(crate) fn run(words: &[String]) -> Result<ExitCode, KernelError> {
    let options = words.iter().take_while(|word| word.starts_with("--")).count();
    let (named, command) = words.split_at(options);
    let path = Path::new(
        command.first().ok_or_else(|| KernelError::new("the path of the WebAssembly module is missing"))?,
    );
    let limits = WasmLimits::from_env()?;
    let error =
        |e: &wasmtime::Error| KernelError::new(format!("{}: {}", path.display(), limits.describe_error(e)));
    let engine = limits.engine(None)?;
    let bytes = registry::read(path, MODULE_BYTES_MAX);
    let bytes = bytes.map_err(|e| KernelError::new(format!("{}: {e}", path.display())))?;
    let module = module(&engine, path, &bytes)?;
    let mut linker = Linker::new(&engine);
    p1::add_to_linker_sync(&mut linker, |(wasi, _): &mut (WasiP1Ctx, _)| wasi).map_err(|e| error(&e))?;
    let program = linker.instantiate_pre(&module).map_err(|e| error(&e))?;
    let files = files(named)?;
    // Tasks share only the compiled code and the open directories. Each task gets a fresh instance.
    let status = batch::run(|environment| {
        let mut store = limits.store(&engine, wasi(&files, command, environment), limits.mem_bytes)?;
        let instance = program.instantiate(&mut store).map_err(|e| error(&e))?;
        // This fails for a library module, which has no `_start` function.
        let start = instance.get_typed_func::<(), ()>(&mut store, "_start").map_err(|e| error(&e))?;
        match start.call(&mut store, ()) {
            Ok(()) => Ok(0),
            Err(e) => match e.downcast_ref() {
                // The cast is lossless, because WASI exit statuses are at most 125.
                Some(I32Exit(status)) => Ok(*status as u8),
                None => Err(error(&e)),
            },
        }
    })?;
    Ok(ExitCode::from(status))
}

/// Builds a task's WASI context. Its standard input is empty.
fn wasi(files: &WasiFilesystemCtx, command: &[String], environment: &Environment) -> WasiP1Ctx {
    let mut wasi = WasiCtxBuilder::new();
    let mut wasi = wasi.inherit_stdout().inherit_stderr().envs(environment).args(command).build_p1();
    wasi.ctx().ctx.filesystem().clone_from(files);
    wasi
}

/// Opens the directories that the program may access.
fn files(named: &[String]) -> Result<WasiFilesystemCtx, KernelError> {
    let mut wasi = WasiCtxBuilder::new();
    // Blocking file I/O is acceptable, because this thread has no other work.
    wasi.allow_blocking_current_thread(true);
    for (dir, permissions) in directories(named)? {
        let name = dir.to_string_lossy();
        wasi.preopened_dir(&dir, &name, permissions)
            .map_err(|e| KernelError::new(format!("{name}: {e:#}")))?;
    }
    Ok(wasi.build().filesystem().clone())
}

/// Returns the directories that the program may access, with their permissions. The program sees each
/// directory under the same path as the host does. Relative paths resolve against the working directory.
fn directories(named: &[String]) -> Result<BTreeMap<PathBuf, FsPerms>, KernelError> {
    let mut all = BTreeMap::new();
    for option in named {
        let (path, permissions) = match option.split_once('=') {
            Some(("--reads", path)) => (Path::new(path), FsPerms::ReadOnly),
            Some(("--writes", path)) => (Path::new(path), FsPerms::ReadWrite),
            _ => return Err(KernelError::new(format!("{option}: expected --reads=PATH or --writes=PATH"))),
        };
        // WASI can preopen only directories, so use a file's parent. The job's sandbox denies access to the
        // file's siblings.
        let dir = if path.is_dir() { path } else { path.parent().unwrap_or(path) };
        // If a directory is named twice, the later entry wins. The `--writes` options come last, so write
        // access overrides read-only access.
        all.insert(dir.to_owned(), permissions);
    }
    let mount = var_os("KOS_MOUNT").map(PathBuf::from);
    if let Some(mount) = mount.filter(|_| named.is_empty()) {
        let id = |path: &Path| path.metadata().map(|found| (found.dev(), found.ino())).ok();
        // Give the program access to `/kos` only if that path leads to this job's mount. A different kosfs
        // mount may be at that path.
        if id(KOS.as_ref()) == id(&mount) {
            all.insert(KOS.into(), FsPerms::ReadWrite);
        }
        all.insert(mount, FsPerms::ReadWrite);
    }
    let work = current_dir().map_err(|e| KernelError::new(format!("the working directory: {e}")))?;
    let own =
        [Some(".".into()), Some(work), var_os("KOS_RESULT").map(PathBuf::from), Some(std::env::temp_dir())];
    all.extend(own.into_iter().flatten().map(|dir| (dir, FsPerms::ReadWrite)));
    Ok(all)
}
