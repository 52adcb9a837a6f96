//! Runs WebAssembly kernels. As with C kernels, the entry function is called once per block. Each core has
//! its own instance of the module, and the instances share only the mapped files.

use std::fmt::Display;
use std::path::Path;
use std::ptr::with_exposed_provenance_mut;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use wasmtime::unix::StoreExt;
use wasmtime::{Func, Instance, Memory, Module, Store, StoreLimits, Val, ValRaw, ValType};

use super::memory::{PAGE, remap_file};
use super::{WasmLimits, module};
use crate::builtin::in_parallel;
use crate::manifest::{Direction, Manifest, Number};
use crate::values::KernelArguments;
use crate::{KernelError, cores};

/// The grid's blocks are divided into this many chunks per core. A core takes one chunk at a time, so small
/// chunks let all cores finish at about the same time.
const CHUNKS_PER_CORE: u64 = 16;

/// Runs the module in `bytes` for every block of the grid. `path` is used only in error messages.
pub(crate) fn run(
    path: &Path,
    bytes: &[u8],
    manifest: &Manifest,
    values: &KernelArguments,
    grid: [u32; 3],
) -> Result<(), KernelError> {
    let limits = WasmLimits::from_env()?;
    let blocks: u64 = grid.iter().map(|&extent| u64::from(extent)).product();
    // Use only one core if the job limits the number of instructions (`fuel`). Each core would count its
    // instructions separately, but the limit must apply to the total.
    let cores = if limits.fuel.is_some() { 1 } else { cores().min(blocks as usize) };
    let (files, arguments) = arguments(manifest, values);
    let files_bytes = files.last().map_or(0, WasmFile::end);
    let engine = limits.engine(Some(files_bytes))?;
    let module = module(&engine, path, bytes)?;
    let entry = &manifest.entry;
    let kernel = WasmKernel { path, entry, module, limits, cores, blocks, files, files_bytes, arguments };
    let next = AtomicU64::new(0);
    in_parallel(0..cores, |_| kernel.work(&next)).into_iter().collect()
}

/// The host state that Wasmtime keeps for an instance. It holds only the resource limits, because a kernel
/// imports no host functions.
type StoreData = ((), StoreLimits);

/// An argument that `kernel.toml` declares. The entry function receives these arguments after the block index
/// and the block count.
enum WasmArgument {
    Number(Val),
    /// A file argument. The value is its byte offset within the part of linear memory in which files are
    /// mapped.
    WasmFile(usize),
}

/// A file argument that is mapped in this process, and remapped into each instance's linear memory.
struct WasmFile {
    name: String,
    address: usize,
    bytes: usize,
    /// The file's offset from the first mapped file in linear memory.
    offset: usize,
    is_written: bool,
}

impl WasmFile {
    const fn end(&self) -> usize {
        self.offset + self.bytes.next_multiple_of(PAGE)
    }
}

fn arguments(manifest: &Manifest, values: &KernelArguments) -> (Vec<WasmFile>, Vec<WasmArgument>) {
    let mut files: Vec<WasmFile> = Vec::new();
    let mut argument = |(at, parameter): (usize, &crate::manifest::Parameter)| {
        let Some((address, bytes)) = values.mapping(at) else {
            return WasmArgument::Number(number(parameter.kind, values.number(at)));
        };
        let is_written = parameter.direction != Some(Direction::In);
        if let Some(known) = files.iter_mut().find(|file| file.address == address) {
            known.is_written |= is_written;
            return WasmArgument::WasmFile(known.offset);
        }
        let offset = files.last().map_or(0, WasmFile::end);
        files.push(WasmFile { name: parameter.name.clone(), address, bytes, offset, is_written });
        WasmArgument::WasmFile(offset)
    };
    let arguments = manifest.arguments.iter().enumerate().map(&mut argument).collect();
    (files, arguments)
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

struct WasmKernel<'a> {
    path: &'a Path,
    entry: &'a str,
    module: Module,
    limits: WasmLimits,
    cores: usize,
    blocks: u64,
    files: Vec<WasmFile>,
    files_bytes: usize,
    arguments: Vec<WasmArgument>,
}

/// One core's instance of the module.
struct WasmWorker {
    store: Store<StoreData>,
    function: Func,
    /// The call arguments: the block index, the block count, and then the kernel's own arguments.
    arguments: Vec<ValRaw>,
    /// The host address of the first mapped file in this instance's linear memory.
    files_address: usize,
    /// The host address of the latest memory fault, as recorded by the signal handler.
    fault: Arc<AtomicUsize>,
}

impl WasmWorker {
    fn call(&mut self, block: u64) -> wasmtime::Result<()> {
        // Pass the block index as a `u64`. This also works for 32-bit modules, because `ValRaw` stores 32-bit
        // values zero-extended.
        self.arguments[0] = ValRaw::u64(block);
        #[expect(unsafe_code, reason = "a checked call takes ten times as long, and blocks may be small")]
        // SAFETY: the function's type was checked to have exactly these parameters and no results.
        unsafe {
            self.function.call_unchecked(&mut self.store, &raw mut self.arguments[..])
        }
    }
}

