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

use crate::memory::Memory;

/// The values of `threadIdx`, `blockIdx`, `blockDim` and `gridDim`, in that order.
type Place = [[u32; 3]; 4];

/// Describes a compiled kernel. The layout matches `kos_kernel` in `kernel.h`.
#[repr(C)]
pub(crate) struct Kernel {
    thread: extern "C" fn(*const Place, *const *const u64),
    pub(crate) count: usize,
    meets: bool,
}

pub(crate) enum Work {
    Copy { from: usize, to: usize, bytes: usize },
    Clear { at: usize, bytes: usize },
    Launch { kernel: &'static Kernel, grid: [u32; 3], block: [u32; 3], arguments: Vec<u64> },
}

pub(crate) struct Device {
    /// The allocations from `cuMemAlloc_v2`, keyed by address.
    pub(crate) memory: BTreeMap<usize, Vec<u64>>,
    pub(crate) shared: Memory,
    /// The address ranges of global variables in loaded kernels.
    pub(crate) variables: Vec<Range<usize>>,
    pub(crate) registered: BTreeSet<usize>,
    pub(crate) refused: usize,
    pub(crate) lanes: Vec<Vec<Work>>,
}

static DEVICE: Mutex<Device> = Mutex::new(Device {
    memory: BTreeMap::new(),
    shared: Memory::new(),
    variables: Vec::new(),
    registered: BTreeSet::new(),
    refused: 0,
    lanes: Vec::new(),
});

/// The barrier that implements `__syncthreads()` for the block that is currently running.
static MEETING: RwLock<Option<Barrier>> = RwLock::new(None);

extern "C" fn meet() {
    let meeting = MEETING.read().unwrap_or_else(PoisonError::into_inner);
    meeting.as_ref().map(Barrier::wait);
}

impl Device {
    pub(crate) fn lock() -> MutexGuard<'static, Self> {
        DEVICE.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the `PROT_*` permissions of an address range, or `None` if it is not within GPU memory.
    fn rights(&self, at: usize, bytes: usize) -> Option<c_int> {
        let found = self.memory.range(..=at).next_back();
        let is_own = found.is_some_and(|(start, words)| at + bytes <= start + words.len() * 8)
            || self.variables.iter().any(|variable| variable.contains(&at) && at + bytes <= variable.end);
        if is_own { Some(libc::PROT_READ | libc::PROT_WRITE) } else { self.shared.rights(at, bytes) }
    }

    /// Validates a copy. `inside` says whether the source and the destination are each expected to be GPU
    /// memory.
    pub(crate) fn check(&self, (from, to): (usize, usize), inside: [bool; 2], bytes: usize) -> CUresult {
        let (from, to) = (self.rights(from, bytes), self.rights(to, bytes));
        let lets = |rights: Option<c_int>, right| rights.is_none_or(|rights| rights & right != 0);
        match [from.is_some(), to.is_some()] == inside {
            false => CUDA_ERROR_INVALID_VALUE,
            true if lets(from, libc::PROT_READ) && lets(to, libc::PROT_WRITE) => CUDA_SUCCESS,
            true => CUDA_ERROR_ILLEGAL_ADDRESS,
        }
    }

    pub(crate) fn clear(&mut self, lane: usize, at: usize, bytes: usize) {
        assert!(self.rights(at, bytes).is_some(), "the range must be GPU memory");
        self.lanes[lane].push(Work::Clear { at, bytes });
    }

    pub(crate) fn wait(&mut self, lane: usize) {
        std::mem::take(&mut self.lanes[lane]).into_iter().for_each(Work::happen);
    }
}

impl Work {
    pub(crate) fn happen(self) {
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
    let device = Device::lock();
    let is_idle = device.lanes.iter().all(Vec::is_empty);
    if !is_idle || !device.memory.is_empty() || !device.registered.is_empty() {
        eprintln!(
            "no GPU: left behind: {} pieces of memory, {} registered; all work is done: {is_idle}",
            device.memory.len(),
            device.registered.len()
        );
        std::process::abort();
    }
}

fn places([x, y, z]: [u32; 3]) -> impl Iterator<Item = [u32; 3]> {
    (0..z).flat_map(move |z| (0..y).flat_map(move |y| (0..x).map(move |x| [x, y, z])))
}

fn run(kernel: &Kernel, grid: [u32; 3], block: [u32; 3], arguments: &[u64]) {
    let one = |thread, at| {
        let places: Vec<*const u64> = arguments.iter().map(ptr::from_ref).collect();
        (kernel.thread)(&[thread, at, block, grid], places.as_ptr());
    };
    for at in places(grid) {
        if !kernel.meets {
            places(block).for_each(|thread| one(thread, at));
            continue;
        }
        let threads = block.iter().product::<u32>() as usize;
        *MEETING.write().unwrap_or_else(PoisonError::into_inner) = Some(Barrier::new(threads));
        thread::scope(|scope| places(block).for_each(|thread| drop(scope.spawn(move || one(thread, at)))));
    }
}

/// Creates an anonymous in-memory file.
pub(crate) fn unnamed(title: &str) -> File {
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
    let mut file = unnamed("no GPU");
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
