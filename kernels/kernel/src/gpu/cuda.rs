//! Wrappers for the CUDA driver API. The driver is loaded at run time, so the program also starts on machines
//! without it.
#![expect(unsafe_code, reason = "the driver's interface is C")]

use std::ffi::{CStr, c_int, c_void};
use std::fmt::Write as _;
use std::ptr;

use cudarc::driver::result::{self, DriverError};
use cudarc::driver::sys;

use crate::KernelError;

/// The CUDA context of the first GPU that is visible to this process. It is retained until the process exits.
pub(super) struct Cuda {
    name: String,
    pub(super) device: sys::CUdevice,
    context: sys::CUcontext,
}

// SAFETY: the driver API is thread-safe, and the context is never released.
unsafe impl Sync for Cuda {}

pub(super) fn check<T>(what: &str, result: Result<T, DriverError>) -> Result<T, KernelError> {
    result.map_err(|e| {
        let why = e.error_string().map_or_else(|_| "unknown".into(), CStr::to_string_lossy);
        KernelError::new(format!("{what}: {why} ({:?})", e.0))
    })
}

pub(super) fn unusable(why: &str) -> KernelError {
    KernelError::new(format!("no GPU can be used here: {why}"))
}

impl Cuda {
    /// Initializes the driver and opens the first GPU. On failure, the message names the missing component.
    pub(super) fn open() -> Result<Self, KernelError> {
        // SAFETY: this only loads and unloads NVIDIA's library, whose initialization code is trusted.
        if !unsafe { sys::is_culib_present() } {
            return Err(unusable("the NVIDIA driver (libcuda.so.1) is missing, or ldconfig cannot find it"));
        }
        check("no GPU can be used here", result::init())?;
        if check("devices", result::device::get_count())? == 0 {
            return Err(unusable("the driver reports no GPUs"));
        }
        let device = check("device", result::device::get(0))?;
        let name = check("name", result::device::get_name(device))?;
        // SAFETY: `device` is a valid handle from the driver.
        let context = check("context", unsafe { result::primary_ctx::retain(device) })?;
        Ok(Self { name, device, context })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the GPU's UUID in the format that `CUDA_VISIBLE_DEVICES` accepts.
    pub(super) fn uuid(&self) -> Result<String, KernelError> {
        let found = check("read the device UUID", result::device::get_uuid(self.device))?;
        let mut name = "GPU".to_owned();
        for (at, byte) in found.bytes.into_iter().enumerate() {
            let dash = if [0, 4, 6, 8, 10].contains(&at) { "-" } else { "" };
            let _ = write!(name, "{dash}{:02x}", byte as u8);
        }
        Ok(name)
    }

    /// Returns the GPU's compute capability as one number, such as 90 for `sm_90`.
    pub(super) fn architecture(&self) -> Result<c_int, KernelError> {
        let attribute = |which| {
            // SAFETY: `self.device` is a valid handle from the driver.
            check("architecture", unsafe { result::device::get_attribute(self.device, which) })
        };
        let major = attribute(sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR)?;
        let minor = attribute(sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR)?;
        Ok(major * 10 + minor)
    }

    /// Returns the newest major CUDA version that the driver supports.
    pub(super) fn version(&self) -> Result<c_int, KernelError> {
        let mut version = 0;
        // SAFETY: the driver writes one integer through a valid pointer.
        check("version", unsafe { sys::cuDriverGetVersion(&raw mut version) }.result())?;
        Ok(version / 1000)
    }

    /// Makes the context current on the calling thread, and creates a CUDA stream for that thread.
    pub(super) fn stream(&self) -> Result<CudaStream<'_>, KernelError> {
        // SAFETY: the context remains valid until the process exits.
        check("context", unsafe { result::ctx::set_current(self.context) })?;
        let stream = check("stream", result::stream::create(result::stream::StreamKind::NonBlocking))?;
        Ok(CudaStream { gpu: self, stream })
    }

    /// Pins host memory so that the GPU can access it directly. Returns false if the driver cannot pin this
    /// memory.
    pub(super) fn register(&self, memory: &mut [u8]) -> bool {
        // SAFETY: the caller keeps the memory mapped until it is unregistered.
        unsafe { sys::cuMemHostRegister_v2(memory.as_mut_ptr().cast(), memory.len(), 0) }.result().is_ok()
    }

