//! A background thread that restarts after a panic, and ends when its owner drops it.
//!
//! A panic does not abort the process, because the same input would then crash each leader in turn.

use std::collections::HashMap;
use std::panic::{self, AssertUnwindSafe};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, TryRecvError};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle, Thread, ThreadId};
use std::time::{Duration, Instant};

use kos_types::{Error, Result, lock, scaled_timeout};

/// The delay before a restart doubles with each panic, between these bounds.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_mins(1);
/// A worker has recovered when it has not panicked for this long.
const RECOVERY: Duration = Duration::from_mins(10);

/// The latest panic of each running worker that has ever panicked. Only the worker's thread owns its record.
static PANICS: Mutex<Vec<Weak<LastPanic>>> = Mutex::new(Vec::new());

struct LastPanic {
    worker: &'static str,
    time: Instant,
}

impl LastPanic {
    fn record(worker: &'static str) -> Arc<Self> {
        let (record, mut all) = (Arc::new(Self { worker, time: Instant::now() }), lock(&PANICS));
        all.retain(|record| record.strong_count() > 0);
        all.push(Arc::downgrade(&record));
        record
    }

    fn is_recent(&self) -> bool {
        self.time.elapsed() < scaled_timeout(RECOVERY)
    }
}

/// Returns the sorted names of this process's workers that have not yet recovered from a panic.
pub(crate) fn panicked_workers() -> Vec<&'static str> {
    let all: Vec<_> = lock(&PANICS).iter().filter_map(Weak::upgrade).collect();
    let mut names: Vec<_> = all.iter().filter(|last| last.is_recent()).map(|last| last.worker).collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// The workers that wait for a condition with [`Stop::wait`].
#[derive(Debug, Default)]
pub(crate) struct Waiters(Mutex<HashMap<ThreadId, Thread>>);

impl Waiters {
    /// Call this after each change that can make the condition true.
    pub(crate) fn wake(&self) {
        lock(&self.0).drain().for_each(|(_, waiter)| waiter.unpark());
    }
}

/// The stop signal that a worker thread polls.
pub(crate) struct Stop(Receiver<()>);

impl Stop {
    /// Sleeps for the given time and returns true. If the thread is told to stop, returns false immediately.
    pub(crate) fn sleep(&self, time: Duration) -> bool {
        self.0.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
    }

    /// Like [`Self::sleep`], but returns at once if `is_met` is true, and as soon as `waiters` are woken. It can also
    /// return early without a cause.
    pub(crate) fn wait(&self, waiters: &Waiters, max: Duration, is_met: impl FnOnce() -> bool) -> bool {
        let own = thread::current();
        lock(&waiters.0).insert(own.id(), own.clone());
        if !is_met() && !self.is_set() {
            thread::park_timeout(max);
        }
        lock(&waiters.0).remove(&own.id());
        !self.is_set()
    }

    /// Whether the thread must stop.
    pub(crate) fn is_set(&self) -> bool {
        self.0.try_recv() == Err(TryRecvError::Disconnected)
    }
}

/// The handle of a background thread. Dropping it signals the thread to stop and joins it.
pub(crate) struct Worker {
    name: &'static str,
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    /// Starts a thread that calls `run`, and calls it again after each panic.
    pub(crate) fn start(name: &'static str, run: impl FnMut(&Stop) + Send + 'static) -> Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let thread = thread::Builder::new()
            .name(name.into())
            .spawn(move || supervise(name, &Stop(stopped), run))
            .map_err(|e| Error::io("cannot start a background thread", &e))?;
        Ok(Self { name, stop: Some(stop), thread: Some(thread) })
    }
}

fn supervise(name: &'static str, stop: &Stop, mut run: impl FnMut(&Stop)) {
    let (mut last, mut backoff) = (None::<Arc<LastPanic>>, BACKOFF_MIN);
    loop {
        let attempt = || {
            if last.is_none() {
                kos_store::fault::panic_in_worker(name);
            }
            run(stop);
        };
        if panic::catch_unwind(AssertUnwindSafe(attempt)).is_ok() {
            return;
        }
        let is_repeated = last.replace(LastPanic::record(name)).is_some_and(|last| last.is_recent());
        backoff = if is_repeated { (2 * backoff).min(BACKOFF_MAX) } else { BACKOFF_MIN };
        kos_types::log_error!("fabricd: the {name} thread panicked; restarting it in {backoff:?}");
        if !stop.sleep(backoff) {
            return;
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        drop(self.stop.take());
        self.thread.iter().for_each(|worker| worker.thread().unpark());
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            kos_types::log!("fabricd: the {} thread panicked while it ended", self.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_worker_reacts_to_a_change_and_to_its_stop() {
        let (waiters, value) = (Arc::<Waiters>::default(), Arc::new(Mutex::new(0)));
        let ((sender, seen), shared) = (mpsc::channel(), (Arc::clone(&waiters), Arc::clone(&value)));
        let worker = Worker::start("waiting", move |stop| {
            let ((waiters, value), mut last) = (&shared, 0);
            while stop.wait(waiters, Duration::from_hours(1), || *lock(value) != last) {
                last = *lock(value);
                sender.send(last).expect("the test listens");
            }
        });
        for wanted in 1..1000 {
            *lock(&value) = wanted;
            waiters.wake();
            while seen.recv_timeout(Duration::from_mins(1)).expect("the worker wakes") != wanted {}
        }
        drop(worker.expect("starts"));
    }

    #[test]
    fn worker_restarts_ever_later_and_is_reported_until_it_stops() {
        let (started, starts) = mpsc::channel();
        let worker = Worker::start("faulty", move |_| {
            started.send(Instant::now()).expect("the test listens");
            panic!("a bug");
        });
        let times: Vec<_> = starts.iter().take(3).collect();
        assert!(times[1] - times[0] >= BACKOFF_MIN && times[2] - times[1] >= 2 * BACKOFF_MIN);
        assert!(panicked_workers().contains(&"faulty"));
        drop(worker);
        assert!(!panicked_workers().contains(&"faulty"));
    }
}
