//! [`Times`] with a clock and the kernel. Taking attributes back waits for nothing, so it is done before a recall is answered.
//! Taking a name back waits for its directory's lock, whose holder may wait for anything: so each directory is swept by a thread
//! of its own, and only walks through it wait for that, or until the names have lapsed.

use std::collections::HashSet;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Ino, lock};

use super::pages::Then;
use super::progress::Progress;
use super::times::{Loose, TIME, Times};
use crate::kernel_cache::Caches;

/// What the threads are called that wait for a directory's lock.
pub(crate) const SWEEPER: &str = "sweep";
/// Directories that are swept at once.
const SWEEPS_MAX: usize = 64;
/// A sweep costs about as much as so many walks through a gate that is shut.
const WALKS_A_SWEEP: u32 = 16;
/// Between looks whether names have lapsed that somebody waits for.
const PAUSE: Duration = Duration::from_millis(10);

/// A walk through a directory, and the names there that are wrong. The kernel has one for each thread at most.
struct Walk {
    dir: Ino,
    thread: Option<u32>,
    wrong: Vec<Loose>,
    then: Then,
}

#[derive(Default)]
struct State {
    times: Times,
    /// There is one while times may be given.
    kernel: Option<Arc<dyn Caches>>,
    walks: Vec<Walk>,
    swept: HashSet<Ino>,
    /// Walks that found all loose names right, since one of them led to a sweep.
    compared: u32,
}

/// What a mount's kernel answers by itself beside other mounts.
#[derive(Default)]
pub(crate) struct Sweeps {
    state: Mutex<State>,
    changed: Condvar,
}

impl Sweeps {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Times may be given from now on, or not any more: [`Self::run`] ends then.
    pub(crate) fn set_kernel(&self, kernel: Option<Arc<dyn Caches>>) {
        self.state().kernel = kernel;
        self.changed.notify_all();
    }

    /// Look at the times, now.
    pub(crate) fn with<R>(&self, act: impl FnOnce(&mut Times, Instant) -> R) -> R {
        act(&mut self.state().times, Instant::now())
    }

    /// The same for what takes attributes back. Whoever comes next may rely on it that the kernel was told.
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

    /// Answer a thread once the kernel answers none of these names any more.
    pub(crate) fn without(&self, (dir, thread): (Ino, u32), wrong: Vec<Loose>, then: Then) {
        let mut state = self.state();
        // Otherwise the mount ends, and nobody answers: EIO.
        if state.kernel.is_some() {
            state.walks.push(Walk { dir, thread: Some(thread), wrong, then });
            self.changed.notify_all();
        }
    }

    /// Sweep a directory that nobody walks through yet: the next one to ask may have its lock.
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

    /// A walk has found the loose names of a directory right. Where many do, these are swept all the same: that opens its gate.
    pub(crate) fn were_right(&self, dir: Ino) {
        let mut state = self.state();
        state.compared = (state.compared + 1) % WALKS_A_SWEEP;
        if state.compared == 0 {
            drop(state);
            self.soon(dir);
        }
    }

    /// Begin sweeps, and let walks go on.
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
                    // As they are now: a sweep of what they were would never count.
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

    /// Find out which answers were used, and forget what is over.
    fn tidy(&self, progress: &mut Progress) {
        let unheard = {
            let state = self.state();
            // These sleep because they have no answer yet.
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

    /// Answers whether there was a thread. Names that are not swept lapse.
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
        // It does not lapse meanwhile.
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
