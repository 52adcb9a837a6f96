//! Loads a compiled kernel into this process and runs its blocks on all cores.

use std::ffi::{CStr, CString, c_char, c_uint, c_ulong, c_void};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use crate::partition::BlockSet;
use crate::{KernelError, cores};

/// The signature of `kos_blocks`, the entry point of every compiled kernel. It runs a range of blocks one
/// after another. Its parameters are the kernel's arguments, the grid dimensions, and the start and end of
/// the range.
type BlocksFn = unsafe extern "C" fn(*const *mut c_void, *const c_uint, c_ulong, c_ulong);

/// The stack size of each worker thread. The stack is large because it holds the variables of a whole block,
/// but only pages that are touched consume memory.
const STACK_BYTES: usize = 16 << 20;
/// The number of work chunks per core. Small chunks let all cores finish at about the same time.
const CHUNKS_PER_CORE: u64 = 16;

/// Loads a compiled kernel and returns its entry point. The library is never unloaded.
pub(super) fn load(library: &File) -> Result<BlocksFn, KernelError> {
    let path = CString::new(format!("/proc/self/fd/{}", library.as_raw_fd()))
        .map_err(|e| KernelError::new(e.to_string()))?;
    #[expect(unsafe_code, reason = "calls into a compiled kernel library")]
    // SAFETY: the library was compiled for this process and runs no code when it is loaded. The translator
    // defines `kos_blocks` with this signature in every library.
    let found = unsafe {
        let handle = libc::dlopen(path.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL);
        let symbol = if handle.is_null() { handle } else { libc::dlsym(handle, c"kos_blocks".as_ptr()) };
        (!symbol.is_null()).then(|| std::mem::transmute::<*mut c_void, BlocksFn>(symbol))
    };
    found.ok_or_else(|| KernelError::new(format!("the compiled kernel cannot be loaded: {}", dl_error())))
}

fn dl_error() -> String {
    #[expect(unsafe_code, reason = "the loader has no safe interface")]
    // SAFETY: the string from `dlerror` is valid until the next call to the dynamic loader, and is copied
    // before then.
    unsafe {
        let text: *mut c_char = libc::dlerror();
        if text.is_null() {
            "no reason given".into()
        } else {
            CStr::from_ptr(text).to_string_lossy().into_owned()
        }
    }
}

/// Pointers to the values of a kernel's arguments.
struct ArgumentPointers<'a>(&'a [*mut c_void]);

impl ArgumentPointers<'_> {
    const fn pointer(&self) -> *const *mut c_void {
        self.0.as_ptr()
    }
}

#[expect(unsafe_code, reason = "raw pointers are not Sync")]
// SAFETY: kernels only read the argument values. The mapped files to which they point are shared by all
// threads, as the CUDA programming model expects.
unsafe impl Sync for ArgumentPointers<'_> {}

/// Runs this task's blocks of the grid on all cores, and waits for them to finish.
pub(super) fn run(blocks: BlocksFn, arguments: &[*mut c_void], grid: [u32; 3], share: BlockSet) {
    let (arguments, next) = (ArgumentPointers(arguments), AtomicU64::new(0));
    let portion = (share.count / (cores() as u64 * CHUNKS_PER_CORE)).max(1);
    let work = &|| loop {
        let first = next.fetch_add(portion, Ordering::Relaxed);
        if first >= share.count {
            break;
        }
        for numbers in share.block_indices(first..share.count.min(first + portion)) {
            #[expect(unsafe_code, reason = "calls into a compiled kernel library")]
            // SAFETY: the arguments have the types for which the library was compiled, and the files stay
            // mapped until all threads have finished. The kernel's own code is trusted, because this process
            // holds nothing else that it could damage.
            unsafe {
                blocks(arguments.pointer(), grid.as_ptr(), numbers.start, numbers.end);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..cores() {
            // A failed spawn is not fatal, because the other threads take over the work.
            if let Err(e) = thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work) {
                eprintln!("kernel: cannot start a thread: {e}");
            }
        }
    });
    // Run any remaining blocks on this thread. Blocks remain only if no worker thread could be started.
    work();
}
