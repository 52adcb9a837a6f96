//! Runs the I/O of one disk on dedicated threads, so that callers can time out if the disk hangs.
//!
//! A timeout does not cancel the request, which occupies its thread until the disk responds. A request can
//! thus outlive its caller, and must own all of its buffers.
//!
//! A disk is *stalled* while a request has timed out and has not completed yet. Callers send no new requests
//! to a stalled disk. A request does not time out while the disk is busy with other work (`device_activity`).

use std::collections::VecDeque;
use std::fmt;
use std::mem;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, LazyLock, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::sizing::Sizing;
use kos_types::{Error, Kind, Result, scaled_timeout};

use crate::device_activity::DeviceActivity;
use crate::latency::{DiskLatency, DiskLatencyRecorder};
pub use crate::limits::{BUSY_WAIT_MAX, DISK_SYNC_TIMEOUT, DISK_WRITE_TIMEOUT};
use crate::limits::{QUEUE_DEPTH_MAX, SAMPLE_PERIOD, SLOW_THRESHOLD, SYNCERS};
use crate::lock;

type IoTask = Box<dyn FnOnce() + Send>;

/// The I/O queues of one disk. Reads, writes and syncs have separate threads, so that they do not wait for
/// each other.
#[derive(Debug)]
pub struct DiskQueues {
    pub reads: DiskQueue,
    /// The queue for appends, directory changes and hole punching.
    pub writes: DiskQueue,
    pub syncs: DiskQueue,
    stall: Arc<StallTracker>,
    /// Tracks disk I/O that a caller runs on its own thread instead of through a queue. The value is the
    /// start time of that I/O, as returned by `since_start()`. It is 0 if no such I/O is running.
    inline_io: AtomicU64,
}

/// A marker that replaces the start time in `DiskQueues::inline_io`. It means that the I/O has timed out but
/// is still running.
const TIMED_OUT: u64 = u64::MAX;

/// A guard that a caller holds while it does disk I/O on its own thread. Dropping the guard marks the I/O as
/// finished.
#[derive(Debug)]
pub struct InlineIoGuard<'a>(&'a DiskQueues);

impl Drop for InlineIoGuard<'_> {
    fn drop(&mut self) {
        if self.0.inline_io.swap(0, Ordering::Relaxed) == TIMED_OUT {
            self.0.stall.record_completion();
        }
    }
}

/// Tracks whether a disk is stalled, meaning that requests have timed out and are still outstanding.
#[derive(Debug, Default)]
struct StallTracker {
    /// The number of requests that have timed out and have not completed yet.
    outstanding: AtomicU32,
    /// The number of times that the disk has stalled.
    count: AtomicU64,
    /// When the current stall began, or `None` if the disk is responsive.
    since: Mutex<Option<Instant>>,
    activity: DeviceActivity,
}

impl StallTracker {
    fn record_timeout(&self) {
        self.add(&mut lock(&self.since));
    }

    fn add(&self, since: &mut Option<Instant>) {
        if self.outstanding.fetch_add(1, Ordering::Relaxed) == 0 {
            self.count.fetch_add(1, Ordering::Relaxed);
            *since = Some(Instant::now());
        }
    }

    fn record_completion(&self) {
        let mut since = lock(&self.since);
        if self.outstanding.fetch_sub(1, Ordering::Relaxed) == 1 {
            *since = None;
        }
    }
}

impl DiskQueues {
    /// Creates the queues for one disk. `name` becomes part of the thread names.
    #[must_use]
    pub fn new(name: &str) -> Self {
        let stall = Arc::<StallTracker>::default();
        let queue = |kind, threads_max| DiskQueue {
            name: format!("{kind}-{name}"),
            threads_max,
            shared: Arc::default(),
            stall: Arc::clone(&stall),
        };
        Self {
            reads: queue("reader", Sizing::local().disk_readers),
            writes: queue("writer", Sizing::local().disk_writers),
            syncs: queue("syncer", SYNCERS),
            stall,
            inline_io: AtomicU64::new(0),
        }
    }

    /// Names the disk by the `st_dev` of a file on it. Without that, timeouts expire even while the disk is working.
    pub fn set_device(&self, device: u64) {
        self.stall.activity.set_device(device);
    }

    /// Returns the number of times that the disk has stalled.
    #[must_use]
    pub fn stall_count(&self) -> u64 {
        self.stall.count.load(Ordering::Relaxed)
    }

    /// Returns the latency statistics of reads, writes and syncs, in that order.
    #[must_use]
    pub fn times(&self) -> [DiskLatency; 3] {
        [&self.reads, &self.writes, &self.syncs]
            .map(|queue| lock(&queue.shared.state).times.summary(since_start()))
    }

