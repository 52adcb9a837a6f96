//! Programs in wasm, by the first preview of WASI. A program sees the directories that its job's specification names and
//! the job's own, and nothing else: no other files, no network, no processes.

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
use super::{Bounds, module};
use crate::{Failed, registry};

/// Where the mount appears beside its own place.
const KOS: &str = "/kos";
const MODULE_BYTES_MAX: u64 = 64 << 20;

/// Run `[--reads=PATH…] [--writes=PATH…] MODULE [ARGUMENT…]`, once for each task of this process; the highest exit status.
pub(crate) fn run(words: &[String]) -> Result<ExitCode, Failed> {
    let options = words.iter().take_while(|word| word.starts_with("--")).count();
    let (named, command) = words.split_at(options);
    let path = Path::new(
        command.first().ok_or_else(|| Failed::new("the path of the WebAssembly module is missing"))?,
    );
    let bounds = Bounds::of_job()?;
    let said = |e: &wasmtime::Error| Failed::new(format!("{}: {}", path.display(), bounds.why(e)));
    let engine = bounds.engine(None)?;
    let bytes = registry::read(path, MODULE_BYTES_MAX);
    let bytes = bytes.map_err(|e| Failed::new(format!("{}: {e}", path.display())))?;
    let module = module(&engine, path, &bytes)?;
    let mut linker = Linker::new(&engine);
    p1::add_to_linker_sync(&mut linker, |(wasi, _): &mut (WasiP1Ctx, _)| wasi).map_err(|e| said(&e))?;
    let program = linker.instantiate_pre(&module).map_err(|e| said(&e))?;
    let files = files(named)?;
    // Tasks have the compiled code and the open directories in common, and nothing that one of them could change.
    let status = batch::run(|environment| {
        let mut store = bounds.store(&engine, wasi(&files, command, environment), bounds.mem_bytes)?;
        let instance = program.instantiate(&mut store).map_err(|e| said(&e))?;
        // What is no program but a library has none.
        let start = instance.get_typed_func::<(), ()>(&mut store, "_start").map_err(|e| said(&e))?;
        match start.call(&mut store, ()) {
            Ok(()) => Ok(0),
            Err(e) => match e.downcast_ref() {
                // WASI has none above 125.
                Some(I32Exit(status)) => Ok(*status as u8),
                None => Err(said(&e)),
            },
        }
    })?;
    Ok(ExitCode::from(status))
}

/// What a program sees. Its standard input is empty.
fn wasi(files: &WasiFilesystemCtx, command: &[String], environment: &Environment) -> WasiP1Ctx {
    let mut wasi = WasiCtxBuilder::new();
    let mut wasi = wasi.inherit_stdout().inherit_stderr().envs(environment).args(command).build_p1();
    wasi.ctx().ctx.filesystem().clone_from(files);
    wasi
}

/// The directories that it sees, open.
fn files(named: &[String]) -> Result<WasiFilesystemCtx, Failed> {
    let mut wasi = WasiCtxBuilder::new();
    // Nothing else waits for this thread.
    wasi.allow_blocking_current_thread(true);
    for (dir, rights) in directories(named)? {
        let name = dir.to_string_lossy();
        wasi.preopened_dir(&dir, &name, rights).map_err(|e| Failed::new(format!("{name}: {e:#}")))?;
    }
    Ok(wasi.build().filesystem().clone())
}

/// Each under its own name; relative paths begin in the working directory.
fn directories(named: &[String]) -> Result<BTreeMap<PathBuf, FsPerms>, Failed> {
    let mut all = BTreeMap::new();
    for option in named {
        let (path, rights) = match option.split_once('=') {
            Some(("--reads", path)) => (Path::new(path), FsPerms::ReadOnly),
            Some(("--writes", path)) => (Path::new(path), FsPerms::ReadWrite),
            _ => return Err(Failed::new(format!("{option}: expected --reads=PATH or --writes=PATH"))),
        };
        // WASI passes no files on. The sandbox keeps the program from those beside this one.
        let dir = if path.is_dir() { path } else { path.parent().unwrap_or(path) };
        // Those that are written come last.
        all.insert(dir.to_owned(), rights);
    }
    let mount = var_os("KOS_MOUNT").map(PathBuf::from);
    if let Some(mount) = mount.filter(|_| named.is_empty()) {
        let id = |path: &Path| path.metadata().map(|found| (found.dev(), found.ino())).ok();
        // Another node's may be there.
        if id(KOS.as_ref()) == id(&mount) {
            all.insert(KOS.into(), FsPerms::ReadWrite);
        }
        all.insert(mount, FsPerms::ReadWrite);
    }
    let work = current_dir().map_err(|e| Failed::new(format!("the working directory: {e}")))?;
    let own =
        [Some(".".into()), Some(work), var_os("KOS_RESULT").map(PathBuf::from), Some(std::env::temp_dir())];
    all.extend(own.into_iter().flatten().map(|dir| (dir, FsPerms::ReadWrite)));
    Ok(all)
}
