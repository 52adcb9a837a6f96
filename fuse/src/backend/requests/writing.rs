//! Runs writes and fsyncs under leases. The mount may lose its session with the leader during such a request.
//! It then acquires the lease again in its next session, and retries the request.

use std::sync::Arc;

use kos_types::lease::{LeaseGuard, Mode, Span};
use kos_types::{Fabric, Ino};

use super::replies::{ReplyFn, map_errno};
use super::timeouts::TimeoutGuard;
use super::{RequestContext, WriteArgs};
use crate::arena::exactly_once;
use crate::fs::{ATTEMPTS_MAX, Fs, SyncOutcome, should_retry};
use crate::leases::{KernelNotification, PageLock, whole_file};

/// A write of at least this size is buffered directly from the kernel's request if possible.
const UNCOPIED_BYTES_MIN: usize = 64 << 10;

/// Performs a large write immediately if the mount already holds the lease. This avoids copying the data,
/// which is necessary when a write must wait for its lease.
///
/// Returns the write's result and the lease, which the caller must keep until it has completed the write. Returns `None`
/// if nothing was written. The caller must then use [`LeasedWrite`] instead.
pub(super) fn write_now<F: Fabric>(
    fs: &Fs<F>,
    node: Ino,
    write: &WriteArgs<'_>,
    context: RequestContext,
) -> Option<(kos_types::Result<u64>, Box<dyn LeaseGuard>)> {
    if write.data.len() < UNCOPIED_BYTES_MIN || write.flags & (libc::O_APPEND | libc::O_DSYNC) != 0 {
        return None;
    }
    let held = fs.held_lease_for_write(node, (write.off, write.data.len() as u64))?;
    let thread = context.caller.pid;
    let allowed = fs.locks.check(write.handle).and_then(|()| fs.locks.check_process(thread));
    let written = allowed.and_then(|()| fs.write(node, Some(write.off), write.data, write.kill_suidgid));
    fs.files.note_writer(node, thread, Some(context.uid()));
    (!should_retry(&written, ATTEMPTS_MAX)).then_some((written, held))
}

/// The parts of a write request that are still needed after its data has been buffered.
pub(super) struct WriteCompletion {
    pub(super) node: Ino,
    pub(super) handle: u64,
    /// The offset in the kernel's request. An append may be written at a different offset.
    pub(super) off: u64,
    pub(super) len: u32,
    pub(super) flags: i32,
    pub(super) timeout: TimeoutGuard,
    pub(super) once: Option<exactly_once::TrackedRequest>,
    /// Whether the kernel is writing back its own pages.
    pub(super) mapped: bool,
    pub(super) lock: PageLock,
}

impl WriteCompletion {
    /// Syncs the file if the descriptor requires it, replies, and corrects the page cache. `written` is the offset at
    /// which the data was buffered.
    pub(super) fn finish<F: Fabric + 'static>(
        self,
        fs: &Arc<Fs<F>>,
        written: kos_types::Result<u64>,
        current: Option<exactly_once::CurrentRequestGuard>,
        attempts: u32,
        reply: impl ReplyFn<u32>,
    ) {
        let Self { node, handle, off, len, flags, timeout, once, mapped, lock } = self;
        // An append lands elsewhere if another mount has changed the file's size, even one that has since left. Writes
        // to a job's output are left to `after_direct_append`, which invalidates the whole file.
        let is_misplaced = written.as_ref().is_ok_and(|at| *at != off) && !fs.outputs.has(handle);
        let (own, at) = (Arc::clone(fs), written.as_ref().ok().copied().filter(|_| !mapped));
        let reply = move |synced: Result<(), i32>| {
            let answer = move || {
                reply(synced.map(|()| len));
                drop((once, lock));
            };
            match at {
                Some(at) => own.after_write((node, handle), (off, len.into()), at, answer),
                None => answer(),
            }
        };
        let synced = written.and_then(|_| fs.write_through(node, handle, flags));
        if should_retry(&synced, attempts) {
            // Retry only the sync. The data is already buffered and must not be written twice.
            drop(current);

            fsync(fs, (node, handle), timeout, ATTEMPTS_MAX, reply);
        } else {
            finish_sync(fs, node, synced, reply);
        }
        if is_misplaced {
            fs.invalidate_misplaced_append((node, handle), (off, len.into()));
        }
    }
}

