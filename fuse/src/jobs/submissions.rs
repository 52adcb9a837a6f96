//! Tracks job files while they are being written in `jobs/`: their submitter, their open writers and their
//! latest validation result.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};

use kos_types::limits::SharedLimit;
use kos_types::{Error, Ino, JobId, Kind, Result, Submitter, lock};

use super::recent::RecentSubmissions;
use crate::file::release_wait_max;

/// Maximum number of submissions in progress.
const SUBMISSIONS_MAX: usize = 4096;

/// The maximum length of `PendingSubmissions::foreign`. That list remembers recent lookups of job files that
/// another mount created.
const FOREIGN_MAX: usize = 64;

/// The result of the latest validation of a job file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SubmitVerdict {
    /// Nothing was written yet.
    None,
    /// The file was accepted, and became the job with this ID.
    Accepted(JobId),
    /// The file was rejected with this error. Every close(2) of the file returns the error. Returning it only
    /// once would not be enough, because a forked child may close the file first and ignore the result.
    Rejected(Error),
}

/// A job file whose submission is in progress.
#[derive(Debug)]
pub(crate) struct PendingSubmission {
    pub(crate) name: Vec<u8>,
    pub(crate) submitter: Submitter,
    /// The umask of the process that created the file, if it did so through this mount.
    pub(crate) umask: Option<u32>,
    /// Handles open for writing.
    pub(crate) writers: HashSet<u64>,
    /// Whether the file was written since its last validation.
    pub(crate) written: bool,
    pub(crate) verdict: SubmitVerdict,
}

/// A job whose file was closed and accepted, and which is not queued yet.
#[derive(Debug)]
pub(crate) struct AcceptedJob {
    pub(crate) id: JobId,
    /// The name and inode of the file in `jobs/`.
    pub(crate) name: Vec<u8>,
    pub(crate) ino: Ino,
    /// Why the last attempt to queue the job failed. An error that repeats is logged only once.
    pub(crate) last_error: Option<Kind>,
}

impl AcceptedJob {
    pub(crate) fn new(id: JobId, name: &[u8], ino: Ino) -> Self {
        Self { id, name: name.to_vec(), ino, last_error: None }
    }
}

/// An entry in the table of pending job submissions. The fields `name` and `closing` are outside the mutex,
/// so that they can be read without locking the submission.
struct SubmissionEntry {
    name: Vec<u8>,
    /// True if the file was validated during a close(2). The kernel's RELEASE request, which completes the
    /// submission, may then be about to arrive.
    closing: bool,
    submission: Arc<Mutex<PendingSubmission>>,
}

/// The job submissions in progress on one mount.
#[derive(Default)]
pub(crate) struct PendingSubmissions {
    all: Mutex<HashMap<Ino, SubmissionEntry>>,
    /// Notified when a file leaves the table.
    removed: Condvar,
    /// The number of entries in `all`. While it is zero, writes need not lock that table.
    count: AtomicUsize,
    /// The job files that this mount has recently looked up but did not create. If a program opens one for
    /// writing, this mount takes over its submission.
    foreign: Mutex<VecDeque<(Ino, Vec<u8>, Submitter)>>,
    /// The number of entries in `foreign`. While it is zero, open requests need not lock that list.
    foreign_count: AtomicUsize,
    pub(crate) recent: RecentSubmissions,
    /// The jobs that an outage kept from being queued. No job is accepted during an outage, so these are at most the
    /// submissions that were in progress.
    pub(crate) unqueued: Mutex<Vec<AcceptedJob>>,
}

impl PendingSubmissions {
    /// Returns a copy of the table. The caller can then lock each submission while the table is unlocked.
    ///
    /// Locking the table first and a submission second could deadlock, because other threads take the two
    /// locks in the opposite order.
    fn snapshot(&self) -> Vec<(Ino, Arc<Mutex<PendingSubmission>>)> {
        lock(&self.all).iter().map(|(&ino, entry)| (ino, Arc::clone(&entry.submission))).collect()
    }

    /// Whether any job file is open for writing.
    pub(crate) fn any_writers(&self) -> bool {
        self.snapshot().iter().any(|(_, submission)| !lock(submission).writers.is_empty())
    }

    /// Fails with `Busy` if the table has no room for another submission of the user `uid`.
    ///
    /// If the table is nearly full, this first removes the submissions that another mount has completed. An entry is
    /// removed if it has no writers and the callback `is_gone` reports that its file is gone.
    pub(crate) fn check_capacity(&self, uid: u32, is_gone: impl Fn(Ino) -> bool) -> Result<()> {
        if self.count.load(Ordering::Relaxed) < SharedLimit::free_for_all(SUBMISSIONS_MAX) {
            return Ok(());
        }
        let admit = || {
            let all = self.snapshot();
            let held = all.iter().filter(|(_, submission)| lock(submission).submitter.uid == uid).count();
            SharedLimit { max: SUBMISSIONS_MAX, used: all.len() }.admit(uid, held, "unsubmitted job files")
        };
        if admit().is_ok() {
            return Ok(());
        }
        for (ino, submission) in self.snapshot() {
            let is_idle = lock(&submission).writers.is_empty();
            if is_idle && is_gone(ino) {
                self.take(ino);
            }
        }
        admit().map_err(|why| Error::new(Kind::Busy, format!("jobs: {why}; try again later")))
    }

