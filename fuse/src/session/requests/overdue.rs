//! A last-resort timeout for requests. An append to the metadata log on a hung disk cannot be interrupted,
//! and so outlasts every other timeout. A separate thread fails such a request with `ETIMEDOUT`, so that the
//! program can continue. The kernel ignores the blocked thread's later reply.

use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{lock, patience};

/// The time allowed for one flush, which is added to a request's normal timeout.
const FLUSH: Duration = Duration::from_mins(1);
/// The interval between checks for overdue requests.
const PERIOD: Duration = Duration::from_secs(1);

/// The ID and start time of each running request that a disk could block.
type Requests = Mutex<Vec<(u64, Instant)>>;

/// Times out the hung requests of one mount.
pub(super) struct Overdue(Arc<Requests>);

/// Keeps a request under the timeout until this guard is dropped.
pub(super) struct Watched(Arc<Requests>, u64);

impl Overdue {
    /// Starts the timeout thread, without which requests do not time out. `answer` must fail a request, or
    /// return `NotFound` if it was already answered. `look_too` is called after each check.
    pub(super) fn new(
        wait: Duration,
        answer: impl Fn(u64) -> io::Result<()> + Send + 'static,
        look_too: impl Fn() + Send + 'static,
    ) -> Self {
        let requests = Arc::<Requests>::default();
        let seen = Arc::downgrade(&requests);
        let look = move || {
            while look(&seen, patience(wait + FLUSH), &answer).is_some() {
                look_too();
            }
        };
        if let Err(e) = thread::Builder::new().name("overdue".into()).spawn(look) {
            kos_types::log!(
                "kos-fuse: cannot start the timeout thread: {e}; requests to a hung disk will not time out"
            );
        }
        Self(requests)
    }

    /// Starts the timeout for a request. Dropping the returned guard cancels it.
    pub(super) fn watch(&self, request: u64) -> Watched {
        lock(&self.0).push((request, Instant::now()));
        Watched(Arc::clone(&self.0), request)
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        let mut requests = lock(&self.0);
        if let Some(at) = requests.iter().position(|&(request, _)| request == self.1) {
            requests.swap_remove(at);
        }
    }
}

/// Fails the requests that are older than `limit`, and then sleeps for one period. Returns `None` once the
/// mount is gone.
fn look(requests: &Weak<Requests>, limit: Duration, answer: impl Fn(u64) -> io::Result<()>) -> Option<()> {
    let late: Vec<u64> = lock(&*requests.upgrade()?)
        .extract_if(.., |(_, since)| since.elapsed() > limit)
        .map(|(request, _)| request)
        .collect();
    for request in late {
        match answer(request) {
            Ok(()) => {
                kos_types::log!("kos-fuse: request {request} timed out and was answered with ETIMEDOUT")
            }
            // The serving thread replied just in time.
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
    fn what_is_overdue_is_answered_once() {
        let requests = Arc::<Requests>::default();
        let overdue = Overdue(Arc::clone(&requests));
        let (seen, told) = (Arc::downgrade(&requests), RefCell::new(Vec::new()));
        let tell = |request| {
            told.borrow_mut().push(request);
            Ok(())
        };
        let (first, second) = (overdue.watch(1), overdue.watch(2));
        look(&seen, FLUSH, tell).expect("mounted");
        assert!(told.borrow().is_empty());
        drop(first);
        (0..2).for_each(|_| look(&seen, Duration::ZERO, tell).expect("mounted"));
        assert_eq!(*told.borrow(), [2]);
        drop(second);
        drop((overdue, requests));
        assert!(look(&seen, FLUSH, tell).is_none());
    }
}