    /// Returns when the current stall began, or `None` if the disk is responsive.
    #[must_use]
    pub fn stalled_since(&self) -> Option<Instant> {
        *lock(&self.stall.since)
    }

    /// Checks that the disk is responsive.
    ///
    /// # Errors
    /// `TimedOut` while the disk is stalled.
    pub fn check(&self) -> Result<()> {
        if self.stall.outstanding.load(Ordering::Relaxed) == 0 { Ok(()) } else { Err(stalled_error()) }
    }

    /// Registers disk I/O that the caller performs on its own thread, so that a hang can still be detected.
    /// Only one of the returned guards may exist at a time.
    #[must_use]
    pub fn inline_io(&self) -> InlineIoGuard<'_> {
        self.inline_io.store(since_start(), Ordering::Relaxed);
        InlineIoGuard(self)
    }

    /// Marks the disk as stalled if the I/O on a caller's own thread has been running for longer than
    /// `limit`.
    pub fn check_inline_io(&self, limit: Duration) {
        let began = self.inline_io.load(Ordering::Relaxed);
        if began == 0 || began == TIMED_OUT {
            return;
        }
        if !self.stall.activity.is_overdue(*START + Duration::from_millis(began - 1) + scaled_timeout(limit))
        {
            return;
        }
        // Record the timeout while holding the lock. The I/O may complete at any moment, and the timeout must
        // be recorded before the completion.
        let mut since = lock(&self.stall.since);
        if self.inline_io.compare_exchange(began, TIMED_OUT, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            self.stall.add(&mut since);
        }
    }

    /// Whether the disk is slow, meaning that a request has been running for longer than `SLOW_THRESHOLD`.
    ///
    /// Callers normally bypass the queues for I/O that rarely blocks. While the disk is slow, they should
    /// queue that I/O too.
    #[must_use]
    pub fn is_slow(&self) -> bool {
        [&self.reads, &self.writes, &self.syncs].into_iter().any(|queue| {
            let oldest = queue.shared.oldest.load(Ordering::Relaxed);
            oldest != 0 && since_start().saturating_sub(oldest) > SLOW_THRESHOLD.as_millis() as u64
        })
    }
}

fn stalled_error() -> Error {
    Error::new(Kind::TimedOut, "the disk does not answer")
}

static START: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns monotonic milliseconds since the first call. The result is never 0, so that 0 can mean "none".
fn since_start() -> u64 {
    START.elapsed().as_millis() as u64 + 1
}

/// A bounded queue for one kind of disk request, with threads that are started on demand.
pub struct DiskQueue {
    name: String,
    threads_max: usize,
    shared: Arc<DiskQueueShared>,
    stall: Arc<StallTracker>,
}

#[derive(Default)]
struct DiskQueueShared {
    state: Mutex<DiskQueueState>,
    work_available: Condvar,
    /// The start time of the oldest running request, or 0 if none is running.
    oldest: AtomicU64,
}

#[derive(Default)]
struct DiskQueueState {
    queue: VecDeque<IoTask>,
    /// The start times of the running requests.
    running: Vec<u64>,
    idle: usize,
    threads: usize,
    ended: bool,
    times: DiskLatencyRecorder,
}

impl fmt::Debug for DiskQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskQueue").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A handle for waiting on a submitted disk request.
pub struct PendingIo<T> {
    slot: Arc<IoSlot<T>>,
    stall: Arc<StallTracker>,
}

impl<T> fmt::Debug for PendingIo<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingIo").finish_non_exhaustive()
    }
}

struct IoSlot<T> {
    result: Mutex<IoOutcome<T>>,
    completed: Condvar,
}

enum IoOutcome<T> {
    Pending,
    Ready(T),
    /// The caller has stopped waiting for the result.
    Abandoned,
}