    pub(crate) fn begin(&self, ino: Ino, name: &[u8], submitter: Submitter, umask: Option<u32>) {
        let writers = HashSet::new();
        let submission = PendingSubmission {
            name: name.to_vec(),
            submitter,
            umask,
            writers,
            written: false,
            verdict: SubmitVerdict::None,
        };
        let submission = Arc::new(Mutex::new(submission));
        lock(&self.all).insert(ino, SubmissionEntry { name: name.to_vec(), closing: false, submission });
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// Remembers a job file that this mount has looked up but is not tracking. Another mount, or a killed
    /// mount process, may have created the file. If a program then opens it for writing, this mount takes
    /// over the submission.
    pub(crate) fn note_foreign(&self, ino: Ino, name: &[u8], owner: Submitter) {
        if self.find(ino).is_some() {
            return;
        }
        let mut foreign = lock(&self.foreign);
        foreign.retain(|(known, ..)| *known != ino);
        if foreign.len() == FOREIGN_MAX {
            foreign.pop_front();
        }
        foreign.push_back((ino, name.to_vec(), owner));
        self.foreign_count.store(foreign.len(), Ordering::SeqCst);
    }

    pub(crate) fn find(&self, ino: Ino) -> Option<Arc<Mutex<PendingSubmission>>> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        lock(&self.all).get(&ino).map(|entry| Arc::clone(&entry.submission))
    }

    /// Returns the user as whom the contents of a job file would run, if this mount knows the file.
    pub(crate) fn submitter_of(&self, ino: Ino) -> Option<u32> {
        if let Some(submission) = self.find(ino) {
            return Some(lock(&submission).submitter.uid);
        }
        if self.foreign_count.load(Ordering::SeqCst) == 0 {
            return None;
        }
        lock(&self.foreign).iter().find(|(known, ..)| *known == ino).map(|(.., owner)| owner.uid)
    }

    pub(crate) fn take(&self, ino: Ino) -> Option<Arc<Mutex<PendingSubmission>>> {
        let taken = lock(&self.all).remove(&ino)?;
        self.count.fetch_sub(1, Ordering::Relaxed);
        self.removed.notify_all();
        Some(taken.submission)
    }

    /// Records that a job file was closed and validated. The kernel's RELEASE request for the file should
    /// follow shortly.
    pub(crate) fn mark_closing(&self, ino: Ino) {
        if let Some(entry) = lock(&self.all).get_mut(&ino) {
            entry.closing = true;
        }
    }

    /// Waits until the submissions of recently closed job files are complete. The callback `wanted` selects
    /// the files.
    ///
    /// A submission completes at the kernel's RELEASE request, which arrives after close(2) has returned. By
    /// then, the program may already expect the name to be free and the job to be started. If a duplicate
    /// descriptor is still open, no RELEASE arrives and the wait times out.
    pub(crate) fn await_closing(&self, wanted: impl Fn(Ino, &[u8]) -> bool) {
        if self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let closing = |all: &mut HashMap<Ino, SubmissionEntry>| {
            all.iter().any(|(&ino, entry)| entry.closing && wanted(ino, &entry.name))
        };
        drop(self.removed.wait_timeout_while(lock(&self.all), release_wait_max(), closing));
    }

    fn take_foreign(&self, ino: Ino) -> Option<(Ino, Vec<u8>, Submitter)> {
        if self.foreign_count.load(Ordering::SeqCst) == 0 {
            return None;
        }
        let mut foreign = lock(&self.foreign);
        let at = foreign.iter().position(|(known, ..)| *known == ino)?;
        let met = foreign.remove(at);
        self.foreign_count.store(foreign.len(), Ordering::SeqCst);
        met
    }

    /// Registers a writable handle. If another mount created the job file, this mount takes over its
    /// submission.
    pub(crate) fn opened(&self, ino: Ino, handle: u64) {
        if let Some((_, name, owner)) = self.take_foreign(ino).filter(|_| self.find(ino).is_none()) {
            self.begin(ino, &name, owner, None);
        }
        if let Some(submission) = self.find(ino) {
            lock(&submission).writers.insert(handle);
        }
    }

    pub(crate) fn written(&self, ino: Ino) {
        if let Some(submission) = self.find(ino) {
            lock(&submission).written = true;
            if let Some(entry) = lock(&self.all).get_mut(&ino) {
                entry.closing = false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn capacity_check_waits_for_a_submission_without_locking_the_table() {
        let table = PendingSubmissions::default();
        (0..SUBMISSIONS_MAX as u64).for_each(|nth| table.begin(Ino(nth), b"job", Submitter::default(), None));
        let closing = table.find(Ino(0)).expect("a submission");
        thread::scope(|scope| {
            let guard = lock(&closing);
            let check = scope.spawn(|| table.check_capacity(0, |ino| ino == Ino(1)));
            let start = Instant::now();
            // Wait until the capacity check has copied the table and unlocked it. The copy raises the
            // submission's reference count to 3.
            while Arc::strong_count(&closing) < 3 || table.all.try_lock().is_err() {
                assert!(start.elapsed() < Duration::from_secs(60), "the table stays locked");
                thread::yield_now();
            }
            drop(guard);
            assert_eq!(check.join().expect("no panic"), Ok(()));
        });
    }
}
