//! GPU memory that processes share through a file descriptor. The descriptor keeps the memory allocated after
//! its creator has exited.
#![expect(unsafe_code, reason = "the driver's interface is C")]

use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use cudarc::driver::sys;

use super::cuda::{Cuda, check};
use crate::KernelError;

/// The type of shareable handle that is used for all allocations.
const HANDLE_TYPE: sys::CUmemAllocationHandleType =
    sys::CUmemAllocationHandleType::CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;

/// A shareable GPU allocation that is mapped into this process. Its size is a multiple of the GPU's
/// allocation granularity.
pub(super) struct SharedGpuMemory {
    handle: sys::CUmemGenericAllocationHandle,
    /// The GPU virtual address of the mapping, or 0 until an address range is reserved.
    pub(super) address: u64,
    pub(super) bytes: usize,
}

impl SharedGpuMemory {
    /// Allocates and maps at least `size` bytes. The memory is not cleared, so it may contain another user's
    /// data.
    pub(super) fn new(gpu: &Cuda, size: usize) -> Result<Self, KernelError> {
        let (properties, bytes, mut handle) = (allocation_properties(gpu), allocation_size(gpu, size)?, 0);
        // SAFETY: both pointers refer to live locals. The driver reads the properties and writes the handle.
        call(&format!("allocate {} MiB on {}", bytes >> 20, gpu.name()), unsafe {
            sys::cuMemCreate(&raw mut handle, bytes, &raw const properties, 0)
        })?;
        Self { handle, address: 0, bytes }.map(gpu, true)
    }

    /// Imports and maps memory that another process exported. Memory that other readers share must be mapped
    /// read-only.
    pub(super) fn import(
        gpu: &Cuda,
        memory: BorrowedFd<'_>,
        bytes: usize,
        is_writable: bool,
    ) -> Result<Self, KernelError> {
        let mut handle = 0;
        let descriptor = std::ptr::without_provenance_mut(memory.as_raw_fd() as usize);
        // SAFETY: the output pointer is valid, and the borrowed descriptor is open.
        call("import memory from another process", unsafe {
            sys::cuMemImportFromShareableHandle(&raw mut handle, descriptor, HANDLE_TYPE)
        })?;
        Self { handle, address: 0, bytes }.map(gpu, is_writable)
    }

    fn map(mut self, gpu: &Cuda, is_writable: bool) -> Result<Self, KernelError> {
        let flags = if is_writable {
            sys::CUmemAccess_flags::CU_MEM_ACCESS_FLAGS_PROT_READWRITE
        } else {
            sys::CUmemAccess_flags::CU_MEM_ACCESS_FLAGS_PROT_READ
        };
        let access = sys::CUmemAccessDesc { location: device_location(gpu), flags };
        // SAFETY: the driver writes one address through a valid pointer.
        call("addresses", unsafe { sys::cuMemAddressReserve(&raw mut self.address, self.bytes, 0, 0, 0) })?;
        // SAFETY: the address range was just reserved for this allocation.
        call("map memory", unsafe { sys::cuMemMap(self.address, self.bytes, 0, self.handle, 0) })?;
        // SAFETY: the driver reads one access descriptor through a valid pointer.
        call("enable access to memory", unsafe {
            sys::cuMemSetAccess(self.address, self.bytes, &raw const access, 1)
        })?;
        Ok(self)
    }

    /// Exports the memory as a file descriptor. Any process that receives the descriptor can access the
    /// memory.
    pub(super) fn export(&self) -> Result<OwnedFd, KernelError> {
        let mut descriptor = -1;
        // SAFETY: for this handle type, the driver writes one file descriptor through the pointer.
        call("export memory to another process", unsafe {
            sys::cuMemExportToShareableHandle((&raw mut descriptor).cast(), self.handle, HANDLE_TYPE, 0)
        })?;
        // SAFETY: the driver has just opened the descriptor, and nothing else owns it.
        Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
    }
}

impl Drop for SharedGpuMemory {
    fn drop(&mut self) {
        // Ignore errors, because the driver reclaims everything when the process exits.
        if self.address != 0 {
            // SAFETY: the mapping is no longer in use.
            let _ = unsafe { sys::cuMemUnmap(self.address, self.bytes) };
            // SAFETY: this is exactly the address range that `map` reserved.
            let _ = unsafe { sys::cuMemAddressFree(self.address, self.bytes) };
        }
        // SAFETY: the handle is released exactly once.
        let _ = unsafe { sys::cuMemRelease(self.handle) };
    }
}

/// Rounds `size` up to the GPU's allocation granularity.
pub(super) fn allocation_size(gpu: &Cuda, size: usize) -> Result<usize, KernelError> {
    let (properties, mut granularity) = (allocation_properties(gpu), 0);
    let least = sys::CUmemAllocationGranularity_flags::CU_MEM_ALLOC_GRANULARITY_MINIMUM;
    // SAFETY: both pointers refer to live locals. The driver reads the properties and writes the granularity.
    call("query the allocation granularity", unsafe {
        sys::cuMemGetAllocationGranularity(&raw mut granularity, &raw const properties, least)
    })?;
    size.checked_next_multiple_of(granularity)
        .ok_or_else(|| KernelError::new(format!("{size} bytes is too large for any GPU")))
}

/// Returns the properties of an allocation on this GPU that can be exported to other processes.
fn allocation_properties(gpu: &Cuda) -> sys::CUmemAllocationProp {
    sys::CUmemAllocationProp {
        type_: sys::CUmemAllocationType::CU_MEM_ALLOCATION_TYPE_PINNED,
        requestedHandleTypes: HANDLE_TYPE,
        location: device_location(gpu),
        win32HandleMetaData: std::ptr::null_mut(),
        allocFlags: sys::CUmemAllocationProp_st__bindgen_ty_1 {
            compressionType: 0,
            gpuDirectRDMACapable: 0,
            usage: 0,
            reserved: [0; 4],
        },
    }
}

fn device_location(gpu: &Cuda) -> sys::CUmemLocation {
    sys::CUmemLocation { type_: sys::CUmemLocationType::CU_MEM_LOCATION_TYPE_DEVICE, id: gpu.device }
}

fn call(what: &str, result: sys::CUresult) -> Result<(), KernelError> {
    check(what, result.result())
}
