//! Sends the notifications that requests need, as opposed to those of recalls.
//!
//! A notification can wait for a page that another request has locked. Each therefore gets a worker of its own, and
//! no thread that serves requests waits for it.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use kos_types::lease::Span;
use kos_types::{Ino, lock};

const WORKERS_MAX: usize = 64;
/// The interval of the periodic work, and the time after which a surplus worker exits.
const PERIOD: Duration = Duration::from_secs(1);
/// The longest time for which a recall waits for an extension of the file's size.
const EXTENSION_WAIT: Duration = Duration::from_secs(1);
/// The interval at which a recall that waits for an extension checks for locked pages.
const EXTENSION_POLL: Duration = Duration::from_millis(5);

/// Sends a notification to the kernel, and waits for it.
type SendFn<'a> = &'a (dyn Fn(Ino, KernelNotification) + Sync);

/// A callback that must not wait for another notification.
pub(crate) type AfterNotify = Box<dyn FnOnce() + Send>;

#[derive(Debug, Clone, Copy)]
pub(crate) enum KernelNotification {
    /// Write back and invalidate the pages of a range.
    Invalidate(Span),
    /// Raise the cached file size to at least this many bytes.
    ExtendSize(u64),
    /// Lower the cached file size to at most `size`, through a descriptor that `thread` has open.
    ShrinkSize { size: u64, thread: u32 },
    /// Invalidate the pages from this offset on. A recall waits for this as for an extension, because a late
    /// invalidation would make the kernel ignore the short read after the next truncation.
    DropTruncated(u64),
}

impl KernelNotification {
    const fn affects_size(self) -> bool {
        matches!(self, Self::ExtendSize(_) | Self::DropTruncated(_))
    }
}

/// The unfinished extensions of one file's size.
#[derive(Default)]
struct Extensions {
    count: usize,
    /// True if a lease was returned first. The extension may then have undone another mount's truncation.
    is_overtaken: bool,
}

#[derive(Default)]
struct State {
    /// A request adds at most two entries to `queue` and one to `timers`, which expires within a second.
    queue: VecDeque<(Ino, KernelNotification, AfterNotify)>,
    timers: BTreeMap<Instant, Vec<AfterNotify>>,
    extensions: HashMap<Ino, Extensions>,
    workers: usize,
    busy: usize,
    stopping: bool,
}

#[derive(Default)]
pub(crate) struct Notifications {
    state: Mutex<State>,
    queued: Condvar,
    timer_set: Condvar,
    extended: Condvar,
    stopped: Condvar,
}

impl Notifications {
    /// Queues a notification, after which a worker calls `then`. A stopping mount calls `then` at once.
    pub(crate) fn send_then(&self, ino: Ino, notification: KernelNotification, then: AfterNotify) {
        let mut state = lock(&self.state);
        if state.stopping {
            drop(state);
            return then();
        }
        if notification.affects_size() {
            state.extensions.entry(ino).or_default().count += 1;
        }
        state.queue.push_back((ino, notification, then));
        self.queued.notify_one();
    }

    /// Calls `then` after a delay, or earlier if the mount stops.
    pub(crate) fn after(&self, delay: Duration, then: AfterNotify) {
        let mut state = lock(&self.state);
        if state.stopping {
            drop(state);
            return then();
        }
        state.timers.entry(Instant::now() + delay).or_default().push(then);
        self.timer_set.notify_one();
    }

    /// Waits for the pending extensions of a file whose lease is being returned. The wait ends early if
    /// `has_locked_pages`, because the extension may be waiting for a request that waits for the lease.
    pub(crate) fn await_extensions(&self, ino: Ino, has_locked_pages: impl Fn() -> bool) {
        let started = Instant::now();
        loop {
            let is_pending = |state: &mut State| state.extensions.contains_key(&ino);
            let waited = self.extended.wait_timeout_while(lock(&self.state), EXTENSION_POLL, is_pending);
            if !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out() {
                return;
            }
            if has_locked_pages() || started.elapsed() > EXTENSION_WAIT {
                lock(&self.state).extensions.entry(ino).and_modify(|pending| pending.is_overtaken = true);
                return;
            }
        }
    }

    /// Sends notifications until [`Self::stop`] is called.
    pub(crate) fn run_workers(&self, send: SendFn<'_>) {
        lock(&self.state).workers = 1;
        thread::scope(|scope| self.work(scope, send));
    }

