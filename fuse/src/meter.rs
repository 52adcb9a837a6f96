//! Latency histograms and byte counts for FUSE requests. Each request costs two clock reads and three atomic
//! additions.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use kos_types::calls::{Call, Calls, SLOW, SlowCall, keep_slowest};
use kos_types::histogram::BUCKETS;
use kos_types::{Histogram, lock};

/// The latency histogram and byte count of one kind of call.
struct Counts {
    buckets: [AtomicU64; BUCKETS],
    sum_ns: AtomicU64,
    bytes: AtomicU64,
}

// The counters are global because a process has only one mount, and a reference count in each reply would
// cost more than the counting.
static COUNTS: [Counts; Call::NAMES.len()] = [const {
    Counts {
        buckets: [const { AtomicU64::new(0) }; BUCKETS],
        sum_ns: AtomicU64::new(0),
        bytes: AtomicU64::new(0),
    }
}; Call::NAMES.len()];
static SLOWEST: Mutex<Vec<SlowCall>> = Mutex::new(Vec::new());

/// Measures the latency of a call in progress.
#[derive(Debug)]
pub(crate) struct Timed {
    call: Call,
    uid: u32,
    inode: u64,
    began: Instant,
    /// The number of bytes that the call read or wrote.
    pub(crate) bytes: usize,
}

impl Timed {
    pub(crate) fn begin(call: Call, uid: u32, inode: u64, bytes: usize) -> Self {
        Self { call, uid, inode, began: Instant::now(), bytes }
    }

    /// Records the call's latency and, if it succeeded, its byte count.
    pub(crate) fn end(self, is_done: bool) {
        let Self { call, uid, inode, began, bytes } = self;
        let (took, counts) = (began.elapsed(), &COUNTS[call as usize]);
        counts.buckets[Histogram::bucket(took)].fetch_add(1, Ordering::Relaxed);
        counts.sum_ns.fetch_add(took.as_nanos() as u64, Ordering::Relaxed);
        if is_done && bytes > 0 {
            counts.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        if took >= SLOW {
            let mut slowest = lock(&SLOWEST);
            slowest.push(SlowCall { call, took, uid, inode });
            keep_slowest(&mut slowest, |one| one.took);
        }
    }
}

/// Returns and resets this process's call metrics. The `host` field is left empty.
#[must_use]
pub fn take_calls() -> Calls {
    let take = |count: &AtomicU64| count.swap(0, Ordering::Relaxed);
    let times = |of: &Counts| Histogram { counts: of.buckets.each_ref().map(take), sum_ns: take(&of.sum_ns) };
    Calls {
        host: String::new(),
        times: COUNTS.each_ref().map(times),
        read_bytes: take(&COUNTS[Call::Read as usize].bytes),
        written_bytes: take(&COUNTS[Call::Write as usize].bytes),
        slow: std::mem::take(&mut lock(&SLOWEST)),
    }
}