impl DiskQueue {
    /// Submits a request to run on an I/O thread. If the caller times out before the request completes, the
    /// result goes to the cleanup callback `late` instead.
    ///
    /// # Errors
    /// `Busy` if the queue is full; `Io` if no thread can be started.
    pub fn submit<T: Send + 'static>(
        &self,
        request: impl FnOnce() -> T + Send + 'static,
        late: fn(T),
    ) -> Result<PendingIo<T>> {
        let slot = Arc::new(IoSlot { result: Mutex::new(IoOutcome::Pending), completed: Condvar::new() });
        let submitted = PendingIo { slot: Arc::clone(&slot), stall: Arc::clone(&self.stall) };
        let stall = Arc::clone(&self.stall);
        self.push(Box::new(move || {
            if !matches!(*lock(&slot.result), IoOutcome::Abandoned) {
                let result = request();
                let mut awaited = lock(&slot.result);
                if matches!(*awaited, IoOutcome::Pending) {
                    *awaited = IoOutcome::Ready(result);
                    slot.completed.notify_one();
                    return;
                }
                drop(awaited);
                late(result);
            }
            stall.record_completion();
        }))?;
        Ok(submitted)
    }

    fn push(&self, job: IoTask) -> Result<()> {
        let mut state = lock(&self.shared.state);
        if state.queue.len() >= QUEUE_DEPTH_MAX {
            return Err(Error::new(
                Kind::Busy,
                format!("{}: too many requests are waiting for the disk", self.name),
            ));
        }
        if state.queue.len() >= state.idle && state.threads < self.threads_max {
            let shared = Arc::clone(&self.shared);
            let begun = thread::Builder::new().name(self.name.clone()).spawn(move || work(&shared));
            match begun {
                Ok(_) => state.threads += 1,
                Err(e) if state.threads == 0 => return Err(Error::io(&self.name, &e)),
                Err(_) => {}
            }
        }
        state.queue.push_back(job);
        drop(state);
        self.shared.work_available.notify_one();
        Ok(())
    }
}

fn work(shared: &DiskQueueShared) {
    let mut state = lock(&shared.state);
    loop {
        if let Some(job) = state.queue.pop_front() {
            let began = since_start();
            state.running.push(began);
            shared.update_oldest(&state);
            drop(state);
            let submitted = Instant::now();
            job();
            let took = submitted.elapsed();
            state = lock(&shared.state);
            state.times.record(began, took);
            if let Some(at) = state.running.iter().position(|&other| other == began) {
                state.running.swap_remove(at);
            }
            shared.update_oldest(&state);
        } else if state.ended {
            return;
        } else {
            state.idle += 1;
            state = shared.work_available.wait(state).unwrap_or_else(PoisonError::into_inner);
            state.idle -= 1;
        }
    }
}

impl DiskQueueShared {
    fn update_oldest(&self, state: &DiskQueueState) {
        self.oldest.store(state.running.iter().copied().min().unwrap_or(0), Ordering::Relaxed);
    }
}

impl Drop for DiskQueue {
    fn drop(&mut self) {
        // Do not join the threads, because a hung disk would block shutdown.
        lock(&self.shared.state).ended = true;
        self.shared.work_available.notify_all();
    }
}

