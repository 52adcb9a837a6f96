//! Runs the I/O of one disk on dedicated threads, so that callers can time out if the disk hangs. A request
//! owns all its data, and stays on its thread until the disk completes it.
//!
//! A disk is *stalled* while any timed-out request is outstanding. Callers send it no new requests until all
//! of those have completed.

use std::collections::VecDeque;
use std::fmt;
use std::mem;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Error, Kind, Result, patience};

use crate::limits::{QUESTIONS_MAX, READERS, SLOW, SYNCERS, WRITERS};
pub use crate::limits::{SYNC_LIMIT, WRITE_LIMIT};
use crate::lock;
use crate::times::{DiskTimes, Times};

type Job = Box<dyn FnOnce() + Send>;

/// The I/O queues of one disk. Reads, writes and syncs have separate threads, so that they do not wait for
/// each other.
#[derive(Debug)]
pub struct DiskQueues {
    pub reads: DiskQueue,
    /// The queue for appends, directory changes and hole punching.
    pub writes: DiskQueue,
    pub syncs: DiskQueue,
    silence: Arc<Silence>,
    /// When a caller started I/O on its own thread, in `since_start` milliseconds. It is 0 if there is no
    /// such I/O.
    here: AtomicU64,
}

/// Replaces the start time of I/O on a caller's own thread once that I/O has timed out but is still running.
const GIVEN_UP: u64 = u64::MAX;

/// Marks disk I/O on the caller's own thread as in progress until this guard is dropped.
#[derive(Debug)]
pub struct Here<'a>(&'a DiskQueues);

impl Drop for Here<'_> {
    fn drop(&mut self) {
        if self.0.here.swap(0, Ordering::Relaxed) == GIVEN_UP {
            self.0.silence.answered();
        }
    }
}

/// Tracks whether a disk is stalled, meaning that requests have timed out and are still outstanding.
#[derive(Debug, Default)]
struct Silence {
    /// The number of requests that have timed out and have not completed yet.
    unanswered: AtomicU32,
    /// The number of times that the disk has stalled.
    times: AtomicU64,
    /// When the current stall began, or `None` if the disk is responsive.
    since: Mutex<Option<Instant>>,
}

impl Silence {
    fn gave_up(&self) {
        self.add(&mut lock(&self.since));
    }

    fn add(&self, since: &mut Option<Instant>) {
        if self.unanswered.fetch_add(1, Ordering::Relaxed) == 0 {
            self.times.fetch_add(1, Ordering::Relaxed);
            *since = Some(Instant::now());
        }
    }

    fn answered(&self) {
        let mut since = lock(&self.since);
        if self.unanswered.fetch_sub(1, Ordering::Relaxed) == 1 {
            *since = None;
        }
    }
}

impl DiskQueues {
    /// Creates the queues for one disk. `name` becomes part of the thread names.
    #[must_use]
    pub fn new(name: &str) -> Self {
        let silence = Arc::<Silence>::default();
        let queue = |kind, threads_max| DiskQueue {
            name: format!("{kind}-{name}"),
            threads_max,
            shared: Arc::default(),
            silence: Arc::clone(&silence),
        };
        Self {
            reads: queue("reader", READERS),
            writes: queue("writer", WRITERS),
            syncs: queue("syncer", SYNCERS),
            silence,
            here: AtomicU64::new(0),
        }
    }

    /// Returns the number of times that the disk has stalled.
    #[must_use]
    pub fn silences(&self) -> u64 {
        self.silence.times.load(Ordering::Relaxed)
    }

    /// Returns the latency statistics of reads, writes and syncs, in that order.
    #[must_use]
    pub fn times(&self) -> [DiskTimes; 3] {
        [&self.reads, &self.writes, &self.syncs]
            .map(|queue| lock(&queue.shared.state).times.at(since_start()))
    }

    /// Returns when the current stall began, or `None` if the disk is responsive.
    #[must_use]
    pub fn silent_since(&self) -> Option<Instant> {
        *lock(&self.silence.since)
    }

    /// Checks that the disk is responsive.
    ///
    /// # Errors
    /// `TimedOut` while the disk is stalled.
    pub fn check(&self) -> Result<()> {
        if self.silence.unanswered.load(Ordering::Relaxed) == 0 { Ok(()) } else { Err(silent()) }
    }

