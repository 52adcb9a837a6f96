//! Holds the requests that wait for a file lock, for the end of a job, or for data from an upstream. The modules
//! `locks`, `job_waiters` and `fetches` handle these cases.
//!
//! These waits are unbounded, so they must not occupy the threads that serve FUSE requests. A waiting request
//! is *parked* instead: its reply callback is stored in a list. One thread per list rechecks the requests
//! whenever the node reports a change. That thread also checks periodically whether a caller has received a
//! signal (see the `interrupts` module). Requests that are still waiting when the mount stops fail with EIO.

mod fetches;
mod interrupts;
mod job_waiters;
mod lock_holders;
mod locks;

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kos_types::{Error, Fabric, Kind, Result, lock};

pub(crate) use self::fetches::{FetchWaiters, fetches_changed};
pub(crate) use self::interrupts::{InterruptTracker, Requester};
pub(crate) use self::job_waiters::{JobWaiters, exit_status};
pub(crate) use self::locks::MountLocks;

/// Maximum number of requests in one wait list.
const WAITERS_MAX: usize = 1024;
/// How often to check whether the callers of waiting requests have received a signal.
const PERIOD: Duration = Duration::from_millis(200);

/// A callback that replies to a waiting request.
pub(crate) type Deliver<A> = Box<dyn FnOnce(Result<A>) + Send>;

/// A FUSE request whose reply is postponed until an event occurs.
pub(crate) struct Waiter<T, A> {
    /// What the request is waiting for: a lock, a job or a download.
    pub(crate) target: T,
    pub(crate) requester: Requester,
    pub(crate) deliver: Deliver<A>,
}

/// A list of requests that wait for the same kind of event.
pub(crate) struct WaitList<T, A> {
    state: Mutex<WaitListState<T, A>>,
    changed: Condvar,
}

struct WaitListState<T, A> {
    list: Vec<Waiter<T, A>>,
    stop: bool,
}

impl<T, A> WaitList<T, A> {
    pub(crate) fn new() -> Self {
        Self { state: Mutex::new(WaitListState { list: Vec::new(), stop: false }), changed: Condvar::new() }
    }

    /// Adds a request to the list, and returns `None` on success. If the list is full or the mount is
    /// stopping, gives the request back to the caller.
    pub(crate) fn add(&self, waiter: Waiter<T, A>) -> Option<Waiter<T, A>> {
        let mut state = lock(&self.state);
        if state.stop || state.list.len() >= WAITERS_MAX {
            return Some(waiter);
        }
        state.list.push(waiter);
        drop(state);
        self.changed.notify_all();
        None
    }

    /// Removes an interrupted request from the list and returns it, so that the caller can reply.
    ///
    /// Returns `None` if the request is not in the list. That can happen because `recheck` takes requests out
    /// temporarily. A later `recheck` then detects the interrupt.
    pub(crate) fn interrupt(&self, request: u64) -> Option<Waiter<T, A>> {
        let list = &mut lock(&self.state).list;
        let at = list.iter().position(|waiter| waiter.requester.request == request)?;
        Some(list.remove(at))
    }

    /// Calls the callback `check` for each waiting request. The callback returns `None` if it has answered
    /// the request. Otherwise it returns the request, which then stays in the list.
    pub(crate) fn recheck(&self, check: impl FnMut(Waiter<T, A>) -> Option<Waiter<T, A>>) {
        let waiting = self.take();
        let mut still = waiting.into_iter().filter_map(check).collect();
        lock(&self.state).list.append(&mut still);
    }

    fn take(&self) -> Vec<Waiter<T, A>> {
        std::mem::take(&mut lock(&self.state).list)
    }

    /// Blocks until the list holds a request. Returns false if the mount is stopping.
    fn await_waiters(&self) -> bool {
        let idle = |state: &mut WaitListState<T, A>| state.list.is_empty() && !state.stop;
        !self.changed.wait_while(lock(&self.state), idle).unwrap_or_else(PoisonError::into_inner).stop
    }
}

/// A kind of event that requests can wait for, such as a lock becoming free.
pub(crate) trait WaitSource: Send + Sync + 'static {
    const NAME: &str;
    type Target: Send;
    type Answer;

    fn waiting(&self) -> &WaitList<Self::Target, Self::Answer>;

    /// Answers the waiting requests whose wait is over.
    fn answer_ready<F: Fabric>(&self, fabric: &F);
}

/// The thread that replies to waiting requests. It stops when this value is dropped.
pub(crate) struct WaiterThread<W: WaitSource> {
    awaited: Arc<W>,
    thread: Option<JoinHandle<()>>,
}

impl<W: WaitSource> WaiterThread<W> {
    /// Starts the thread that replies to waiting requests.
    ///
    /// The thread uses the callback `changed` to sleep until something changes on the node. Changes are
    /// tracked by a counter. The callback receives the last value that the thread saw, and a timeout. It must
    /// block until the counter is higher or the timeout expires, and then return the current value.
    pub(crate) fn start<F: Fabric + 'static>(
        fabric: &Arc<F>,
        awaited: &Arc<W>,
        changed: fn(&F, u64, Duration) -> Result<u64>,
    ) -> Result<Self> {
        let (fabric, awaited, all) = (Arc::clone(fabric), Arc::clone(awaited), Arc::clone(awaited));
        let run = move || {
            let mut seen = 0;
            while all.waiting().await_waiters() {
                match changed(&fabric, seen, PERIOD) {
                    Ok(count) => seen = count,
                    Err(e) => {
                        kos_types::log!("kos-fuse: waiting for {}: {e}; retrying in {PERIOD:?}", W::NAME);
                        thread::sleep(PERIOD);
                    }
                }
                all.answer_ready(&*fabric);
            }
        };
        let thread = thread::Builder::new().name(format!("wait-{}", W::NAME)).spawn(run);
        Ok(Self {
            awaited,
            thread: Some(thread.map_err(|e| Error::io("cannot start the thread for waiting requests", &e))?),
        })
    }
}

impl<W: WaitSource> Drop for WaiterThread<W> {
    fn drop(&mut self) {
        let waiting = self.awaited.waiting();
        lock(&waiting.state).stop = true;
        waiting.changed.notify_all();
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            kos_types::log!("kos-fuse: the thread that waits for {} panicked", W::NAME);
        }
        for waiter in waiting.take() {
            (waiter.deliver)(Err(Error::new(Kind::Io, format!("{}: the mount is stopping", W::NAME))));
        }
    }
}
