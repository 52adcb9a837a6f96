//! GPU memory that processes share through a file descriptor. The descriptor keeps the memory allocated after
//! its creator has exited.
#![expect(unsafe_code, reason = "the driver's interface is C")]

use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use cudarc::driver::sys;

use super::cuda::{Cuda, step};
use crate::Failed;

/// The type of shareable handle that is used for all allocations.
const KIND: sys::CUmemAllocationHandleType =
    sys::CUmemAllocationHandleType::CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;

/// A shareable GPU allocation that is mapped into this process. Its size is a multiple of the GPU's
/// allocation granularity.
pub(super) struct Shared {
    handle: sys::CUmemGenericAllocationHandle,
    /// The GPU virtual address of the mapping, or 0 until an address range is reserved.
    pub(super) address: u64,
    pub(super) bytes: usize,
}

impl Shared {
    /// Allocates and maps at least `size` bytes. The memory is not cleared, so it may contain another user's
    /// data.
    pub(super) fn new(gpu: &Cuda, size: usize) -> Result<Self, Failed> {
        let (kind, bytes, mut handle) = (kind(gpu), whole(gpu, size)?, 0);
        // SAFETY: both pointers refer to live locals. The driver reads the properties and writes the handle.
        call(&format!("allocate {} MiB on {}", bytes >> 20, gpu.name()), unsafe {
            sys::cuMemCreate(&raw mut handle, bytes, &raw const kind, 0)
        })?;
        Self { handle, address: 0, bytes }.map(gpu, true)
    }

    /// Imports and maps memory that another process exported. Memory that other readers share must be mapped
    /// read-only.
    pub(super) fn take(
        gpu: &Cuda,
        memory: BorrowedFd<'_>,
        bytes: usize,
        is_written: bool,
    ) -> Result<Self, Failed> {
        let mut handle = 0;
        let descriptor = std::ptr::without_provenance_mut(memory.as_raw_fd() as usize);
        // SAFETY: the output pointer is valid, and the borrowed descriptor is open.
        call("import memory from another process", unsafe {
            sys::cuMemImportFromShareableHandle(&raw mut handle, descriptor, KIND)
        })?;
        Self { handle, address: 0, bytes }.map(gpu, is_written)
    }

    fn map(mut self, gpu: &Cuda, is_written: bool) -> Result<Self, Failed> {
        let flags = if is_written {
            sys::CUmemAccess_flags::CU_MEM_ACCESS_FLAGS_PROT_READWRITE
        } else {
            sys::CUmemAccess_flags::CU_MEM_ACCESS_FLAGS_PROT_READ
        };
        let access = sys::CUmemAccessDesc { location: place(gpu), flags };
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
    pub(super) fn descriptor(&self) -> Result<OwnedFd, Failed> {
        let mut descriptor = -1;
        // SAFETY: for this handle type, the driver writes one file descriptor through the pointer.
        call("export memory to another process", unsafe {
            sys::cuMemExportToShareableHandle((&raw mut descriptor).cast(), self.handle, KIND, 0)
        })?;
        // SAFETY: the driver has just opened the descriptor, and nothing else owns it.
        Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
    }
}

impl Drop for Shared {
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
pub(super) fn whole(gpu: &Cuda, size: usize) -> Result<usize, Failed> {
    let (kind, mut unit) = (kind(gpu), 0);
    let least = sys::CUmemAllocationGranularity_flags::CU_MEM_ALLOC_GRANULARITY_MINIMUM;
    // SAFETY: both pointers refer to live locals. The driver reads the properties and writes the granularity.
    call("query the allocation granularity", unsafe {
        sys::cuMemGetAllocationGranularity(&raw mut unit, &raw const kind, least)
    })?;
    size.checked_next_multiple_of(unit)
        .ok_or_else(|| Failed::new(format!("{size} bytes is too large for any GPU")))
}

/// Returns the properties of an allocation on this GPU that can be exported to other processes.
fn kind(gpu: &Cuda) -> sys::CUmemAllocationProp {
    sys::CUmemAllocationProp {
        type_: sys::CUmemAllocationType::CU_MEM_ALLOCATION_TYPE_PINNED,
        requestedHandleTypes: KIND,
        location: place(gpu),
        win32HandleMetaData: std::ptr::null_mut(),
        allocFlags: sys::CUmemAllocationProp_st__bindgen_ty_1 {
            compressionType: 0,
            gpuDirectRDMACapable: 0,
            usage: 0,
            reserved: [0; 4],
        },
    }
}

fn place(gpu: &Cuda) -> sys::CUmemLocation {
    sys::CUmemLocation { type_: sys::CUmemLocationType::CU_MEM_LOCATION_TYPE_DEVICE, id: gpu.device }
}

fn call(what: &str, result: sys::CUresult) -> Result<(), Failed> {
    step(what, result.result())
}