    /// Registers disk I/O that the caller performs on its own thread, so that a hang can still be detected.
    /// Only one of the returned guards may exist at a time.
    #[must_use]
    pub fn here(&self) -> Here<'_> {
        self.here.store(since_start(), Ordering::Relaxed);
        Here(self)
    }

    /// Marks the disk as stalled if the I/O on a caller's own thread has been running for longer than
    /// `limit`.
    pub fn look(&self, limit: Duration) {
        let began = self.here.load(Ordering::Relaxed);
        if began == 0
            || began == GIVEN_UP
            || since_start().saturating_sub(began) < patience(limit).as_millis() as u64
        {
            return;
        }
        // Hold the lock, so that the I/O's completion cannot be recorded before its timeout.
        let mut since = lock(&self.silence.since);
        if self.here.compare_exchange(began, GIVEN_UP, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            self.silence.add(&mut since);
        }
    }

    /// Whether any request has been running for longer than `SLOW`. Callers should then avoid all I/O on
    /// their own threads, even calls that rarely block.
    #[must_use]
    pub fn is_slow(&self) -> bool {
        [&self.reads, &self.writes, &self.syncs].into_iter().any(|queue| {
            let oldest = queue.shared.oldest.load(Ordering::Relaxed);
            oldest != 0 && since_start().saturating_sub(oldest) > SLOW.as_millis() as u64
        })
    }
}

fn silent() -> Error {
    Error::new(Kind::TimedOut, "the disk does not answer")
}

/// Returns monotonic milliseconds since the first call. The result is never 0, so that 0 can mean "none".
fn since_start() -> u64 {
    static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
    START.get_or_init(Instant::now).elapsed().as_millis() as u64 + 1
}

/// A bounded queue for one kind of disk request, with threads that are started on demand.
pub struct DiskQueue {
    name: String,
    threads_max: usize,
    shared: Arc<Shared>,
    silence: Arc<Silence>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    more: Condvar,
    /// The start time of the oldest running request, or 0 if none is running.
    oldest: AtomicU64,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Job>,
    /// The start times of the running requests.
    running: Vec<u64>,
    idle: usize,
    threads: usize,
    ended: bool,
    times: Times,
}

impl fmt::Debug for DiskQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskQueue").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A handle for waiting on a submitted disk request.
pub struct Asked<T> {
    slot: Arc<Slot<T>>,
    silence: Arc<Silence>,
}

impl<T> fmt::Debug for Asked<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Asked").finish_non_exhaustive()
    }
}

struct Slot<T> {
    answer: Mutex<Answer<T>>,
    came: Condvar,
}

enum Answer<T> {
    Awaited,
    Came(T),
    /// The caller has stopped waiting for the result.
    GivenUp,
}

impl DiskQueue {
    /// Submits a request to run on an I/O thread. If it completes after the caller has timed out, its result
    /// is passed to `late` for cleanup.
    ///
    /// # Errors
    /// `Busy` if the queue is full; `Io` if no thread can be started.
    pub fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce() -> T + Send + 'static,
        late: fn(T),
    ) -> Result<Asked<T>> {
        let slot = Arc::new(Slot { answer: Mutex::new(Answer::Awaited), came: Condvar::new() });
        let asked = Asked { slot: Arc::clone(&slot), silence: Arc::clone(&self.silence) };
        let silence = Arc::clone(&self.silence);
        self.push(Box::new(move || {
            if !matches!(*lock(&slot.answer), Answer::GivenUp) {
                let answer = question();
                let mut awaited = lock(&slot.answer);
                if matches!(*awaited, Answer::Awaited) {
                    *awaited = Answer::Came(answer);
                    slot.came.notify_one();
                    return;
                }
                drop(awaited);
                late(answer);
            }
            silence.answered();
        }))?;
        Ok(asked)
    }

    fn push(&self, job: Job) -> Result<()> {
        let mut state = lock(&self.shared.state);
        if state.queue.len() >= QUESTIONS_MAX {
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
        self.shared.more.notify_one();
        Ok(())
    }
}

fn work(shared: &Shared) {
    let mut state = lock(&shared.state);
    loop {
        if let Some(job) = state.queue.pop_front() {
            let began = since_start();
            state.running.push(began);
            shared.note(&state);
            drop(state);
            let asked = Instant::now();
            job();
            let took = asked.elapsed();
            state = lock(&shared.state);
            state.times.note(began, took);
            if let Some(at) = state.running.iter().position(|&other| other == began) {
                state.running.swap_remove(at);
            }
            shared.note(&state);
        } else if state.ended {
            return;
        } else {
            state.idle += 1;
            state = shared.more.wait(state).expect("nothing panics under this lock");
            state.idle -= 1;
        }
    }
}

impl Shared {
    fn note(&self, state: &State) {
        self.oldest.store(state.running.iter().copied().min().unwrap_or(0), Ordering::Relaxed);
    }
}

impl Drop for DiskQueue {
    fn drop(&mut self) {
        // Do not join the threads, because a hung disk would block shutdown.
        lock(&self.shared.state).ended = true;
        self.shared.more.notify_all();
    }
}

