//! Code in wasm, compiled by wasmtime once for each user, and held to the fuel and the memory that its job has. Kernels run
//! over regions; programs see directories.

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

use super::Failed;
use super::cpu::cache::Cache;

pub(super) use kernel::run as run_kernel;
pub(super) use program::run as run_program;

/// What the runtime needs for itself, of a job's memory.
const OWN_BYTES: usize = 32 << 20;
/// Functions that a module can point to.
const TABLE_MAX: usize = 1 << 20;

/// What the job allows, as its environment says.
#[derive(Debug)]
struct Bounds {
    /// Instructions.
    fuel: Option<u64>,
    /// Bytes of linear memory.
    mem_bytes: usize,
}

impl Bounds {
    fn of_job() -> Result<Self, Failed> {
        let mem = variable("KOS_MEM")?.map_or(usize::MAX, |bytes| bytes as usize);
        // At its limit the whole job would end, before the module learns that there is no more.
        let mem_bytes = mem.saturating_sub(OWN_BYTES).max(mem / 2);
        Ok(Self { fuel: variable("KOS_FUEL")?, mem_bytes })
    }

    /// With linear memories that have room for so many bytes of regions, or with plain ones.
    fn engine(&self, regions_bytes: Option<usize>) -> Result<Engine, Failed> {
        let mut config = Config::new();
        config.consume_fuel(self.fuel.is_some());
        // A bound for one is a bound for all.
        config.wasm_multi_memory(false);
        if getrlimit(Resource::As).current.is_some() {
            // As in the light sandbox: there is no address space to spare, so that code asks before each access.
            config.memory_reservation(0).memory_reservation_for_growth(0).memory_guard_size(0);
        }
        if let Some(bytes) = regions_bytes {
            config.with_host_memory(Arc::new(memory::Room(bytes)));
        }
        Engine::new(&config).map_err(|e| Failed::new(format!("wasmtime: {e:#}")))
    }

    /// Where one instance runs, with what its imports need.
    fn store<T>(
        &self,
        engine: &Engine,
        data: T,
        mem_bytes: usize,
    ) -> Result<Store<(T, StoreLimits)>, Failed> {
        let limits = StoreLimitsBuilder::new().memory_size(mem_bytes).table_elements(TABLE_MAX).build();
        let mut store = Store::new(engine, (data, limits));
        store.limiter(|(_, limits)| limits);
        if let Some(fuel) = self.fuel {
            store.set_fuel(fuel).map_err(|e| Failed::new(format!("fuel: {e:#}")))?;
        }
        Ok(store)
    }

    /// Why code did not run to its end.
    fn why(&self, error: &wasmtime::Error) -> String {
        match (error.downcast_ref(), self.fuel) {
            (Some(Trap::OutOfFuel), Some(fuel)) => format!("it used up its fuel of {fuel} instructions"),
            _ => format!("{error:#}"),
        }
    }
}

/// Others than modules count no instructions.
pub(super) fn refuse_fuel() -> Result<(), Failed> {
    match variable("KOS_FUEL")? {
        Some(_) => {
            Err(Failed::new("`fuel` applies only to WebAssembly kernels; use `time` to limit this kernel"))
        }
        None => Ok(()),
    }
}

fn variable(name: &str) -> Result<Option<u64>, Failed> {
    let value = std::env::var(name).ok();
    let number = value.map(|value| value.parse().map_err(|e| Failed::new(format!("{name}={value}: {e}"))));
    number.transpose()
}

/// From the cache, or compiled now. The path is for those who are told of errors.
fn module(engine: &Engine, path: &Path, bytes: &[u8]) -> Result<Module, Failed> {
    let said = |e: wasmtime::Error| Failed::new(format!("{}: {e:#}", path.display()));
    // Of wasmtime, its settings and the processor.
    let mut environment = DefaultHasher::new();
    engine.precompile_compatibility_hash().hash(&mut environment);
    let mut key = blake3::Hasher::new();
    let key = key.update(&environment.finish().to_le_bytes()).update(bytes).finalize().to_hex();
    let kept = |e| Failed::new(format!("cannot cache the compiled module: {e}"));
    let cache = Cache::open().map_err(kept)?;
    let compiled = match cache.find(&key) {
        Some(compiled) => compiled,
        None => {
            let code = engine.precompile_module(bytes).map_err(said)?;
            fs::write(cache.scratch(&key), code).and_then(|()| cache.keep(&key)).map_err(kept)?
        }
    };
    #[expect(unsafe_code, reason = "compiled code is run as it is")]
    // SAFETY: only this user can write in the cache, and what lies there under such a name came from this compiler.
    let module = unsafe { Module::deserialize_open_file(engine, compiled) };
    module.map_err(said)
}
