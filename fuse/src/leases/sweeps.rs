//! Sends the kernel the invalidations that [`Times`] calls for.
//!
//! Invalidating attributes never blocks, so it happens before a recall is acknowledged. Invalidating names,
//! called a *sweep*, needs the directory's lock, whose holder may be blocked indefinitely. Each directory is
//! therefore swept by its own thread. Only path walks through that directory wait, until the sweep finishes
//! or the names expire.

use std::collections::HashSet;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Ino, lock};

use super::pages::Then;
use super::progress::Progress;
use super::times::{Loose, TIME, Times};
use crate::kernel_cache::Caches;

/// The name of the threads that invalidate directory entries. The watchdog recognizes them by it.
pub(crate) const SWEEPER: &str = "sweep";
/// Maximum number of directories whose entries are invalidated concurrently.
const SWEEPS_MAX: usize = 64;
/// Invalidating a directory's entries costs about as much as this many path walks that each need a GETATTR.
const WALKS_A_SWEEP: u32 = 16;
/// How often to check whether the names that block a path walk have expired.
const PAUSE: Duration = Duration::from_millis(10);

/// A path walk that waits for stale names in a directory to be invalidated. Each application thread has at
/// most one.
struct Walk {
    dir: Ino,
    thread: Option<u32>,
    wrong: Vec<Loose>,
    then: Then,
}

#[derive(Default)]
struct State {
    times: Times,
    /// The kernel's caches. `None` before startup and after shutdown, when no TTLs may be granted.
    kernel: Option<Arc<dyn Caches>>,
    walks: Vec<Walk>,
    swept: HashSet<Ino>,
    /// Counts path walks that found no stale name, modulo `WALKS_A_SWEEP`.
    compared: u32,
}

/// Tracks and invalidates the names and attributes that the kernel caches while other mounts exist.
#[derive(Default)]
pub(crate) struct Sweeps {
    state: Mutex<State>,
    changed: Condvar,
}

impl Sweeps {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Sets the target of invalidations. Passing `None` makes [`Self::run`] return.
    pub(crate) fn set_kernel(&self, kernel: Option<Arc<dyn Caches>>) {
        self.state().kernel = kernel;
        self.changed.notify_all();
    }

    /// Calls `act` with the locked TTL tracker and the current time.
    pub(crate) fn with<R>(&self, act: impl FnOnce(&mut Times, Instant) -> R) -> R {
        act(&mut self.state().times, Instant::now())
    }

    /// Calls `act` on the TTL tracker, and invalidates the attributes of the inodes that it returns. Both
    /// happen under one lock, so later callers can rely on the kernel having been notified.
    pub(crate) fn take_back<I: IntoIterator<Item = Ino>>(&self, act: impl FnOnce(&mut Times, Instant) -> I) {
        let state = &mut *self.state();
        for ino in act(&mut state.times, Instant::now()) {
            if let Some(Err(e)) = state.kernel.as_ref().map(|kernel| kernel.drop_attributes(ino)) {
                kos_types::log!(
                    "kos-fuse: cannot invalidate the cached attributes of \
                     inode {}, so they may be stale: {e}",
                    ino.0
                );
            }
        }
    }

    /// Delays the reply `then` until the given stale names have been invalidated or have expired.
    pub(crate) fn without(&self, (dir, thread): (Ino, u32), wrong: Vec<Loose>, then: Then) {
        let mut state = self.state();
        // If the mount is stopping, `then` is dropped, which replies with EIO.
        if state.kernel.is_some() {
            state.walks.push(Walk { dir, thread: Some(thread), wrong, then });
            self.changed.notify_all();
        }
    }

    /// Schedules the invalidation of a directory's unleased names before a path walk needs it. The next walk
    /// might hold the directory's lock, which would block the invalidation.
    pub(crate) fn soon(&self, dir: Ino) {
        let state = &mut *self.state();
        if state.times.has_loose(dir) && !state.swept.contains(&dir) {
            let mut names = state.times.loose(Instant::now(), dir);
            names.retain(|loose| !loose.is_under_way);
            if !names.is_empty() && state.walks.iter().all(|walk| walk.dir != dir) {
                state.walks.push(Walk { dir, thread: None, wrong: names, then: Box::new(|| ()) });
                self.changed.notify_all();
            }
        }
    }

    /// Records a path walk that found a directory's unleased names still valid. After many such walks the
    /// names are invalidated anyway, so that the kernel may cache the directory's attributes again.
    pub(crate) fn were_right(&self, dir: Ino) {
        let mut state = self.state();
        state.compared = (state.compared + 1) % WALKS_A_SWEEP;
        if state.compared == 0 {
            drop(state);
            self.soon(dir);
        }
    }

