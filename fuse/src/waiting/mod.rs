//! Requests that wait, for a lock or for the end of a job. They hold no thread of the session: their replies are kept here,
//! and a thread of its own gives them.

mod job_ends;
mod lock_holders;
mod locks;
mod signals;

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kos_types::{Error, Fabric, Kind, Result, lock};

pub(crate) use self::job_ends::{JobEnds, exit_status};
pub(crate) use self::locks::Locks;
pub(crate) use self::signals::{Requester, Signals};

/// Requests that wait at once, for one kind of thing.
const WAITERS_MAX: usize = 1024;
/// Time between looks for signals.
const PERIOD: Duration = Duration::from_millis(200);

/// Answers one request.
pub(crate) type Deliver<A> = Box<dyn FnOnce(Result<A>) + Send>;

/// A request that waits.
pub(crate) struct Waiter<T, A> {
    /// For what.
    pub(crate) what: T,
    pub(crate) who: Requester,
    pub(crate) deliver: Deliver<A>,
}

/// All requests that wait for one kind of thing.
pub(crate) struct Waiting<T, A> {
    state: Mutex<State<T, A>>,
    changed: Condvar,
}

struct State<T, A> {
    list: Vec<Waiter<T, A>>,
    stop: bool,
}

impl<T, A> Waiting<T, A> {
    pub(crate) fn new() -> Self {
        Self { state: Mutex::new(State { list: Vec::new(), stop: false }), changed: Condvar::new() }
    }

    /// Add one; it is returned when there is no room for it.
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

    /// A request was interrupted, and is returned to be answered. One that is just being rechecked finds its signal after that.
    pub(crate) fn interrupt(&self, request: u64) -> Option<Waiter<T, A>> {
        let list = &mut lock(&self.state).list;
        let at = list.iter().position(|waiter| waiter.who.request == request)?;
        Some(list.remove(at))
    }

    /// Look at each request again; those that are returned wait on.
    pub(crate) fn recheck(&self, look: impl FnMut(Waiter<T, A>) -> Option<Waiter<T, A>>) {
        let waiting = self.take();
        let mut still = waiting.into_iter().filter_map(look).collect();
        lock(&self.state).list.append(&mut still);
    }

    fn take(&self) -> Vec<Waiter<T, A>> {
        std::mem::take(&mut lock(&self.state).list)
    }

    /// Wait until somebody waits. False at the end.
    fn any(&self) -> bool {
        let idle = |state: &mut State<T, A>| state.list.is_empty() && !state.stop;
        !self.changed.wait_while(lock(&self.state), idle).unwrap_or_else(PoisonError::into_inner).stop
    }
}

/// What requests may wait for.
pub(crate) trait Awaited: Send + Sync + 'static {
    const NAME: &str;
    type What: Send;
    type Answer;

    fn waiting(&self) -> &Waiting<Self::What, Self::Answer>;

    /// Answer the requests that need not wait any more.
    fn answer_ready<F: Fabric>(&self, fabric: &F);
}

/// The thread that answers; it ends when this is dropped.
pub(crate) struct Answerer<W: Awaited> {
    awaited: Arc<W>,
    thread: Option<JoinHandle<()>>,
}

impl<W: Awaited> Answerer<W> {
    /// `changed` waits until the fabric's counter of changes is beyond the given one, and answers the counter.
    pub(crate) fn start<F: Fabric + 'static>(
        fabric: &Arc<F>,
        awaited: &Arc<W>,
        changed: fn(&F, u64, Duration) -> Result<u64>,
    ) -> Result<Self> {
        let (fabric, awaited, all) = (Arc::clone(fabric), Arc::clone(awaited), Arc::clone(awaited));
        let run = move || {
            let mut seen = 0;
            while all.waiting().any() {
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

impl<W: Awaited> Drop for Answerer<W> {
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
