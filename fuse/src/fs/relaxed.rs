//! Files with relaxed consistency (`user.kos.consistency` is `release` or `eventual`), which mounts share
//! without leases. Committed data is visible to all mounts immediately. This module decides when buffers are
//! committed and cached pages are invalidated.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;

use kos_types::{Consistency, Fabric, Ino, LockAnswer, Result, Time};

use super::{Fs, Place};
use crate::kernel_cache::{Caches, Caching};
use crate::leases::Tell;

/// For each file, its times and size when its pages were last known to be current.
pub(crate) type Seen = HashMap<Ino, (Time, Time, u64)>;

impl<F: Fabric> Fs<F> {
    /// Returns the consistency mode of a file that is about to be opened.
    pub(crate) fn consistency_of(&self, ino: Ino) -> Result<Consistency> {
        if Place::of(ino).is_shared() {
            self.fabric.sharing(ino).map(|said| said.consistency)
        } else {
            Ok(Consistency::Strong)
        }
    }

    /// Returns the consistency mode that a new file in `dir` inherits.
    pub(crate) fn consistency_in(&self, dir: Ino) -> Result<Consistency> {
        self.fabric.sharing_in(dir).map(|said| said.consistency)
    }

    /// Returns the consistency mode that an open file had at its first open on this mount.
    fn consistency(&self, ino: Ino) -> Consistency {
        self.files.find(ino).map_or(Consistency::Strong, |file| file.state().users.consistency)
    }

    /// Whether a file is used without leases here.
    pub(crate) fn is_relaxed(&self, ino: Ino) -> bool {
        self.consistency(ino) != Consistency::Strong
    }

    /// Decides whether an open that uses the page cache keeps or invalidates the file's cached pages.
    pub(crate) fn cached(&self, consistency: Consistency) -> Caching {
        let shared = self.fabric.shared() || self.was_shared.load(Ordering::Relaxed);
        if !shared || consistency == Consistency::Strong {
            return Caching::Keep;
        }
        // Remember this, because stale pages can remain after the other mounts have disconnected.
        self.was_shared.store(true, Ordering::Relaxed);
        Caching::Fresh
    }

    /// Commits a file at a close or before the release of a lock. A mount that can be fenced always does: otherwise the file
    /// would depend on this machine, and a late commit could land inside the next lock holder's transaction.
    pub(crate) fn release_to_others(&self, ino: Ino) -> Result<()> {
        if self.is_remote || self.fabric.shared() && self.consistency(ino) == Consistency::Release {
            return self.commit(ino);
        }
        Ok(())
    }

    /// Delivers the result of a lock request. With `release` consistency, a granted lock first invalidates
    /// the file's pages, so that the new holder reads the previous holder's writes.
    pub(crate) fn acquire_from_others(
        &self,
        ino: Ino,
        answer: Result<LockAnswer>,
        tell: impl FnOnce(Result<LockAnswer>) + Send + 'static,
    ) {
        let granted = matches!(answer, Ok(LockAnswer::Granted));
        if granted && self.fabric.shared() && self.consistency(ino) == Consistency::Release {
            self.leases.after(ino, Tell::Drop, Box::new(move || tell(answer)));
        } else {
            tell(answer);
        }
    }

    /// Drop the pages of open files with eventual consistency that others have changed. Called each second.
    pub(crate) fn refresh(&self, kernel: &dyn Caches, seen: &mut Seen) {
        let open = if self.fabric.shared() { self.files.eventual_files() } else { HashSet::new() };
        seen.retain(|ino, _| open.contains(ino));
        for ino in open {
            // The file was deleted or the node did not respond. The next call checks again.
            let Ok(attr) = self.fabric.attr(ino) else { continue };
            // Compare mtime as well as ctime: a write made before a chmod(2) but committed after it changes
            // only the mtime.
            let now = (attr.mtime, attr.ctime, attr.size);
            if seen.insert(ino, now).is_some_and(|before| before != now)
                && let Err(e) = kernel.drop_pages(ino)
            {
                kos_types::log!(
                    "kos-fuse: cannot invalidate the page cache of inode {}, so \
                     reads may return stale data: {e}",
                    ino.0
                );
            }
        }
    }
}
