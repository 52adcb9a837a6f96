//! A thread pool that adds threads while all existing threads are blocked. A request that waits for a disk or
//! another process therefore does not stall other requests. The pool does not interpret requests.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::Duration;

/// How often the pool checks for blocked threads. A thread counts as blocked if it is still serving the same
/// request as at the previous check.
const PERIOD: Duration = Duration::from_millis(10);
/// The maximum number of threads that the pool may add to its initial size. Each thread needs a buffer that
/// can hold the largest request.
const EXTRA_THREADS_MAX: usize = 64;

/// A thread's progress counter. It is incremented at the start and end of each request, so it is odd while
/// the thread is busy. 0 means no thread. Each counter has its own cache line, because every request writes
/// it.
#[derive(Debug, Default)]
#[repr(align(64))]
struct ProgressCounter(AtomicU64);

/// The initial value of a thread's progress counter. It must be even, because a new thread is idle. It cannot
/// be 0, because 0 means that there is no thread.
const INITIAL_COUNT: u64 = 2;

/// Whether a thread's progress counter shows that the thread is idle.
const fn is_idle(count: u64) -> bool {
    count > 0 && count.is_multiple_of(2)
}

enum PoolEvent {
    /// A request has started. This wakes the monitor thread, which then resumes checking for blocked threads.
    RequestStarted,
    ThreadExited(io::Result<()>),
}

#[derive(Debug)]
pub(super) struct ThreadPool {
    /// The number of threads that the pool keeps even when it is idle. They use the first entries of `slots`.
    permanent: usize,
    slots: Box<[ProgressCounter]>,
    /// Whether monitoring for blocked threads is suspended until the next request starts.
    unwatched: AtomicBool,
    watcher: Sender<PoolEvent>,
}

/// A thread's handle to its pool.
pub(super) struct PoolWorker {
    pool: Arc<ThreadPool>,
    slot: usize,
    count: u64,
}

impl Drop for PoolWorker {
    fn drop(&mut self) {
        self.pool.slots[self.slot].0.store(0, Ordering::Release);
    }
}

impl PoolWorker {
    /// Returns the thread's index. Permanent threads have the lowest indices.
    pub(super) const fn number(&self) -> usize {
        self.slot
    }

    /// Runs a request, and returns false if this thread is no longer needed. If the request panics, the
    /// thread survives and the request fails with EIO.
    pub(super) fn serve(&mut self, request: impl FnOnce()) -> bool {
        let slot = &self.pool.slots[self.slot].0;
        // Mark this thread as busy, and wake the monitor thread if it is asleep. `SeqCst` prevents a missed
        // wake-up: either the monitor sees the new count and stays awake, or this thread sees that
        // `unwatched` is set.
        slot.store(self.count + 1, Ordering::SeqCst);
        if self.pool.unwatched.load(Ordering::SeqCst) && self.pool.unwatched.swap(false, Ordering::SeqCst) {
            // The send fails only after the connection has ended.
            let _ = self.pool.watcher.send(PoolEvent::RequestStarted);
        }
        drop(catch_unwind(AssertUnwindSafe(request)));
        self.count += 2;
        slot.store(self.count, Ordering::Release);
        self.slot < self.pool.permanent || self.pool.idle_count() <= self.pool.permanent
    }
}

impl ThreadPool {
    /// Runs `serve` on each thread of a new pool, and returns when all threads have exited. `threads` is the
    /// pool's initial size. The pool grows while all its threads are blocked.
    ///
    /// # Errors
    /// The first error of any thread, or a failure to start one of the initial threads.
    pub(super) fn run(
        name: &str,
        threads: usize,
        serve: impl Fn(&mut PoolWorker) -> io::Result<()> + Clone + Send + 'static,
    ) -> io::Result<()> {
        let (watcher, events) = mpsc::channel();
        let slots = (0..threads + EXTRA_THREADS_MAX).map(|_| ProgressCounter::default()).collect();
        let pool = Arc::new(Self { permanent: threads, slots, unwatched: AtomicBool::new(false), watcher });
        let start = |slot| pool.start(name, slot, serve.clone());
        (0..threads).try_for_each(start)?;
        let (mut running, mut ended, mut seen) = (threads, Ok(()), Vec::new());
        while running > 0 {
            let watches = !pool.unwatched.load(Ordering::SeqCst);
            let event = if watches { events.recv_timeout(PERIOD).ok() } else { events.recv().ok() };
            match event {
                Some(PoolEvent::RequestStarted) => {}
                Some(PoolEvent::ThreadExited(result)) => {
                    running -= 1;
                    ended = ended.and(result);
                }
                None => match pool.check_blocked(&mut seen).map(start) {
                    None => {}
                    Some(Ok(())) => running += 1,
                    Some(Err(e)) => {
                        kos_types::log!("kos-fuse: cannot start another thread, so requests are queued: {e}");
                        pool.unwatched.store(true, Ordering::SeqCst);
                    }
                },
            }
        }
        ended
    }

    fn start(
        self: &Arc<Self>,
        name: &str,
        slot: usize,
        serve: impl Fn(&mut PoolWorker) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let mut worker = PoolWorker { pool: Arc::clone(self), slot, count: INITIAL_COUNT };
        self.slots[slot].0.store(INITIAL_COUNT, Ordering::Release);
        let run = move || {
            let served = catch_unwind(AssertUnwindSafe(|| serve(&mut worker)));
            let result = served.unwrap_or_else(|_| Err(io::Error::other("a thread panicked")));
            let watcher = worker.pool.watcher.clone();
            drop(worker);
            let _ = watcher.send(PoolEvent::ThreadExited(result));
        };
        thread::Builder::new().name(format!("{name}-{slot}")).spawn(run).map(drop)
    }

