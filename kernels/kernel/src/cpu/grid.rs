//! A compiled kernel in this process, and its blocks on all cores.

use std::ffi::{CStr, CString, c_char, c_uint, c_ulong, c_void};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use crate::share::Share;
use crate::{Failed, cores};

/// Runs blocks `first` to `last`, one after another: `kos_blocks` of every library.
type Blocks = unsafe extern "C" fn(*const *mut c_void, *const c_uint, c_ulong, c_ulong);

/// For what a kernel keeps in its blocks: memory is taken only as it is touched.
const STACK_BYTES: usize = 16 << 20;
/// Portions of work for each core, so that all end together.
const PORTIONS: u64 = 16;

/// Load a library; it stays until the process ends.
pub(super) fn load(library: &File) -> Result<Blocks, Failed> {
    let path = CString::new(format!("/proc/self/fd/{}", library.as_raw_fd()))
        .map_err(|e| Failed::new(e.to_string()))?;
    #[expect(unsafe_code, reason = "a kernel is code, and is called")]
    // SAFETY: the library was compiled for this process and runs no code when it is loaded. The symbol is the one that
    // each library is given, with this signature.
    let found = unsafe {
        let handle = libc::dlopen(path.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL);
        let symbol = if handle.is_null() { handle } else { libc::dlsym(handle, c"kos_blocks".as_ptr()) };
        (!symbol.is_null()).then(|| std::mem::transmute::<*mut c_void, Blocks>(symbol))
    };
    found.ok_or_else(|| Failed::new(format!("the compiled kernel cannot be loaded: {}", why())))
}

fn why() -> String {
    #[expect(unsafe_code, reason = "the loader has no safe interface")]
    // SAFETY: the text is valid until the next call of the loader, and copied before.
    unsafe {
        let text: *mut c_char = libc::dlerror();
        if text.is_null() {
            "no reason given".into()
        } else {
            CStr::from_ptr(text).to_string_lossy().into_owned()
        }
    }
}

/// Where the arguments' values are.
struct Arguments<'a>(&'a [*mut c_void]);

impl Arguments<'_> {
    const fn pointer(&self) -> *const *mut c_void {
        self.0.as_ptr()
    }
}

#[expect(unsafe_code, reason = "pointers do not say who may follow them")]
// SAFETY: kernels only read the values. The regions behind them are shared by all threads of a kernel, which is what a
// kernel is written for.
unsafe impl Sync for Arguments<'_> {}

/// Run a share of the grid's blocks, and return when the last has ended.
pub(super) fn run(blocks: Blocks, arguments: &[*mut c_void], grid: [u32; 3], share: Share) {
    let (arguments, next) = (Arguments(arguments), AtomicU64::new(0));
    let portion = (share.count / (cores() as u64 * PORTIONS)).max(1);
    let work = &|| loop {
        let first = next.fetch_add(portion, Ordering::Relaxed);
        if first >= share.count {
            break;
        }
        for numbers in share.numbers(first..share.count.min(first + portion)) {
            #[expect(unsafe_code, reason = "a kernel is code, and is called")]
            // SAFETY: the values have the types that the library was compiled for, and the regions are mapped until all
            // threads have ended. What the kernel does with them is its author's word; the process holds nothing else.
            unsafe {
                blocks(arguments.pointer(), grid.as_ptr(), numbers.start, numbers.end);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..cores() {
            // Fewer threads do the same work.
            if let Err(e) = thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work) {
                eprintln!("kernel: cannot start a thread: {e}");
            }
        }
    });
    // None could be started.
    work();
}
