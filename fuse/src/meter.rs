//! Counts the calls that this process answers: two looks at the clock and three additions for each.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use kos_types::calls::{Call, Calls, SLOW, SlowCall, keep_slowest};
use kos_types::histogram::BUCKETS;
use kos_types::{Histogram, lock};

/// Of one kind of call.
struct Counts {
    buckets: [AtomicU64; BUCKETS],
    sum_ns: AtomicU64,
    bytes: AtomicU64,
}

// A process has one mount, and an answer that had to hold on to its counts would cost more than they do.
static COUNTS: [Counts; Call::NAMES.len()] = [const {
    Counts {
        buckets: [const { AtomicU64::new(0) }; BUCKETS],
        sum_ns: AtomicU64::new(0),
        bytes: AtomicU64::new(0),
    }
}; Call::NAMES.len()];
static SLOWEST: Mutex<Vec<SlowCall>> = Mutex::new(Vec::new());

/// A call that is under way.
#[derive(Debug)]
pub(crate) struct Timed {
    call: Call,
    uid: u32,
    inode: u64,
    began: Instant,
    /// What it has read or written.
    pub(crate) bytes: usize,
}

impl Timed {
    pub(crate) fn begin(call: Call, uid: u32, inode: u64, bytes: usize) -> Self {
        Self { call, uid, inode, began: Instant::now(), bytes }
    }

    /// It has its answer. The bytes of one that failed do not count.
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

/// The calls that this process has answered since it was asked last, without the name of its machine.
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
