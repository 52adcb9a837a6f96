//! Files that are being dropped into the jobs' tree: who made each name, who still writes it, and the last verdict.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};

use kos_types::{Error, Ino, JobId, Kind, Result, Submitter, lock};

use super::left::Left;
use crate::file::RELEASE_MAX;

/// Files being dropped at once.
const DROPS_MAX: usize = 4096;

/// Files of other mounts that are remembered from their lookup until their open.
const STRANGERS_MAX: usize = 64;

/// What was last said of a file's contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Nothing was written yet.
    None,
    /// Accepted as this job.
    Good(JobId),
    /// Refused. Each close says so: a forked child's, which nobody hears, may be the first one.
    Bad(Error),
}

/// One file being dropped.
#[derive(Debug)]
pub(crate) struct Dropped {
    pub(crate) name: Vec<u8>,
    pub(crate) submitter: Submitter,
    /// Handles open for writing.
    pub(crate) writers: HashSet<u64>,
    /// Written since the last verdict.
    pub(crate) written: bool,
    pub(crate) verdict: Verdict,
}

/// An entry of the table, which needs no lock of the file.
struct Entry {
    name: Vec<u8>,
    /// It was accepted at a close, which may have been the last one.
    leaving: bool,
    dropped: Arc<Mutex<Dropped>>,
}

/// All of them.
#[derive(Default)]
pub(crate) struct Drops {
    all: Mutex<HashMap<Ino, Entry>>,
    /// Notified when a file leaves the table.
    taken: Condvar,
    /// Their number, so that writes to other files take no lock.
    count: AtomicUsize,
    /// Files looked up lately that this mount did not create.
    strangers: Mutex<VecDeque<(Ino, Vec<u8>, Submitter)>>,
    /// Their number, so that opens take no lock while there are none.
    stranger_count: AtomicUsize,
    pub(crate) left: Left,
}

impl Drops {
    /// Whether any is open for writing.
    pub(crate) fn are_written(&self) -> bool {
        let all: Vec<_> = lock(&self.all).values().map(|entry| Arc::clone(&entry.dropped)).collect();
        all.iter().any(|dropped| !lock(dropped).writers.is_empty())
    }

    /// Whether one more may begin. Files that another mount has finished are removed first, as `is_gone` says.
    pub(crate) fn check_room(&self, is_gone: impl Fn(Ino) -> bool) -> Result<()> {
        if self.count.load(Ordering::Relaxed) >= DROPS_MAX {
            let idle = |(&ino, entry): (&Ino, &Entry)| lock(&entry.dropped).writers.is_empty().then_some(ino);
            let idle: Vec<Ino> = lock(&self.all).iter().filter_map(idle).collect();
            idle.into_iter().filter(|&ino| is_gone(ino)).for_each(|ino| drop(self.take(ino)));
        }
        if self.count.load(Ordering::Relaxed) >= DROPS_MAX {
            return Err(Error::new(
                Kind::Busy,
                "jobs: too many job files are being submitted at once; try again later",
            ));
        }
        Ok(())
    }

    pub(crate) fn begin(&self, ino: Ino, name: &[u8], submitter: Submitter) {
        let writers = HashSet::new();
        let dropped =
            Dropped { name: name.to_vec(), submitter, writers, written: false, verdict: Verdict::None };
        let dropped = Arc::new(Mutex::new(dropped));
        lock(&self.all).insert(ino, Entry { name: name.to_vec(), leaving: false, dropped });
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// A file was looked up that may have been made by another mount, or by one that was killed.
    pub(crate) fn meet(&self, ino: Ino, name: &[u8], owner: Submitter) {
        if self.find(ino).is_some() {
            return;
        }
        let mut strangers = lock(&self.strangers);
        strangers.retain(|(known, ..)| *known != ino);
        if strangers.len() == STRANGERS_MAX {
            strangers.pop_front();
        }
        strangers.push_back((ino, name.to_vec(), owner));
        self.stranger_count.store(strangers.len(), Ordering::SeqCst);
    }

    pub(crate) fn find(&self, ino: Ino) -> Option<Arc<Mutex<Dropped>>> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        lock(&self.all).get(&ino).map(|entry| Arc::clone(&entry.dropped))
    }

    pub(crate) fn take(&self, ino: Ino) -> Option<Arc<Mutex<Dropped>>> {
        let taken = lock(&self.all).remove(&ino)?;
        self.count.fetch_sub(1, Ordering::Relaxed);
        self.taken.notify_all();
        Some(taken.dropped)
    }

    /// A descriptor was closed, and what was written by then is a job.
    pub(crate) fn leaves(&self, ino: Ino) {
        if let Some(entry) = lock(&self.all).get_mut(&ino) {
            entry.leaving = true;
        }
    }

    /// Wait for the release of those accepted files that `wanted` selects. close(2) returns before it arrives, and a
    /// program may rely on the name being free and the job begun. This times out where a duplicate of the descriptor is
    /// still open.
    pub(crate) fn await_leaving(&self, wanted: impl Fn(Ino, &[u8]) -> bool) {
        if self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let leaving = |all: &mut HashMap<Ino, Entry>| {
            all.iter().any(|(&ino, entry)| entry.leaving && wanted(ino, &entry.name))
        };
        drop(self.taken.wait_timeout_while(lock(&self.all), RELEASE_MAX, leaving));
    }

    fn take_stranger(&self, ino: Ino) -> Option<(Ino, Vec<u8>, Submitter)> {
        if self.stranger_count.load(Ordering::SeqCst) == 0 {
            return None;
        }
        let mut strangers = lock(&self.strangers);
        let at = strangers.iter().position(|(known, ..)| *known == ino)?;
        let met = strangers.remove(at);
        self.stranger_count.store(strangers.len(), Ordering::SeqCst);
        met
    }

    /// A handle that may write was opened. A file of another mount is being dropped by this one from then on.
    pub(crate) fn opened(&self, ino: Ino, handle: u64) {
        if let Some((_, name, owner)) = self.take_stranger(ino).filter(|_| self.find(ino).is_none()) {
            self.begin(ino, &name, owner);
        }
        if let Some(dropped) = self.find(ino) {
            lock(&dropped).writers.insert(handle);
        }
    }

    pub(crate) fn written(&self, ino: Ino) {
        if let Some(dropped) = self.find(ino) {
            lock(&dropped).written = true;
            if let Some(entry) = lock(&self.all).get_mut(&ino) {
                entry.leaving = false;
            }
        }
    }
}
