//! Decides when a create need not wait for the leader, and reports the deferred creates that were lost.
//!
//! A mount defers creates only in a *private* directory, on which it holds the exclusive leases of both lanes.
//! Another mount needs one of those leases to look into the directory, and the recall sends the creates.

use std::sync::{Arc, Weak};

use kos_types::fabric::{DeferredScope, DirOpReply};
use kos_types::lease::{LeaseSpec, Mode};
use kos_types::{DeferredCreate, Error, Fabric, Ino, Op, Result};

use super::{Fs, Name};
use crate::arena::InheritedBuffer;
use crate::arena::{ArenaJournal, DEFERRED_PREFIX};
use crate::leases::whole_file;

/// Returns the leases that keep other mounts from looking into a directory.
pub(super) const fn private_leases(dir: Ino) -> [LeaseSpec; 2] {
    [LeaseSpec::names(dir, Mode::Exclusive), whole_file(dir, Mode::Exclusive)]
}

impl<F: Fabric> Fs<F> {
    pub(super) fn holds_lease(&self, want: &LeaseSpec) -> bool {
        self.leases.client.get().and_then(Weak::upgrade).is_some_and(|leases| leases.holds(want))
    }

    /// Makes a directory that this mount has just created private, if its leases came with the response.
    pub(super) fn adopt_new_dir(&self, attr: &kos_types::Attr, is_deferred: bool) {
        let dir = attr.ino;
        // Check the leases last. A recall that starts after the check removes the mark itself.
        let version = self.leases.names.begin(dir);
        if is_deferred {
            self.leases.names.insert_attr(version, attr.clone());
            self.leases.names.insert_listing(version, Vec::new());
        }
        self.leases.names.make_private(dir);
        if !private_leases(dir).iter().all(|lease| self.holds_lease(lease)) {
            self.leases.names.forget(dir);
        }
    }

    /// Tries to create a file or directory without a request. The caller must hold the directory's `private_leases`.
    pub(super) fn try_defer(
        &self,
        (dir, name): Name<'_>,
        create: &Op,
        is_exclusive: bool,
    ) -> Result<Option<DirOpReply>> {
        let names = &self.leases.names;
        if !names.is_private(dir) || names.target(dir, name) != Some(None) {
            return Ok(None);
        }
        self.fabric.defer_create(create, &self.cached_or_fetched_attr(dir)?, is_exclusive)
    }

    /// Sends deferred creates to the leader, and reports those that it has refused.
    pub(crate) fn send_deferred(&self, scope: DeferredScope) -> Result<()> {
        let sent = self.fabric.send_deferred(scope);
        self.report_refused_creates();
        sent
    }

    /// Flushes all files and sends all deferred creates. With a user ID, other users' flush errors are not returned.
    pub(super) fn flush_and_send(&self, user: Option<u32>) -> Result<()> {
        let flushed = self.files.flush_all(user);
        self.send_deferred(DeferredScope::All).and(flushed)
    }

    pub(super) fn report_refused_creates(&self) {
        self.fabric.drain_refused(&|create: &DeferredCreate, why: &Error| {
            // A file that was created with O_EXCL may serve as a lock, which another mount may hold now.
            for (handle, opened) in self.handles.files() {
                if opened.ino == create.ino && opened.flags & libc::O_EXCL != 0 {
                    self.locks.mark_handle(handle, create.ino);
                    self.revoke_mappings();
                }
            }
            [create.parent, create.ino].into_iter().for_each(|dir| self.leases.names.forget(dir));
            self.files.discard_new(create, why);
        });
    }

    pub(crate) fn start_crash_journal(&self) {
        let (arena, buffers) = (Arc::clone(&self.arena), Arc::clone(&self.files.buffers));
        self.fabric.set_crash_journal(Box::new(ArenaJournal::new(arena, buffers)));
    }

    /// Queues the deferred creates of a crashed process again, and returns that process's other notes. The caller
    /// must keep those until it has saved its own copies, in case this process crashes too.
    pub(crate) fn restore_deferred(&self) -> Result<Vec<InheritedBuffer>> {
        let mut others = Vec::new();
        for note in self.files.buffers.inherited_notes() {
            match note.buf.strip_prefix(DEFERRED_PREFIX) {
                Some(record) => self.fabric.restore_deferred(record)?,
                None => others.push(note),
            }
        }
        Ok(others)
    }
}
