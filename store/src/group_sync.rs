//! Group sync for one shard directory: concurrent callers share a round of fdatasync that started after their
//! writes.
//!
//! A failed round poisons the directory, and all later syncs fail. The kernel has dropped the dirty pages, so
//! a second fsync would falsely report success.

use std::fs::File;
use std::io;
use std::mem;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use kos_types::{Error, Kind, Result};
use rustix::fs::{fdatasync, fsync};
use rustix::io::retry_on_intr;

use crate::limits::UNSYNCED_SEGMENTS_MAX;
use crate::{fault, lock};

/// Tracks and syncs the writes to a shard directory that are not durable yet.
#[derive(Debug)]
pub(crate) struct GroupSync {
    dir: File,
    state: Mutex<State>,
    round_over: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The number of changes so far. A change's sequence number is called its *ticket*.
    changes: u64,
    /// All changes up to this sequence number are durable.
    stable: u64,
    /// The sequence number of the latest file creation in the directory.
    created: u64,
    dirty: Dirty,
    /// Whether a thread is currently syncing, which it does without holding the lock.
    running: bool,
    poison: Option<Error>,
}

/// The files, and possibly the directory, that the next round must sync.
#[derive(Debug, Default)]
struct Dirty {
    files: Vec<Arc<File>>,
    dir: bool,
}

impl GroupSync {
    /// Starts with nothing to sync. `dir` is the open shard directory.
    pub(crate) fn new(dir: File) -> Self {
        Self { dir, state: Mutex::default(), round_over: Condvar::new() }
    }

    /// Returns the open shard directory.
    pub(crate) const fn dir(&self) -> &File {
        &self.dir
    }

    /// Records a completed write to `file`, which the next round must sync.
    pub(crate) fn wrote(&self, file: &Arc<File>) {
        let mut state = lock(&self.state);
        state.changes += 1;
        if !state.dirty.files.iter().any(|dirty| Arc::ptr_eq(dirty, file)) {
            state.dirty.files.push(Arc::clone(file));
        }
    }

    /// Records that a file was created, so that the next round syncs the directory too.
    pub(crate) fn created(&self) {
        let mut state = lock(&self.state);
        state.changes += 1;
        state.created = state.changes;
        state.dirty.dir = true;
    }

    /// Fails if an earlier sync has failed.
    pub(crate) fn check(&self) -> Result<()> {
        lock(&self.state).poison.clone().map_or(Ok(()), Err)
    }

    /// Whether so many segment files are dirty that the caller must sync to release their descriptors.
    pub(crate) fn is_crowded(&self) -> bool {
        lock(&self.state).dirty.files.len() > UNSYNCED_SEGMENTS_MAX
    }

    /// Returns a ticket for [`Self::sync_to`] that covers all writes completed so far.
    pub(crate) fn ticket(&self) -> u64 {
        lock(&self.state).changes
    }

    /// Makes all writes that completed before this call durable.
    pub(crate) fn sync(&self) -> Result<()> {
        self.sync_to(self.ticket())
    }

    /// Makes all writes that completed before `ticket` was taken durable.
    pub(crate) fn sync_to(&self, ticket: u64) -> Result<()> {
        let mut state = lock(&self.state);
        loop {
            if let Some(error) = &state.poison {
                return Err(error.clone());
            }
            if state.stable >= ticket {
                return Ok(());
            }
            state = if state.running {
                self.round_over.wait(state).expect("nothing panics under this lock")
            } else {
                self.lead(state)
            };
        }
    }

    /// Makes the directory entries of all newly created files durable.
    pub(crate) fn sync_dir(&self) -> Result<()> {
        let (created, stable) = {
            let state = lock(&self.state);
            (state.created, state.stable)
        };
        if created > stable { self.sync() } else { self.check() }
    }

    /// Runs one sync round on behalf of all waiters, and releases the lock during the I/O.
    fn lead<'a>(&'a self, mut state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        state.running = true;
        let (ticket, dirty) = (state.changes, mem::take(&mut state.dirty));
        drop(state);
        let outcome = self.round(&dirty);
        let mut state = lock(&self.state);
        state.running = false;
        match outcome {
            Ok(()) => state.stable = ticket,
            Err(e) => {
                state.poison = Some(Error::new(
                    Kind::Io,
                    format!("the sync of a shard directory failed permanently: {e}"),
                ))
            }
        }
        self.round_over.notify_all();
        state
    }

    fn round(&self, dirty: &Dirty) -> io::Result<()> {
        fault::at(fault::PLACE_SYNC)?;
        if fault::fsync_is_out() {
            return Ok(());
        }
        for file in &dirty.files {
            retry_on_intr(|| fdatasync(file))?;
        }
        if dirty.dir {
            retry_on_intr(|| fsync(&self.dir))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens `/dev/null`, on which writes succeed and fsync fails.
    fn null() -> Arc<File> {
        Arc::new(File::options().write(true).open("/dev/null").expect("/dev/null"))
    }

    fn flush() -> GroupSync {
        GroupSync::new(File::open(std::env::temp_dir()).expect("temporary directory"))
    }

    #[test]
    fn a_failed_round_is_never_repeated() {
        let flush = flush();
        flush.created();
        assert_eq!(flush.sync(), Ok(()));
        flush.wrote(&null());
        assert_eq!(flush.check(), Ok(()));
        for _ in 0..3 {
            assert_eq!(flush.sync().map_err(|e| e.kind()), Err(Kind::Io));
            assert_eq!(flush.check().map_err(|e| e.kind()), Err(Kind::Io));
        }
    }

    #[test]
    fn nothing_new_needs_no_round() {
        let flush = flush();
        let file = Arc::new(tempfile::tempfile().expect("temporary file"));
        flush.wrote(&file);
        flush.wrote(&file);
        assert_eq!(lock(&flush.state).dirty.files.len(), 1);
        assert_eq!(flush.sync(), Ok(()));
        assert!(lock(&flush.state).dirty.files.is_empty());
        lock(&flush.state).running = true;
        assert_eq!(flush.sync(), Ok(()), "does not wait for a round it does not need");
    }

    #[test]
    fn a_round_that_began_before_the_write_does_not_count() {
        let flush = flush();
        flush.wrote(&Arc::new(tempfile::tempfile().expect("temporary file")));
        lock(&flush.state).running = true;
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| flush.sync());
            std::thread::sleep(std::time::Duration::from_millis(50));
            assert!(!waiting.is_finished());
            // End the simulated round without covering the write, so that the waiter has to run its own
            // round.
            lock(&flush.state).running = false;
            flush.round_over.notify_all();
            assert_eq!(waiting.join().expect("no panic"), Ok(()));
        });
        assert_eq!(lock(&flush.state).stable, 1);
    }

    #[test]
    fn waiters_of_a_failed_round_all_fail() {
        let flush = flush();
        flush.wrote(&null());
        let failed = std::thread::scope(|scope| {
            let all: Vec<_> = (0..8).map(|_| scope.spawn(|| flush.sync().is_err())).collect();
            all.into_iter().map(|t| t.join().expect("no panic")).filter(|&f| f).count()
        });
        assert_eq!(failed, 8);
    }
}
