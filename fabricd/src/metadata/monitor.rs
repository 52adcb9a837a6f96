//! The thread that monitors the metadata store: it creates missing mirrors, reports problems, and requests a
//! daemon restart if that would fix them.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_types::{Error, Result, lock, scaled_timeout};

use super::db::{DISK_FULL, MetadataStore};
use super::{choose, inspect, open};
use crate::events::EventLog;
use crate::sync::thread::{Stop, Worker};

/// The interval between health checks of the metadata store.
const PERIOD: Duration = Duration::from_secs(1);
/// The delay before retrying after a mirror could not be created. An attempt can read the whole primary
/// database, so the delay lasts at least as long as the attempt did.
const RETRY: Duration = Duration::from_secs(10);
/// How long a problem must persist before a restart is requested. Transient errors clear sooner.
const RESTART_AFTER: Duration = Duration::from_secs(10);
/// The minimum uptime before a restart is requested. If restarting does not fix a problem, the daemon
/// therefore restarts at most once a minute.
const AGE_MIN: Duration = Duration::from_mins(1);

/// The health of a node's metadata store, shared between the monitor thread and the daemon.
#[derive(Debug, Default)]
pub struct MetadataHealth {
    /// True once the node has started serving clients. The monitor waits for this before it creates new
    /// mirrors. The reason is that startup may still fail, and the node may then be rolled back to an older
    /// version of kosfs.
    serving: AtomicBool,
    restart: AtomicBool,
    problem: Mutex<Option<String>>,
}

impl MetadataHealth {
    /// Records that the node has started serving clients.
    pub fn serving(&self) {
        self.serving.store(true, Ordering::Relaxed);
    }

    /// Whether the node has started serving clients.
    pub(crate) fn is_serving(&self) -> bool {
        self.serving.load(Ordering::Relaxed)
    }

    /// Returns a description of the current problem with the metadata, if any.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        lock(&self.problem).clone()
    }

    pub(crate) fn request_restart(&self) {
        self.restart.store(true, Ordering::Relaxed);
    }

    /// Whether the daemon should restart, to recover the metadata store or to leave a failed first data directory.
    #[must_use]
    pub fn wants_restart(&self) -> bool {
        self.restart.load(Ordering::Relaxed)
    }
}

/// The monitor of one metadata store.
pub(crate) struct MetadataMonitor {
    pub(crate) db: Arc<MetadataStore>,
    pub(crate) events: Arc<EventLog>,
    /// The data directories that should have a mirror. Locked while mirrors are created, so that a directory
    /// cannot be removed meanwhile.
    pub(crate) data_dirs: Arc<Mutex<Vec<PathBuf>>>,
    pub(crate) health: Arc<MetadataHealth>,
}

impl MetadataMonitor {
    pub(crate) fn start(self) -> Result<Worker> {
        Worker::start("metadata", move |stop| self.run(stop))
    }

    fn run(&self, stop: &Stop) {
        let began = Instant::now();
        let (mut since, mut retry_at) = (None, began);
        while stop.sleep(PERIOD) {
            self.db.take_notices().iter().for_each(|notice| self.events.add("metadata", notice));
            if let Err(e) = self.db.limit_unsynced() {
                kos_types::log!("fabricd: cannot sync the metadata: {e}");
            }
            let problem = self.current_problem();
            // Blame this process for a failure only if the disk itself still accepts writes. Otherwise
            // restarting the daemon would not help.
            let is_process_fault = (problem.is_some() || self.db.has_failed_sync()) && self.db.disk_works();
            since = is_process_fault.then(|| since.unwrap_or_else(Instant::now));
            let lasts = since.is_some_and(|since: Instant| since.elapsed() >= scaled_timeout(RESTART_AFTER));
            if lasts && began.elapsed() >= scaled_timeout(AGE_MIN) && self.restart_would_help() {
                self.health.request_restart();
            }
            if let Some(problem) = problem {
                // Report the problem in the metadata store's health status.
                //
                // Leave out an ordinary "disk full" error. A full disk is reported elsewhere, and RocksDB
                // normally recovers once there is space. Report that error only if it persists after the disk
                // accepts writes again.
                *lock(&self.health.problem) = Some(problem).filter(|text| lasts || !text.contains(DISK_FULL));
            } else if Instant::now() >= retry_at {
                let attempt = Instant::now();
                let serves = self.health.is_serving();
                let made = if serves { self.create_mirrors(|| !stop.is_set()) } else { Ok(()) };
                if made.is_err() {
                    retry_at = Instant::now() + scaled_timeout(RETRY).max(attempt.elapsed());
                }
                *lock(&self.health.problem) =
                    made.err().map(|e| format!("a metadata mirror is missing: {}", e.step()));
            }
        }
    }

    fn current_problem(&self) -> Option<String> {
        if let Some(e) = self.db.write_error() {
            return Some(format!("the metadata accepts no changes: {}", e.step()));
        }
        self.db.is_damaged().then(|| {
            format!(
                "part of the metadata in {} cannot be read, so the affected files return EIO; to continue without \
                 that part, run `kos down`, then `kos up --accept-loss`",
                self.db.dir().display()
            )
        })
    }

    /// Returns whether a restarted daemon would find usable metadata.
    fn restart_would_help(&self) -> bool {
        !self.db.is_damaged()
            && inspect::inspect(self.db.dir()).is_some_and(|found| found.candidate.position.is_ok())
    }

    /// Creates a mirror in each data directory that has neither the primary nor an in-sync mirror.
    pub(crate) fn create_mirrors(&self, should_continue: impl Fn() -> bool) -> Result<()> {
        let (primary, in_sync) = (self.db.dir(), self.db.in_sync_copies());
        let mut made = Ok(());
        let state = lock(&self.data_dirs);
        for dir in open::dirs(&state).into_iter().filter(|dir| *dir != primary && !in_sync.contains(dir)) {
            match self.db.create_mirror(&dir, &should_continue) {
                Ok(true) => self
                    .events
                    .add("metadata", &format!("{} now has an up-to-date metadata mirror", dir.display())),
                Ok(false) => {}
                Err(e) => made = Err(e),
            }
        }
        made
    }
}

/// Adds recovery advice to a startup error if the database is damaged.
pub(crate) fn explain(db: &MetadataStore, e: Error) -> Error {
    if db.is_damaged() { choose::damaged(&format!("{}: {}", db.dir().display(), e.step())) } else { e }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_old_mirror_is_kept_until_the_primary_was_verified_for_it() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().expect("a directory"));
        let db = open(&[dirs[0].path().to_owned()], false, |_| ()).expect("opens");
        db.write([(b"key".to_vec(), Some(Vec::new()))]).expect("writes");
        for (dir, finishes) in [(&dirs[1], true), (&dirs[2], false)] {
            let current = dir.path().join("CURRENT");
            std::fs::write(&current, "old").expect("writes");
            assert_eq!(db.create_mirror(dir.path(), || finishes), Ok(finishes));
            assert_eq!(std::fs::read(current).expect("reads") != b"old", finishes);
        }
        db.close();
    }

    #[test]
    fn accepting_loss_clears_the_damage_marker_of_a_readable_database() {
        let dir = tempfile::tempdir().expect("a directory");
        let open = |accepts_loss| open(&[dir.path().to_owned()], accepts_loss, |_| ());
        let db = open(false).expect("opens");
        std::fs::write(db.dir().join(inspect::DAMAGED), []).expect("marks");
        drop(db);
        assert!(open(false).is_err());
        drop(open(true).expect("salvages"));
        drop(open(false).expect("opens"));
    }
}
