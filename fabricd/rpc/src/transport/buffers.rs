//! A pool of buffers for stripe data. Connections share the pool because most are idle, and only a few
//! transfer large payloads at once.

use std::ops::{Deref, DerefMut};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Instant;

use kos_types::sizing::Sizing;
use kos_types::{Error, Kind, Result, lock};

use crate::limits::{BUFFERS_MAX, RESPONSE_DEADLINE};

/// A pool that lends out at most [`BUFFERS_MAX`] buffers at a time.
#[derive(Debug, Default)]
pub(crate) struct PayloadBufferPool {
    pool: Mutex<PayloadPoolState>,
    returned: Condvar,
}

#[derive(Debug, Default)]
struct PayloadPoolState {
    /// Unused buffers. The most recently used buffer is reused first, because its pages are likely to be
    /// resident.
    idle: Vec<Vec<u8>>,
    lent: usize,
}

/// A borrowed buffer, which returns to the pool when dropped.
pub(crate) struct PayloadBuffer<'a> {
    owner: &'a PayloadBufferPool,
    bytes: Vec<u8>,
}

impl PayloadBufferPool {
    /// Borrows a buffer. If all are in use, waits up to `RESPONSE_DEADLINE` and then fails with `Busy`.
    pub(crate) fn acquire(&self) -> Result<PayloadBuffer<'_>> {
        let until = Instant::now() + RESPONSE_DEADLINE;
        let mut pool = lock(&self.pool);
        while pool.lent >= BUFFERS_MAX {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(Error::new(
                    Kind::Busy,
                    "too many mounts are transferring large blocks of data at once",
                ));
            }
            pool = self.returned.wait_timeout(pool, left).unwrap_or_else(PoisonError::into_inner).0;
        }
        pool.lent += 1;
        Ok(PayloadBuffer { owner: self, bytes: pool.idle.pop().unwrap_or_default() })
    }
}

impl Deref for PayloadBuffer<'_> {
    type Target = Vec<u8>;

    fn deref(&self) -> &Vec<u8> {
        &self.bytes
    }
}

impl DerefMut for PayloadBuffer<'_> {
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }
}

impl Drop for PayloadBuffer<'_> {
    fn drop(&mut self) {
        let mut pool = lock(&self.owner.pool);
        pool.lent -= 1;
        if pool.idle.len() < 2 * Sizing::local().flush_threads {
            pool.idle.push(std::mem::take(&mut self.bytes));
        }
        self.owner.returned.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_bounded_and_reused() {
        let buffers = PayloadBufferPool::default();
        let mut lent: Vec<_> = (0..BUFFERS_MAX).map(|_| buffers.acquire().expect("one")).collect();
        std::thread::scope(|scope| {
            let next = scope.spawn(|| buffers.acquire().expect("one that was returned").capacity());
            let mut last = lent.pop().expect("one");
            last.resize(1000, 0);
            drop(last);
            assert!(next.join().expect("a thread") >= 1000);
        });
    }
}
