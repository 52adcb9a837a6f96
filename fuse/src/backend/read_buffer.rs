//! A per-thread buffer for the data of read replies.
//!
//! The buffer is reused, because allocating fresh memory costs more than the copy into it. It is
//! page-aligned, because some CPUs copy four times slower from 16 bytes past a page boundary, where malloc
//! places large buffers.

use std::cell::RefCell;

const PAGE_BYTES: usize = 4096;

thread_local! {
    /// As large as the largest read so far: the kernel asks for 1 MiB at most.
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Calls `act` with a page-aligned buffer of `len` bytes, whose contents are arbitrary.
pub(super) fn with<T>(len: usize, act: impl FnOnce(&mut [u8]) -> T) -> T {
    BUFFER.with_borrow_mut(|buffer| {
        if buffer.len() < len + PAGE_BYTES {
            buffer.resize(len + PAGE_BYTES, 0);
        }
        let to_page = buffer.as_ptr().addr().wrapping_neg() % PAGE_BYTES;
        act(&mut buffer[to_page..to_page + len])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_is_page_aligned_with_requested_length() {
        for len in [0, 1, 4096, 1 << 20, 5] {
            with(len, |buffer| {
                assert_eq!((buffer.len(), buffer.as_ptr().addr() % PAGE_BYTES), (len, 0));
                buffer.fill(1);
            });
        }
    }
}
