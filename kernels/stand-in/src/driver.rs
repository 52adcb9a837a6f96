//! The simulated CUDA driver API, with the signatures from NVIDIA's `cuda.h`.

use std::cell::Cell;
use std::ffi::{CStr, CString, c_char, c_int, c_uint, c_void};
use std::path::PathBuf;
use std::slice;

use cudarc::driver::sys::CUresult::{self, *};
use cudarc::driver::sys::{
    CU_MEMHOSTREGISTER_PORTABLE, CU_MEMHOSTREGISTER_READ_ONLY, CUdevice_attribute, CUfunction_attribute,
};

use crate::compiler::MAGIC;
use crate::device::{self, Kernel, SimulatedGpu, StreamOperation};
use crate::{put, setting, should_fail};

pub(crate) const NAME: &CStr = c"a stand-in for tests, which is no GPU";
const FREE_BYTES: usize = 1 << 30;
/// The size that is reported for every global variable. It is fixed because `dlsym` does not return a
/// symbol's size. The only variable that is ever looked up is `kos_part`, which holds two `uint3` values.
const VARIABLE_BYTES: usize = 24;
/// The dynamic shared memory that an H200 gives a block by default, and on request.
const SHARED_BYTES: c_int = 48 << 10;
const SHARED_BYTES_MAX: c_int = 227 << 10;

/// Runs `work` as the body of a driver call, unless the test injects a failure or simulates a lost GPU.
/// `function` is the call's name.
pub(crate) fn api_call(function: &str, work: impl FnOnce(&mut SimulatedGpu) -> CUresult) -> CUresult {
    if setting::<PathBuf>("lost").is_some_and(|file| file.exists()) {
        return CUDA_ERROR_NO_DEVICE;
    }
    if should_fail(function) { CUDA_ERROR_UNKNOWN } else { work(&mut SimulatedGpu::lock()) }
}

/// Runs the body of an API function that fails only if the test injects a failure.
pub(crate) fn infallible_call(function: &str, work: impl FnOnce(&mut SimulatedGpu)) -> CUresult {
    api_call(function, |device| {
        work(device);
        CUDA_SUCCESS
    })
}

pub(crate) fn free_bytes() -> usize {
    setting("free").unwrap_or(FREE_BYTES)
}

/// Queues a copy on `stream`, or performs it immediately if there is no stream. `inside[0]` is true if the
/// source is GPU memory, and `inside[1]` if the destination is.
fn copy(
    function: &str,
    stream: Option<*mut c_void>,
    (from, to): (u64, u64),
    inside: [bool; 2],
    bytes: usize,
) -> CUresult {
    let (from, to) = (from as usize, to as usize);
    api_call(function, |device| {
        let status = device.check((from, to), inside, bytes);
        let work = StreamOperation::Copy { from, to, bytes };
        match stream {
            _ if status != CUDA_SUCCESS => {}
            Some(stream) => device.streams[stream_index(stream)].push(work),
            None => work.execute(),
        }
        status
    })
}

thread_local! {
    static CONTEXT: Cell<*mut c_void> = const { Cell::new(std::ptr::null_mut()) };
}

/// Converts a stream handle, which counts from 1, to an index.
fn stream_index(stream: *mut c_void) -> usize {
    (stream as usize).checked_sub(1).expect("a stream")
}