    pub(super) fn unregister(&self, memory: &mut [u8]) {
        // SAFETY: the caller has registered this memory with the driver. An error can be ignored: if the
        // driver has failed, it has already released the memory.
        let _ = unsafe { sys::cuMemHostUnregister(memory.as_mut_ptr().cast()) };
    }
}

/// A compiled kernel that has been loaded onto the GPU.
pub(super) struct LoadedKernel {
    module: sys::CUmodule,
    function: sys::CUfunction,
    /// The size of each block's dynamic shared memory.
    shared_bytes: u32,
}

impl LoadedKernel {
    /// Gives each block dynamic shared memory. Without a size, a block gets as much as every GPU allows, which is
    /// 48 KiB less the kernel's static shared memory.
    pub(super) fn reserve_shared_memory(&mut self, bytes: Option<u32>) -> Result<(), KernelError> {
        let limit = sys::CUfunction_attribute::CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES;
        self.shared_bytes = if let Some(bytes) = bytes {
            let what = format!("shared_bytes = {bytes} in kernel.toml is more than this GPU has");
            // SAFETY: the function's module is never unloaded.
            let set = unsafe {
                sys::cuFuncSetAttribute(self.function, limit, bytes.try_into().unwrap_or(c_int::MAX))
            };
            check(&what, set.result())?;
            bytes
        } else {
            let mut bytes = 0;
            // SAFETY: the function's module is never unloaded, and the driver writes one integer.
            let got = unsafe { sys::cuFuncGetAttribute(&raw mut bytes, limit, self.function) };
            check("shared memory", got.result())?;
            bytes.cast_unsigned()
        };
        Ok(())
    }
}

/// The address of a GPU memory allocation that is private to this process. The memory is freed on drop.
pub(super) struct DeviceBuffer(pub(super) u64);

impl Drop for DeviceBuffer {
    fn drop(&mut self) {
        // SAFETY: the allocation is freed exactly once. If that fails, the driver reclaims it when the
        // process exits.
        let _ = unsafe { result::free_sync(self.0) };
    }
}

/// A CUDA stream that belongs to one thread. Methods wait for their operation unless they say otherwise. Addresses of
/// type `u64` refer to GPU memory.
pub(super) struct CudaStream<'a> {
    pub(super) gpu: &'a Cuda,
    stream: sys::CUstream,
}

impl Drop for CudaStream<'_> {
    fn drop(&mut self) {
        // SAFETY: the stream has no pending work, and no other reference to it exists.
        let _ = unsafe { result::stream::destroy(self.stream) };
    }
}

