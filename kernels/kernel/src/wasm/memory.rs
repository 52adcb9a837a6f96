//! WebAssembly linear memory into which files can be mapped without copying.
//!
//! The module's initial pages come first, then the files, and then any pages that the module adds later. The
//! address range is reserved in advance, so the memory never moves.
#![expect(unsafe_code, reason = "manages memory mappings directly")]

use std::ffi::c_void;
use std::io;
use std::ptr;

use rustix::mm::{
    MapFlags, MprotectFlags, MremapFlags, ProtFlags, mmap_anonymous, mprotect, mremap_fixed, munmap,
};
use wasmtime::{LinearMemory, MemoryCreator, MemoryRequest, format_err};

/// The WebAssembly page size. Each mapped file starts at a page boundary.
pub(super) const PAGE: usize = 64 << 10;

/// Creates WebAssembly linear memories. The field is the number of extra bytes that each memory reserves for
/// mapped files.
pub(super) struct FileMemoryCreator(pub(super) usize);

// SAFETY: each memory is zeroed and followed by the requested guard area. Only the mapped files can be
// modified from outside. Such changes can affect the module's results, but cannot let its code escape the
// memory.
unsafe impl MemoryCreator for FileMemoryCreator {
    fn new_memory(&self, request: &MemoryRequest<'_>) -> wasmtime::Result<Box<dyn LinearMemory>> {
        let capacity = request.reserved_size_in_bytes().max(request.minimum()).saturating_add(self.0);
        let length = capacity.saturating_add(request.guard_size_in_bytes()).max(PAGE);
        let flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
        // SAFETY: no address is given, so Linux chooses an unused range.
        let base = unsafe { mmap_anonymous(ptr::null_mut(), length, ProtFlags::empty(), flags) }
            .map_err(|e| format_err!("cannot reserve {length} bytes of address space: {e}"))?;
        let mut space = ReservedMemory { base: base.expose_provenance(), length, capacity, size: 0 };
        space.grow_to(request.minimum())?;
        Ok(Box::new(space))
    }
}

/// One linear memory in a reserved address range.
struct ReservedMemory {
    base: usize,
    /// The length of the whole mapping, including the guard area.
    length: usize,
    capacity: usize,
    size: usize,
}

// SAFETY: the first `size` bytes are readable and writable, except for pages that `remap_file` protects. A
// forbidden access to those pages traps, as it does in the guard area. The memory does not move until it is
// dropped.
unsafe impl LinearMemory for ReservedMemory {
    fn byte_size(&self) -> usize {
        self.size
    }

    fn byte_capacity(&self) -> usize {
        self.capacity
    }

    fn grow_to(&mut self, size: usize) -> wasmtime::Result<()> {
        if size > self.capacity {
            return Err(wasmtime::Error::msg("there is no address space left"));
        }
        let new = self.as_ptr().wrapping_add(self.size).cast();
        // SAFETY: the range is within this memory's reservation, and beyond the part that is in use.
        unsafe { mprotect(new, size - self.size, MprotectFlags::READ | MprotectFlags::WRITE) }?;
        self.size = size;
        Ok(())
    }

    fn as_ptr(&self) -> *mut u8 {
        ptr::with_exposed_provenance_mut(self.base)
    }
}

impl Drop for ReservedMemory {
    fn drop(&mut self) {
        // SAFETY: `self` owns the mapping, and no references into it remain. Unmapping a whole mapping cannot
        // fail.
        let _ = unsafe { munmap(self.as_ptr().cast(), self.length) };
    }
}

/// Makes the file that is mapped at `source` also appear at `target`, with the same permissions. If the file
/// ends partway through a WebAssembly page, the rest of that page becomes inaccessible. An overrun therefore
/// traps.
///
/// # Safety
/// The target range, rounded up to a WebAssembly page, must be an unused part of a linear memory that
/// `FileMemoryCreator` created.
pub(super) unsafe fn remap_file(source: *mut c_void, bytes: usize, target: *mut c_void) -> io::Result<()> {
    // SAFETY: the caller guarantees that the target range is unused linear memory.
    unsafe { mprotect(target, bytes.next_multiple_of(PAGE), MprotectFlags::empty()) }?;
    // SAFETY: the caller guarantees that the target range is unused. With an old size of 0, mremap(2)
    // duplicates a shared mapping instead of moving it.
    unsafe { mremap_fixed(source, 0, bytes, MremapFlags::MAYMOVE, target) }?;
    Ok(())
}
