//! Returns freed heap memory to the operating system while no file data is being read or written. Under load
//! the memory is retained, because faulting pages in again costs more than copying data into them.

/// The heap is trimmed after this many consecutive polls have seen no file I/O. Trimming returns freed memory
/// to the operating system.
///
/// The trim repeats at the same interval until file I/O resumes. It must repeat because metadata operations
/// may still be allocating and freeing memory.
const IDLE_POLLS: u32 = 5;

/// The maximum number of arenas (separate heaps) in glibc's malloc. The default is eight per core.
///
/// Each extra arena wastes a few megabytes of free space at its top. `malloc_trim` releases that space only
/// in the main arena. With fewer arenas, threads also reuse each other's freed memory.
const ARENAS_MAX: i32 = 8;

/// Limits the number of malloc arenas. Must be called before any thread is started.
pub(crate) fn bound_arenas() {
    #[expect(unsafe_code, reason = "no safe wrapper of mallopt")]
    // SAFETY: `mallopt` only sets a limit that the allocator reads when a thread needs an arena. An allocator
    // that does not know the option just uses more arenas.
    let _ = unsafe { libc::mallopt(libc::M_ARENA_MAX, ARENAS_MAX) };
}

/// Detects idle periods, and trims the heap during them.
#[derive(Debug, Default)]
pub(crate) struct AllocatorTrim {
    /// The value of the file I/O counter at the last poll. An unchanged value means that the daemon is idle.
    seen: u64,
    /// The number of idle polls since the last activity or trim.
    idle_polls: u32,
}

impl AllocatorTrim {
    /// Records one poll, and returns whether the heap should be trimmed now. The argument is the current
    /// value of the file I/O counter.
    fn is_trim_due(&mut self, work: u64) -> bool {
        self.idle_polls = if work == self.seen { self.idle_polls % IDLE_POLLS + 1 } else { 0 };
        self.seen = work;
        self.idle_polls == IDLE_POLLS
    }

    /// Trims the heap if there has been no file I/O for `IDLE_POLLS` calls. The argument is the current value
    /// of the file I/O counter.
    pub(crate) fn poll(&mut self, work: u64) {
        if self.is_trim_due(work) {
            #[expect(unsafe_code, reason = "no safe wrapper of malloc_trim")]
            // SAFETY: `malloc_trim` takes the allocator's own locks and touches only free memory. Its result
            // only says whether anything was released.
            let _ = unsafe { libc::malloc_trim(0) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trim_is_due_after_idle_polls() {
        let mut heap = AllocatorTrim::default();
        let mut pauses = |works: &[u64]| works.iter().filter(|&&work| heap.is_trim_due(work)).count();
        assert_eq!(pauses(&[7; 5]), 0, "the first one saw work");
        assert_eq!(pauses(&[7; 1]), 1);
        assert_eq!((pauses(&[7; 4]), pauses(&[7; 6])), (0, 2), "again and again");
        assert_eq!(pauses(&[8, 8, 8, 8, 8, 9, 9, 9]), 0, "work in between");
    }
}
