//! Runs WebAssembly kernels. As with C kernels, the entry function is called once per block. Each core has
//! its own instance of the module, and the instances share only the mapped files.

use std::fmt::Display;
use std::path::Path;
use std::ptr::with_exposed_provenance_mut;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use wasmtime::unix::StoreExt;
use wasmtime::{Func, Instance, Memory, Module, Store, StoreLimits, Val, ValRaw, ValType};

use super::memory::{PAGE, show};
use super::{Bounds, module};
use crate::builtin::together;
use crate::manifest::{Direction, Manifest, Number};
use crate::values::Values;
use crate::{Failed, cores};

/// The number of work chunks per core. Small chunks let all cores finish at about the same time.
const PORTIONS: u64 = 16;

/// Runs the module in `bytes` for every block of the grid. `path` is used only in error messages.
pub(crate) fn run(
    path: &Path,
    bytes: &[u8],
    manifest: &Manifest,
    values: &Values,
    grid: [u32; 3],
) -> Result<(), Failed> {
    let bounds = Bounds::of_job()?;
    let blocks: u64 = grid.iter().map(|&extent| u64::from(extent)).product();
    // The fuel limit applies to all blocks together, so a single instance must run them all.
    let cores = if bounds.fuel.is_some() { 1 } else { cores().min(blocks as usize) };
    let (regions, arguments) = arguments(manifest, values);
    let regions_bytes = regions.last().map_or(0, Region::end);
    let engine = bounds.engine(Some(regions_bytes))?;
    let module = module(&engine, path, bytes)?;
    let entry = &manifest.entry;
    let kernel = Kernel { path, entry, module, bounds, cores, blocks, regions, regions_bytes, arguments };
    let next = AtomicU64::new(0);
    together(0..cores, |_| kernel.work(&next)).into_iter().collect()
}

/// The data of a Wasmtime store. A kernel has no imports, so only the limits are needed.
type Data = ((), StoreLimits);

/// An argument of the entry function, following the block index and the block count.
enum Argument {
    Number(Val),
    /// A file, given by its offset from the first mapped file in linear memory.
    Region(usize),
}

/// A file argument that is mapped in this process, and remapped into each instance's linear memory.
struct Region {
    name: String,
    address: usize,
    bytes: usize,
    /// The file's offset from the first mapped file in linear memory.
    offset: usize,
    is_written: bool,
}

impl Region {
    const fn end(&self) -> usize {
        self.offset + self.bytes.next_multiple_of(PAGE)
    }
}

fn arguments(manifest: &Manifest, values: &Values) -> (Vec<Region>, Vec<Argument>) {
    let mut regions: Vec<Region> = Vec::new();
    let mut argument = |(at, parameter): (usize, &crate::manifest::Parameter)| {
        let Some((address, bytes)) = values.place(at) else {
            return Argument::Number(number(parameter.kind, values.number(at)));
        };
        let is_written = parameter.direction != Some(Direction::In);
        if let Some(known) = regions.iter_mut().find(|region| region.address == address) {
            known.is_written |= is_written;
            return Argument::Region(known.offset);
        }
        let offset = regions.last().map_or(0, Region::end);
        regions.push(Region { name: parameter.name.clone(), address, bytes, offset, is_written });
        Argument::Region(offset)
    };
    let arguments = manifest.arguments.iter().enumerate().map(&mut argument).collect();
    (regions, arguments)
}

/// Converts a scalar, stored in the low bits of `bits`, to a WebAssembly value.
const fn number(kind: Number, bits: u64) -> Val {
    match kind {
        Number::U8 | Number::I32 | Number::U32 => Val::I32(bits as i32),
        Number::I64 | Number::U64 => Val::I64(bits as i64),
        Number::F32 => Val::F32(bits as u32),
        Number::F64 => Val::F64(bits),
    }
}

struct Kernel<'a> {
    path: &'a Path,
    entry: &'a str,
    module: Module,
    bounds: Bounds,
    cores: usize,
    blocks: u64,
    regions: Vec<Region>,
    regions_bytes: usize,
    arguments: Vec<Argument>,
}

