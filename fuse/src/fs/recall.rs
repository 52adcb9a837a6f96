//! Handles lease recalls by committing buffers and invalidating caches.
//!
//! This runs on the lease client's threads. It must never run on a thread that serves
//! FUSE requests, because an invalidation may wait for requests to be served.

use std::collections::HashSet;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use kos_types::fabric::DeferredScope;
use kos_types::lease::{GrantId, Lane, LeasedCache, Mode, Span, TREE};
use kos_types::{Error, Fabric, Ino, Kind, Result};

use super::Fs;
use super::invalidation::{Cause, KernelCaches, log_failure};
use crate::arena::KernelFile;
use crate::parallel::run_parallel;

/// The delay between flush attempts during a recall.
const FLUSH_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long the mount retries a failing flush when the leader recalls a lease. The flush may fail for lack of
/// space, for example. After this time, the buffered writes are discarded, because another mount is waiting
/// for the lease.
const FLUSH_RETRY_LIMIT: Duration = Duration::from_secs(8);
/// After a session's expiry, further threads are started for this long while invalidations are blocked. The pages must be
/// gone before the leader gives the leases to another mount.
const EXPIRY_LIMIT: Duration = Duration::from_millis(300);

/// A large file's pages are dropped in pieces of this size, so that the work can stop when the session is valid again.
const PIECE_BYTES: u64 = 16 << 20;
/// A larger file has larger pieces.
const PIECES_MAX: u64 = 16_384;

/// The mount's handler for lease recalls. The lease client calls it to flush buffered writes and to
/// invalidate caches.
pub(crate) struct MountCache<F> {
    pub(crate) fs: Arc<Fs<F>>,
    pub(crate) caches: Arc<KernelCaches<F>>,
}

/// Whether to give up on a failing flush during a lease recall, and discard the file's buffered writes.
/// `waited` is how long the flush has been failing, and `error` is its latest error.
///
/// The mount normally gives up after `FLUSH_RETRY_LIMIT`, because another mount is waiting for the lease.
///
/// There is one exception. During an outage, a client mount can wait for the leader to end its session (to
/// *fence* it). The other mount then gets the lease, and the writes stay buffered here. The `can_await_fence`
/// argument says whether this mount can wait in that way.
fn should_discard(error: Kind, waited: Duration, can_await_fence: bool) -> bool {
    let is_outage = matches!(error, Kind::Io | Kind::TimedOut | Kind::Busy);
    waited > FLUSH_RETRY_LIMIT && !(is_outage && can_await_fence)
}

impl<F: Fabric> MountCache<F> {
    fn await_recovery(&self) {
        drop(self.fs.leases.recovery.read());
    }

    fn files(&self, ino: Ino) -> Vec<Ino> {
        // `TREE` stands for the whole filesystem. Include closed files in that case, because they may still
        // have buffered writes.
        if ino == TREE { self.fs.files.known_files() } else { vec![ino] }
    }

    /// Commits a file's buffered writes because its lease is being recalled. A failed commit is retried until
    /// one of these happens:
    /// - `should_discard` returns true. The writes are then discarded and reported as lost.
    /// - The mount loses its session.
    ///
    /// `start` is the time at which the recall began. `fences` is the number of sessions that the mount had
    /// lost by then.
    fn flush_file(&self, ino: Ino, (start, fences): (Instant, u64)) {
        while self.fs.files.fences() == fences
            && let Err(e) = self.fs.files.flush(ino)
        {
            // The mount has lost its session, so it has no lease left to return. It decides in its next
            // session whether to commit or discard the buffered writes.
            if e.kind() == Kind::Fenced {
                return;
            }

            if should_discard(e.kind(), start.elapsed(), self.fs.is_client_mount && !self.fs.is_stopping()) {
                let why = Error::new(e.kind(), format!("{e}; another mount was waiting for the file"));
                return self.fs.files.discard(ino, &why);
            }
            thread::sleep(FLUSH_RETRY_DELAY);
        }
    }

    /// Sends the deferred creates that an exclusive lease on `ino` covers. Retries until the mount loses its session,
    /// because returning the lease would let another mount take the same names.
    fn send_deferred(&self, ino: Ino) {
        let scope = if ino == TREE { DeferredScope::All } else { DeferredScope::Inode(ino) };
        while self.fs.send_deferred(scope).is_err_and(|e| e.kind() != Kind::Fenced) && !self.fs.is_stopping()
        {
            thread::sleep(FLUSH_RETRY_DELAY);
        }
    }

    /// Clears the directory entries and file sizes that this process has cached. Returns the open files,
    /// whose cached pages programs can still read.
    fn clear_local_caches(&self) -> Vec<Ino> {
        self.fs.leases.names.forget_all();
        let files = self.fs.files.open_files();
        files.iter().for_each(|&ino| self.fs.files.forget_size(ino));
        files
    }
}

