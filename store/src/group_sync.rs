//! Batches the syncs of one shard directory. Syncing happens in *rounds*, and each round calls fdatasync on
//! all dirty files. One round serves all callers whose writes completed before the round started.
//!
//! If a round fails, all later syncs of the directory fail too. Retrying would be unsafe: the kernel has
//! dropped the dirty pages, so a second fsync would falsely report success.

use std::fs::File;
use std::io;
use std::mem;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use kos_types::{Error, Kind, Result};
use rustix::fs::{fdatasync, fsync};
use rustix::io::retry_on_intr;

use crate::limits::UNSYNCED_SEGMENTS_MAX;
use crate::{fault, lock};

/// Tracks and syncs the writes to a shard directory that are not durable yet.
#[derive(Debug)]
pub(crate) struct ShardDirSync {
    dir: File,
    state: Mutex<ShardDirSyncState>,
    round_over: Condvar,
}

#[derive(Debug, Default)]
struct ShardDirSyncState {
    /// The sequence number of the latest change. Every write and every file creation increments it.
    changes: u64,
    /// All changes up to this sequence number are durable.
    durable: u64,
    /// The sequence number of the latest file creation in the directory.
    created: u64,
    dirty: DirtyFiles,
    /// Whether a sync is in progress. The syncing thread does not hold the lock during the I/O.
    running: bool,
    poison: Option<Error>,
}

/// The files that need to be synced, and whether their directory needs a sync too.
#[derive(Debug, Default)]
struct DirtyFiles {
    files: Vec<Arc<File>>,
    dir: bool,
}

impl ShardDirSync {
    /// Starts with nothing to sync. `dir` is the open shard directory.
    pub(crate) fn new(dir: File) -> Self {
        Self { dir, state: Mutex::default(), round_over: Condvar::new() }
    }

    /// Returns the open shard directory.
    pub(crate) const fn dir(&self) -> &File {
        &self.dir
    }

    /// Records a completed write, so that the next sync includes this file.
    pub(crate) fn record_write(&self, file: &Arc<File>) {
        let mut state = lock(&self.state);
        state.changes += 1;
        if !state.dirty.files.iter().any(|dirty| Arc::ptr_eq(dirty, file)) {
            state.dirty.files.push(Arc::clone(file));
        }
    }

    /// Records that a file was created, so that the next sync includes the directory too.
    pub(crate) fn record_create(&self) {
        let mut state = lock(&self.state);
        state.changes += 1;
        state.created = state.changes;
        state.dirty.dir = true;
    }

    /// Fails if an earlier sync has failed.
    pub(crate) fn check(&self) -> Result<()> {
        lock(&self.state).poison.clone().map_or(Ok(()), Err)
    }

    /// Whether too many segment files are waiting for a sync. Each of them keeps a descriptor open, so the
    /// caller must then sync to release the descriptors.
    pub(crate) fn has_too_many_dirty(&self) -> bool {
        lock(&self.state).dirty.files.len() > UNSYNCED_SEGMENTS_MAX
    }

    /// Returns the sequence number of the latest change. The number stands for all writes that have completed
    /// so far. Pass it to [`Self::sync_to`] to make those writes durable.
    pub(crate) fn ticket(&self) -> u64 {
        lock(&self.state).changes
    }

    /// Makes all writes that completed before this call durable.
    pub(crate) fn sync(&self) -> Result<()> {
        self.sync_to(self.ticket())
    }

    /// Makes all changes durable up to the sequence number `ticket`, which comes from [`Self::ticket`].
    pub(crate) fn sync_to(&self, ticket: u64) -> Result<()> {
        let mut state = lock(&self.state);
        loop {
            if let Some(error) = &state.poison {
                return Err(error.clone());
            }
            if state.durable >= ticket {
                return Ok(());
            }
            state = if state.running {
                self.round_over.wait(state).unwrap_or_else(PoisonError::into_inner)
            } else {
                self.run_round(state)
            };
        }
    }

    /// Makes the directory entries of all newly created files durable.
    pub(crate) fn sync_dir(&self) -> Result<()> {
        let (created, durable) = {
            let state = lock(&self.state);
            (state.created, state.durable)
        };
        if created > durable { self.sync() } else { self.check() }
    }

    /// Syncs all dirty files once, for all callers that are waiting. The lock is released during the I/O.
    fn run_round<'a>(
        &'a self,
        mut state: MutexGuard<'a, ShardDirSyncState>,
    ) -> MutexGuard<'a, ShardDirSyncState> {
        state.running = true;
        let (ticket, dirty) = (state.changes, mem::take(&mut state.dirty));
        drop(state);
        let outcome = self.sync_dirty(&dirty);
        let mut state = lock(&self.state);
        state.running = false;
        match outcome {
            Ok(()) => state.durable = ticket,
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

    fn sync_dirty(&self, dirty: &DirtyFiles) -> io::Result<()> {
        fault::at(fault::SHARD_DIR_SYNC)?;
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

    fn flush() -> ShardDirSync {
        ShardDirSync::new(File::open(std::env::temp_dir()).expect("temporary directory"))
    }

    #[test]
    fn a_failed_round_is_never_repeated() {
        let flush = flush();
        flush.record_create();
        assert_eq!(flush.sync(), Ok(()));
        flush.record_write(&null());
        assert_eq!(flush.check(), Ok(()));
        for _ in 0..3 {
            assert_eq!(flush.sync().map_err(|e| e.kind()), Err(Kind::Io));
            assert_eq!(flush.check().map_err(|e| e.kind()), Err(Kind::Io));
        }
    }

    #[test]
    fn sync_without_new_writes_returns_immediately() {
        let flush = flush();
        let file = Arc::new(tempfile::tempfile().expect("temporary file"));
        flush.record_write(&file);
        flush.record_write(&file);
        assert_eq!(lock(&flush.state).dirty.files.len(), 1);
        assert_eq!(flush.sync(), Ok(()));
        assert!(lock(&flush.state).dirty.files.is_empty());
        lock(&flush.state).running = true;
        assert_eq!(flush.sync(), Ok(()), "does not wait for a round it does not need");
    }

    #[test]
    fn a_round_that_began_before_the_write_does_not_count() {
        let flush = flush();
        flush.record_write(&Arc::new(tempfile::tempfile().expect("temporary file")));
        lock(&flush.state).running = true;
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| flush.sync());
            std::thread::sleep(std::time::Duration::from_millis(50));
            assert!(!waiting.is_finished());
            // The test has been pretending that a sync is running. End that sync without marking the write as
            // durable. The waiting thread must then run a sync itself.
            lock(&flush.state).running = false;
            flush.round_over.notify_all();
            assert_eq!(waiting.join().expect("no panic"), Ok(()));
        });
        assert_eq!(lock(&flush.state).durable, 1);
    }

    #[test]
    fn waiters_of_a_failed_round_all_fail() {
        let flush = flush();
        flush.record_write(&null());
        let failed = std::thread::scope(|scope| {
            let all: Vec<_> = (0..8).map(|_| scope.spawn(|| flush.sync().is_err())).collect();
            all.into_iter().map(|t| t.join().expect("no panic")).filter(|&f| f).count()
        });
        assert_eq!(failed, 8);
    }
}