    fn counts(&self) -> Vec<u64> {
        self.slots.iter().map(|slot| slot.0.load(Ordering::SeqCst)).collect()
    }

    /// Checks whether the pool must grow. If all threads have been blocked since the last check, returns a
    /// free slot for a new thread.
    ///
    /// This may also suspend the periodic checks until the next request starts. It does so if no thread has
    /// made progress and no thread will be added.
    fn check_blocked(&self, seen: &mut Vec<u64>) -> Option<usize> {
        let now = self.counts();
        let before = std::mem::replace(seen, now);
        if before != *seen {
            return None;
        }
        let (permanent, extra) = seen.split_at(self.permanent);
        // Grow the pool only if all permanent threads are busy and no extra thread is idle. An odd counter
        // means busy.
        //
        // A permanent thread that has exited does not count as busy, so it prevents growth. That is intended,
        // because such a thread exits only when the connection ends.
        let all_blocked =
            permanent.iter().all(|count| count % 2 == 1) && !extra.iter().any(|&count| is_idle(count));
        let slot = extra.iter().position(|&count| count == 0).filter(|_| all_blocked);
        if slot.is_none() {
            self.unwatched.store(true, Ordering::SeqCst);
            if self.counts() != *seen {
                self.unwatched.store(false, Ordering::SeqCst);
            }
        }
        slot.map(|slot| self.permanent + slot)
    }

    fn idle_count(&self) -> usize {
        self.slots.iter().filter(|slot| is_idle(slot.0.load(Ordering::Relaxed))).count()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Condvar, Mutex};
    use std::time::Instant;

    use super::*;

    /// A timeout that is generous even on a busy machine.
    const DEADLINE: Duration = Duration::from_secs(60);

    /// A simulated source of fast requests, and of slow ones that block until the test releases them.
    #[derive(Default)]
    struct FakeRequests {
        state: Mutex<FakeLoad>,
        changed: Condvar,
    }

    #[derive(Default)]
    struct FakeLoad {
        quick: usize,
        slow: usize,
        holds: bool,
        blocked: usize,
        ended: bool,
        threads: usize,
    }

    impl FakeRequests {
        fn change(&self, change: impl FnOnce(&mut FakeLoad)) {
            change(&mut self.state.lock().expect("lock"));
            self.changed.notify_all();
        }

        fn wait(&self, is: impl Fn(&FakeLoad) -> bool) {
            let (state, deadline) = (self.state.lock().expect("lock"), Instant::now() + DEADLINE);
            let left = deadline.saturating_duration_since(Instant::now());
            let (_state, waited) =
                self.changed.wait_timeout_while(state, left, |state| !is(state)).expect("lock");
            assert!(!waited.timed_out(), "not in time");
        }

        fn serve(&self, worker: &mut PoolWorker) -> io::Result<()> {
            self.change(|state| state.threads += 1);
            loop {
                let ready = |state: &mut FakeLoad| state.quick + state.slow == 0 && !state.ended;
                let mut state =
                    self.changed.wait_while(self.state.lock().expect("lock"), ready).expect("lock");
                let slow = state.slow > 0;
                if state.ended {
                    break;
                }
                *(if slow { &mut state.slow } else { &mut state.quick }) -= 1;
                drop(state);
                self.changed.notify_all();
                let keep_running = worker.serve(|| {
                    if slow {
                        self.change(|state| state.blocked += 1);
                        self.wait(|state| !state.holds);
                        self.change(|state| state.blocked -= 1);
                    }
                });
                if !keep_running {
                    break;
                }
            }
            self.change(|state| state.threads -= 1);
            Ok(())
        }
    }

    #[test]
    fn pool_grows_while_all_threads_are_blocked() {
        let requests = Arc::<FakeRequests>::default();
        let served = Arc::clone(&requests);
        let pool = thread::spawn(move || ThreadPool::run("test", 3, move |worker| served.serve(worker)));
        for round in 0..3 {
            // Stay idle long enough for the pool to suspend its monitoring.
            thread::sleep(5 * PERIOD);
            requests.change(|state| {
                state.holds = true;
                state.slow = 20;
            });
            requests.wait(|state| state.blocked == 20);
            requests.change(|state| state.quick = 100);
            requests.wait(|state| state.quick == 0);
            requests.change(|state| state.holds = false);
            requests.wait(|state| state.blocked == 0);
            // Surplus threads exit only after serving a request, so keep sending some.
            let start = Instant::now();
            while requests.state.lock().expect("lock").threads > 4 {
                assert!(start.elapsed() < DEADLINE, "round {round}: more threads stay than are needed");
                requests.change(|state| state.quick += 10);
                thread::sleep(PERIOD / 10);
            }
        }
        requests.change(|state| state.ended = true);
        pool.join().expect("no panic").expect("no error");
        assert_eq!(requests.state.lock().expect("lock").threads, 0);
    }

    #[test]
    fn thread_survives_panicking_request() {
        let ended = ThreadPool::run("test", 1, |worker| {
            // A slow backtrace makes the pool add a temporary thread, which may stop serving at any time.
            if worker.number() > 0 {
                return Ok(());
            }
            assert!(worker.serve(|| panic!("a request")));
            assert!(worker.serve(|| {}));
            Ok(())
        });
        assert!(ended.is_ok(), "{ended:?}");
    }

    #[test]
    fn a_thread_that_panics_is_an_error() {
        let ended = ThreadPool::run("test", 2, |worker| {
            assert!(worker.number() > 0, "one of them");
            Ok(())
        });
        assert!(ended.is_err());
    }
}
