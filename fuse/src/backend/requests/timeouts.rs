//! A last-resort timeout for requests.
//!
//! A request can block while it appends to the metadata log on a hung disk. Its thread cannot be interrupted,
//! so the normal timeouts have no effect. A separate thread therefore replies with `ETIMEDOUT`, which lets
//! the program continue. If the blocked thread replies later, the kernel ignores that reply.

use std::io;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Partitioned, scaled_timeout};

/// Extra time that a request gets on top of its normal timeout. It allows for one flush of buffered writes.
const FLUSH_ALLOWANCE: Duration = Duration::from_mins(1);
/// The interval between checks for overdue requests.
const PERIOD: Duration = Duration::from_secs(1);

/// The running requests that could block on a hung disk. Each entry holds a request's ID and start time.
type RunningRequests = Partitioned<Vec<(u64, Instant)>>;

/// Times out the hung requests of one mount.
pub(super) struct RequestTimeouts(Arc<RunningRequests>);

/// A request's running timeout. Dropping this guard cancels the timeout.
pub(super) struct TimeoutGuard(Arc<RunningRequests>, u64);

impl RequestTimeouts {
    /// Starts the thread that times out requests. If the thread cannot be started, requests never time out.
    ///
    /// The callback `answer` must reply to the given request with an error, or return `NotFound` if the
    /// request already has a reply. `on_tick` is called after each check for overdue requests.
    pub(super) fn new(
        wait: Duration,
        answer: impl Fn(u64) -> io::Result<()> + Send + 'static,
        on_tick: impl Fn() + Send + 'static,
    ) -> Self {
        let requests = Arc::<RunningRequests>::default();
        let seen = Arc::downgrade(&requests);
        let run = move || {
            while expire_overdue(&seen, scaled_timeout(wait + FLUSH_ALLOWANCE), &answer).is_some() {
                on_tick();
            }
        };
        if let Err(e) = thread::Builder::new().name("overdue".into()).spawn(run) {
            kos_types::log!(
                "kos-fuse: cannot start the timeout thread: {e}; requests to a hung disk will not time out"
            );
        }
        Self(requests)
    }

    /// Starts the timeout for a request. Dropping the returned guard cancels it.
    pub(super) fn watch(&self, request: u64) -> TimeoutGuard {
        self.0.lock(request).push((request, Instant::now()));
        TimeoutGuard(Arc::clone(&self.0), request)
    }
}

impl Drop for TimeoutGuard {
    fn drop(&mut self) {
        let mut requests = self.0.lock(self.1);
        if let Some(at) = requests.iter().position(|&(request, _)| request == self.1) {
            requests.swap_remove(at);
        }
    }
}

/// Fails the requests that are older than `limit`, and then sleeps for one period. Returns `None` once the
/// mount is gone.
fn expire_overdue(
    requests: &Weak<RunningRequests>,
    limit: Duration,
    answer: impl Fn(u64) -> io::Result<()>,
) -> Option<()> {
    let late: Vec<u64> = requests
        .upgrade()?
        .lock_all()
        .iter_mut()
        .flat_map(|part| part.extract_if(.., |(_, since)| since.elapsed() > limit))
        .map(|(request, _)| request)
        .collect();
    for request in late {
        match answer(request) {
            Ok(()) => {
                kos_types::log!("kos-fuse: request {request} timed out and was answered with ETIMEDOUT")
            }
            // Ignore `NotFound`. It means that the request was answered just before the timeout error was
            // sent.
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => kos_types::log!("kos-fuse: request {request} timed out, and the reply failed: {e}"),
        }
    }
    thread::sleep(PERIOD);
    Some(())
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn overdue_request_is_failed_once() {
        let requests = Arc::<RunningRequests>::default();
        let overdue = RequestTimeouts(Arc::clone(&requests));
        let (seen, failed) = (Arc::downgrade(&requests), RefCell::new(Vec::new()));
        let fail = |request| {
            failed.borrow_mut().push(request);
            Ok(())
        };
        let (first, second) = (overdue.watch(1), overdue.watch(2));
        expire_overdue(&seen, FLUSH_ALLOWANCE, fail).expect("mounted");
        assert!(failed.borrow().is_empty());
        drop(first);
        (0..2).for_each(|_| expire_overdue(&seen, Duration::ZERO, fail).expect("mounted"));
        assert_eq!(*failed.borrow(), [2]);
        drop(second);
        drop((overdue, requests));
        assert!(expire_overdue(&seen, FLUSH_ALLOWANCE, fail).is_none());
    }
}
