//! A background thread that ends when its owner drops it.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kos_types::{Error, Result};

/// The stop signal that a worker thread polls.
pub(crate) struct Stop(Receiver<()>);

impl Stop {
    /// Sleeps for the given time and returns true. If the thread is told to stop, returns false immediately.
    pub(crate) fn sleep(&self, time: Duration) -> bool {
        self.0.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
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
    pub(crate) fn start(name: &'static str, run: impl FnOnce(&Stop) + Send + 'static) -> Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let thread = thread::Builder::new()
            .name(name.into())
            .spawn(move || run(&Stop(stopped)))
            .map_err(|e| Error::io("cannot start a background thread", &e))?;
        Ok(Self { name, stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        drop(self.stop.take());
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            kos_types::log!("fabricd: the {} thread panicked", self.name);
        }
    }
}
