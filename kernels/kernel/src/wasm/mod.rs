//! Runs WebAssembly with Wasmtime. Compiled modules are cached per user. They run within the job's limits on
//! memory and on executed instructions (fuel).
//!
//! - `kernel` runs compute kernels. They have no imports, and see only their file arguments.
//! - `memory` maps those files into a kernel's linear memory.
//! - `program` runs WASI programs, which see selected directories.
//! - `batch` runs several tasks of a WASI program in one process.

mod batch;
mod kernel;
mod memory;
mod program;

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::sync::Arc;

use rustix::process::{Resource, getrlimit};
use wasmtime::{Config, Engine, Module, Store, StoreLimits, StoreLimitsBuilder, Trap};

use super::KernelError;
use super::cpu::cache::CompileCache;

pub(super) use kernel::run as run_kernel;
pub(super) use program::run as run_program;

/// The part of a job's memory limit that is reserved for Wasmtime itself, and that the module cannot use.
const RUNTIME_BYTES: usize = 32 << 20;
/// The maximum number of entries in a module's function table.
const TABLE_MAX: usize = 1 << 20;

/// The job's resource limits, read from its environment.
#[derive(Debug)]
struct WasmLimits {
    /// The maximum number of instructions to execute.
    fuel: Option<u64>,
    /// The maximum size of linear memory.
    mem_bytes: usize,
}

impl WasmLimits {
    fn from_env() -> Result<Self, KernelError> {
        let mem = env_number("KOS_MEM")?.map_or(usize::MAX, |bytes| bytes as usize);
        // Stay below the job's memory limit, so that the module sees a failed allocation before the whole job
        // is killed.
        let mem_bytes = mem.saturating_sub(RUNTIME_BYTES).max(mem / 2);
        Ok(Self { fuel: env_number("KOS_FUEL")?, mem_bytes })
    }

    /// Creates a Wasmtime engine. If a size is given, linear memories reserve that many extra bytes for
    /// mapped files.
    fn engine(&self, files_bytes: Option<usize>) -> Result<Engine, KernelError> {
        let mut config = Config::new();
        config.consume_fuel(self.fuel.is_some());
        // Allow only one linear memory, because the size limit applies to each memory separately.
        config.wasm_multi_memory(false);
        if getrlimit(Resource::As).current.is_some() {
            // Use explicit bounds checks instead of large guard areas, because `RLIMIT_AS` limits this
            // process's address space. The light sandbox sets that limit.
            config.memory_reservation(0).memory_reservation_for_growth(0).memory_guard_size(0);
        }
        if let Some(bytes) = files_bytes {
            config.with_host_memory(Arc::new(memory::FileMemoryCreator(bytes)));
        }
        Engine::new(&config).map_err(|e| KernelError::new(format!("wasmtime: {e:#}")))
    }

    /// Creates the Wasmtime store for one instance, and applies the job's limits to it. `data` is the state
    /// for the host functions that the module imports.
    fn store<T>(
        &self,
        engine: &Engine,
        data: T,
        mem_bytes: usize,
    ) -> Result<Store<(T, StoreLimits)>, KernelError> {
        let limits = StoreLimitsBuilder::new().memory_size(mem_bytes).table_elements(TABLE_MAX).build();
        let mut store = Store::new(engine, (data, limits));
        store.limiter(|(_, limits)| limits);
        if let Some(fuel) = self.fuel {
            store.set_fuel(fuel).map_err(|e| KernelError::new(format!("fuel: {e:#}")))?;
        }
        Ok(store)
    }

    /// Formats a trap or other Wasmtime error for the user.
    fn describe_error(&self, error: &wasmtime::Error) -> String {
        match (error.downcast_ref(), self.fuel) {
            (Some(Trap::OutOfFuel), Some(fuel)) => format!("it used up its fuel of {fuel} instructions"),
            _ => format!("{error:#}"),
        }
    }
}

/// Fails if the job sets `fuel`, a limit on the number of executed instructions. Call this before running a
/// kernel that is not WebAssembly, because its instructions cannot be counted.
pub(super) fn refuse_fuel() -> Result<(), KernelError> {
    match env_number("KOS_FUEL")? {
        Some(_) => Err(KernelError::new(
            "`fuel` applies only to WebAssembly kernels; use `time` to limit this kernel",
        )),
        None => Ok(()),
    }
}

fn env_number(name: &str) -> Result<Option<u64>, KernelError> {
    let value = std::env::var(name).ok();
    let number =
        value.map(|value| value.parse().map_err(|e| KernelError::new(format!("{name}={value}: {e}"))));
    number.transpose()
}

/// Loads a compiled module from the cache, compiling `bytes` on a miss. `path` is used only in error
/// messages.
fn module(engine: &Engine, path: &Path, bytes: &[u8]) -> Result<Module, KernelError> {
    let module_error = |e: wasmtime::Error| KernelError::new(format!("{}: {e:#}", path.display()));
    // This hash covers Wasmtime's version, its settings and the CPU's features.
    let mut environment = DefaultHasher::new();
    engine.precompile_compatibility_hash().hash(&mut environment);
    let mut key = blake3::Hasher::new();
    let key = key.update(&environment.finish().to_le_bytes()).update(bytes).finalize().to_hex();
    let cache_error = |e| KernelError::new(format!("cannot cache the compiled module: {e}"));
    let cache = CompileCache::open().map_err(cache_error)?;
    let compiled = match cache.find(&key) {
        Some(compiled) => compiled,
        None => {
            let code = engine.precompile_module(bytes).map_err(module_error)?;
            fs::write(cache.scratch(&key), code).and_then(|()| cache.insert(&key)).map_err(cache_error)?
        }
    };
    #[expect(unsafe_code, reason = "Wasmtime cannot validate precompiled code")]
    // SAFETY: only this user can write to the cache, and a file with this key was produced by a compatible
    // Wasmtime engine.
    let module = unsafe { Module::deserialize_open_file(engine, compiled) };
    module.map_err(module_error)
}
