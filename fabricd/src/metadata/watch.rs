//! Looks after the tables while the node runs: makes the copies that are missing, tells what is wrong, and finds out
//! whether a new process would mend it.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kos_types::{Error, Result, lock, patience};

use super::db::{DISK_FULL, Db};
use super::{choose, found, open};
use crate::events::Events;
use crate::sync::thread::{Stop, Worker};

/// Between two looks.
const PERIOD: Duration = Duration::from_secs(1);
/// Between two tries to make a copy where none can be made.
const RETRY: Duration = Duration::from_secs(10);
/// What mends itself does so sooner.
const RESTART_AFTER: Duration = Duration::from_secs(10);
/// A process that is younger is not replaced: what a new one does not mend is tried once a minute.
const AGE_MIN: Duration = Duration::from_mins(1);

/// What is known of a node's metadata.
#[derive(Debug, Default)]
pub struct Watched {
    /// Copies are made only once the node serves: until then an earlier program may be gone back to.
    serves: AtomicBool,
    restart: AtomicBool,
    trouble: Mutex<Option<String>>,
}

impl Watched {
    /// The node answers its users.
    pub fn serves(&self) {
        self.serves.store(true, Ordering::Relaxed);
    }

    /// Whether it does.
    pub(crate) fn is_serving(&self) -> bool {
        self.serves.load(Ordering::Relaxed)
    }

    /// What is wrong, for people.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        lock(&self.trouble).clone()
    }

    /// Whether a new process would mend it.
    #[must_use]
    pub fn wants_restart(&self) -> bool {
        self.restart.load(Ordering::Relaxed)
    }
}

/// Whose tables they are.
pub(crate) struct Watch {
    pub(crate) db: Arc<Db>,
    pub(crate) events: Arc<Events>,
    /// State directories that are to have a copy; none is made elsewhere while it is locked.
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
            if self.db.is_over() {
                // The next process finds out whether somebody leads in its place.
                self.watched.restart.store(true, Ordering::Relaxed);
            }
            let wrong = self.wrong();
            // Of a disk that takes nothing no other process would make more.
            let is_ours = (wrong.is_some() || self.db.has_lost_sync()) && self.db.disk_works();
            since = is_ours.then(|| since.unwrap_or_else(Instant::now));
            let lasts = since.is_some_and(|since: Instant| since.elapsed() >= patience(RESTART_AFTER));
            if lasts && began.elapsed() >= patience(AGE_MIN) && self.would_be_mended() {
                self.watched.restart.store(true, Ordering::Relaxed);
            }
            if let Some(wrong) = wrong {
                // A full disk is told as such, and mends itself.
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

    /// Whether the next process would do better.
    fn would_be_mended(&self) -> bool {
        if self.db.is_damaged() {
            return leave_damaged(&self.db);
        }
        found::look(self.db.dir().to_owned()).is_some_and(|found| found.copy.position.is_ok())
    }

    /// Make those that are missing.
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

/// Where tables that cannot be read have copies: have the next start go on with one of those.
pub(crate) fn leave_damaged(db: &Db) -> bool {
    db.is_damaged() && !db.copies().is_empty() && found::mark_damaged(db.dir()).is_ok()
}

/// What a start says that cannot read them.
pub(crate) fn explain(db: &Db, e: Error) -> Error {
    if db.is_damaged() { choose::damaged(&format!("{}: {}", db.dir().display(), e.step())) } else { e }
}
