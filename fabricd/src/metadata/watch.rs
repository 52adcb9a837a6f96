//! The thread that monitors the metadata store: it creates missing mirrors, reports problems, and requests a
//! daemon restart if that would fix them.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_types::{Error, Result, lock, patience};

use super::db::{DISK_FULL, Db};
use super::{choose, found, open};
use crate::events::Events;
use crate::sync::thread::{Stop, Worker};

/// The interval between health checks of the metadata store.
const PERIOD: Duration = Duration::from_secs(1);
/// The delay before retrying after a mirror could not be created.
const RETRY: Duration = Duration::from_secs(10);
/// How long a problem must persist before a restart is requested. Transient errors clear sooner.
const RESTART_AFTER: Duration = Duration::from_secs(10);
/// The minimum uptime before a restart is requested, so that a problem which restarts do not fix causes only
/// one per minute.
const AGE_MIN: Duration = Duration::from_mins(1);

/// The health of a node's metadata store, shared between the monitor thread and the daemon.
#[derive(Debug, Default)]
pub struct Watched {
    /// Set once the node serves clients. Mirrors are created only then, because a failed start may still fall
    /// back to an older version.
    serves: AtomicBool,
    restart: AtomicBool,
    trouble: Mutex<Option<String>>,
}

impl Watched {
    /// Records that the node has started serving clients.
    pub fn serves(&self) {
        self.serves.store(true, Ordering::Relaxed);
    }

    /// Whether the node has started serving clients.
    pub(crate) fn is_serving(&self) -> bool {
        self.serves.load(Ordering::Relaxed)
    }

    /// Returns a description of the current problem with the metadata, if any.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        lock(&self.trouble).clone()
    }

    /// Whether the daemon should restart to recover the metadata store.
    #[must_use]
    pub fn wants_restart(&self) -> bool {
        self.restart.load(Ordering::Relaxed)
    }
}

/// The monitor of one metadata store.
pub(crate) struct Watch {
    pub(crate) db: Arc<Db>,
    pub(crate) events: Arc<Events>,
    /// The data directories that should have a mirror. Locked while mirrors are created, so that a directory
    /// cannot be removed meanwhile.
    pub(crate) state: Arc<Mutex<Vec<PathBuf>>>,
    pub(crate) watched: Arc<Watched>,
}

impl Watch {
    pub(crate) fn start(self) -> Result<Worker> {
        Worker::start("metadata", move |stop| self.run(stop))
    }

    fn run(&self, stop: &Stop) {
        let began = Instant::now();
        let (mut since, mut tried) = (None, None::<Instant>);
        while stop.sleep(PERIOD) {
            for (dir, why) in self.db.take_left() {
                let text =
                    format!("the metadata mirror in {} is no longer updated: {}", dir.display(), why.step());
                self.events.add("metadata", &text);
            }
            if let Err(e) = self.db.bound_loss() {
                kos_types::log!("fabricd: cannot sync the metadata: {e}");
            }
            let wrong = self.wrong();
            // A restart can help only if the disk itself still accepts writes.
            let is_ours = (wrong.is_some() || self.db.has_lost_sync()) && self.db.disk_works();
            since = is_ours.then(|| since.unwrap_or_else(Instant::now));
            let lasts = since.is_some_and(|since: Instant| since.elapsed() >= patience(RESTART_AFTER));
            if lasts && began.elapsed() >= patience(AGE_MIN) && self.would_be_mended() {
                self.watched.restart.store(true, Ordering::Relaxed);
            }
            if let Some(wrong) = wrong {
                // A full disk is reported separately and RocksDB recovers from it, so report this error only
                // if it persists with a working disk.
                *lock(&self.watched.trouble) = Some(wrong).filter(|text| lasts || !text.contains(DISK_FULL));
            } else if tried.is_none_or(|tried| tried.elapsed() >= patience(RETRY)) {
                let serves = self.watched.is_serving();
                let made = if serves { self.make_copies(|| stop.sleep(Duration::ZERO)) } else { Ok(()) };
                tried = made.is_err().then(Instant::now);
                *lock(&self.watched.trouble) =
                    made.err().map(|e| format!("a metadata mirror is missing: {}", e.step()));
            }
        }
    }

    fn wrong(&self) -> Option<String> {
        if let Some(e) = self.db.refusal() {
            return Some(format!("the metadata accepts no changes: {}", e.step()));
        }
        self.db.is_damaged().then(|| {
            let next = if self.db.copies().is_empty() {
                "to continue without that part, run `kos down`, then `kos up --accept-loss`"
            } else {
                "the daemon uses another mirror after a restart"
            };
            let dir = self.db.dir().display();
            format!("part of the metadata in {dir} cannot be read, so the affected files return EIO; {next}")
        })
    }

    /// Whether a restarted daemon would find usable metadata. Marks a damaged primary, so that the restart
    /// chooses a mirror.
    fn would_be_mended(&self) -> bool {
        if self.db.is_damaged() {
            return leave_damaged(&self.db);
        }
        found::look(self.db.dir().to_owned()).is_some_and(|found| found.copy.position.is_ok())
    }

    /// Creates a mirror in each data directory that has neither the primary nor an in-sync mirror.
    pub(crate) fn make_copies(&self, go_on: impl Fn() -> bool) -> Result<()> {
        let (own, whole) = (self.db.dir(), self.db.copies());
        let mut made = Ok(());
        let state = lock(&self.state);
        for dir in open::dirs(&state).into_iter().filter(|dir| dir != own && !whole.contains(dir)) {
            match self.db.copy_to(&dir, &go_on) {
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

/// If the primary database is damaged and has a mirror, marks it so that the next start uses the mirror.
/// Returns whether it was marked.
pub(crate) fn leave_damaged(db: &Db) -> bool {
    db.is_damaged() && !db.copies().is_empty() && found::mark_damaged(db.dir()).is_ok()
}

/// Adds recovery advice to a startup error if the database is damaged.
pub(crate) fn explain(db: &Db, e: Error) -> Error {
    if db.is_damaged() { choose::damaged(&format!("{}: {}", db.dir().display(), e.step())) } else { e }
}
