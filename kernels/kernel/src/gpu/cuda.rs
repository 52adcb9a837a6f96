//! NVIDIA's driver, found when the program runs: it starts without it.
#![expect(unsafe_code, reason = "the driver's interface is C")]

use std::ffi::{CStr, c_int, c_void};
use std::fmt::Write as _;
use std::ptr;

use cudarc::driver::result::{self, DriverError};
use cudarc::driver::sys;

use crate::Failed;

/// The first GPU that this process sees. It stays in use until the process ends.
pub(super) struct Cuda {
    name: String,
    pub(super) device: sys::CUdevice,
    context: sys::CUcontext,
}

// SAFETY: the driver takes calls of all threads, and the context is never given back.
unsafe impl Sync for Cuda {}

pub(super) fn step<T>(what: &str, result: Result<T, DriverError>) -> Result<T, Failed> {
    result.map_err(|e| {
        let why = e.error_string().map_or_else(|_| "unknown".into(), CStr::to_string_lossy);
        Failed::new(format!("{what}: {why} ({:?})", e.0))
    })
}

pub(super) fn unusable(why: &str) -> Failed {
    Failed::new(format!("no GPU can be used here: {why}"))
}

impl Cuda {
    /// Why not is said in a line that names what is missing.
    pub(super) fn open() -> Result<Self, Failed> {
        // SAFETY: the library is opened and closed, whose code at that is the vendor's.
        if !unsafe { sys::is_culib_present() } {
            return Err(unusable("the NVIDIA driver (libcuda.so.1) is missing, or ldconfig cannot find it"));
        }
        step("no GPU can be used here", result::init())?;
        if step("devices", result::device::get_count())? == 0 {
            return Err(unusable("the driver reports no GPUs"));
        }
        let device = step("device", result::device::get(0))?;
        let name = step("name", result::device::get_name(device))?;
        // SAFETY: the driver has named the device.
        let context = step("context", unsafe { result::primary_ctx::retain(device) })?;
        Ok(Self { name, device, context })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// As `CUDA_VISIBLE_DEVICES` may name it.
    pub(super) fn uuid(&self) -> Result<String, Failed> {
        let found = step("read the device UUID", result::device::get_uuid(self.device))?;
        let mut name = "GPU".to_owned();
        for (at, byte) in found.bytes.into_iter().enumerate() {
            let dash = if [0, 4, 6, 8, 10].contains(&at) { "-" } else { "" };
            let _ = write!(name, "{dash}{:02x}", byte as u8);
        }
        Ok(name)
    }

    /// As 90 for `sm_90`.
    pub(super) fn architecture(&self) -> Result<c_int, Failed> {
        let attribute = |which| {
            // SAFETY: the device is one that the driver has named.
            step("architecture", unsafe { result::device::get_attribute(self.device, which) })
        };
        let major = attribute(sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR)?;
        let minor = attribute(sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR)?;
        Ok(major * 10 + minor)
    }

    /// The latest major version of which the driver takes code.
    pub(super) fn version(&self) -> Result<c_int, Failed> {
        let mut known = 0;
        // SAFETY: it writes one number.
        step("version", unsafe { sys::cuDriverGetVersion(&raw mut known) }.result())?;
        Ok(known / 1000)
    }

    /// A queue for this thread, which may call the driver from now on.
    pub(super) fn lane(&self) -> Result<Lane<'_>, Failed> {
        // SAFETY: the context stays until the process ends.
        step("context", unsafe { result::ctx::set_current(self.context) })?;
        let stream = step("stream", result::stream::create(result::stream::StreamKind::NonBlocking))?;
        Ok(Lane { gpu: self, stream })
    }

    /// Let the device reach memory of this process itself. Not all memory can be: false.
    pub(super) fn register(&self, memory: &mut [u8]) -> bool {
        // SAFETY: the memory is mapped until it is unregistered.
        unsafe { sys::cuMemHostRegister_v2(memory.as_mut_ptr().cast(), memory.len(), 0) }.result().is_ok()
    }

    pub(super) fn unregister(&self, memory: &mut [u8]) {
        // SAFETY: it was registered. A driver that has failed has let go of it.
        let _ = unsafe { sys::cuMemHostUnregister(memory.as_mut_ptr().cast()) };
    }
}

/// A compiled kernel on the device.
pub(super) struct Loaded {
    module: sys::CUmodule,
    function: sys::CUfunction,
}

/// Memory of the device, for this process alone.
pub(super) struct Own(pub(super) u64);

impl Drop for Own {
    fn drop(&mut self) {
        // SAFETY: it is given back once. What fails is the driver's again when the process ends.
        let _ = unsafe { result::free_sync(self.0) };
    }
}

