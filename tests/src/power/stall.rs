//! Simulates a hung disk by queueing FUSE requests until they are released. A process that is blocked in such
//! a request cannot exit even if killed. The test therefore holds a [`StallGuard`], which releases the
//! requests when it is dropped.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

type StalledRequest = Box<dyn FnOnce() + Send>;

/// Tracks which inodes of a disk are stalled, and queues their requests.
#[derive(Default)]
pub(crate) struct StallQueue(Mutex<StallState>);

#[derive(Default)]
struct StallState {
    scope: StallScope,
    requests: Vec<StalledRequest>,
}

#[derive(Default)]
pub(crate) enum StallScope {
    #[default]
    Nothing,
    /// All disk I/O on these inodes stalls.
    AllIo(BTreeSet<u64>),
    /// Only fsync on these inodes stalls. Writes succeed, as if absorbed by the page cache.
    FsyncOnly(BTreeSet<u64>),
}

impl StallScope {
    fn is_stalled(&self, ino: u64, is_sync: bool) -> bool {
        match self {
            Self::Nothing => false,
            Self::AllIo(inodes) => inodes.contains(&ino),
            Self::FsyncOnly(inodes) => is_sync && inodes.contains(&ino),
        }
    }
}

impl fmt::Debug for StallQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StallQueue").finish_non_exhaustive()
    }
}

impl StallQueue {
    fn state(&self) -> MutexGuard<'_, StallState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts stalling the requests that `scope` describes. The new scope normally replaces the current one.
    /// If both are `AllIo`, their sets of inodes are merged instead.
    pub(crate) fn stall(&self, scope: StallScope) {
        let mut state = self.state();
        match (&mut state.scope, scope) {
            (StallScope::AllIo(old), StallScope::AllIo(new)) => old.extend(new),
            (old, new) => *old = new,
        }
    }

    /// Returns true if all disk I/O on this inode is stalled. A stall that affects only fsync does not count.
    pub(crate) fn is_stalled(&self, ino: u64) -> bool {
        self.state().scope.is_stalled(ino, false)
    }

    /// Runs `request` immediately, or queues it until release if `ino` is stalled.
    pub(crate) fn run_or_queue(&self, ino: u64, is_sync: bool, request: impl FnOnce() + Send + 'static) {
        let mut state = self.state();
        if state.scope.is_stalled(ino, is_sync) {
            state.requests.push(Box::new(request));
            return;
        }
        drop(state);
        request();
    }

    fn requests(&self) -> usize {
        self.state().requests.len()
    }

    pub(crate) fn release(&self) {
        let requests = {
            let mut state = self.state();
            state.scope = StallScope::Nothing;
            std::mem::take(&mut state.requests)
        };
        requests.into_iter().for_each(|request| request());
    }
}

/// A guard that keeps directories of a simulated disk stalled. Dropping any guard releases all stalls on that
/// disk.
#[derive(Debug)]
#[must_use]
pub struct StallGuard(pub(crate) Arc<StallQueue>);

impl StallGuard {
    /// Returns the number of requests that are currently stalled.
    #[must_use]
    pub fn requests(&self) -> usize {
        self.0.requests()
    }
}

impl Drop for StallGuard {
    fn drop(&mut self) {
        self.0.release();
    }
}
