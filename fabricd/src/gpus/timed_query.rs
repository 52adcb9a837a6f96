//! Queries a GPU driver with a timeout, because the driver of a faulty GPU can block forever.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs queries on a separate thread, at most one at a time.
#[derive(Debug)]
pub(super) struct TimedQuery<T> {
    pending: Option<Receiver<T>>,
}

impl<T: Send + 'static> TimedQuery<T> {
    pub(super) const fn new() -> Self {
        Self { pending: None }
    }

    /// Returns the result of `query`, or `None` if there is none within `QUERY_TIMEOUT`. After a timeout, the next
    /// call waits for the same query again.
    pub(super) fn run(&mut self, query: fn() -> T) -> Option<T> {
        let receiver = self.pending.take().unwrap_or_else(|| {
            let (sender, receiver) = mpsc::channel();
            // If the thread cannot start, the channel closes and there is no result.
            drop(thread::Builder::new().name("nvml".into()).spawn(move || sender.send(query())));
            receiver
        });
        let received = receiver.recv_timeout(QUERY_TIMEOUT);
        if matches!(received, Err(RecvTimeoutError::Timeout)) {
            self.pending = Some(receiver);
        }
        received.ok()
    }
}
