//! Latency histograms and byte counts for FUSE requests. Each request costs two clock reads, three atomic
//! additions and two lookups of its caller.

mod callers;

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use kos_types::calls::{CallKind, CallMetrics, Load, SLOW_THRESHOLD, SlowCall, keep_slowest};
use kos_types::histogram::BUCKETS;
use kos_types::{Histogram, lock};

use self::callers::Caller;

/// The latency histogram and byte count of one kind of call.
struct CallCounters {
    buckets: [AtomicU64; BUCKETS],
    sum_ns: AtomicU64,
    bytes: AtomicU64,
}

// The counters are global, which works because a process has only one mount. Per-mount counters would need an
// `Arc` clone for each request, which would cost more than the counting itself.
static COUNTS: [CallCounters; CallKind::NAMES.len()] = [const {
    CallCounters {
        buckets: [const { AtomicU64::new(0) }; BUCKETS],
        sum_ns: AtomicU64::new(0),
        bytes: AtomicU64::new(0),
    }
}; CallKind::NAMES.len()];
static SLOWEST: Mutex<Vec<SlowCall>> = Mutex::new(Vec::new());

/// Measures the latency of a call in progress.
#[derive(Debug)]
pub(crate) struct CallTimer {
    call: CallKind,
    uid: u32,
    caller: Option<Caller>,
    inode: u64,
    started: Instant,
    /// The number of bytes that the call read or wrote.
    pub(crate) bytes: usize,
}

impl CallTimer {
    pub(crate) fn begin(call: CallKind, (uid, pid): (u32, u32), inode: u64, bytes: usize) -> Self {
        let caller = Caller::find((uid, pid), inode);
        // A program sets the size of a file that it has created before it maps the file.
        if let Some(caller) = caller.filter(|_| matches!(call, CallKind::Open | CallKind::Setattr)) {
            caller.opens(inode);
        }
        Self { call, uid, caller, inode, started: Instant::now(), bytes }
    }

    /// Records the call's latency and, if it succeeded, its byte count.
    pub(crate) fn end(self, succeeded: bool) {
        let Self { call, uid, caller, inode, started: began, bytes } = self;
        let (took, counts) = (began.elapsed(), &COUNTS[call as usize]);
        counts.buckets[Histogram::bucket(took)].fetch_add(1, Ordering::Relaxed);
        counts.sum_ns.fetch_add(took.as_nanos() as u64, Ordering::Relaxed);
        if succeeded {
            crate::progress::record_call();
        }
        if succeeded && bytes > 0 {
            counts.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        if let Some(caller) = caller {
            let bytes_of = |kind| if succeeded && call == kind { bytes as u64 } else { 0 };
            caller.count(Load {
                calls: 1,
                read_bytes: bytes_of(CallKind::Read),
                written_bytes: bytes_of(CallKind::Write),
            });
        }
        if took >= SLOW_THRESHOLD {
            let mut slowest = lock(&SLOWEST);
            slowest.push(SlowCall { call, took, uid, inode });
            keep_slowest(&mut slowest, |one| one.took);
        }
    }
}

/// Returns and resets this process's call metrics. The `host` field is left empty.
#[must_use]
pub fn take_call_metrics() -> CallMetrics {
    let take = |count: &AtomicU64| count.swap(0, Ordering::Relaxed);
    let times =
        |of: &CallCounters| Histogram { counts: of.buckets.each_ref().map(take), sum_ns: take(&of.sum_ns) };
    CallMetrics {
        host: String::new(),
        times: COUNTS.each_ref().map(times),
        read_bytes: take(&COUNTS[CallKind::Read as usize].bytes),
        written_bytes: take(&COUNTS[CallKind::Write as usize].bytes),
        slow: std::mem::take(&mut lock(&SLOWEST)),
        callers: callers::take(),
    }
}