    /// Runs until shutdown, starting invalidation threads and resuming the path walks whose stale names are
    /// gone.
    pub(crate) fn run(self: &Arc<Self>) {
        let (mut tidied, mut progress) = (Instant::now(), Progress::default());
        loop {
            if tidied.elapsed() >= TIME {
                self.tidy(&mut progress);
                tidied = Instant::now();
            }
            let mut guard = self.state();
            let (state, now) = (&mut *guard, Instant::now());
            let Some(kernel) = state.kernel.clone() else {
                let unanswered = std::mem::take(&mut state.walks);
                drop(guard);
                return drop(unanswered);
            };
            for walk in &mut state.walks {
                walk.wrong.retain(|name| state.times.lasts(now, walk.dir, name));
                if !walk.wrong.is_empty() && state.swept.len() < SWEEPS_MAX && state.swept.insert(walk.dir) {
                    let wanted: HashSet<&[u8]> = walk.wrong.iter().map(|loose| &loose.name[..]).collect();
                    // Fetch the current records, because invalidating a name with an outdated serial number
                    // would not clear its record.
                    let mut names = state.times.loose(now, walk.dir);
                    names.retain(|loose| wanted.contains(&loose.name[..]));
                    if !self.begin(Arc::clone(&kernel), walk.dir, names) {
                        state.swept.remove(&walk.dir);
                    }
                }
            }
            let free: Vec<Walk> = state.walks.extract_if(.., |walk| walk.wrong.is_empty()).collect();
            if free.is_empty() {
                let rest = if state.walks.is_empty() { TIME } else { PAUSE };
                drop(self.changed.wait_timeout(guard, rest).unwrap_or_else(PoisonError::into_inner));
            } else {
                drop(guard);
                free.into_iter().for_each(|walk| (walk.then)());
            }
        }
    }

    /// Checks which replies the kernel has processed, and removes expired records.
    fn tidy(&self, progress: &mut Progress) {
        let unheard = {
            let state = self.state();
            // Skip threads with a delayed path walk: they are asleep because their reply has not been sent
            // yet.
            let waiting: HashSet<u32> = state.walks.iter().filter_map(|walk| walk.thread).collect();
            let mut unheard = state.times.unheard(Instant::now());
            unheard.retain(|one| !waiting.contains(&one.thread));
            unheard
        };
        let have_run = progress.have_run(unheard);
        self.with(|times, now| {
            have_run.into_iter().for_each(|one| times.has_run(now, one));
            times.tidy(now);
        });
    }

    /// Starts a thread that invalidates `names`. Returns false if that fails, in which case the names still
    /// expire eventually.
    fn begin(self: &Arc<Self>, kernel: Arc<dyn Caches>, dir: Ino, names: Vec<Loose>) -> bool {
        let sweeps = Arc::clone(self);
        let sweep = move || {
            for loose in names {
                match kernel.drop_name((dir, &loose.name), !loose.is_under_way) {
                    Ok(()) => sweeps.with(|times, _| times.swept(dir, loose)),
                    Err(e) => {
                        kos_types::log!(
                            "kos-fuse: cannot invalidate the cached entries of directory inode \
                             {}: {e}; waiting for them to expire",
                            dir.0
                        );
                        thread::sleep(TIME);
                        break;
                    }
                }
            }
            sweeps.state().swept.remove(&dir);
            sweeps.changed.notify_all();
        };
        thread::Builder::new().name(SWEEPER.into()).spawn(sweep).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use kos_types::{Attr, Cred, FileKind, Time};

    use super::*;

    #[test]
    fn a_loose_name_that_is_right_is_swept_once_many_have_walked_past_it() {
        let (sweeps, dir, file) = (Sweeps::default(), Ino(50), Ino(51));
        let attr =
            Attr::new(file, FileKind::File, 0o644, Cred { uid: 0, gid: 0 }, Time { secs: 0, nanos: 0 });
        // Use a future time, so that the name cannot expire during the test.
        let now = Instant::now() + Duration::from_secs(3600);
        sweeps.with(|times, _| {
            (0..3).for_each(|_| times.answers(now, 1, &attr, true));
            assert!(times.time_name(now, 1, (dir, b"name".to_vec()), file));
            times.heard(now, 1);
            assert_eq!(times.unkept(now, file), []);
        });
        (1..WALKS_A_SWEEP).for_each(|_| sweeps.were_right(dir));
        assert!(sweeps.state().walks.is_empty());
        sweeps.were_right(dir);
        assert_eq!(sweeps.state().walks[0].wrong[0].name, b"name");
    }
}
