//! Takes over a mount from a killed process, using the state that the process left in shared memory (the
//! arena).

use std::collections::HashMap;
use std::time::{Duration, Instant};

use kos_types::Kind;
use kos_types::lease::Span;
use kos_types::{Access, Fabric, Ino, Result};

use super::handles::StoredHandle;
use super::{Cause, Fs, KernelCaches};
use crate::file::IoMode;
use crate::kernel_cache::Backing;

/// How long a restarted mount waits for its recovered writes to be accepted into its new session with the
/// leader. After this time, the mount reports that it is ready anyway.
const RECLAIM_WAIT: Duration = Duration::from_secs(30);

impl<F: Fabric> Fs<F> {
    /// Restores buffers, open files and locks before any request is served. Passthrough backing files that no
    /// handle uses are released. Items that cannot be restored are logged and skipped.
    ///
    /// # Errors
    /// Fails if the node does not respond.
    pub(crate) fn recover(&self, mut backings: HashMap<u32, Backing>) -> Result<()> {
        let bytes = self.files.recover();
        let files = self.handles.files();
        for &(number, opened) in &files {
            if let Err(e) = self.reopen(opened, &mut backings) {
                kos_types::log!("kos-fuse: cannot reopen inode {} after the restart: {e}", opened.ino.0);
                self.handles.remove(number);
                if opened.writes && e.kind() != Kind::Stale {
                    // The handle could not be restored, so closing it would commit nothing. Make further
                    // writes through it fail, by marking it as if it had lost a lock.
                    self.locks.mark_handle(number, opened.ino);
                }
            }
        }
        drop(backings);
        self.fabric.reopened();
        self.locks.recover(&*self.fabric);
        self.revoke_mappings();
        // Restore the records of which files each job may change. Client mounts skip this step. The records
        // identify a job by the ID of its Linux mount namespace, and that ID is valid only on the daemon's
        // machine.
        if !self.is_client_mount {
            self.confined.recover(&*self.fabric)?;
        }
        let is_job_file = |(_, opened): &(u64, StoredHandle)| {
            opened.writes && self.fabric.parent(opened.ino) == Ok(kos_types::JOBS)
        };
        if self.is_client_mount && files.iter().any(is_job_file) {
            self.recover_submissions(true)?;
        }
        self.fabric.unnamed()?.into_iter().for_each(|ino| self.mark_orphan(ino));
        kos_types::log!(
            "kos-fuse: taken over from the previous process: {bytes} bytes \
             to flush, {} open files, {} inodes",
            files.len(),
            self.kernel_inodes.all().len()
        );
        Ok(())
    }

    fn reopen(&self, opened: StoredHandle, backings: &mut HashMap<u32, Backing>) -> Result<()> {
        let StoredHandle { ino, io_mode, writes, flags, backing_id: id, .. } = opened;
        let attr = self.fabric.open(ino, if writes { Access::Write } else { Access::Read })?;
        self.register_program(ino, flags)?;
        let consistency = self.consistency_of(ino)?;
        let file = self.files.get_or_insert(ino);
        self.note_upstream_open(&file, &attr);
        {
            let mut state = file.state();
            state.opens.reopen(io_mode);
            // The previous process may have filled pages during a write that the kernel will send again.
            if super::page_cache::can_fill_pages(opened) {
                state.opens.note_page_fill();
            }
            state.users.writers += u32::from(writes);
            state.users.consistency = consistency;
            if id > 0 && state.users.backing.is_none() {
                state.users.backing = backings.remove(&id);
                drop(state);
                // Tell the node that the kernel is still reading the file's cached copy, so that the node
                // refuses to unseal the file.
                drop(self.fabric.borrow_cached(ino));
            }
        }
        self.leases.opened(ino, flags, io_mode == IoMode::Cached);
        if io_mode == IoMode::Cached {
            self.kernel_inodes.with_file(ino, |cached| {
                cached.may_reach(attr.size);
                cached.fill(0, attr.size);
            });
        }
        Ok(())
    }

    /// Whether any descriptor of the file writes through the page cache, including those that are still being restored.
    pub(crate) fn has_cached_writer(&self, ino: Ino) -> bool {
        if self.leases.recovery.try_read().is_ok() {
            return self.leases.cached_writers.contains(ino);
        }
        let cached_files = self.inherited_cached_files.get_or_init(|| {
            let handles = self.handles.files().into_iter().map(|(_, opened)| opened);
            handles
                .filter(|opened| opened.writes && opened.io_mode == IoMode::Cached)
                .map(|opened| opened.ino)
                .collect()
        });
        cached_files.contains(&ino)
    }

    /// Returns the handles that have this file open for writing.
    pub(crate) fn writers_of(&self, ino: Ino) -> Vec<u64> {
        let all = self.handles.files().into_iter();
        all.filter(|(_, opened)| opened.ino == ino && opened.writes).map(|(number, _)| number).collect()
    }

    /// Invalidates the page cache and commits all buffered writes after a restart. The previous process
    /// cached this data under its leases, which are no longer valid.
    ///
    /// This must finish before other mounts are granted leases. The mount keeps serving requests meanwhile.
    pub(crate) fn flush_inherited_caches(&self, caches: &KernelCaches<F>) {
        if !self.fabric.shared() {
            return;
        }
        // The pages of closed files are dropped at their next open.
        for ino in self.files.open_files() {
            caches.drop_pages(ino, Span::ALL, Cause::Update);
        }
        // Data that cannot be flushed stays buffered, and the error is recorded for its file.
        if let Err(e) = self.flush_when_reclaimed() {
            kos_types::log!(
                "kos-fuse: cannot flush writes from before the restart, so other \
                 mounts may not see them yet: {e}"
            );
        }
    }

    /// Commits all buffered writes, so that an unmount right after a restart cannot lose them. Writes from
    /// before a crash fail with `Fenced` until the mount's new session has taken them over, so this retries
    /// for up to `RECLAIM_WAIT`.
    fn flush_when_reclaimed(&self) -> Result<()> {
        let started = Instant::now();
        loop {
            match self.flush_and_send(None) {
                Err(e) if e.kind() == Kind::Fenced && started.elapsed() < RECLAIM_WAIT => {
                    std::thread::sleep(super::FENCE_RETRY_DELAY)
                }
                flushed => return flushed,
            }
        }
    }

    /// Closes a handle that the kernel never received. The previous mount process may have opened a file for
    /// a request, and crashed before replying. `unique` is that request's ID. Does nothing if there is no
    /// such handle.
    pub(crate) fn close_unreturned_handle(&self, unique: u64) {
        if let Some(handle) = self.handles.take_inherited(unique) {
            self.release(handle);
        }
    }
}
