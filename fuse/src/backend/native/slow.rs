//! Predicts which requests will be slow. A request is expected to be slow if a recent request with the same
//! inode and opcode was slow.
//!
//! Such requests run on the thread pool. On the io_uring thread, they would delay all other programs on the
//! same CPU.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use crate::backend::protocol::InHeader;

/// A request that takes this long counts as slow. The value is longer than any in-memory operation, and
/// shorter than the latency of most disks.
const SLOW: Duration = Duration::from_millis(1);
/// The number of consecutive fast requests after which an inode and opcode stop counting as slow. Until then,
/// their requests run on the thread pool instead of the io_uring thread.
const FAST_STREAK: u8 = 8;
/// The number of slots in the hash table. Different requests can hash to the same slot. If one is slow, all
/// are then treated as slow.
const SLOTS: usize = 256;

/// A hash table that records which combinations of inode and opcode were recently slow.
#[derive(Debug)]
pub(super) struct SlowRequests([AtomicU8; SLOTS]);

impl Default for SlowRequests {
    fn default() -> Self {
        Self([const { AtomicU8::new(0) }; SLOTS])
    }
}

impl SlowRequests {
    fn slot(&self, header: &InHeader) -> &AtomicU8 {
        // Fibonacci hashing (Knuth, vol. 3, 6.4).
        let mixed = (header.node ^ u64::from(header.opcode) << 48).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        &self.0[(mixed >> 56) as usize]
    }

    pub(super) fn is_slow(&self, header: &InHeader) -> bool {
        self.slot(header).load(Ordering::Relaxed) > 0
    }

    /// Run a request, and record how long it took.
    pub(super) fn measure(&self, header: &InHeader, run: impl FnOnce()) {
        let start = Instant::now();
        run();
        let (slot, took) = (self.slot(header), start.elapsed());
        // This update is not atomic, so a concurrent update can be lost. That is harmless: requests then move
        // to or from the thread pool slightly early or late.
        match slot.load(Ordering::Relaxed) {
            _ if took >= SLOW => slot.store(FAST_STREAK, Ordering::Relaxed),
            0 => {}
            mark => slot.store(mark - 1, Ordering::Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::backend::protocol::opcode;

    #[test]
    fn slow_mark_clears_after_fast_streak() {
        let slow = SlowRequests::default();
        let of =
            |opcode| InHeader { len: 40, opcode, unique: 1, node: 7, uid: 0, gid: 0, pid: 0, extensions: 0 };
        let (read, write) = (of(opcode::READ), of(opcode::WRITE));
        slow.measure(&read, || ());
        assert!(!slow.is_slow(&read));
        slow.measure(&read, || thread::sleep(2 * SLOW));
        assert!(slow.is_slow(&read) && !slow.is_slow(&write));
        for _ in 0..FAST_STREAK {
            assert!(slow.is_slow(&read));
            slow.measure(&read, || ());
        }
        assert!(!slow.is_slow(&read));
    }
}
