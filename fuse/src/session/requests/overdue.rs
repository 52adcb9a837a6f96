//! Requests that take longer than any time limit. Only an append to the metadata's log on a hung disk does: its thread
//! cannot be taken out of the system call. Such a request is answered `ETIMEDOUT` by another thread, so that its
//! program goes on. The kernel ignores what its own thread answers later.

use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{lock, patience};

/// A request may take this much longer than it may wait for others: the time of one flush.
const FLUSH: Duration = Duration::from_mins(1);
/// Between two looks.
const PERIOD: Duration = Duration::from_secs(1);

/// Requests in progress that a disk may block, by the kernel's numbers, and since when.
type Requests = Mutex<Vec<(u64, Instant)>>;

/// The requests of one mount.
pub(super) struct Overdue(Arc<Requests>);

/// A request in progress; dropped at its end.
pub(super) struct Watched(Arc<Requests>, u64);

impl Overdue {
    /// `answer` answers the kernel, or fails with `NotFound` where the request has an answer. Without the thread that
    /// looks no request is answered in another's place. `look_too` is called at each look.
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

    /// A request begins; it ends when the returned value is dropped.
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

/// Answer requests that take longer than `limit`, then wait. None when the mount is gone.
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
            // It has just been answered by its own thread.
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
