//! Reuses large buffers, because getting fresh memory from the kernel costs about as much as filling it.

use std::sync::Mutex;

use crate::lock;

/// A bounded pool of idle buffers.
#[derive(Debug)]
pub struct BufferPool {
    idle: Mutex<Vec<Vec<u8>>>,
    count_max: usize,
    bytes_max: usize,
}

impl BufferPool {
    /// Creates a pool that retains up to `count_max` buffers of at most `bytes_max` each.
    #[must_use]
    pub const fn new(count_max: usize, bytes_max: usize) -> Self {
        Self { idle: Mutex::new(Vec::new()), count_max, bytes_max }
    }

    /// Returns an empty buffer with capacity for `len` bytes. Uses `reserve_exact`, because the usual
    /// doubling of a `Vec` could make the buffer too large to return to the pool.
    pub(crate) fn take_empty(&self, len: usize) -> Vec<u8> {
        let mut buffer = self.take();
        buffer.clear();
        buffer.reserve_exact(len);
        buffer
    }

    /// Returns a buffer of `len` bytes with unspecified contents.
    pub(crate) fn take_filled(&self, len: usize) -> Vec<u8> {
        let mut buffer = self.take();
        if buffer.len() < len {
            // Zero only the added part of the buffer.
            buffer.reserve_exact(len - buffer.len());
            buffer.resize(len, 0);
        }
        buffer.truncate(len);
        buffer
    }

    /// Returns a pooled buffer with its previous contents, or a new buffer if the pool is empty.
    #[must_use]
    pub fn take(&self) -> Vec<u8> {
        lock(&self.idle).pop().unwrap_or_default()
    }

    /// Returns a buffer to the pool, or drops it if it is too large or the pool is full.
    pub fn recycle(&self, buffer: Vec<u8>) {
        let mut idle = lock(&self.idle);
        if idle.len() < self.count_max && buffer.capacity() <= self.bytes_max {
            idle.push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_limits_buffer_count_and_size() {
        let pool = BufferPool::new(3, 100);
        let used: Vec<_> = (0..7).map(|_| pool.take_filled(10)).collect();
        used.into_iter().for_each(|buffer| pool.recycle(buffer));
        assert_eq!(lock(&pool.idle).len(), 3);
        let mut buffer = pool.take();
        assert_eq!(buffer.len(), 10, "a used one");
        buffer.reserve(100);
        pool.recycle(buffer);
        assert_eq!(lock(&pool.idle).len(), 2);
        assert!(pool.take_empty(50).is_empty());
    }
}
