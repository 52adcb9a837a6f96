//! Handles files with relaxed consistency. These are files whose `user.kos.consistency` attribute is
//! `release` or `eventual`.
//!
//! Mounts access such files without leases. Committed data is visible to all mounts immediately. This module
//! decides when buffers are committed and cached pages are invalidated.

use std::collections::{HashMap, HashSet};

use kos_types::lease::Span;
use kos_types::{Consistency, Fabric, Ino, LockOutcome, Result, Time};

use super::{Cause, Fs, InodeDomain, KernelCaches};
use crate::leases::KernelNotification;

/// The mtime, ctime and size of each file at the last check. If they change, the file's cached pages may be
/// stale.
pub(crate) type FileVersions = HashMap<Ino, (Time, Time, u64)>;

impl<F: Fabric> Fs<F> {
    /// Returns the consistency mode of a file that is about to be opened.
    pub(crate) fn consistency_of(&self, ino: Ino) -> Result<Consistency> {
        if InodeDomain::of(ino).is_shared() {
            self.fabric.sharing(ino).map(|sharing| sharing.consistency)
        } else {
            Ok(Consistency::Strong)
        }
    }

    /// Returns the consistency mode that an open file had at its first open on this mount.
    fn consistency(&self, ino: Ino) -> Consistency {
        self.files.find(ino).map_or(Consistency::Strong, |file| file.state().users.consistency)
    }

    /// Whether this mount accesses the file without leases, because its consistency mode is `release` or
    /// `eventual`.
    pub(crate) fn is_relaxed(&self, ino: Ino) -> bool {
        self.consistency(ino) != Consistency::Strong
    }

    /// Commits a file's buffered writes, if necessary, at a close or before an unlock.
    ///
    /// The mount inside the daemon leaves the commit to the flusher, with two exceptions:
    /// - Other mounts exist. A recall discards the writes that it cannot flush, and `release` consistency has no recalls.
    /// - The file was truncated. Any sync would make the truncation durable without the new contents.
    ///
    /// A client mount always commits, for two reasons:
    /// - A closed file's buffered data would be lost if this machine failed.
    /// - If the mount lost its session, the writes could be committed late. They could then change the file
    ///   in the middle of the next lock holder's transaction.
    pub(crate) fn commit_on_release(&self, ino: Ino) -> Result<()> {
        if self.is_client_mount || self.fabric.shared() || self.files.was_resized(ino) {
            return self.commit(ino);
        }
        self.files.flush_soon(ino);
        Ok(())
    }

    /// Replies to a request for a file lock. If the lock was granted and the file has `release` consistency,
    /// the file's cached pages are invalidated first. The new lock holder then sees the previous holder's
    /// writes.
    pub(crate) fn invalidate_on_acquire(
        &self,
        ino: Ino,
        answer: Result<LockOutcome>,
        reply: impl FnOnce(Result<LockOutcome>) + Send + 'static,
    ) {
        let granted = matches!(answer, Ok(LockOutcome::Granted));
        if granted && self.fabric.shared() && self.consistency(ino) == Consistency::Release {
            self.leases.notify_then(
                ino,
                KernelNotification::Invalidate(Span::ALL),
                Box::new(move || reply(answer)),
            );
        } else {
            reply(answer);
        }
    }

    /// Checks each open file with `eventual` consistency, and drops its cached pages if the file has changed.
    /// Called once a second.
    pub(crate) fn revalidate_eventual(&self, caches: &KernelCaches<F>, seen: &mut FileVersions) {
        let open = if self.fabric.shared() { self.files.eventual_files() } else { HashSet::new() };
        seen.retain(|ino, _| open.contains(ino));
        for ino in open {
            // Skip the file if it was deleted or the node did not respond. The next periodic check tries
            // again.
            let Ok(attr) = self.fabric.attr(ino) else { continue };
            // Compare the mtime too, because the contents can change without a new ctime. That happens if a
            // write is buffered before a chmod(2) and committed after it.
            let now = (attr.mtime, attr.ctime, attr.size);
            if seen.insert(ino, now).is_some_and(|before| before != now) {
                caches.drop_pages(ino, Span::ALL, Cause::Update);
            }
        }
    }
}