/// A thread's own queue of work. What it is asked for has happened when a call returns. Addresses are those of the device.
pub(super) struct Lane<'a> {
    pub(super) gpu: &'a Cuda,
    stream: sys::CUstream,
}

impl Drop for Lane<'_> {
    fn drop(&mut self) {
        // SAFETY: nothing is under way in it, and nobody else knows it.
        let _ = unsafe { result::stream::destroy(self.stream) };
    }
}

impl Lane<'_> {
    /// Bytes of the device's memory that are free.
    pub(super) fn free_bytes(&self) -> Result<usize, Failed> {
        step("memory", result::mem_get_info()).map(|(free, _)| free)
    }

    pub(super) fn allocate(&self, bytes: usize) -> Result<Own, Failed> {
        // SAFETY: nothing reads it before something is copied there.
        step(&format!("allocate {} MiB", bytes.div_ceil(1 << 20)), unsafe { result::malloc_sync(bytes) })
            .map(Own)
    }

    pub(super) fn send(&self, from: &[u8], to: u64) -> Result<(), Failed> {
        // SAFETY: the device's memory is as large, and what is copied stays until the lane was waited for.
        let sent = unsafe { sys::cuMemcpyHtoDAsync_v2(to, from.as_ptr().cast(), from.len(), self.stream) };
        self.done("copy to the device", sent.result())
    }

    pub(super) fn fetch(&self, from: u64, to: &mut [u8]) -> Result<(), Failed> {
        // SAFETY: as in `send`.
        let sent = unsafe { sys::cuMemcpyDtoHAsync_v2(to.as_mut_ptr().cast(), from, to.len(), self.stream) };
        self.done("copy from the device", sent.result())
    }

    /// From one place in the device's memory to another.
    pub(super) fn copy(&self, from: u64, to: u64, bytes: usize) -> Result<(), Failed> {
        // SAFETY: both are so large.
        let sent = unsafe { sys::cuMemcpyDtoDAsync_v2(to, from, bytes, self.stream) };
        self.done("copy on the device", sent.result())
    }

    /// Fill with zeros.
    pub(super) fn clear(&self, at: u64, bytes: usize) -> Result<(), Failed> {
        // SAFETY: so many bytes are the device's there.
        self.done("clear memory", unsafe { result::memset_d8_async(at, 0, bytes, self.stream) })
    }

    pub(super) fn load(&self, compiled: &[u8]) -> Result<Loaded, Failed> {
        let end = compiled.iter().position(|&byte| byte == 0);
        let name = end.and_then(|end| CStr::from_bytes_with_nul(&compiled[..=end]).ok());
        let name = name.ok_or_else(|| Failed::new("the compiled kernel has no name"))?;
        // The driver reads words of it: it must not begin just anywhere.
        let code = compiled[name.count_bytes() + 1..].to_vec();
        // SAFETY: the code is the compiler's, whole, and copied by the driver. The module is never unloaded.
        step("load the kernel", unsafe {
            result::module::load_data(code.as_ptr().cast()).and_then(|module| {
                let function = result::module::get_function(module, name.to_owned())?;
                Ok(Loaded { module, function })
            })
        })
    }

    /// Give a variable of the kernel's text its value.
    pub(super) fn set(&self, kernel: &Loaded, name: &CStr, value: &[[u32; 3]]) -> Result<(), Failed> {
        // SAFETY: the module is never unloaded.
        let found = unsafe { result::module::get_global(kernel.module, name.to_owned()) };
        let (at, bytes) = step("look up a variable of the kernel", found)?;
        if bytes != size_of_val(value) {
            return Err(Failed::new(format!(
                "a variable of the kernel has an unexpected size of {bytes} bytes"
            )));
        }
        let value: Vec<u8> = value.as_flattened().iter().flat_map(|number| number.to_ne_bytes()).collect();
        self.send(&value, at)
    }

    /// Each argument begins at the first byte of its word.
    pub(super) fn launch(
        &self,
        kernel: &Loaded,
        grid: [u32; 3],
        block: [u32; 3],
        arguments: &[u64],
    ) -> Result<(), Failed> {
        let mut places: Vec<*mut c_void> =
            arguments.iter().map(|word| ptr::from_ref(word).cast_mut().cast()).collect();
        // SAFETY: the compiler has held the arguments' types against the kernel's; the driver copies their values now.
        let launched = unsafe {
            result::launch_kernel(kernel.function, grid.into(), block.into(), 0, self.stream, &mut places)
        };
        self.done(&format!("launch of {grid:?} blocks of {block:?} threads"), launched)
    }

    /// Until it has happened. What went wrong there may be told only now.
    fn done(&self, what: &str, begun: Result<(), DriverError>) -> Result<(), Failed> {
        // SAFETY: the stream is there until this is dropped.
        step(what, begun.and_then(|()| unsafe { result::stream::synchronize(self.stream) }))
    }
}
