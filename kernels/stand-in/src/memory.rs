//! The simulated driver's functions for shareable GPU memory, with the signatures from NVIDIA's `cuda.h`.
//! Each allocation is a memfd, so its descriptor keeps it alive after its creator exits.

use std::collections::BTreeMap;
use std::ffi::{c_int, c_uint, c_ulonglong, c_void};
use std::fs::{self, File};
use std::io::Write;
use std::os::fd::{AsRawFd, BorrowedFd, IntoRawFd};
use std::slice;

use cudarc::driver::sys::CUmemAccess_flags_enum::{
    CU_MEM_ACCESS_FLAGS_PROT_READ, CU_MEM_ACCESS_FLAGS_PROT_READWRITE,
};
use cudarc::driver::sys::CUresult::{self, *};
use cudarc::driver::sys::{CUmemAccessDesc, CUmemAllocationProp};

use crate::device::{SimulatedGpu, memfd};
use crate::driver::{api_call, free_bytes, infallible_call};
use crate::put;

/// The granularity of allocations and mappings.
const UNIT_BYTES: usize = 2 << 20;
const NAME: &str = "memory of no GPU";
/// The value of `CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR`, the only supported handle type.
const FILE: c_uint = 1;

/// This process's shareable allocations, address reservations and mappings.
pub(crate) struct ShareableMemory {
    /// The memfd of each allocation, keyed by handle.
    allocations: BTreeMap<u64, File>,
    next: u64,
    /// The length of each reserved address range, keyed by start address.
    reserved: BTreeMap<usize, usize>,
    mapped: BTreeMap<usize, Mapped>,
}

struct Mapped {
    bytes: usize,
    /// The mapping's `PROT_*` flags.
    protection: c_int,
}

impl ShareableMemory {
    pub(crate) const fn new() -> Self {
        Self { allocations: BTreeMap::new(), next: 1, reserved: BTreeMap::new(), mapped: BTreeMap::new() }
    }

    fn add(&mut self, file: File) -> u64 {
        self.next += 1;
        self.allocations.insert(self.next, file);
        self.next
    }

    /// Returns the `PROT_*` flags of an address range, or `None` if it is not within one mapping.
    pub(crate) fn protection(&self, at: usize, bytes: usize) -> Option<c_int> {
        let (start, mapped) = self.mapped.range(..=at).next_back()?;
        (at + bytes <= start + mapped.bytes).then_some(mapped.protection)
    }

    /// Returns whether an address range is reserved and contains no mapping.
    fn is_free(&self, at: usize, bytes: usize) -> bool {
        let reserved = self.reserved.range(..=at).next_back();
        reserved.is_some_and(|(start, reserved)| at + bytes <= start + reserved)
            && self.mapped.range(..at + bytes).next_back().is_none_or(|(start, old)| start + old.bytes <= at)
    }
}

/// Maps a file at a reserved address range, or replaces the range with an empty reservation if `file` is
/// `None`. Returns whether that succeeded.
fn map(at: usize, bytes: usize, file: Option<(&File, usize)>) -> bool {
    let (fd, offset, kind) = file
        .map_or((-1, 0, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS), |(file, offset)| {
            (file.as_raw_fd(), offset as i64, libc::MAP_SHARED)
        });
    let flags = kind | libc::MAP_FIXED | libc::MAP_NORESERVE;
    // SAFETY: the range is reserved for this mapping, so `MAP_FIXED` replaces no unrelated memory.
    let found = unsafe { libc::mmap(at as *mut c_void, bytes, libc::PROT_NONE, flags, fd, offset) };
    found as usize == at
}

fn is_unit_multiple(bytes: usize) -> bool {
    bytes > 0 && bytes.is_multiple_of(UNIT_BYTES)
}

#[unsafe(no_mangle)]
extern "C" fn cuMemGetAllocationGranularity(
    bytes: *mut usize,
    _properties: *const CUmemAllocationProp,
    _option: c_uint,
) -> CUresult {
    infallible_call("cuMemGetAllocationGranularity", |_| put(bytes, UNIT_BYTES))
}