/// A write request with its own copy of the data, so that the request can be queued until its lease is
/// granted.
pub(super) struct LeasedWrite {
    /// The offset to write at, or `None` for an append.
    pub(super) at: Option<u64>,
    pub(super) data: Vec<u8>,
    /// Whether to clear the setuid and setgid bits.
    pub(super) kill_suidgid: bool,
    pub(super) context: RequestContext,
    pub(super) completion: WriteCompletion,
}

impl LeasedWrite {
    /// Has the kernel write back and drop some pages first.
    pub(super) fn run_after_dropping<F: Fabric + 'static>(
        self,
        fs: &Arc<Fs<F>>,
        pages: Span,
        reply: impl ReplyFn<u32>,
    ) {
        let (own, node) = (Arc::clone(fs), self.completion.node);
        let run = move || self.run(&own, ATTEMPTS_MAX, reply);
        fs.leases.notify_then(node, KernelNotification::Invalidate(pages), Box::new(run));
    }

    pub(super) fn run<F: Fabric + 'static>(self, fs: &Arc<Fs<F>>, attempts: u32, reply: impl ReplyFn<u32>) {
        let WriteCompletion { node, handle, off, len, .. } = self.completion;
        fs.with_lease_for_write(node, (self.at, len.into()), (off, len.into()), move |fs, leased| {
            let current = self.completion.once.as_ref().map(exactly_once::TrackedRequest::enter);
            let allowed = leased.and_then(|()| fs.locks.check(handle));
            let allowed = allowed.and_then(|()| fs.locks.check_process(self.context.caller.pid));
            let written = allowed.and_then(|()| fs.write(node, self.at, &self.data, self.kill_suidgid));
            if should_retry(&written, attempts) {
                drop(current);
                return self.run(fs, attempts - 1, reply);
            }
            fs.files.note_writer(node, self.context.caller.pid, Some(self.context.uid()));
            self.completion.finish(fs, written, current, attempts, reply);
        });
    }
}

/// Syncs a file under a shared lease on the whole file. Taking the lease makes other mounts commit their
/// buffered writes, so that the sync covers those writes too.
pub(super) fn fsync<F: Fabric + 'static>(
    fs: &Arc<Fs<F>>,
    (node, handle): (Ino, u64),
    timeout: TimeoutGuard,
    attempts: u32,
    reply: impl ReplyFn<()>,
) {
    fs.with_leases(
        || vec![whole_file(node, Mode::Shared)],
        move |fs, leased| {
            let synced = leased.and_then(|()| fs.fsync(node, handle));
            if should_retry(&synced, attempts) {
                return fsync(fs, (node, handle), timeout, attempts - 1, reply);
            }
            finish_sync(fs, node, synced, reply);
            drop(timeout);
        },
    );
}

/// Replies to a sync. If data is still being converted, a separate thread waits for that without a lease.
pub(super) fn finish_sync<F: Fabric + 'static>(
    fs: &Arc<Fs<F>>,
    node: Ino,
    synced: kos_types::Result<SyncOutcome>,
    reply: impl ReplyFn<()>,
) {
    if synced != Ok(SyncOutcome::Converting) {
        return reply(map_errno(synced).map(drop));
    }
    let fs = Arc::clone(fs);
    // If the thread cannot be started, `reply` is dropped, which sends EIO.
    drop(
        std::thread::Builder::new()
            .name("sync".into())
            .spawn(move || reply(map_errno(fs.await_conversion(node)))),
    );
}
