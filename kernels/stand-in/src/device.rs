//! The simulated GPU: its memory, its streams, and kernel execution on the CPU.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, CString, c_int, c_void};
use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::os::fd::{AsRawFd, FromRawFd};
use std::ptr;
use std::sync::{Barrier, Mutex, MutexGuard, PoisonError, RwLock};
use std::thread;

use cudarc::driver::sys::CUresult::{self, *};

use crate::memory::ShareableMemory;

/// The values of `threadIdx`, `blockIdx`, `blockDim` and `gridDim`, in that order.
type ThreadCoordinates = [[u32; 3]; 4];

/// Describes a compiled kernel. The layout matches `kos_kernel` in `kernel.h`.
#[repr(C)]
pub(crate) struct Kernel {
    thread: extern "C" fn(*const ThreadCoordinates, *const *const u64),
    pub(crate) count: usize,
    has_barrier: bool,
}

pub(crate) enum StreamOperation {
    Copy { from: usize, to: usize, bytes: usize },
    Clear { at: usize, bytes: usize },
    Launch { kernel: &'static Kernel, grid: [u32; 3], block: [u32; 3], arguments: Vec<u64> },
}

pub(crate) struct SimulatedGpu {
    /// The allocations from `cuMemAlloc_v2`, keyed by address.
    pub(crate) memory: BTreeMap<usize, Vec<u64>>,
    pub(crate) shared: ShareableMemory,
    /// The address ranges of global variables in loaded kernels.
    pub(crate) variables: Vec<Range<usize>>,
    pub(crate) registered: BTreeSet<usize>,
    pub(crate) refused: usize,
    pub(crate) streams: Vec<Vec<StreamOperation>>,
    /// The context in which each of the `streams` was created.
    pub(crate) stream_contexts: Vec<usize>,
}

static DEVICE: Mutex<SimulatedGpu> = Mutex::new(SimulatedGpu {
    memory: BTreeMap::new(),
    shared: ShareableMemory::new(),
    variables: Vec::new(),
    registered: BTreeSet::new(),
    refused: 0,
    streams: Vec::new(),
    stream_contexts: Vec::new(),
});

/// The barrier that implements `__syncthreads()` for the block that is currently running.
static BLOCK_BARRIER: RwLock<Option<Barrier>> = RwLock::new(None);

extern "C" fn meet() {
    let barrier = BLOCK_BARRIER.read().unwrap_or_else(PoisonError::into_inner);
    barrier.as_ref().map(Barrier::wait);
}

impl SimulatedGpu {
    pub(crate) fn lock() -> MutexGuard<'static, Self> {
        DEVICE.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the `PROT_*` permissions of an address range, or `None` if it is not within GPU memory.
    fn protection(&self, at: usize, bytes: usize) -> Option<c_int> {
        let found = self.memory.range(..=at).next_back();
        let is_own = found.is_some_and(|(start, words)| at + bytes <= start + words.len() * 8)
            || self.variables.iter().any(|variable| variable.contains(&at) && at + bytes <= variable.end);
        if is_own { Some(libc::PROT_READ | libc::PROT_WRITE) } else { self.shared.protection(at, bytes) }
    }

    /// Validates the address ranges of a copy. `inside[0]` is true if the source should be GPU memory, and
    /// `inside[1]` if the destination should be.
    pub(crate) fn check(&self, (from, to): (usize, usize), inside: [bool; 2], bytes: usize) -> CUresult {
        let (from, to) = (self.protection(from, bytes), self.protection(to, bytes));
        let lets = |rights: Option<c_int>, right| rights.is_none_or(|rights| rights & right != 0);
        match [from.is_some(), to.is_some()] == inside {
            false => CUDA_ERROR_INVALID_VALUE,
            true if lets(from, libc::PROT_READ) && lets(to, libc::PROT_WRITE) => CUDA_SUCCESS,
            true => CUDA_ERROR_ILLEGAL_ADDRESS,
        }
    }

    pub(crate) fn clear(&mut self, stream: usize, at: usize, bytes: usize) {
        assert!(self.protection(at, bytes).is_some(), "the range must be GPU memory");
        self.streams[stream].push(StreamOperation::Clear { at, bytes });
    }

