//! fsync(2), sync(2) and close(2), and the flush errors that they report.

use kos_types::fabric::DeferredScope;
use kos_types::lease::Span;
use kos_types::{Class, Fabric, Ino, Kind, Result, lock};

use super::{Fs, InodeDomain};
use crate::control::MOUNT_ROOT;
use crate::file::IoMode;

/// The system call that syncs a directory.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SyncCall {
    Fsync,
    /// syncfs(2) or sync(2), which the kernel sends as the same request.
    SyncFs,
}

/// The result of a sync that has not failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncOutcome {
    Done,
    /// The leader is still converting older data to a safer policy. The caller must release its leases and call
    /// [`Fs::await_conversion`].
    Converting,
}

impl SyncOutcome {
    fn of(synced: Result<()>) -> Result<Self> {
        match synced {
            Err(e) if e.kind() == Kind::Busy => Ok(Self::Converting),
            synced => synced.map(|()| Self::Done),
        }
    }
}

impl<F: Fabric> Fs<F> {
    /// Handles close(2) of one descriptor.
    ///
    /// If a background flush has failed, this returns the error but does not mark it as reported. A later
    /// fsync therefore reports it again. Otherwise a forked child could hide the error from its parent just
    /// by closing an inherited descriptor.
    pub(crate) fn close_descriptor(&self, ino: Ino, handle: u64, (owner, thread): (u64, u32)) -> Result<()> {
        if self.control.settings(ino).is_some()
            && matches!(self.handles.get(handle), Some(super::handles::Handle::Control(None)))
        {
            return Err(kos_types::Error::new(
                Kind::Stale,
                "the mount restarted while this settings file was open",
            ));
        }
        let writes = self.handles.file(handle).is_some_and(|opened| opened.writes);
        if writes {
            self.files.note_close(ino);
        }
        let commits = writes && !self.files.is_written_by_others(ino, thread);
        let committed = if commits { self.commit_on_release(ino) } else { Ok(()) };
        // Closing any descriptor releases the process's POSIX locks on the file.
        match (self.locks.is_held_by(ino, owner), &committed) {
            (false, _) => {}
            (true, Ok(())) => self.commit_before_unlock(ino),
            (true, Err(_)) => self.files.forbid_reclaim(ino),
        }
        self.unseen_error(handle).0.and(committed)?;
        self.locks.check(handle)?;
        self.job_flushed(ino, handle)
    }

    /// Returns any flush error that the handle has not reported yet, and the file's total number of flush
    /// errors.
    fn unseen_error(&self, handle: u64) -> (Result<()>, u64) {
        let Some(opened) = self.handles.file(handle) else { return (Ok(()), 0) };
        let mut seen = opened.errors_seen;
        (self.files.unseen_error(opened.ino, &mut seen), seen)
    }

    fn take_flush_error(&self, handle: u64) -> Result<()> {
        let (reported, seen) = self.unseen_error(handle);
        self.handles.set_errors_seen(handle, seen);
        reported
    }

    pub(crate) fn fsync(&self, ino: Ino, handle: u64) -> Result<SyncOutcome> {
        if !InodeDomain::of(ino).is_stored() {
            return Ok(SyncOutcome::Done);
        }
        // Data of class `scratch` only has to survive a process crash, so it needs no sync.
        let class = self.fabric.policy(ino).map(|policy| policy.class);
        // On a client mount, combine the flush and the sync to save a round trip to the leader. A mount in
        // the leader's own process has no round trip to save, and would only hold the flush lock for longer.
        let flushed = if self.is_client_mount && class.as_ref().is_ok_and(|class| *class != Class::Scratch) {
            self.files.flush_and_sync(ino)
        } else {
            self.files.flush(ino).map(|()| None)
        };
        let flushed = self.send_deferred(DeferredScope::Inode(ino)).and(flushed);
        if flushed.as_ref().is_err_and(|e| e.kind() == Kind::Fenced) {
            // Return before marking any error as reported, because the caller will retry the fsync.
            return flushed.map(|_| SyncOutcome::Done);
        }
        // Collect the file's unreported losses and flush errors, and mark them as reported. They include any
        // error of the flush above.
        let lost = lock(&self.files.losses).check_file(ino);
        let reported = self.take_flush_error(handle).and(lost);
        let synced = flushed?;
        reported.and_then(|()| self.locks.check(handle))?;
        if class? == Class::Scratch {
            return Ok(SyncOutcome::Done);
        }
        SyncOutcome::of(synced.unwrap_or_else(|| self.fabric.sync_inode(ino)))
    }