impl CudaStream<'_> {
    /// Returns the number of free bytes in GPU memory.
    pub(super) fn free_bytes(&self) -> Result<usize, KernelError> {
        check("memory", result::mem_get_info()).map(|(free, _)| free)
    }

    pub(super) fn allocate(&self, bytes: usize) -> Result<DeviceBuffer, KernelError> {
        // SAFETY: the uninitialized memory is not read before data is copied into it.
        check(&format!("allocate {} MiB", bytes.div_ceil(1 << 20)), unsafe { result::malloc_sync(bytes) })
            .map(DeviceBuffer)
    }

    pub(super) fn upload(&self, from: &[u8], to: u64) -> Result<(), KernelError> {
        // SAFETY: the host buffer stays borrowed until `wait` returns.
        unsafe { self.start_upload(from, to) }.and_then(|()| self.wait())
    }

    /// Queues a copy to the GPU, without waiting for it.
    ///
    /// # Safety
    /// `from` must stay allocated and unchanged until `wait` has been called.
    pub(super) unsafe fn start_upload(&self, from: &[u8], to: u64) -> Result<(), KernelError> {
        // SAFETY: the caller's GPU allocation is large enough, and the caller keeps the host buffer.
        let sent = unsafe { sys::cuMemcpyHtoDAsync_v2(to, from.as_ptr().cast(), from.len(), self.stream) };
        check("copy to the device", sent.result())
    }

    /// Waits for the copies that `start_upload` has queued.
    pub(super) fn wait(&self) -> Result<(), KernelError> {
        self.synchronize("copy to the device", Ok(()))
    }

    pub(super) fn download(&self, from: u64, to: &mut [u8]) -> Result<(), KernelError> {
        // SAFETY: the caller's GPU allocation is large enough, and the host buffer stays borrowed until the
        // stream is synchronized.
        let sent = unsafe { sys::cuMemcpyDtoHAsync_v2(to.as_mut_ptr().cast(), from, to.len(), self.stream) };
        self.synchronize("copy from the device", sent.result())
    }

    /// Copies `bytes` bytes within GPU memory.
    pub(super) fn copy(&self, from: u64, to: u64, bytes: usize) -> Result<(), KernelError> {
        // SAFETY: the caller passes two GPU allocations of at least `bytes` bytes.
        let sent = unsafe { sys::cuMemcpyDtoDAsync_v2(to, from, bytes, self.stream) };
        self.synchronize("copy on the device", sent.result())
    }

    /// Fills a range of GPU memory with zeros.
    pub(super) fn clear(&self, at: u64, bytes: usize) -> Result<(), KernelError> {
        // SAFETY: the caller has allocated at least `bytes` bytes of GPU memory at `at`.
        self.synchronize("clear memory", unsafe { result::memset_d8_async(at, 0, bytes, self.stream) })
    }

    pub(super) fn load(&self, compiled: &[u8]) -> Result<LoadedKernel, KernelError> {
        let end = compiled.iter().position(|&byte| byte == 0);
        let name = end.and_then(|end| CStr::from_bytes_with_nul(&compiled[..=end]).ok());
        let name = name.ok_or_else(|| KernelError::new("the compiled kernel has no name"))?;
        // Copy the code into a new allocation, because the driver needs it to be word-aligned.
        let code = compiled[name.count_bytes() + 1..].to_vec();
        // SAFETY: `code` is the compiler's complete output, and the driver copies it. The module is never
        // unloaded.
        check("load the kernel", unsafe {
            result::module::load_data(code.as_ptr().cast()).and_then(|module| {
                let function = result::module::get_function(module, name.to_owned())?;
                Ok(LoadedKernel { module, function, shared_bytes: 0 })
            })
        })
    }

    /// Sets a global variable of a loaded kernel. The variable is identified by its name.
    pub(super) fn set_global(
        &self,
        kernel: &LoadedKernel,
        name: &CStr,
        value: &[[u32; 3]],
    ) -> Result<(), KernelError> {
        // SAFETY: the module is never unloaded.
        let found = unsafe { result::module::get_global(kernel.module, name.to_owned()) };
        let (at, bytes) = check("look up a variable of the kernel", found)?;
        if bytes != size_of_val(value) {
            return Err(KernelError::new(format!(
                "a variable of the kernel has an unexpected size of {bytes} bytes"
            )));
        }
        let value: Vec<u8> = value.as_flattened().iter().flat_map(|number| number.to_ne_bytes()).collect();
        self.upload(&value, at)
    }

    /// Launches a kernel and waits for it to finish. Each argument's value occupies the leading bytes of its
    /// `u64`.
    pub(super) fn launch(
        &self,
        kernel: &LoadedKernel,
        grid: [u32; 3],
        block: [u32; 3],
        arguments: &[u64],
    ) -> Result<(), KernelError> {
        let mut pointers: Vec<*mut c_void> =
            arguments.iter().map(|word| ptr::from_ref(word).cast_mut().cast()).collect();
        // SAFETY: the argument types were checked against the kernel's signature at compile time, and the
        // driver copies the values during this call.
        let launched = unsafe {
            result::launch_kernel(
                kernel.function,
                grid.into(),
                block.into(),
                kernel.shared_bytes,
                self.stream,
                &mut pointers,
            )
        };
        self.synchronize(&format!("launch of {grid:?} blocks of {block:?} threads"), launched)
    }

    /// Waits for an asynchronous operation to complete. The driver may report the operation's error only at
    /// this point.
    fn synchronize(&self, what: &str, enqueued: Result<(), DriverError>) -> Result<(), KernelError> {
        // SAFETY: the stream is valid until `self` is dropped.
        check(what, enqueued.and_then(|()| unsafe { result::stream::synchronize(self.stream) }))
    }
}
