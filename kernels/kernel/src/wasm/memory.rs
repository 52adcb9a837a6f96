//! Linear memory in which regions lie without a copy: address space of our own, where the module's pages come first, then
//! the regions, then what the module asks for later. It never moves.
#![expect(unsafe_code, reason = "memory is mapped by hand")]

use std::ffi::c_void;
use std::io;
use std::ptr;

use rustix::mm::{
    MapFlags, MprotectFlags, MremapFlags, ProtFlags, mmap_anonymous, mprotect, mremap_fixed, munmap,
};
use wasmtime::{LinearMemory, MemoryCreator, MemoryType};

/// A page of wasm: each region begins on one.
pub(super) const PAGE: usize = 64 << 10;

/// Makes linear memories with room for so many bytes of regions.
pub(super) struct Room(pub(super) usize);

// SAFETY: what it makes is zero, followed by the guard that is asked for, and touched by nobody else but for the regions. Those change
// at any time, which can mislead the module's own numbers and leads none of its code outside.
unsafe impl MemoryCreator for Room {
    fn new_memory(
        &self,
        _kind: MemoryType,
        minimum: usize,
        _maximum: Option<usize>,
        reserved: Option<usize>,
        guard: usize,
    ) -> Result<Box<dyn LinearMemory>, String> {
        let capacity = reserved.unwrap_or(0).max(minimum).saturating_add(self.0);
        let length = capacity.saturating_add(guard).max(PAGE);
        let flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
        // SAFETY: the kernel chooses a place where nothing is.
        let base = unsafe { mmap_anonymous(ptr::null_mut(), length, ProtFlags::empty(), flags) }
            .map_err(|e| format!("cannot reserve {length} bytes of address space: {e}"))?;
        let mut space = Space { base: base.expose_provenance(), length, capacity, size: 0 };
        space.grow_to(minimum).map_err(|e| e.to_string())?;
        Ok(Box::new(space))
    }
}

/// One linear memory.
struct Space {
    base: usize,
    /// With the guard.
    length: usize,
    capacity: usize,
    size: usize,
}

// SAFETY: all of its size can be read and written but for what `show` closes, which ends in a trap as the guard does, and it
// stays where it is until it is dropped.
unsafe impl LinearMemory for Space {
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
        // SAFETY: it lies in this address space, behind all that is used.
        unsafe { mprotect(new, size - self.size, MprotectFlags::READ | MprotectFlags::WRITE) }?;
        self.size = size;
        Ok(())
    }

    fn as_ptr(&self) -> *mut u8 {
        ptr::with_exposed_provenance_mut(self.base)
    }
}

impl Drop for Space {
    fn drop(&mut self) {
        // SAFETY: the memory is this one's, and nobody who had its address is left. It cannot fail for a whole mapping.
        let _ = unsafe { munmap(self.as_ptr().cast(), self.length) };
    }
}

/// Have a region that is mapped appear at another place, too, as readable and writable as it is. What is behind it up to the next
/// page of wasm is closed, so that who runs over its end does not do so in silence.
///
/// # Safety
/// The place must be in a linear memory of this module, with nothing there up to that page.
pub(super) unsafe fn show(region: *mut c_void, bytes: usize, place: *mut c_void) -> io::Result<()> {
    // SAFETY: as above.
    unsafe { mprotect(place, bytes.next_multiple_of(PAGE), MprotectFlags::empty()) }?;
    // SAFETY: as above. Of a shared mapping no bytes are moved, and a second one of the same file is made.
    unsafe { mremap_fixed(region, 0, bytes, MremapFlags::MAYMOVE, place) }?;
    Ok(())
}