    /// Completes a sync whose outcome was [`SyncOutcome::Converting`]. The time grows with the amount of data.
    pub(crate) fn await_conversion(&self, ino: Ino) -> Result<()> {
        while SyncOutcome::of(self.retry_while_fenced(|| self.fabric.sync_inode(ino)))?
            == SyncOutcome::Converting
        {
            std::thread::sleep(super::reclaim::FENCE_RETRY_DELAY);
        }
        Ok(())
    }

    /// Syncs the file after a write through a descriptor with O_DSYNC. This is done only if the descriptor
    /// bypasses the page cache. For writes through the page cache, the kernel sends an fsync itself.
    pub(crate) fn write_through(&self, ino: Ino, handle: u64, flags: i32) -> Result<SyncOutcome> {
        let is_direct = || self.handles.file(handle).is_some_and(|opened| opened.io_mode != IoMode::Cached);
        if flags & libc::O_DSYNC != 0 && is_direct() {
            self.fsync(ino, handle)
        } else {
            Ok(SyncOutcome::Done)
        }
    }

    /// Handles fsync(2) of a directory, or syncfs(2) of the mount's root.
    ///
    /// An fsync of the mount's root flushes the whole mount. On a standalone node's own mount, it also flushes the other
    /// mounts. Do not make that call on a thread that serves FUSE requests, because their flushes may depend on this mount.
    pub(crate) fn fsync_dir(&self, ino: Ino, call: SyncCall) -> Result<SyncOutcome> {
        let flushed = if InodeDomain::of(ino).is_stored() {
            self.sync_entries(ino)
        } else if self.is_client_mount {
            self.commit_all()
        } else {
            self.flush_all_mounts()
        };
        self.await_submissions();
        // Sync even if a flush failed, so that the other files become durable.
        let synced =
            if InodeDomain::of(ino).is_stored() { self.fabric.sync_inode(ino) } else { self.fabric.sync() };
        let synced = SyncOutcome::of(synced).and_then(|outcome| flushed.map(|()| outcome));
        match call {
            _ if ino != MOUNT_ROOT => synced,
            SyncCall::Fsync => lock(&self.files.losses).check_mount().and(synced),
            SyncCall::SyncFs => lock(&self.files.losses).check_syncfs().and(synced),
        }
    }

    /// Sends a directory's deferred creates. Fails once if any of its creates was lost.
    fn sync_entries(&self, dir: Ino) -> Result<()> {
        self.retry_while_fenced(|| self.send_deferred(DeferredScope::Inode(dir)))?;
        lock(&self.files.losses).check_file(dir)
    }

    pub(crate) fn flush_all_mounts(&self) -> Result<()> {
        let flushed = self.commit_all();
        self.fabric.flush_mounts().and(flushed)
    }

    /// Whether stopping the mount now could lose writes or the report of a loss.
    pub(super) fn is_dirty(&self) -> bool {
        // The checks follow the path of the data, so that none is missed while it moves.
        self.leases.mappable_files().into_iter().any(|ino| self.leases.may_have_dirty_pages(ino))
            || !self.files.dirty_files().is_empty()
            || self.fabric.has_deferred()
            || lock(&self.files.losses).has_unreported()
    }

    /// Makes the kernel write back the dirty pages of all memory mappings, and waits for it.
    pub(crate) fn write_back_mappings(&self) {
        let (done, all_done) = std::sync::mpsc::channel::<()>();
        for ino in
            self.leases.mappable_files().into_iter().filter(|&ino| self.leases.may_have_dirty_pages(ino))
        {
            let done = done.clone();
            self.leases.notify_then(
                ino,
                crate::leases::KernelNotification::Invalidate(Span::ALL),
                Box::new(move || drop(done)),
            );
        }
        drop(done);
        // Wait for the channel to close. No message is ever sent: each file's callback only drops its sender.
        if all_done.recv_timeout(self.files.timeout()) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
            kos_types::log!("kos-fuse: the kernel has not written all mapped pages back in time");
        }
    }

    /// Flushes all files and makes them durable. If a user ID is given, flush errors for other users' files
    /// are not returned.
    pub(crate) fn flush_all(&self, user: Option<u32>) -> Result<()> {
        self.files.reap();
        let flushed = self.flush_and_send(user);
        self.await_submissions();
        self.fabric.sync().and(flushed)
    }
}
