//! What a mount does with its buffered writes and locks after its session was fenced.
//!
//! 1. [`Fs::suspend`] marks every buffered file as *suspended*. A suspended file is not flushed.
//! 2. In the next session, before any request runs, [`Fs::resume`] reclaims the locks. If one is lost, all buffered writes are
//!    discarded, because a lock file usually protects other files.
//! 3. Each suspended file is then resolved under its exclusive lease, which makes any other writer commit first. If the leader
//!    confirms that nobody changed the file, the buffer is an ordinary one again. Otherwise it is discarded and reported.
//!
//! Every request for a suspended file resolves it first. A background pass resolves the files that no program uses.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use kos_types::lease::{Lane, LeaseSpec, Mode};
use kos_types::{Error, Fabric, Ino, Kind, Result};

use super::Fs;
use crate::leases::whole_file;

/// The delay before retrying an operation that failed because the session was fenced.
pub(crate) const FENCE_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum attempts of a request that fails with `Fenced`. The mount notices the fence within a few attempts,
/// and the next attempt then waits for a lease in the new session.
pub(crate) const ATTEMPTS_MAX: u32 = 50;
/// Leases that the background pass requests at once: well below the number of requests that may wait.
const RESOLVING_MAX: usize = 256;

/// Whether a request with `attempts` left should ask for its lease again. Pauses if so.
pub(crate) fn should_retry<T>(result: &Result<T>, attempts: u32) -> bool {
    let retries = attempts > 1 && result.as_ref().is_err_and(|e| e.kind() == Kind::Fenced);
    if retries {
        thread::sleep(FENCE_RETRY_DELAY);
    }
    retries
}

impl<F: Fabric> Fs<F> {
    /// Suspends all buffers after the session was lost, or discards them if there is no fenced session to
    /// reclaim. The page cache must already be invalidated, so that the buffers include all writes to
    /// mappings.
    pub(super) fn suspend(&self, fenced: Option<kos_types::SessionId>) {
        match fenced {
            Some(fenced) => self.files.suspend_all(fenced),
            None => self.files.discard_all(&Error::new(Kind::Io, "the mount's session was lost")),
        }
    }

    /// Reclaims the mount's locks in a new session, before any request runs. Discards all buffered writes if
    /// a lock was lost.
    pub(super) fn resume(&self) -> Result<()> {
        self.fabric.reclaim_locks(&|lost| {
            self.locks.mark_lost(lost);
            self.files.discard_all(&Error::new(Kind::Io, "the mount lost a lock while it was fenced"));
        })?;
        // Files with relaxed consistency have no leases: the later flush wins, as it does without an outage.
        let relaxed = self.files.suspended().into_iter().filter(|&ino| self.is_relaxed(ino));
        relaxed.for_each(|ino| self.files.resume(ino));
        Ok(())
    }

    /// Adds the leases that the suspended files among `wants` need. Returns whether any was missing.
    pub(super) fn widen_for_suspended(&self, wants: &mut [LeaseSpec]) -> bool {
        let mut was_narrow = false;
        for want in wants.iter_mut().filter(|want| want.lane == Lane::Data) {
            let needed = whole_file(want.ino, Mode::Exclusive);
            if *want != needed && self.files.suspended_by(want.ino).is_some() {
                (*want, was_narrow) = (needed, true);
            }
        }
        was_narrow
    }

    /// Resumes or discards the suspended files among `held`, which the caller holds exclusively.
    pub(super) fn resolve_suspended(&self, held: &[LeaseSpec]) -> Result<()> {
        let files = held.iter().filter(|want| want.lane == Lane::Data);
        files.into_iter().try_for_each(|want| self.files.resolve(want.ino))
    }

    /// Starts to resolve and commit suspended files, unless an earlier pass is still waiting for leases.
    pub(super) fn commit_suspended(self: &Arc<Self>)
    where
        F: 'static,
    {
        if self.leases.resolving.load(Ordering::SeqCst) > 0 {
            return;
        }
        for ino in self.files.suspended().into_iter().take(RESOLVING_MAX) {
            self.leases.resolving.fetch_add(1, Ordering::SeqCst);
            self.acquire(vec![whole_file(ino, Mode::Exclusive)], move |fs, resolved| {
                // After an error the file is still suspended or dirty, and a later pass or flush tries again.
                if let Err(e) = resolved.and_then(|()| fs.files.flush(ino)) {
                    kos_types::log!("kos-fuse: cannot commit inode {} after an outage yet: {e}", ino.0);
                }
                fs.leases.resolving.fetch_sub(1, Ordering::SeqCst);
            });
        }
    }

    /// Runs a flush, and repeats it while a fence holds it up. The caller must hold no lease: the next session waits for all
    /// requests that do.
    pub(super) fn retry_while_fenced(&self, flush: impl Fn() -> Result<()>) -> Result<()> {
        let deadline = self.files.deadline();
        loop {
            match flush() {
                Err(e) if e.kind() == Kind::Fenced && self.is_remote && deadline.allows_waiting() => {
                    thread::sleep(FENCE_RETRY_DELAY);
                }
                flushed => return flushed,
            }
        }
    }

    /// Commits a file before a lock on it is released or weakened. The lock is given up even if that fails: the error stays with
    /// the file for its next fsync or close, and the buffer can no longer be reclaimed after a fence.
    pub(crate) fn commit_before_unlock(&self, ino: Ino) {
        if self.commit_on_release(ino).is_err() {
            self.files.forbid_reclaim(ino);
        }
    }

    /// Commits a file's buffer, for a caller that holds no lease.
    pub(crate) fn commit(&self, ino: Ino) -> Result<()> {
        self.retry_while_fenced(|| self.files.flush(ino))
    }
}