#[unsafe(no_mangle)]
extern "C" fn cuMemCreate(
    handle: *mut u64,
    bytes: usize,
    properties: &CUmemAllocationProp,
    _flags: c_ulonglong,
) -> CUresult {
    api_call("cuMemCreate", |device| {
        if !is_unit_multiple(bytes) || properties.requestedHandleTypes.0 != FILE {
            return CUDA_ERROR_INVALID_VALUE;
        }
        if bytes > free_bytes() {
            return CUDA_ERROR_OUT_OF_MEMORY;
        }
        let mut file = memfd(NAME);
        // Fill the allocation with non-zero bytes to simulate uninitialized memory.
        let unit = vec![u8::MAX; UNIT_BYTES];
        if (0..bytes / UNIT_BYTES).any(|_| file.write_all(&unit).is_err()) {
            return CUDA_ERROR_OUT_OF_MEMORY;
        }
        put(handle, device.shared.add(file));
        CUDA_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemExportToShareableHandle(
    descriptor: *mut c_int,
    handle: u64,
    kind: c_uint,
    _flags: c_ulonglong,
) -> CUresult {
    api_call("cuMemExportToShareableHandle", |device| {
        let file = device.shared.allocations.get(&handle).filter(|_| kind == FILE);
        let Some(Ok(copy)) = file.map(File::try_clone) else { return CUDA_ERROR_INVALID_VALUE };
        put(descriptor, copy.into_raw_fd());
        CUDA_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemImportFromShareableHandle(
    handle: *mut u64,
    descriptor: *mut c_void,
    kind: c_uint,
) -> CUresult {
    api_call("cuMemImportFromShareableHandle", |device| {
        let fd = descriptor as c_int;
        let path = fs::read_link(format!("/proc/self/fd/{fd}")).unwrap_or_default();
        if kind != FILE || !path.to_string_lossy().starts_with(&format!("/memfd:{NAME}")) {
            return CUDA_ERROR_INVALID_VALUE;
        }
        // SAFETY: the descriptor is open, because its link in `/proc` was just read. The caller keeps it open
        // during the call.
        let Ok(copy) = unsafe { BorrowedFd::borrow_raw(fd) }.try_clone_to_owned() else {
            return CUDA_ERROR_INVALID_VALUE;
        };
        put(handle, device.shared.add(copy.into()));
        CUDA_SUCCESS
    })
}

/// Releases an allocation's handle. Existing mappings remain valid.
#[unsafe(no_mangle)]
extern "C" fn cuMemRelease(handle: u64) -> CUresult {
    let found = |device: &mut SimulatedGpu| device.shared.allocations.remove(&handle);
    api_call("cuMemRelease", |device| found(device).map_or(CUDA_ERROR_INVALID_VALUE, |_| CUDA_SUCCESS))
}

#[unsafe(no_mangle)]
extern "C" fn cuMemAddressReserve(
    address: *mut u64,
    bytes: usize,
    _alignment: usize,
    _wanted: u64,
    _flags: c_ulonglong,
) -> CUresult {
    api_call("cuMemAddressReserve", |device| {
        if !is_unit_multiple(bytes) {
            return CUDA_ERROR_INVALID_VALUE;
        }
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: no address is given, so Linux chooses an unused range.
        let at = unsafe { libc::mmap(std::ptr::null_mut(), bytes, libc::PROT_NONE, flags, -1, 0) };
        if at == libc::MAP_FAILED {
            return CUDA_ERROR_OUT_OF_MEMORY;
        }
        device.shared.reserved.insert(at as usize, bytes);
        put(address, at as u64);
        CUDA_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemAddressFree(address: u64, bytes: usize) -> CUresult {
    api_call("cuMemAddressFree", |SimulatedGpu { shared, .. }| {
        let at = address as usize;
        if shared.reserved.get(&at) != Some(&bytes) || !shared.is_free(at, bytes) {
            return CUDA_ERROR_INVALID_VALUE;
        }
        shared.reserved.remove(&at);
        // SAFETY: the range is exactly one reservation, and contains no mapping.
        unsafe { libc::munmap(at as *mut c_void, bytes) };
        CUDA_SUCCESS
    })
}

/// Maps an allocation. It is inaccessible until `cuMemSetAccess` is called.
#[unsafe(no_mangle)]
extern "C" fn cuMemMap(
    address: u64,
    bytes: usize,
    offset: usize,
    handle: u64,
    _flags: c_ulonglong,
) -> CUresult {
    api_call("cuMemMap", |SimulatedGpu { shared, .. }| {
        let at = address as usize;
        let file = shared.allocations.get(&handle);
        let size = file.and_then(|file| file.metadata().ok()).map_or(0, |found| found.len() as usize);
        let is_valid = is_unit_multiple(bytes) && offset + bytes <= size && shared.is_free(at, bytes);
        if !is_valid || !map(at, bytes, file.map(|file| (file, offset))) {
            return CUDA_ERROR_INVALID_VALUE;
        }
        shared.mapped.insert(at, Mapped { bytes, protection: libc::PROT_NONE });
        CUDA_SUCCESS
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemSetAccess(
    address: u64,
    bytes: usize,
    wanted: *const CUmemAccessDesc,
    count: usize,
) -> CUresult {
    api_call("cuMemSetAccess", |device| {
        // SAFETY: the caller passes an array of `count` access descriptors.
        let [wanted] = (unsafe { slice::from_raw_parts(wanted, count) }) else {
            return CUDA_ERROR_INVALID_DEVICE;
        };
        let protection = match wanted.flags {
            CU_MEM_ACCESS_FLAGS_PROT_READWRITE => libc::PROT_READ | libc::PROT_WRITE,
            CU_MEM_ACCESS_FLAGS_PROT_READ => libc::PROT_READ,
            _ => libc::PROT_NONE,
        };
        let mapped = device.shared.mapped.get_mut(&(address as usize));
        let Some(mapped) = mapped.filter(|mapped| mapped.bytes == bytes) else {
            return CUDA_ERROR_INVALID_VALUE;
        };
        mapped.protection = protection;
        // SAFETY: the range is a mapping of simulated GPU memory, which programs access only through this
        // API.
        let set = unsafe { libc::mprotect(address as *mut c_void, bytes, protection) };
        if set == 0 { CUDA_SUCCESS } else { CUDA_ERROR_INVALID_VALUE }
    })
}

#[unsafe(no_mangle)]
extern "C" fn cuMemUnmap(address: u64, bytes: usize) -> CUresult {
    api_call("cuMemUnmap", |SimulatedGpu { shared, .. }| {
        let at = address as usize;
        if shared.mapped.get(&at).is_none_or(|mapped| mapped.bytes != bytes) || !map(at, bytes, None) {
            return CUDA_ERROR_INVALID_VALUE;
        }
        shared.mapped.remove(&at);
        CUDA_SUCCESS
    })
}