impl<T> PendingIo<T> {
    /// Whether the request has completed, so that waiting for it would not block.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        matches!(*lock(&self.slot.result), IoOutcome::Ready(_))
    }

    /// Whether [`Self::wait`] would give up now. Call this every few seconds, so that it sees whether the disk works.
    #[must_use]
    pub fn is_overdue(&self, until: Instant) -> bool {
        self.stall.activity.is_overdue(until)
    }

    /// Waits for the result until the deadline `until`, and up to [`BUSY_WAIT_MAX`] longer while the disk is working.
    ///
    /// # Errors
    /// `TimedOut`. The disk then counts as stalled until the request completes.
    pub fn wait(self, until: Instant) -> Result<T> {
        let is_pending = |result: &mut IoOutcome<T>| matches!(result, IoOutcome::Pending);
        let period = scaled_timeout(SAMPLE_PERIOD);
        let mut pause = until.saturating_duration_since(Instant::now()).min(period);
        let mut result = loop {
            let waited = self.slot.completed.wait_timeout_while(lock(&self.slot.result), pause, is_pending);
            let (mut result, _) = waited.unwrap_or_else(PoisonError::into_inner);
            if !is_pending(&mut result) || self.is_overdue(until) {
                break result;
            }
            pause = until.checked_duration_since(Instant::now()).map_or(period, |left| left.min(period));
        };
        match mem::replace(&mut *result, IoOutcome::Abandoned) {
            IoOutcome::Ready(result) => Ok(result),
            IoOutcome::Pending | IoOutcome::Abandoned => {
                // Record the timeout while still holding the lock. Otherwise the I/O thread could record the
                // request's completion first.
                self.stall.record_timeout();
                Err(stalled_error())
            }
        }
    }

    /// Waits up to `limit` for the result.
    ///
    /// # Errors
    /// As [`Self::wait`].
    pub fn wait_for(self, limit: Duration) -> Result<T> {
        self.wait(Instant::now() + scaled_timeout(limit))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::mpsc;

    use super::*;

    const SHORT: Duration = Duration::from_millis(20);
    /// A timeout far longer than any scheduling delay on a busy machine.
    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn each_request_gets_its_own_result() {
        let queues = DiskQueues::new("0");
        let submitted: Vec<_> = (0..50)
            .map(|n| queues.writes.submit(move || n * n, |_| panic!("never late")).expect("asks"))
            .collect();
        for (n, submitted) in (0..).zip(submitted) {
            assert_eq!(submitted.wait_for(LONG), Ok(n * n));
        }
        assert!(lock(&queues.writes.shared.state).threads <= Sizing::local().disk_writers);
        assert_eq!((queues.check(), queues.stall_count(), queues.stalled_since()), (Ok(()), 0, None));
    }

    #[test]
    fn request_outlasts_its_timeout_while_the_disk_works() {
        let (queues, counters) = (DiskQueues::new("0"), tempfile::NamedTempFile::new().expect("a file"));
        std::fs::write(&counters, "0 0 0 0 0 0 9000").expect("writes");
        queues.stall.activity.set_counters(counters.path().into());
        let slow = || queues.syncs.submit(|| thread::sleep(10 * SHORT), drop).expect("asks");
        assert_eq!((slow().wait_for(SHORT), queues.stall_count()), (Ok(()), 0));
        thread::sleep(crate::limits::QUIET_MAX);
        let (end, hangs) = mpsc::channel::<()>();
        let hung = queues.syncs.submit(move || hangs.recv().is_ok(), drop).expect("asks");
        assert_eq!(hung.wait_for(SHORT).map_err(|e| e.kind()), Err(Kind::TimedOut));
        drop(end);
    }

    #[test]
    fn disk_is_stalled_until_all_timed_out_requests_complete() {
        static LATE: AtomicUsize = AtomicUsize::new(0);
        let queues = DiskQueues::new("0");
        // Half of these requests block the reader threads, and the other half stay queued.
        let (ends, submitted): (Vec<_>, Vec<_>) = (0..2 * Sizing::local().disk_readers)
            .map(|_| {
                let (end, hangs) = mpsc::channel::<()>();
                let request = move || hangs.recv().is_ok();
                let late = |_| {
                    LATE.fetch_add(1, Ordering::SeqCst);
                };
                (end, queues.reads.submit(request, late).expect("asks"))
            })
            .unzip();
        while !queues.is_slow() {
            thread::sleep(SHORT);
        }
        assert_eq!(queues.check(), Ok(()), "slow is not stalled");
        for submitted in submitted {
            assert_eq!(submitted.wait_for(SHORT).map_err(|e| e.kind()), Err(Kind::TimedOut));
            assert_eq!(queues.check().map_err(|e| e.kind()), Err(Kind::TimedOut));
        }
        assert_eq!(queues.writes.submit(|| 7, |_| ()).expect("asks").wait_for(LONG), Ok(7), "apart");
        assert!(queues.check().is_err() && queues.stalled_since().is_some());
        assert_eq!(queues.stall_count(), 1, "several timeouts count as one stall");
        drop(ends);
        let begun = Instant::now();
        while queues.check().is_err() {
            assert!(begun.elapsed() < LONG, "it has answered");
            thread::sleep(SHORT);
        }
        assert_eq!((queues.stalled_since(), queues.is_slow()), (None, false));
        assert_eq!(
            LATE.load(Ordering::SeqCst),
            Sizing::local().disk_readers,
            "queued requests are skipped after a timeout"
        );
    }

    #[test]
    fn inline_io_timeout_is_counted_once() {
        let queues = DiskQueues::new("0");
        queues.check_inline_io(Duration::ZERO);
        assert_eq!(queues.check(), Ok(()), "nothing is done");
        let guard = queues.inline_io();
        queues.check_inline_io(LONG);
        assert_eq!(queues.check(), Ok(()), "not for long");
        (0..2).for_each(|_| queues.check_inline_io(Duration::ZERO));
        assert_eq!(queues.check().map_err(|e| e.kind()), Err(Kind::TimedOut));
        drop(guard);
        assert_eq!((queues.check(), queues.stalled_since(), queues.stall_count()), (Ok(()), None, 1));
    }

    #[test]
    fn the_queue_is_bounded() {
        let queues = DiskQueues::new("0");
        let (end, hangs) = mpsc::channel::<()>();
        let hangs = Arc::new(Mutex::new(hangs));
        let submit = || {
            let hangs = Arc::clone(&hangs);
            queues.syncs.submit(move || lock(&hangs).recv().is_ok(), |_| ())
        };
        let submitted: Vec<_> = (0..QUEUE_DEPTH_MAX + SYNCERS + 1).map(|_| submit()).collect();
        let refused = submitted.iter().find_map(|submitted| submitted.as_ref().err().map(Error::kind));
        assert_eq!(refused, Some(Kind::Busy));
        drop(end);
        submitted.into_iter().flatten().for_each(|submitted| assert_eq!(submitted.wait_for(LONG), Ok(false)));
    }
}