/// One core's instance of the module.
struct Worker {
    store: Store<Data>,
    function: Func,
    /// The call arguments: the block index, the block count, and then the kernel's own arguments.
    arguments: Vec<ValRaw>,
    /// The host address of the first mapped file in this instance's linear memory.
    first: usize,
    /// The host address of the latest memory fault, as recorded by the signal handler.
    fault: Arc<AtomicUsize>,
}

impl Worker {
    fn call(&mut self, block: u64) -> wasmtime::Result<()> {
        // This also works for 32-bit modules, because `ValRaw` stores 32-bit values zero-extended.
        self.arguments[0] = ValRaw::u64(block);
        #[expect(unsafe_code, reason = "a checked call takes ten times as long, and blocks may be small")]
        // SAFETY: the function's type was checked to have exactly these parameters and no results.
        unsafe {
            self.function.call_unchecked(&mut self.store, &raw mut self.arguments[..])
        }
    }
}

impl Kernel<'_> {
    /// Runs blocks until none are left. `next` is the index of the first block that no thread has claimed.
    fn work(&self, next: &AtomicU64) -> Result<(), Failed> {
        let portion = (self.blocks / (self.cores as u64 * PORTIONS)).max(1);
        let done = self.worker().and_then(|mut worker| {
            loop {
                let first = next.fetch_add(portion, Ordering::Relaxed);
                if first >= self.blocks {
                    return Ok(());
                }
                for block in first..self.blocks.min(first + portion) {
                    worker.call(block).map_err(|e| self.trapped(&worker, &e))?;
                }
            }
        });
        // After an error, claim all remaining blocks so that the other threads stop.
        done.inspect_err(|_| next.store(self.blocks, Ordering::Relaxed))
    }

    fn worker(&self) -> Result<Worker, Failed> {
        let limit = (self.bounds.mem_bytes / self.cores).saturating_add(self.regions_bytes);
        let mut store = self.bounds.store(self.module.engine(), (), limit)?;
        if let Some(import) = self.module.imports().next() {
            let (from, name) = (import.module(), import.name());
            return Err(
                self.said(format!("the module imports {from}.{name}, but a kernel cannot have imports"))
            );
        }
        let instance =
            Instance::new(&mut store, &self.module, &[]).map_err(|e| self.said(self.bounds.why(&e)))?;
        let memory = instance.get_memory(&mut store, "memory");
        let is_64 = memory.is_some_and(|memory| memory.ty(&store).is_64());
        if !is_64 && self.blocks > u64::from(u32::MAX) {
            let blocks = self.blocks;
            return Err(
                self.said(format!("{blocks} blocks are too many for a 32-bit module: compile it for wasm64"))
            );
        }
        let first = if self.regions.is_empty() { 0 } else { self.show_regions(&mut store, memory)? };
        let base = memory.map_or(0, |memory| memory.data_ptr(&store).addr());
        let given = self.arguments.iter().map(|argument| match argument {
            Argument::Number(number) => *number,
            Argument::Region(offset) => size(is_64, (first - base + offset) as u64),
        });
        let arguments: Vec<_> = [size(is_64, 0), size(is_64, self.blocks)].into_iter().chain(given).collect();
        let function = self.function(&mut store, instance, &arguments)?;
        let arguments =
            arguments.iter().map(|argument| argument.to_raw(&mut store)).collect::<Result<_, _>>();
        let arguments = arguments.map_err(|e| self.said(e))?;
        let fault = Arc::new(AtomicUsize::new(0));
        let seen = Arc::clone(&fault);
        #[expect(unsafe_code, reason = "only a signal handler receives the fault address")]
        // SAFETY: the handler receives a valid `siginfo_t` from Linux and only does an atomic store. It
        // returns false, so Wasmtime still handles the signal.
        unsafe {
            store.set_signal_handler(move |_, info, _| {
                seen.store((*info).si_addr().addr(), Ordering::Relaxed);
                false
            });
        }
        Ok(Worker { store, function, arguments, first, fault })
    }

    /// Maps the file arguments into linear memory after the module's own pages. Returns the host address of
    /// the first file.
    fn show_regions(&self, store: &mut Store<Data>, memory: Option<Memory>) -> Result<usize, Failed> {
        let memory = memory
            .ok_or_else(|| self.said("the module must export \"memory\", into which its files are mapped"))?;
        let bytes = self.regions_bytes;
        let own = memory.grow(&mut *store, (bytes / PAGE) as u64).map_err(|_| {
            self.said(format!(
                "{bytes} bytes of files do not fit into the module's linear memory, which is limited to 4 \
                 GiB or to the maximum set at link time: raise that maximum, or compile for wasm64"
            ))
        })?;
        let first = memory.data_ptr(&*store).wrapping_add(own as usize * PAGE);
        for region in &self.regions {
            let from = with_exposed_provenance_mut(region.address);
            #[expect(unsafe_code, reason = "files are remapped into linear memory")]
            // SAFETY: the linear memory has just grown by the total size of the files, and the module has not
            // used that range yet.
            let shown = unsafe { show(from, region.bytes, first.wrapping_add(region.offset).cast()) };
            shown.map_err(|e| self.said(format!("{}: {e}", region.name)))?;
        }
        Ok(first.expose_provenance())
    }

    /// Looks up the exported entry function, and checks that its type matches `arguments`.
    fn function(
        &self,
        store: &mut Store<Data>,
        instance: Instance,
        arguments: &[Val],
    ) -> Result<Func, Failed> {
        let entry = self.entry;
        let function = instance.get_func(&mut *store, entry).ok_or_else(|| {
            let exports = self.module.exports().filter(|export| export.ty().func().is_some());
            let names: Vec<_> = exports.map(|export| export.name().to_owned()).collect();
            self.said(format!("the module exports no function {entry}; it exports [{}]", names.join(", ")))
        })?;
        let wanted = arguments.iter().map(|argument| argument.ty(&*store)).collect::<Result<Vec<_>, _>>();
        let wanted = signature(wanted.map_err(|e| self.said(e))?.into_iter(), [].into_iter());
        let kind = function.ty(&*store);
        let found = signature(kind.params(), kind.results());
        if found != wanted {
            return Err(self.said(format!(
                "{entry} has the type {found}, but kernel.toml requires {wanted}: the block index, the \
                 block count, and then the arguments, with files passed by address"
            )));
        }
        Ok(function)
    }

    fn trapped(&self, worker: &Worker, error: &wasmtime::Error) -> Failed {
        let fault = worker.fault.load(Ordering::Relaxed).checked_sub(worker.first);
        let touched = |region: &&Region| {
            fault.is_some_and(|at| (region.offset..region.offset + region.bytes).contains(&at))
        };
        match self.regions.iter().find(touched) {
            Some(region) if !region.is_written => {
                self.said(format!("the kernel wrote to {}, which has direction = \"in\"", region.name))
            }
            _ => self.said(self.bounds.why(error)),
        }
    }

    fn said(&self, why: impl Display) -> Failed {
        Failed::new(format!("{}: {why}", self.path.display()))
    }
}

/// Converts an address or block count to an integer of the module's pointer width, which matches C's
/// `unsigned long`.
const fn size(is_64: bool, size: u64) -> Val {
    if is_64 { Val::I64(size as i64) } else { Val::I32(size as i32) }
}

/// Formats a function type, such as `(i32, f32) -> ()`.
fn signature(params: impl Iterator<Item = ValType>, results: impl Iterator<Item = ValType>) -> String {
    let list = |types: Vec<String>| types.join(", ");
    let params = list(params.map(|kind| kind.to_string()).collect());
    format!("({params}) -> ({})", list(results.map(|kind| kind.to_string()).collect()))
}