impl<T> Asked<T> {
    /// Waits for the result until the deadline `until`.
    ///
    /// # Errors
    /// `TimedOut`. The disk then counts as stalled until the request completes.
    pub fn wait(self, until: Instant) -> Result<T> {
        let left = until.saturating_duration_since(Instant::now());
        let awaited = |answer: &mut Answer<T>| matches!(answer, Answer::Awaited);
        let (mut answer, _) = self
            .slot
            .came
            .wait_timeout_while(lock(&self.slot.answer), left, awaited)
            .expect("nothing panics under this lock");
        match mem::replace(&mut *answer, Answer::GivenUp) {
            Answer::Came(answer) => Ok(answer),
            Answer::Awaited | Answer::GivenUp => {
                // The lock is still held, so that the I/O thread cannot record the completion before this
                // timeout.
                self.silence.gave_up();
                Err(silent())
            }
        }
    }

    /// Waits up to `limit` for the result.
    ///
    /// # Errors
    /// As [`Self::wait`].
    pub fn wait_for(self, limit: Duration) -> Result<T> {
        self.wait(Instant::now() + patience(limit))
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
    fn answers_come_to_whoever_asked() {
        let queues = DiskQueues::new("0");
        let asked: Vec<_> = (0..50)
            .map(|n| queues.writes.ask(move || n * n, |_| panic!("never late")).expect("asks"))
            .collect();
        for (n, asked) in (0..).zip(asked) {
            assert_eq!(asked.wait_for(LONG), Ok(n * n));
        }
        assert!(lock(&queues.writes.shared.state).threads <= WRITERS);
        assert_eq!((queues.check(), queues.silences(), queues.silent_since()), (Ok(()), 0, None));
    }

    #[test]
    fn a_disk_is_silent_until_all_is_answered() {
        static LATE: AtomicUsize = AtomicUsize::new(0);
        let queues = DiskQueues::new("0");
        // Half of these requests block the reader threads, and the other half stay queued.
        let (ends, asked): (Vec<_>, Vec<_>) = (0..2 * READERS)
            .map(|_| {
                let (end, hangs) = mpsc::channel::<()>();
                let question = move || hangs.recv().is_ok();
                let late = |_| {
                    LATE.fetch_add(1, Ordering::SeqCst);
                };
                (end, queues.reads.ask(question, late).expect("asks"))
            })
            .unzip();
        while !queues.is_slow() {
            thread::sleep(SHORT);
        }
        assert_eq!(queues.check(), Ok(()), "slow is not stalled");
        for asked in asked {
            assert_eq!(asked.wait_for(SHORT).map_err(|e| e.kind()), Err(Kind::TimedOut));
            assert_eq!(queues.check().map_err(|e| e.kind()), Err(Kind::TimedOut));
        }
        assert_eq!(queues.writes.ask(|| 7, |_| ()).expect("asks").wait_for(LONG), Ok(7), "apart");
        assert!(queues.check().is_err() && queues.silent_since().is_some());
        assert_eq!(queues.silences(), 1, "several timeouts count as one stall");
        drop(ends);
        let begun = Instant::now();
        while queues.check().is_err() {
            assert!(begun.elapsed() < LONG, "it has answered");
            thread::sleep(SHORT);
        }
        assert_eq!((queues.silent_since(), queues.is_slow()), (None, false));
        assert_eq!(LATE.load(Ordering::SeqCst), READERS, "queued requests are skipped after a timeout");
    }

    #[test]
    fn what_a_caller_does_by_itself_is_given_up_once() {
        let queues = DiskQueues::new("0");
        queues.look(Duration::ZERO);
        assert_eq!(queues.check(), Ok(()), "nothing is done");
        let here = queues.here();
        queues.look(LONG);
        assert_eq!(queues.check(), Ok(()), "not for long");
        (0..2).for_each(|_| queues.look(Duration::ZERO));
        assert_eq!(queues.check().map_err(|e| e.kind()), Err(Kind::TimedOut));
        drop(here);
        assert_eq!((queues.check(), queues.silent_since(), queues.silences()), (Ok(()), None, 1));
    }

    #[test]
    fn the_queue_is_bounded() {
        let queues = DiskQueues::new("0");
        let (end, hangs) = mpsc::channel::<()>();
        let hangs = Arc::new(Mutex::new(hangs));
        let ask = || {
            let hangs = Arc::clone(&hangs);
            queues.syncs.ask(move || lock(&hangs).recv().is_ok(), |_| ())
        };
        let asked: Vec<_> = (0..QUESTIONS_MAX + SYNCERS + 1).map(|_| ask()).collect();
        let refused = asked.iter().find_map(|asked| asked.as_ref().err().map(Error::kind));
        assert_eq!(refused, Some(Kind::Busy));
        drop(end);
        asked.into_iter().flatten().for_each(|asked| assert_eq!(asked.wait_for(LONG), Ok(false)));
    }
}
