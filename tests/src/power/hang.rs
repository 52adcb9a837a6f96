//! Simulates a hung disk by queueing FUSE requests until they are released. A process that is blocked in such
//! a request cannot exit even if killed, so the test holds a [`Hang`] guard that releases the requests on
//! drop.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

type Request = Box<dyn FnOnce() + Send>;

/// Tracks which inodes of a disk are stalled, and queues their requests.
#[derive(Default)]
pub(crate) struct Hanging(Mutex<State>);

#[derive(Default)]
struct State {
    what: What,
    requests: Vec<Request>,
}

#[derive(Default)]
pub(crate) enum What {
    #[default]
    Nothing,
    /// All disk I/O on these inodes stalls.
    These(BTreeSet<u64>),
    /// Only fsync on these inodes stalls. Writes succeed, as if absorbed by the page cache.
    SyncsOf(BTreeSet<u64>),
}

impl What {
    fn holds(&self, ino: u64, is_sync: bool) -> bool {
        match self {
            Self::Nothing => false,
            Self::These(inodes) => inodes.contains(&ino),
            Self::SyncsOf(inodes) => is_sync && inodes.contains(&ino),
        }
    }
}

impl fmt::Debug for Hanging {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hanging").finish_non_exhaustive()
    }
}

impl Hanging {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts stalling the given requests. Two `These` scopes are merged; any other scope replaces the
    /// current one.
    pub(crate) fn hang(&self, what: What) {
        let mut state = self.state();
        match (&mut state.what, what) {
            (What::These(old), What::These(new)) => old.extend(new),
            (old, new) => *old = new,
        }
    }

    /// Returns true if requests other than fsync stall on `ino`.
    pub(crate) fn holds(&self, ino: u64) -> bool {
        self.state().what.holds(ino, false)
    }

    /// Runs `request` immediately, or queues it until release if `ino` is stalled.
    pub(crate) fn answer(&self, ino: u64, is_sync: bool, request: impl FnOnce() + Send + 'static) {
        let mut state = self.state();
        if state.what.holds(ino, is_sync) {
            state.requests.push(Box::new(request));
            return;
        }
        drop(state);
        request();
    }

    fn requests(&self) -> usize {
        self.state().requests.len()
    }

    pub(crate) fn let_go(&self) {
        let requests = {
            let mut state = self.state();
            state.what = What::Nothing;
            std::mem::take(&mut state.requests)
        };
        requests.into_iter().for_each(|request| request());
    }
}

/// A guard that keeps directories of a simulated disk stalled. Dropping any guard releases all stalls on that
/// disk.
#[derive(Debug)]
#[must_use]
pub struct Hang(pub(crate) Arc<Hanging>);

impl Hang {
    /// Returns the number of requests that are currently stalled.
    #[must_use]
    pub fn requests(&self) -> usize {
        self.0.requests()
    }
}

impl Drop for Hang {
    fn drop(&mut self) {
        self.0.let_go();
    }
}