impl<F: Fabric + 'static> MountCache<F> {
    /// Starts to drop the pages of the open files, and waits for that unless it is blocked. Returns the large files,
    /// which are left to a background thread. Unless the session `is_lost`, that thread stops when the session is valid
    /// again.
    fn drop_expired_pages(&self, is_lost: bool) -> HashSet<Ino> {
        self.clear_local_caches();
        let (plan, own, caches) = (self.fs.drop_plan(), Arc::clone(&self.fs), Arc::clone(&self.caches));
        let drop_spans = move |spans| {
            let caches = Arc::clone(&caches);
            let drop_span = move |(ino, span)| caches.drop_pages(ino, span, Cause::Expiry);
            run_parallel(spans, Instant::now() + EXPIRY_LIMIT, drop_span);
        };
        drop_spans(plan.quick.iter().map(|&ino| (ino, Span::ALL)).collect());
        let slow: HashSet<_> = plan.slow.iter().copied().collect();
        let drop_slow = move || {
            for ino in plan.slow {
                let size = own.kernel_inodes.with_file(ino, |file| file.size_max());
                let step = PIECE_BYTES.max(size / PIECES_MAX);
                for start in
                    (0..=size).step_by(step as usize).take_while(|_| is_lost || !own.arena.is_session_valid())
                {
                    let end = if start + step > size { u64::MAX } else { start + step };
                    drop_spans(vec![(ino, Span { start, end })]);
                }
            }
        };
        if !slow.is_empty()
            && thread::Builder::new().name("drop-pages".into()).spawn(drop_slow.clone()).is_err()
        {
            drop_slow();
        }
        slow
    }
}

impl<F: Fabric + 'static> LeasedCache for MountCache<F> {
    /// Whether the file must be leased as a whole instead of by range. This is true for files that are written
    /// through the page cache.
    ///
    /// A write through the page cache may keep its last page locked until the reply, and may span two lease ranges.
    /// Two mounts that each held one of the ranges could deadlock.
    fn needs_whole_file_lease(&self, ino: Ino) -> bool {
        self.fs.has_cached_writer(ino)
    }

    fn flush(&self, ino: Ino, lane: Lane, _span: Span) {
        self.await_recovery();
        if lane != Lane::Names || ino == TREE {
            let start = (Instant::now(), self.fs.files.fences());
            self.files(ino).into_iter().for_each(|ino| self.flush_file(ino, start));
        }
        self.send_deferred(ino);
    }

    fn flush_all(&self) {
        self.await_recovery();
        for ino in self.fs.leases.mappable_files() {
            self.caches.drop_pages(ino, Span::ALL, Cause::Update);
        }
        if let Err(e) = self.fs.flush_and_send(None) {
            kos_types::log!("kos-fuse: the leader asked for a flush, and some writes stay buffered: {e}");
        }
    }

    fn invalidate(&self, recall: GrantId, ino: Ino, lane: Lane, span: Span, mode: Mode) {
        self.await_recovery();
        if lane == Lane::Names && ino != TREE {
            return match mode {
                Mode::Shared => self.fs.leases.names.recalled(Instant::now(), ino),
                Mode::Exclusive => self.fs.leases.names.forget(ino),
            };
        }
        self.fs.leases.names.end_private(ino);
        if ino == TREE {
            self.fs.leases.names.forget_all();
            // Invalidate all metadata that the kernel has cached, even for closed files. The mount is giving
            // up its lease on the whole filesystem, so other mounts may now buffer writes to any file.
            self.fs.leases.sweeps.revoke(|ttls, now| ttls.read_lease_ended(now, TREE));
            self.fs.mark_all_stale();
        }
        let start = (Instant::now(), self.fs.files.fences());
        for ino in self.files(ino) {
            self.fs.files.forget_size(ino);
            self.fs
                .leases
                .notifications
                .await_extensions(ino, || self.fs.leases.locked_pages.has_waiting(ino));
            let lease_ended =
                if mode == Mode::Shared { KernelFile::shared_lease_ended } else { KernelFile::mark_stale };
            self.fs.kernel_inodes.with_file(ino, lease_ended);
            // A file that is open for writing caches pages only under an exclusive lease.
            if mode == Mode::Shared && self.fs.leases.is_writable(ino) || self.fs.pages_survive_recall(ino) {
                log_failure(ino, self.caches.drop_attributes(ino, Cause::Recall(recall)));
                continue;
            }
            self.caches.drop_pages(ino, span, Cause::Recall(recall));
            if mode == Mode::Exclusive {
                self.flush_file(ino, start);
            }
        }
    }

    fn valid_until(&self, micros: u64) {
        self.fs.arena.set_valid_until(micros);
    }

    fn freeze(&self) {
        self.await_recovery();
        self.drop_expired_pages(false);
    }

    fn abandon(&self) {
        self.await_recovery();
        let fenced = self.fs.fabric.suspend_session();
        self.fs.files.forget_seals();
        self.fs.mark_all_stale();
        // The first pass is quick, and the second waits until the modified pages are in the write buffers.
        let slow = self.drop_expired_pages(true);
        // The next session waits for a large file only if its modified pages must reach the write buffer.
        let is_awaited = |ino: &Ino| !slow.contains(ino) || self.fs.leases.may_have_dirty_pages(*ino);
        self.clear_local_caches()
            .into_iter()
            .filter(is_awaited)
            .for_each(|ino| self.caches.drop_pages(ino, Span::ALL, Cause::Fence));
        self.fs.suspend(fenced);
    }

    fn resume(&self) -> Result<()> {
        self.fs.resume()?;
        self.fs.commit_suspended();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_during_a_recall_keeps_the_buffer() {
        let long = 100 * FLUSH_RETRY_LIMIT;
        for outage in [Kind::Io, Kind::TimedOut, Kind::Busy] {
            assert!(!should_discard(outage, long, true));
            assert!(should_discard(outage, long, false), "no fence would end the wait");
        }
        assert!(!should_discard(Kind::NoSpace, FLUSH_RETRY_LIMIT, true));
        assert!(should_discard(Kind::NoSpace, long, true));
    }
}
