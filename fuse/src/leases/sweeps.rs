//! Invalidates the kernel's cached attributes and names when [`TtlTracker`] finds that they may be stale.
//!
//! Invalidating attributes never blocks, so it happens before the mount acknowledges a lease recall.
//!
//! Invalidating a directory's names is called a *sweep*. A sweep needs the kernel's lock on the directory,
//! and may wait for it indefinitely. Each sweep therefore runs on its own thread. Path walks through that
//! directory wait until the sweep finishes or the names expire. Other directories are not affected.

use std::collections::HashSet;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Ino, lock};

use super::AfterNotify;
use super::progress::ThreadProgress;
use super::ttls::{Invalidation, TTL_MAX, TtlTracker, UnleasedName};
use crate::kernel_cache::MetadataCache;

/// Maximum number of directories whose entries are invalidated concurrently.
const SWEEPS_MAX: usize = 64;
/// The number of path walks after which the mount invalidates cached names whose lease has ended, even if
/// they are still correct.
///
/// While the kernel caches such a name, each path walk through its directory costs a GETATTR. The mount uses
/// that request to check the name. This many GETATTRs cost about as much as one invalidation.
const WALKS_PER_SWEEP: u32 = 16;
/// The polling interval for blocked path walks. A blocked walk may continue once the stale names in its
/// directory have expired from the kernel's cache.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A path walk that waits for stale names in a directory to be invalidated. An application thread has at most
/// one blocked walk.
struct BlockedWalk {
    dir: Ino,
    thread: Option<u32>,
    stale: Vec<UnleasedName>,
    then: AfterNotify,
}

#[derive(Default)]
struct SweeperState {
    ttls: TtlTracker,
    /// The interface for invalidating the kernel's caches. It is `None` before startup and after shutdown.
    /// While it is `None`, replies must not let the kernel cache anything.
    kernel: Option<Arc<dyn MetadataCache>>,
    walks: Vec<BlockedWalk>,
    sweeping: HashSet<Ino>,
    /// Counts the path walks that found no stale name. Each time the count reaches `WALKS_PER_SWEEP`, it is
    /// reset, and the mount invalidates the cached names of one directory whose lease has ended.
    valid_walks: u32,
}

/// Tracks and invalidates the names and attributes that the kernel caches while other mounts exist.
#[derive(Default)]
pub(crate) struct DentrySweeper {
    state: Mutex<SweeperState>,
    changed: Condvar,
}