impl WasmKernel<'_> {
    /// Runs blocks until none are left. `next` is the index of the first block that no thread has claimed.
    fn work(&self, next: &AtomicU64) -> Result<(), KernelError> {
        let portion = (self.blocks / (self.cores as u64 * CHUNKS_PER_CORE)).max(1);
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

    fn worker(&self) -> Result<WasmWorker, KernelError> {
        let limit = (self.limits.mem_bytes / self.cores).saturating_add(self.files_bytes);
        let mut store = self.limits.store(self.module.engine(), (), limit)?;
        if let Some(import) = self.module.imports().next() {
            let (from, name) = (import.module(), import.name());
            return Err(
                self.error(format!("the module imports {from}.{name}, but a kernel cannot have imports"))
            );
        }
        let instance = Instance::new(&mut store, &self.module, &[])
            .map_err(|e| self.error(self.limits.describe_error(&e)))?;
        let memory = instance.get_memory(&mut store, "memory");
        let is_64 = memory.is_some_and(|memory| memory.ty(&store).is_64());
        if !is_64 && self.blocks > u64::from(u32::MAX) {
            let blocks = self.blocks;
            return Err(self
                .error(format!("{blocks} blocks are too many for a 32-bit module: compile it for wasm64")));
        }
        let first = if self.files.is_empty() { 0 } else { self.map_files(&mut store, memory)? };
        let base = memory.map_or(0, |memory| memory.data_ptr(&store).addr());
        let given = self.arguments.iter().map(|argument| match argument {
            WasmArgument::Number(number) => *number,
            WasmArgument::WasmFile(offset) => size(is_64, (first - base + offset) as u64),
        });
        let arguments: Vec<_> = [size(is_64, 0), size(is_64, self.blocks)].into_iter().chain(given).collect();
        let function = self.function(&mut store, instance, &arguments)?;
        let arguments =
            arguments.iter().map(|argument| argument.to_raw(&mut store)).collect::<Result<_, _>>();
        let arguments = arguments.map_err(|e| self.error(e))?;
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
        Ok(WasmWorker { store, function, arguments, files_address: first, fault })
    }

    /// Maps the file arguments into linear memory after the module's own pages. Returns the host address of
    /// the first file.
    fn map_files(&self, store: &mut Store<StoreData>, memory: Option<Memory>) -> Result<usize, KernelError> {
        let memory = memory.ok_or_else(|| {
            self.error("the module must export \"memory\", into which its files are mapped")
        })?;
        let bytes = self.files_bytes;
        let own = memory.grow(&mut *store, (bytes / PAGE) as u64).map_err(|_| {
            self.error(format!(
                "{bytes} bytes of files do not fit into the module's linear memory, which is limited to 4 \
                 GiB or to the maximum set at link time: raise that maximum, or compile for wasm64"
            ))
        })?;
        let first = memory.data_ptr(&*store).wrapping_add(own as usize * PAGE);
        for file in &self.files {
            let from = with_exposed_provenance_mut(file.address);
            #[expect(unsafe_code, reason = "files are remapped into linear memory")]
            // SAFETY: the linear memory has just grown by the total size of the files, and the module has not
            // used that range yet.
            let mapped = unsafe { remap_file(from, file.bytes, first.wrapping_add(file.offset).cast()) };
            mapped.map_err(|e| self.error(format!("{}: {e}", file.name)))?;
        }
        Ok(first.expose_provenance())
    }

    /// Looks up the exported entry function, and checks that its type matches `arguments`.
    fn function(
        &self,
        store: &mut Store<StoreData>,
        instance: Instance,
        arguments: &[Val],
    ) -> Result<Func, KernelError> {
        let entry = self.entry;
        let function = instance.get_func(&mut *store, entry).ok_or_else(|| {
            let exports = self.module.exports().filter(|export| export.ty().func().is_some());
            let names: Vec<_> = exports.map(|export| export.name().to_owned()).collect();
            self.error(format!("the module exports no function {entry}; it exports [{}]", names.join(", ")))
        })?;
        let expected = arguments.iter().map(|argument| argument.ty(&*store)).collect::<Result<Vec<_>, _>>();
        let expected = signature(expected.map_err(|e| self.error(e))?.into_iter(), [].into_iter());
        let kind = function.ty(&*store);
        let found = signature(kind.params(), kind.results());
        if found != expected {
            return Err(self.error(format!(
                "{entry} has the type {found}, but kernel.toml requires {expected}: the block index, the \
                 block count, and then the arguments, with files passed by address"
            )));
        }
        Ok(function)
    }

    fn trapped(&self, worker: &WasmWorker, error: &wasmtime::Error) -> KernelError {
        let fault = worker.fault.load(Ordering::Relaxed).checked_sub(worker.files_address);
        let touched =
            |file: &&WasmFile| fault.is_some_and(|at| (file.offset..file.offset + file.bytes).contains(&at));
        match self.files.iter().find(touched) {
            Some(file) if !file.is_written => {
                self.error(format!("the kernel wrote to {}, which has direction = \"in\"", file.name))
            }
            _ => self.error(self.limits.describe_error(error)),
        }
    }

    fn error(&self, why: impl Display) -> KernelError {
        KernelError::new(format!("{}: {why}", self.path.display()))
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
