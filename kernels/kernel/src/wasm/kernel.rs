//! Kernels in wasm: a function that is called for each block, as in C. Each core has an instance of its own; what they
//! share is the regions.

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

/// Portions of work for each core, so that all end together.
const PORTIONS: u64 = 16;

/// Run a kernel over the regions, and return when the last block has ended. The path is for those who are told of errors.
pub(crate) fn run(
    path: &Path,
    bytes: &[u8],
    manifest: &Manifest,
    values: &Values,
    grid: [u32; 3],
) -> Result<(), Failed> {
    let bounds = Bounds::of_job()?;
    let blocks: u64 = grid.iter().map(|&extent| u64::from(extent)).product();
    // Fuel is one number for all blocks, so they are counted in one place.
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

/// Nothing but the limits: a kernel has no imports.
type Data = ((), StoreLimits);

/// What the function is given after the blocks.
enum Argument {
    Number(Val),
    /// How far behind the first region this one begins.
    Region(usize),
}

/// One that is mapped in this process, and again in each instance.
struct Region {
    name: String,
    address: usize,
    bytes: usize,
    /// Behind the first one.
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

/// From the first bytes.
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

/// What one core works with.
struct Worker {
    store: Store<Data>,
    function: Func,
    /// The block, how many there are, and the kernel's own.
    arguments: Vec<ValRaw>,
    /// Where in this process the regions begin.
    first: usize,
    /// Where in this process code last touched memory that it may not.
    fault: Arc<AtomicUsize>,
}

impl Worker {
    fn call(&mut self, block: u64) -> wasmtime::Result<()> {
        // Right for both widths: numbers of 32 bits are followed by zeros.
        self.arguments[0] = ValRaw::u64(block);
        #[expect(unsafe_code, reason = "a checked call takes ten times as long, and blocks may be small")]
        // SAFETY: the function has just these parameters, and no results.
        unsafe {
            self.function.call_unchecked(&mut self.store, &raw mut self.arguments[..])
        }
    }
}

impl Kernel<'_> {
    /// Do blocks as long as there are any; `next` is the first that nobody has begun.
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
        // The others need not go on.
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
        #[expect(unsafe_code, reason = "the address of a fault is told to handlers of signals alone")]
        // SAFETY: it is called with what the kernel tells of a signal, and only stores a number. False: the signal is not dealt with.
        unsafe {
            store.set_signal_handler(move |_, info, _| {
                seen.store((*info).si_addr().addr(), Ordering::Relaxed);
                false
            });
        }
        Ok(Worker { store, function, arguments, first, fault })
    }

    /// Have the regions appear behind the module's own pages; where that is in this process.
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
            #[expect(unsafe_code, reason = "regions are mapped where the module sees them")]
            // SAFETY: the memory has just grown by the size of all regions, and nothing of the module is there yet.
            let shown = unsafe { show(from, region.bytes, first.wrapping_add(region.offset).cast()) };
            shown.map_err(|e| self.said(format!("{}: {e}", region.name)))?;
        }
        Ok(first.expose_provenance())
    }

    /// The exported one, if it takes these arguments.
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

/// An address, or a number of blocks: as wide as the module's addresses, as `unsigned long` is in C.
const fn size(is_64: bool, size: u64) -> Val {
    if is_64 { Val::I64(size as i64) } else { Val::I32(size as i32) }
}

/// As wasm writes it.
fn signature(params: impl Iterator<Item = ValType>, results: impl Iterator<Item = ValType>) -> String {
    let list = |types: Vec<String>| types.join(", ");
    let params = list(params.map(|kind| kind.to_string()).collect());
    format!("({params}) -> ({})", list(results.map(|kind| kind.to_string()).collect()))
}