impl DentrySweeper {
    fn state(&self) -> MutexGuard<'_, SweeperState> {
        lock(&self.state)
    }

    /// Sets the interface through which invalidations are sent to the kernel. Passing `None` makes
    /// [`Self::run`] return.
    pub(crate) fn set_kernel(&self, kernel: Option<Arc<dyn MetadataCache>>) {
        self.state().kernel = kernel;
        self.changed.notify_all();
    }

    /// Locks the tracker that records what the kernel may have cached. Passes the tracker and the current
    /// time to the callback `act`.
    pub(crate) fn with_ttls<R>(&self, act: impl FnOnce(&mut TtlTracker, Instant) -> R) -> R {
        act(&mut self.state().ttls, Instant::now())
    }

    /// Updates the TTL tracker, and invalidates the affected attributes in the kernel. The callback `act`
    /// makes the update and returns the inodes to invalidate.
    ///
    /// One lock covers both steps, so no other thread sees the update before the kernel has been notified.
    pub(crate) fn revoke<I: IntoIterator<Item = Ino>>(
        &self,
        act: impl FnOnce(&mut TtlTracker, Instant) -> I,
    ) {
        let state = &mut *self.state();
        for ino in act(&mut state.ttls, Instant::now()) {
            if let Some(Err(e)) = state.kernel.as_ref().map(|kernel| kernel.invalidate_attributes(ino)) {
                kos_types::log!(
                    "kos-fuse: cannot invalidate the cached attributes of \
                     inode {}, so they may be stale: {e}",
                    ino.0
                );
            }
        }
    }

    /// Delays a reply until the given stale names have been invalidated or have expired. The callback `then`
    /// sends the reply.
    pub(crate) fn reply_after_sweep(
        &self,
        (dir, thread): (Ino, u32),
        stale: Vec<UnleasedName>,
        then: AfterNotify,
    ) {
        let mut state = self.state();
        // Queue the reply. If the mount is stopping, drop the callback `then` instead. Dropping it fails the
        // request with EIO.
        if state.kernel.is_some() {
            state.ttls.note_blocked_walk(dir);
            state.walks.push(BlockedWalk { dir, thread: Some(thread), stale, then });
            self.changed.notify_all();
        }
    }

    /// Schedules an invalidation for the directory. It removes the names that the kernel still caches
    /// although their lease has ended.
    ///
    /// The next path walk would trigger the invalidation anyway. However, that walk might hold the kernel's
    /// lock on the directory, which would block the invalidation.
    pub(crate) fn schedule(&self, dir: Ino) {
        let state = &mut *self.state();
        if state.ttls.has_unleased(dir) && !state.sweeping.contains(&dir) {
            let mut names = state.ttls.unleased(Instant::now(), dir);
            names.retain(|loose| loose.invalidation == Invalidation::Expire);
            if !names.is_empty() && state.walks.iter().all(|walk| walk.dir != dir) {
                state.walks.push(BlockedWalk { dir, thread: None, stale: names, then: Box::new(|| ()) });
                self.changed.notify_all();
            }
        }
    }

    /// Counts a path walk that found no stale names in the directory.
    ///
    /// The kernel may cache names that are still correct although their lease has ended. Such names are
    /// costly: the kernel may not cache their directory's attributes, so each walk needs a GETATTR. After
    /// `WALKS_PER_SWEEP` walks, this function therefore invalidates those names in the given directory.
    pub(crate) fn note_valid_walk(&self, dir: Ino) {
        let mut state = self.state();
        state.valid_walks = (state.valid_walks + 1) % WALKS_PER_SWEEP;
        if state.valid_walks == 0 {
            drop(state);
            self.schedule(dir);
        }
    }

    /// Serves blocked path walks until shutdown. It starts threads that invalidate stale names. It lets each
    /// walk continue once the stale names in its directory are gone.
    pub(crate) fn run(self: &Arc<Self>) {
        let (mut pruned, mut progress) = (Instant::now(), ThreadProgress::default());
        loop {
            if pruned.elapsed() >= TTL_MAX {
                self.prune(&mut progress);
                pruned = Instant::now();
            }
            let mut guard = self.state();
            let (state, now) = (&mut *guard, Instant::now());
            let Some(kernel) = state.kernel.clone() else {
                let unanswered = std::mem::take(&mut state.walks);
                drop(guard);
                return drop(unanswered);
            };
            for walk in &mut state.walks {
                walk.stale.retain(|name| state.ttls.is_cached(now, walk.dir, name));
                if !walk.stale.is_empty()
                    && state.sweeping.len() < SWEEPS_MAX
                    && state.sweeping.insert(walk.dir)
                {
                    let wanted: HashSet<&[u8]> = walk.stale.iter().map(|loose| &loose.name[..]).collect();
                    // Fetch the names from the tracker again, to get their current serial numbers. The
                    // numbers saved with the path walk may be out of date. With an old number, the tracker
                    // would not forget the name after the invalidation.
                    let mut names = state.ttls.unleased(now, walk.dir);
                    names.retain(|loose| {
                        wanted.contains(&loose.name[..]) && loose.invalidation != Invalidation::Wait
                    });
                    if names.is_empty() || !self.spawn_sweep(Arc::clone(&kernel), walk.dir, names) {
                        state.sweeping.remove(&walk.dir);
                    }
                }
            }
            let free: Vec<BlockedWalk> = state.walks.extract_if(.., |walk| walk.stale.is_empty()).collect();
            if free.is_empty() {
                let timeout = if state.walks.is_empty() { TTL_MAX } else { POLL_INTERVAL };
                drop(self.changed.wait_timeout(guard, timeout).unwrap_or_else(PoisonError::into_inner));
            } else {
                drop(guard);
                free.into_iter().for_each(|walk| (walk.then)());
            }
        }
    }

    /// Checks which replies the kernel has processed, and removes expired records.
    fn prune(&self, progress: &mut ThreadProgress) {
        let unconfirmed = {
            let state = self.state();
            // Skip threads whose path walk is blocked. A sleeping thread normally counts as having processed
            // its reply, but these threads are asleep because their reply has not been sent yet.
            let waiting: HashSet<u32> = state.walks.iter().filter_map(|walk| walk.thread).collect();
            let mut unconfirmed = state.ttls.unconfirmed(Instant::now());
            unconfirmed.retain(|reply| !waiting.contains(&reply.thread));
            unconfirmed
        };
        let have_run = progress.have_run(unconfirmed);
        self.with_ttls(|ttls, now| {
            have_run.into_iter().for_each(|reply| ttls.confirm(now, reply));
            ttls.prune(now);
        });
    }

    /// Starts a thread that invalidates the given names. Returns false if the thread cannot be started. The
    /// names then stay in the kernel's cache until they expire.
    fn spawn_sweep(
        self: &Arc<Self>,
        kernel: Arc<dyn MetadataCache>,
        dir: Ino,
        names: Vec<UnleasedName>,
    ) -> bool {
        let sweeps = Arc::clone(self);
        let sweep = move || {
            for loose in names {
                if !sweeps.with_ttls(|ttls, now| ttls.begin_sweep(now, dir, &loose)) {
                    continue;
                }
                let sent =
                    kernel.invalidate_entry((dir, &loose.name), loose.invalidation == Invalidation::Expire);
                sweeps.with_ttls(|ttls, _| ttls.end_sweep(dir, loose, sent.is_ok()));
                if let Err(e) = sent {
                    kos_types::log!(
                        "kos-fuse: cannot invalidate the cached entries of directory inode \
                         {}: {e}; waiting for them to expire",
                        dir.0
                    );
                    thread::sleep(TTL_MAX);
                    break;
                }
            }
            sweeps.state().sweeping.remove(&dir);
            sweeps.changed.notify_all();
        };
        thread::Builder::new().name("sweep".into()).spawn(sweep).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use kos_types::{Attr, Cred, FileKind, Time};

    use super::*;

    #[test]
    fn valid_unleased_name_is_swept_after_many_walks() {
        let (sweeps, dir, file) = (DentrySweeper::default(), Ino(50), Ino(51));
        let attr =
            Attr::new(file, FileKind::File, 0o644, Cred { uid: 0, gid: 0 }, Time { secs: 0, nanos: 0 });
        // Use a future time, so that the name cannot expire during the test.
        let now = Instant::now() + Duration::from_secs(3600);
        sweeps.with_ttls(|ttls, _| {
            (0..3).for_each(|_| ttls.note_reply(now, 1, &attr, true));
            assert!(ttls.grant_entry_ttl(now, 1, (dir, b"name".to_vec()), file));
            ttls.note_request(now, 1);
            assert_eq!(ttls.read_lease_ended(now, file), []);
        });
        (1..WALKS_PER_SWEEP).for_each(|_| sweeps.note_valid_walk(dir));
        assert!(sweeps.state().walks.is_empty());
        sweeps.note_valid_walk(dir);
        assert_eq!(sweeps.state().walks[0].stale[0].name, b"name");
    }
}