    fn work<'a>(&'a self, scope: &'a Scope<'a, '_>, send: SendFn<'a>) {
        loop {
            let is_idle = |state: &mut State| state.queue.is_empty() && !state.stopping;
            let waited = self.queued.wait_timeout_while(lock(&self.state), PERIOD, is_idle);
            let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
            let Some((ino, notification, then)) = state.queue.pop_front() else {
                if state.stopping || state.workers > state.busy + 1 {
                    state.workers -= 1;
                    return;
                }
                continue;
            };
            state.busy += 1;
            if state.busy == state.workers && state.workers < WORKERS_MAX {
                // Without another thread, the next notification waits for this one.
                let worker = thread::Builder::new()
                    .name("pages".into())
                    .spawn_scoped(scope, move || self.work(scope, send));
                state.workers += usize::from(worker.is_ok());
            }
            drop(state);
            send(ino, notification);
            if notification.affects_size() && self.end_extension(ino) {
                send(ino, KernelNotification::Invalidate(Span::ALL));
            }
            then();
            lock(&self.state).busy -= 1;
        }
    }

    /// Returns true if a lease was returned before the extension had ended.
    fn end_extension(&self, ino: Ino) -> bool {
        let mut state = lock(&self.state);
        let Extensions { count, is_overtaken } = state.extensions.remove(&ino).unwrap_or_default();
        if count > 1 {
            state.extensions.insert(ino, Extensions { count: count - 1, is_overtaken });
        }
        drop(state);
        self.extended.notify_all();
        is_overtaken
    }

    /// Runs the callbacks of [`Self::after`] until [`Self::stop`] is called.
    pub(crate) fn run_timers(&self) {
        let mut state = lock(&self.state);
        while !state.stopping {
            let now = Instant::now();
            if let Some(due) = state.timers.first_entry().filter(|first| *first.key() <= now) {
                let due = due.remove();
                drop(state);
                due.into_iter().for_each(|then| then());
                state = lock(&self.state);
            } else {
                let delay = state.timers.keys().next().map_or(PERIOD, |first| *first - now);
                state = self.timer_set.wait_timeout(state, delay).unwrap_or_else(PoisonError::into_inner).0;
            }
        }
    }

    /// Calls `act` once a second until [`Self::stop`] is called.
    pub(crate) fn run_periodically(&self, mut act: impl FnMut()) {
        let wait = || self.stopped.wait_timeout_while(lock(&self.state), PERIOD, |state| !state.stopping);
        let is_due = || wait().unwrap_or_else(PoisonError::into_inner).1.timed_out();
        while is_due() {
            act();
        }
    }

    /// Answers the remaining requests without their notifications, because stale pages no longer matter.
    pub(crate) fn stop(&self) {
        let mut state = lock(&self.state);
        state.stopping = true;
        let (queue, timers) = (std::mem::take(&mut state.queue), std::mem::take(&mut state.timers));
        drop(state);
        [&self.queued, &self.timer_set, &self.stopped].into_iter().for_each(Condvar::notify_all);
        queue
            .into_iter()
            .map(|(.., then)| then)
            .chain(timers.into_values().flatten())
            .for_each(|then| then());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const FILE: Ino = Ino(7);

    /// Returns the order of events if a recall meets an extension.
    fn recall_during_extension(has_locked_pages: bool) -> Vec<&'static str> {
        let ((permit, permits), notifications) = (mpsc::channel(), Notifications::default());
        let (permits, calls) = (Mutex::new(permits), Mutex::new(Vec::new()));
        let kernel = |_, notification: KernelNotification| {
            if notification.affects_size() {
                lock(&permits).recv().expect("a permit");
            }
            lock(&calls).push(if notification.affects_size() { "extend" } else { "invalidate" });
        };
        let send = |notification| {
            let (done, finished) = mpsc::channel();
            notifications.send_then(FILE, notification, Box::new(move || done.send(()).expect("awaited")));
            finished
        };
        thread::scope(|scope| {
            scope.spawn(|| notifications.run_workers(&kernel));
            let extended = send(KernelNotification::ExtendSize(9));
            send(KernelNotification::Invalidate(Span::ALL)).recv().expect("passes the blocked extension");
            notifications.await_extensions(FILE, || has_locked_pages || permit.send(()).is_err());
            lock(&calls).push("recall");
            permit.send(()).expect("sends");
            extended.recv().expect("finishes");
            notifications.stop();
        });
        calls.into_inner().expect("no panic")
    }

    #[test]
    fn recall_waits_for_an_extension() {
        assert_eq!(recall_during_extension(false), ["invalidate", "extend", "recall"]);
    }

    #[test]
    fn overtaken_extension_drops_the_pages() {
        assert_eq!(recall_during_extension(true), ["invalidate", "recall", "extend", "invalidate"]);
    }
}