#[unsafe(no_mangle)]
extern "C" fn cuInit(_flags: c_uint) -> CUresult {
    // Fail if `/proc/thread-self/comm` cannot be opened for writing. NVIDIA's driver fails in the same case,
    // from version 570 on.
    if std::fs::File::create("/proc/thread-self/comm").is_err() {
        return CUDA_ERROR_OPERATING_SYSTEM;
    }
    infallible_call("cuInit", |_| {
        // SAFETY: the handler remains valid, because this library is not unloaded after initialization.
        unsafe { libc::atexit(device::check) };
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuDriverGetVersion(version: *mut c_int) -> CUresult {
    infallible_call("cuDriverGetVersion", |_| put(version, setting("version").unwrap_or(13) * 1000))
}

#[unsafe(no_mangle)]
extern "C" fn cuGetErrorString(error: CUresult, text: *mut *const c_char) -> CUresult {
    let message = CString::new(format!("the test wants {error:?}")).unwrap_or_default();
    put(text, message.into_raw());
    CUDA_SUCCESS
}

#[unsafe(no_mangle)]
extern "C" fn cuDeviceGetCount(count: *mut c_int) -> CUresult {
    infallible_call("cuDeviceGetCount", |_| put(count, 1))
}

#[unsafe(no_mangle)]
extern "C" fn cuDeviceGet(device: *mut c_int, number: c_int) -> CUresult {
    infallible_call("cuDeviceGet", |_| put(device, number))
}

#[unsafe(no_mangle)]
extern "C" fn cuDeviceGetName(name: *mut c_char, bytes: c_int, _device: c_int) -> CUresult {
    infallible_call("cuDeviceGetName", |_| {
        let message = NAME.to_bytes_with_nul();
        assert!(message.len() <= bytes as usize, "the buffer is too small");
        // SAFETY: the assertion above checks that the name fits in the caller's buffer.
        unsafe { name.cast::<u8>().copy_from_nonoverlapping(message.as_ptr(), message.len()) }
    })
}

/// Reports the UUID of the first GPU in `CUDA_VISIBLE_DEVICES`, or zeros. A number counts the GPUs in `/dev`.
#[unsafe(no_mangle)]
extern "C" fn cuDeviceGetUuid(uuid: *mut [u8; 16], _device: c_int) -> CUresult {
    infallible_call("cuDeviceGetUuid", |_| {
        let seen = std::env::var("CUDA_VISIBLE_DEVICES").unwrap_or_default();
        let first = seen.split(',').next().unwrap_or_default();
        let number = match first.strip_prefix("GPU-") {
            Some(name) => u128::from_str_radix(&name.replace('-', ""), 16).ok(),
            None => {
                first.parse().ok().and_then(|nth: usize| Some((*crate::monitor::minors().get(nth)?).into()))
            }
        };
        put(uuid, number.unwrap_or(0).to_be_bytes());
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuDeviceGetUuid_v2(uuid: *mut [u8; 16], device: c_int) -> CUresult {
    cuDeviceGetUuid(uuid, device)
}

#[unsafe(no_mangle)]
extern "C" fn cuDeviceGetAttribute(value: *mut c_int, which: CUdevice_attribute, _device: c_int) -> CUresult {
    let architecture = setting("architecture").unwrap_or(0);
    infallible_call("cuDeviceGetAttribute", |_| match which {
        CUdevice_attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR => put(value, architecture / 10),
        CUdevice_attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR => put(value, architecture % 10),
        other => unimplemented!("{other:?}"),
    })
}

/// Returns a context handle, which is the device's number plus one.
#[unsafe(no_mangle)]
extern "C" fn cuDevicePrimaryCtxRetain(context: *mut *mut c_void, device: c_int) -> CUresult {
    infallible_call("cuDevicePrimaryCtxRetain", |_| put(context, (device as usize + 1) as *mut c_void))
}

#[unsafe(no_mangle)]
extern "C" fn cuCtxSetCurrent(context: *mut c_void) -> CUresult {
    infallible_call("cuCtxSetCurrent", |_| CONTEXT.set(context))
}

#[unsafe(no_mangle)]
extern "C" fn cuCtxGetCurrent(context: *mut *mut c_void) -> CUresult {
    infallible_call("cuCtxGetCurrent", |_| put(context, CONTEXT.get()))
}

#[unsafe(no_mangle)]
extern "C" fn cuCtxGetDevice(device: *mut c_int) -> CUresult {
    let Some(number) = (CONTEXT.get() as usize).checked_sub(1) else { return CUDA_ERROR_INVALID_CONTEXT };
    infallible_call("cuCtxGetDevice", |_| put(device, number as c_int))
}

/// Waits only for the streams of the calling thread's current context.
#[unsafe(no_mangle)]
extern "C" fn cuCtxSynchronize() -> CUresult {
    if CONTEXT.get().is_null() {
        return CUDA_ERROR_INVALID_CONTEXT;
    }
    infallible_call("cuCtxSynchronize", |device| {
        for index in 0..device.streams.len() {
            if device.stream_contexts[index] == CONTEXT.get() as usize {
                device.wait(index);
            }
        }
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuStreamCreate(stream: *mut *mut c_void, _flags: c_uint) -> CUresult {
    infallible_call("cuStreamCreate", |device| {
        device.streams.push(Vec::new());
        device.stream_contexts.push(CONTEXT.get() as usize);
        put(stream, device.streams.len() as *mut c_void);
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuStreamDestroy_v2(stream: *mut c_void) -> CUresult {
    infallible_call("cuStreamDestroy_v2", |device| {
        assert!(device.streams[stream_index(stream)].is_empty(), "the stream has pending work")
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuStreamSynchronize(stream: *mut c_void) -> CUresult {
    let wait = |device: &mut SimulatedGpu| device.wait(stream_index(stream));
    let result = infallible_call("cuStreamSynchronize", wait);
    if result != CUDA_SUCCESS {
        // A failed synchronization also discards the stream's pending work.
        SimulatedGpu::lock().streams[stream_index(stream)].clear();
    }
    result
}

#[unsafe(no_mangle)]
extern "C" fn cuModuleLoadData(module: *mut *mut c_void, image: *const u8) -> CUresult {
    api_call("cuModuleLoadData", |_| {
        assert!(image.cast::<u64>().is_aligned(), "the code must be word-aligned");
        // SAFETY: every code image is longer than the magic bytes.
        if unsafe { slice::from_raw_parts(image, MAGIC.len()) } != MAGIC {
            return CUDA_ERROR_NO_BINARY_FOR_GPU;
        }
        // SAFETY: the simulated compiler writes the length after the magic bytes, followed by that many bytes
        // of code.
        let library = unsafe {
            let bytes = image.add(MAGIC.len()).cast::<usize>().read();
            slice::from_raw_parts(image.add(MAGIC.len() + size_of::<usize>()), bytes)
        };
        let Some(loaded) = device::load(library) else { return CUDA_ERROR_INVALID_IMAGE };
        put(module, loaded);
        CUDA_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuModuleGetFunction(
    function: *mut *const Kernel,
    module: *mut c_void,
    name: *const c_char,
) -> CUresult {
    api_call("cuModuleGetFunction", |_| {
        // SAFETY: the caller passes a NUL-terminated string.
        let Some(kernel) = device::find(module, unsafe { CStr::from_ptr(name) }) else {
            return CUDA_ERROR_NOT_FOUND;
        };
        put(function, kernel.cast());
        CUDA_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuModuleGetGlobal_v2(
    at: *mut u64,
    bytes: *mut usize,
    module: *mut c_void,
    name: *const c_char,
) -> CUresult {
    api_call("cuModuleGetGlobal_v2", |device| {
        // SAFETY: the caller passes a NUL-terminated string.
        let Some(found) = device::find(module, unsafe { CStr::from_ptr(name) }) else {
            return CUDA_ERROR_NOT_FOUND;
        };
        device.variables.push(found as usize..found as usize + VARIABLE_BYTES);
        put(at, found as u64);
        put(bytes, VARIABLE_BYTES);
        CUDA_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuFuncGetAttribute(
    value: *mut c_int,
    which: CUfunction_attribute,
    _kernel: &Kernel,
) -> CUresult {
    assert_eq!(which, CUfunction_attribute::CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES);
    infallible_call("cuFuncGetAttribute", |_| put(value, SHARED_BYTES))
}

#[unsafe(no_mangle)]
extern "C" fn cuFuncSetAttribute(_kernel: &Kernel, which: CUfunction_attribute, value: c_int) -> CUresult {
    assert_eq!(which, CUfunction_attribute::CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES);
    api_call("cuFuncSetAttribute", |_| {
        if value > SHARED_BYTES_MAX { CUDA_ERROR_INVALID_VALUE } else { CUDA_SUCCESS }
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuLaunchKernel(
    kernel: &'static Kernel,
    grid_x: c_uint,
    grid_y: c_uint,
    grid_z: c_uint,
    block_x: c_uint,
    block_y: c_uint,
    block_z: c_uint,
    shared_bytes: c_uint,
    stream: *mut c_void,
    arguments: *const *const u64,
    extra: *mut *mut c_void,
) -> CUresult {
    let (grid, block) = ([grid_x, grid_y, grid_z], [block_x, block_y, block_z]);
    api_call("cuLaunchKernel", |device| {
        assert!(extra.is_null(), "unsupported launch options");
        assert_eq!(shared_bytes, setting("shared").unwrap_or(0), "dynamic shared memory");
        if grid.iter().chain(&block).any(|&extent| extent == 0) {
            return CUDA_ERROR_INVALID_VALUE;
        }
        let others = device.streams.iter().enumerate().filter(|(at, _)| *at != stream_index(stream));
        assert!(others.into_iter().all(|(_, work)| work.is_empty()), "transfers are pending at launch");
        // SAFETY: the caller passes one pointer to a `u64` for each of the kernel's parameters. The values
        // are copied here.
        let arguments = unsafe {
            slice::from_raw_parts(arguments, kernel.count).iter().map(|&argument| *argument).collect()
        };
        device.streams[stream_index(stream)].push(StreamOperation::Launch { kernel, grid, block, arguments });
        CUDA_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemGetInfo_v2(free: *mut usize, total: *mut usize) -> CUresult {
    infallible_call("cuMemGetInfo_v2", |_| {
        put(free, free_bytes());
        put(total, FREE_BYTES);
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemAlloc_v2(memory: *mut u64, bytes: usize) -> CUresult {
    infallible_call("cuMemAlloc_v2", |device| {
        // Fill the allocation with non-zero bytes to simulate uninitialized memory.
        let words = vec![u64::MAX; bytes.div_ceil(8)];
        put(memory, words.as_ptr() as u64);
        device.memory.insert(words.as_ptr() as usize, words);
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemFree_v2(memory: u64) -> CUresult {
    infallible_call("cuMemFree_v2", |device| {
        assert!(device.memory.remove(&(memory as usize)).is_some(), "once")
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemHostRegister_v2(host: *mut c_void, _bytes: usize, flags: c_uint) -> CUresult {
    api_call("cuMemHostRegister_v2", |device| {
        assert!(
            flags & !(CU_MEMHOSTREGISTER_PORTABLE | CU_MEMHOSTREGISTER_READ_ONLY) == 0,
            "unsupported value"
        );
        if device.refused < setting("refused").unwrap_or(0) {
            device.refused += 1;
            return CUDA_ERROR_NOT_SUPPORTED;
        }
        let is_new = device.registered.insert(host as usize);
        if is_new { CUDA_SUCCESS } else { CUDA_ERROR_HOST_MEMORY_ALREADY_REGISTERED }
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemHostUnregister(host: *mut c_void) -> CUresult {
    infallible_call("cuMemHostUnregister", |device| {
        assert!(device.registered.remove(&(host as usize)), "once")
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemsetD8Async(memory: u64, byte: u8, bytes: usize, stream: *mut c_void) -> CUresult {
    assert!(byte == 0, "unsupported value");
    infallible_call("cuMemsetD8Async", |device| device.clear(stream_index(stream), memory as usize, bytes))
}

#[unsafe(no_mangle)]
extern "C" fn cuMemcpyHtoDAsync_v2(to: u64, from: u64, bytes: usize, stream: *mut c_void) -> CUresult {
    copy("cuMemcpyHtoDAsync_v2", Some(stream), (from, to), [false, true], bytes)
}

#[unsafe(no_mangle)]
extern "C" fn cuMemcpyDtoHAsync_v2(to: u64, from: u64, bytes: usize, stream: *mut c_void) -> CUresult {
    copy("cuMemcpyDtoHAsync_v2", Some(stream), (from, to), [true, false], bytes)
}

#[unsafe(no_mangle)]
extern "C" fn cuMemcpyDtoDAsync_v2(to: u64, from: u64, bytes: usize, stream: *mut c_void) -> CUresult {
    copy("cuMemcpyDtoDAsync_v2", Some(stream), (from, to), [true, true], bytes)
}

#[unsafe(no_mangle)]
extern "C" fn cuMemcpyHtoD_v2(to: u64, from: u64, bytes: usize) -> CUresult {
    copy("cuMemcpyHtoD_v2", None, (from, to), [false, true], bytes)
}

#[unsafe(no_mangle)]
extern "C" fn cuMemcpyDtoH_v2(to: u64, from: u64, bytes: usize) -> CUresult {
    copy("cuMemcpyDtoH_v2", None, (from, to), [true, false], bytes)
}

#[unsafe(no_mangle)]
extern "C" fn cuMemcpyDtoD_v2(to: u64, from: u64, bytes: usize) -> CUresult {
    copy("cuMemcpyDtoD_v2", None, (from, to), [true, true], bytes)
}
