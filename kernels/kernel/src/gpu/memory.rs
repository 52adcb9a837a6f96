//! Memory of the device that programs give each other by a file descriptor, which keeps it when they have ended.
#![expect(unsafe_code, reason = "the driver's interface is C")]

use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use cudarc::driver::sys;

use super::cuda::{Cuda, step};
use crate::Failed;

/// What a descriptor stands for.
const KIND: sys::CUmemAllocationHandleType =
    sys::CUmemAllocationHandleType::CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR;

/// A piece of it, mapped in this process. Its bytes are whole units of the device.
pub(super) struct Shared {
    handle: sys::CUmemGenericAllocationHandle,
    /// 0 until addresses are reserved.
    pub(super) address: u64,
    pub(super) bytes: usize,
}

impl Shared {
    /// New memory for so many bytes. What lies there is anybody's.
    pub(super) fn new(gpu: &Cuda, size: usize) -> Result<Self, Failed> {
        let (kind, bytes, mut handle) = (kind(gpu), whole(gpu, size)?, 0);
        // SAFETY: it reads one description, and writes one number.
        call(&format!("allocate {} MiB on {}", bytes >> 20, gpu.name()), unsafe {
            sys::cuMemCreate(&raw mut handle, bytes, &raw const kind, 0)
        })?;
        Self { handle, address: 0, bytes }.map(gpu, true)
    }

    /// What another program gave. Of a copy that others use, too, nothing may be written.
    pub(super) fn take(
        gpu: &Cuda,
        memory: BorrowedFd<'_>,
        bytes: usize,
        is_written: bool,
    ) -> Result<Self, Failed> {
        let mut handle = 0;
        let descriptor = std::ptr::without_provenance_mut(memory.as_raw_fd() as usize);
        // SAFETY: it writes one number, and reads a descriptor that is open.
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
        // SAFETY: it writes one number.
        call("addresses", unsafe { sys::cuMemAddressReserve(&raw mut self.address, self.bytes, 0, 0, 0) })?;
        // SAFETY: the addresses were reserved for it.
        call("map memory", unsafe { sys::cuMemMap(self.address, self.bytes, 0, self.handle, 0) })?;
        // SAFETY: it reads one description.
        call("enable access to memory", unsafe {
            sys::cuMemSetAccess(self.address, self.bytes, &raw const access, 1)
        })?;
        Ok(self)
    }

    /// Whoever has this has the memory.
    pub(super) fn descriptor(&self) -> Result<OwnedFd, Failed> {
        let mut descriptor = -1;
        // SAFETY: for this kind of handle it writes one descriptor.
        call("export memory to another process", unsafe {
            sys::cuMemExportToShareableHandle((&raw mut descriptor).cast(), self.handle, KIND, 0)
        })?;
        // SAFETY: it was opened above, for this process alone.
        Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // What fails is the driver's again when the process ends.
        if self.address != 0 {
            // SAFETY: nobody uses the addresses any more.
            let _ = unsafe { sys::cuMemUnmap(self.address, self.bytes) };
            // SAFETY: they were reserved as one piece.
            let _ = unsafe { sys::cuMemAddressFree(self.address, self.bytes) };
        }
        // SAFETY: the handle is given back once.
        let _ = unsafe { sys::cuMemRelease(self.handle) };
    }
}

/// Bytes of the units that so many lie in.
pub(super) fn whole(gpu: &Cuda, size: usize) -> Result<usize, Failed> {
    let (kind, mut unit) = (kind(gpu), 0);
    let least = sys::CUmemAllocationGranularity_flags::CU_MEM_ALLOC_GRANULARITY_MINIMUM;
    // SAFETY: it reads one description, and writes one number.
    call("query the allocation granularity", unsafe {
        sys::cuMemGetAllocationGranularity(&raw mut unit, &raw const kind, least)
    })?;
    size.checked_next_multiple_of(unit)
        .ok_or_else(|| Failed::new(format!("{size} bytes is too large for any GPU")))
}

/// Memory of this GPU, as others can have it.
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