    pub(crate) fn wait(&mut self, stream: usize) {
        std::mem::take(&mut self.streams[stream]).into_iter().for_each(StreamOperation::execute);
    }
}

impl StreamOperation {
    pub(crate) fn execute(self) {
        match self {
            // SAFETY: the GPU ranges were validated when the copy was queued, and the API's caller vouches
            // for any host range.
            Self::Copy { from, to, bytes } => unsafe {
                ptr::copy_nonoverlapping(from as *const u8, to as *mut u8, bytes);
            },
            // SAFETY: the range was checked to be GPU memory when the work was queued.
            Self::Clear { at, bytes } => unsafe { ptr::write_bytes(at as *mut u8, 0, bytes) },
            Self::Launch { kernel, grid, block, arguments } => run(kernel, grid, block, &arguments),
        }
    }
}

/// An exit handler that aborts if the program leaked GPU memory, left host memory pinned or did not wait for
/// queued work.
pub(crate) extern "C" fn check() {
    let device = SimulatedGpu::lock();
    let is_idle = device.streams.iter().all(Vec::is_empty);
    if !is_idle || !device.memory.is_empty() || !device.registered.is_empty() {
        eprintln!(
            "no GPU: left behind: {} pieces of memory, {} registered; all work is done: {is_idle}",
            device.memory.len(),
            device.registered.len()
        );
        std::process::abort();
    }
}

fn indices([x, y, z]: [u32; 3]) -> impl Iterator<Item = [u32; 3]> {
    (0..z).flat_map(move |z| (0..y).flat_map(move |y| (0..x).map(move |x| [x, y, z])))
}

fn run(kernel: &Kernel, grid: [u32; 3], block: [u32; 3], arguments: &[u64]) {
    let one = |thread, at| {
        let pointers: Vec<*const u64> = arguments.iter().map(ptr::from_ref).collect();
        (kernel.thread)(&[thread, at, block, grid], pointers.as_ptr());
    };
    for at in indices(grid) {
        if !kernel.has_barrier {
            indices(block).for_each(|thread| one(thread, at));
            continue;
        }
        let threads = block.iter().product::<u32>() as usize;
        *BLOCK_BARRIER.write().unwrap_or_else(PoisonError::into_inner) = Some(Barrier::new(threads));
        thread::scope(|scope| indices(block).for_each(|thread| drop(scope.spawn(move || one(thread, at)))));
    }
}

/// Creates an anonymous in-memory file.
pub(crate) fn memfd(title: &str) -> File {
    let title = CString::new(title).expect("a text without zeros");
    // SAFETY: `title` is NUL-terminated.
    let fd = unsafe { libc::memfd_create(title.as_ptr(), libc::MFD_CLOEXEC) };
    assert!(fd >= 0, "a file in memory");
    // SAFETY: the descriptor was just created, and nothing else owns it.
    unsafe { File::from_raw_fd(fd) }
}

/// Loads a compiled library, which is never unloaded. Returns `None` if it was not built for the simulated
/// GPU.
pub(crate) fn load(library: &[u8]) -> Option<*mut c_void> {
    let mut file = memfd("no GPU");
    file.write_all(library).expect("a file in memory");
    let path = format!("/proc/self/fd/{}\0", file.as_raw_fd());
    // SAFETY: the path is NUL-terminated, and the library runs no code when it is loaded.
    unsafe {
        let module = libc::dlopen(path.as_ptr().cast(), libc::RTLD_NOW | libc::RTLD_LOCAL);
        let barrier = find(module, c"kos_barrier")?;
        barrier.cast::<extern "C" fn()>().write(meet);
        Some(module)
    }
}

pub(crate) fn find(module: *mut c_void, name: &CStr) -> Option<*mut c_void> {
    // SAFETY: `module` comes from `dlopen`, and `name` is NUL-terminated.
    let found = unsafe { libc::dlsym(module, name.as_ptr()) };
    (!found.is_null()).then_some(found)
}
