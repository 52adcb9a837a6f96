//! Handles lease recalls by committing buffers and invalidating caches.
//!
//! This runs on the lease client's threads and on [`CacheThreads`]. It must never run on a thread that serves
//! FUSE requests, because an invalidation may wait for requests to be served.

use std::collections::HashSet;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_types::fabric::DeferredScope;
use kos_types::lease::{GrantId, Lane, LeasedCache, Mode, Span, TREE};
use kos_types::{Error, Fabric, Ino, Kind, Result};

use super::Fs;
use super::relaxed::FileVersions;
use crate::arena::KernelFile;
use crate::kernel_cache::{KernelCache, Watch, is_left_running};
use crate::leases::{
    Notifications, invalidate_all_unlocked, invalidate_if_unlocked, invalidate_unlocked, to_range, to_span,
    when_blocked,
};

/// The delay between flush attempts during a recall.
const FLUSH_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long the mount retries a failing flush when the leader recalls a lease. The flush may fail for lack of
/// space, for example. After this time, the buffered writes are discarded, because another mount is waiting
/// for the lease.
const FLUSH_RETRY_LIMIT: Duration = Duration::from_secs(8);
/// How long the write-back after a lost session must be blocked before the mount interrupts a truncation of the file.
const INTERRUPT_AFTER: Duration = Duration::from_millis(250);

/// A large file's pages are dropped in pieces of this size, so that a locked page holds up only its own piece.
const PIECE_BYTES: u64 = 16 << 20;
/// A larger file has larger pieces.
const PIECES_MAX: u64 = 16_384;

/// The mount's handler for lease recalls. The lease client calls it to flush buffered writes and to
/// invalidate caches.
pub(crate) struct MountCache<F> {
    pub(crate) fs: Arc<Fs<F>>,
    pub(crate) kernel: Arc<dyn KernelCache>,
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

fn log_invalidation_error(ino: Ino, dropped: io::Result<()>) {
    if !is_left_running(&dropped)
        && let Err(e) = dropped
    {
        kos_types::log!(
            "kos-fuse: cannot invalidate the page cache of inode {}, so reads may return stale data: {e}",
            ino.0
        );
    }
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

            if should_discard(e.kind(), start.elapsed(), self.fs.is_client_mount && !self.is_stopping()) {
                let why = Error::new(e.kind(), format!("{e}; another mount was waiting for the file"));
                return self.fs.files.discard(ino, &why);
            }
            thread::sleep(FLUSH_RETRY_DELAY);
        }
    }

    fn is_stopping(&self) -> bool {
        self.fs.leases.client.get().is_some_and(|client| client.strong_count() == 0)
    }

    /// Sends the deferred creates that an exclusive lease on `ino` covers. Retries until the mount loses its session,
    /// because returning the lease would let another mount take the same names.
    fn send_deferred(&self, ino: Ino) {
        let scope = if ino == TREE { DeferredScope::All } else { DeferredScope::Inode(ino) };
        while self.fs.send_deferred(scope).is_err_and(|e| e.kind() != Kind::Fenced) && !self.is_stopping() {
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

    fn drop_pages(&self, recall: GrantId, ino: Ino, span: Span) {
        let admit = |recalls: &[GrantId], blocked| {
            let Some(client) = self.fs.lease_client() else { return Some(0) };
            // A recall ends with its session or its leader. Its invalidation could then wait for a read whose lease
            // the mount no longer holds, and would block the file's next recall.
            client.is_recalling(recall).then(|| client.admit(recalls, ino, blocked))
        };
        let dropped = self.fs.leases.pages.invalidate(&*self.kernel, (recall, ino, span), admit);
        log_invalidation_error(ino, dropped);
    }
}

impl<F: Fabric + 'static> MountCache<F> {
    /// Drops the pages of the open files, except those that requests have locked, which may be waiting for an
    /// unreachable leader. Returns the large files, which are left to a background thread. Unless the session
    /// `is_lost`, that thread stops when the session is valid again.
    fn drop_unlocked_pages(&self, is_lost: bool) -> HashSet<Ino> {
        self.clear_local_caches();
        let (plan, own, kernel) = (self.fs.drop_plan(), Arc::clone(&self.fs), Arc::clone(&self.kernel));
        let drop_span = move |(ino, span)| {
            let (off, len) = to_range(span);
            log_invalidation_error(ino, kernel.invalidate_range(ino, off, len));
        };
        let quick = plan.quick.iter().map(|&ino| (ino, Span::ALL)).collect();
        invalidate_unlocked(quick, |ino| own.locked_pages(ino), drop_span.clone());
        let written = plan
            .quick
            .iter()
            .chain(&plan.slow)
            .filter_map(|&ino| Some((ino, own.leases.cached_writers.waiting_page(ino)?)));
        invalidate_if_unlocked(written.collect(), drop_span.clone());
        let slow: HashSet<_> = plan.slow.iter().copied().collect();
        let drop_slow = move || {
            for ino in plan.slow {
                let size = own.kernel_inodes.with_file(ino, |file| file.size_max());
                let step = PIECE_BYTES.max(size / PIECES_MAX);
                for start in
                    (0..=size).step_by(step as usize).take_while(|_| is_lost || !own.arena.is_session_valid())
                {
                    let piece =
                        Span { start, end: if start + step > size { u64::MAX } else { start + step } };
                    invalidate_unlocked(vec![(ino, piece)], |ino| own.locked_pages(ino), drop_span.clone());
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

    /// Drops all unlocked pages of a file after a lost session, and waits until its dirty pages are in the write
    /// buffer. A pending truncation blocks the write-back and waits for the next session, so it is interrupted.
    fn drop_all_unlocked_pages(&self, ino: Ino) {
        let fs = &self.fs;
        let interrupt = || {
            fs.lease_client().inspect(|client| client.unblock_write_back(ino));
            ControlFlow::Continue(())
        };
        let drop_span = |span| {
            let unblock = when_blocked(INTERRUPT_AFTER, || !fs.leases.may_have_dirty_pages(ino), interrupt);
            let watch = |thread| {
                if fs.has_locked_pages(ino, span) { ControlFlow::Break(()) } else { unblock(thread) }
            };
            let (off, len) = to_range(span);
            let dropped = self.kernel.invalidate_watched(ino, off, len, Some(&watch));
            let is_finished = !is_left_running(&dropped);
            log_invalidation_error(ino, dropped);
            is_finished
        };
        invalidate_all_unlocked(ino, |ino| fs.locked_pages(ino), drop_span);
    }
}

impl<F: Fabric + 'static> LeasedCache for MountCache<F> {
    /// Whether the file must be leased as a whole instead of by range. This is true for files that are written
    /// through the page cache.
    ///
    /// A write through the page cache may keep its last page locked until the reply, and may span two lease ranges.
    /// Two mounts that each held one of the ranges could deadlock.
    ///
    /// For any other file, widening a recall could deadlock too. The invalidation would wait for a page whose read
    /// needs a range that the mount does not hold.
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
        // These invalidations can wait for a read whose lease another mount holds. That mount may in turn wait for a
        // recall here, so they bypass the `PageInvalidator`, in which a file's recalls would queue behind them.
        for ino in self.fs.leases.mappable_files() {
            log_invalidation_error(ino, self.kernel.invalidate_pages(ino));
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
            self.fs.leases.notifications.await_extensions(ino, || !self.fs.locked_pages(ino).is_empty());
            let lease_ended =
                if mode == Mode::Shared { KernelFile::shared_lease_ended } else { KernelFile::mark_stale };
            self.fs.kernel_inodes.with_file(ino, lease_ended);
            let parts = self.fs.leases.recalled_pages(ino, span, mode);
            if parts.is_empty() || self.fs.pages_survive_recall(ino) {
                if let Err(e) = self.kernel.invalidate_attributes(ino) {
                    kos_types::log!(
                        "kos-fuse: cannot invalidate the cached attributes of \
                         inode {}, so they may be stale: {e}",
                        ino.0
                    );
                }
                continue;
            }
            parts.into_iter().for_each(|part| self.drop_pages(recall, ino, part));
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
        self.drop_unlocked_pages(false);
    }

    fn abandon(&self) {
        self.await_recovery();
        let fenced = self.fs.fabric.suspend_session();
        self.fs.files.forget_seals();
        self.fs.mark_all_stale();
        // The first pass has a time limit, and the second is complete. Both leave the locked pages, which hold no
        // data yet. Failing their page faults would kill the programs.
        let slow = self.drop_unlocked_pages(true);
        // The next session waits for a large file only if its modified pages must reach the write buffer.
        let is_awaited = |ino: &Ino| !slow.contains(ino) || self.fs.leases.may_have_dirty_pages(*ino);
        self.clear_local_caches()
            .into_iter()
            .filter(is_awaited)
            .for_each(|ino| self.drop_all_unlocked_pages(ino));
        self.fs.suspend(fenced);
    }

    fn resume(&self) -> Result<()> {
        self.fs.resume()?;
        self.fs.commit_suspended();
        Ok(())
    }
}

/// A wrapper that forwards cache invalidations to the kernel. It also notes in `Fs::kernel_inodes` which
/// inodes were invalidated.
pub(crate) struct TrackedCaches<F> {
    pub(crate) fs: Arc<Fs<F>>,
    pub(crate) kernel: Arc<dyn KernelCache>,
}

impl<F: Fabric> KernelCache for TrackedCaches<F> {
    fn invalidate_watched(&self, file: Ino, off: u64, len: u64, watch: Option<Watch<'_>>) -> io::Result<()> {
        // Skip a file that mirrors a bucket or model hub, because its pages are never stale. Dropping them
        // could also deadlock: it would wait for reads that are waiting for a download, and the download may
        // be waiting for this mount.
        if self.fs.is_open_upstream(file) {
            return Ok(());
        }
        self.fs.kernel_inodes.with_file(file, KernelFile::invalidated);
        self.fs.leases.truncated.invalidating(file, to_span((off, len)));
        let started = Instant::now();
        self.kernel.invalidate_watched(file, off, len, watch)?;
        self.fs.leases.cached_writers.dropped(file, to_span((off, len)), started);
        Ok(())
    }

    fn invalidate_attributes(&self, file: Ino) -> io::Result<()> {
        self.fs.kernel_inodes.with_file(file, KernelFile::invalidated);
        self.kernel.invalidate_attributes(file)
    }

    fn invalidate_entry(&self, name: (Ino, &[u8]), stays: bool) -> io::Result<()> {
        self.kernel.invalidate_entry(name, stays)
    }

    fn extend_size(&self, file: Ino, size: u64) -> io::Result<()> {
        // The zeros after the old end of the file would become readable.
        let padding = self.fs.kernel_inodes.with_file(file, |cached| cached.padding_below(size));
        padding.map_or(Ok(()), |from| self.invalidate_range(file, from, 0))?;
        self.kernel.extend_size(file, size)?;
        self.fs.kernel_inodes.with_file(file, |cached| cached.enlarged(size, padding));
        Ok(())
    }
}

/// The background threads for cache invalidation, which stop when this value is dropped:
/// - `pages` and `page-timers` invalidate pages for reasons other than a recall.
/// - `revalidate` does the work that is due once a second.
/// - `sweeps`, on client mounts only, removes stale names from the kernel's cache.
pub(crate) struct CacheThreads {
    notifications: Arc<Notifications>,
    threads: Vec<JoinHandle<()>>,
    revoke_ttls: Box<dyn Fn() + Send + Sync>,
}

impl CacheThreads {
    pub(crate) fn start<F: Fabric + 'static>(fs: &Arc<Fs<F>>, kernel: Arc<dyn KernelCache>) -> Result<Self> {
        let (fabric, sweeps) = (Arc::clone(&fs.fabric), Arc::clone(&fs.leases.sweeps));
        let revoke_ttls = Box::new(move || {
            fabric.on_read_lease_end(None);
            sweeps.revoke(|ttls, now| {
                ttls.is_handing_over = true;
                ttls.read_lease_ended(now, TREE)
            });
            sweeps.set_kernel(None);
        });
        let mut threads =
            Self { notifications: Arc::clone(&fs.leases.notifications), threads: Vec::new(), revoke_ttls };
        if fs.is_client_mount {
            let [runner, listener, revoker] = [(); 3].map(|()| Arc::clone(&fs.leases.sweeps));
            runner.set_kernel(Some(Arc::clone(&kernel)));
            fs.leases.names.listener.get_or_init(|| {
                Box::new(move |ino, outdated| {
                    revoker.revoke(|ttls, now| ttls.end_private(now, ino, outdated))
                })
            });
            threads.spawn("sweeps", move || runner.run())?;
            let own = Arc::clone(fs);
            let on_lease_end = move |ino| {
                if ino == TREE {
                    own.kernel_inodes.each_file(KernelFile::read_lease_ended);
                } else {
                    own.kernel_inodes.with_file(ino, KernelFile::read_lease_ended);
                }
                listener.revoke(|ttls, now| ttls.read_lease_ended(now, ino));
            };
            fs.fabric.on_read_lease_end(Some(Box::new(on_lease_end)));
        }
        let ([workers, timers], caches) =
            ([(); 2].map(|()| Arc::clone(&fs.leases.notifications)), Arc::clone(&kernel));
        let own = Arc::clone(fs);
        let is_being_read = move |ino, off| own.has_locked_pages(ino, to_span((off, 1)));
        threads.spawn("pages", move || workers.run_workers(&*caches, &is_being_read))?;
        threads.spawn("page-timers", move || timers.run_timers())?;
        let (fs, mut seen) = (Arc::clone(fs), FileVersions::new());
        threads.spawn("revalidate", move || {
            fs.leases.notifications.run_periodically(|| {
                fs.report_slow_files();
                fs.revalidate_eventual(&*kernel, &mut seen);
                fs.report_refused_creates();
                fs.commit_suspended();
            });
        })?;
        Ok(threads)
    }

    fn spawn(&mut self, name: &str, run: impl FnOnce() + Send + 'static) -> Result<()> {
        let thread = thread::Builder::new().name(name.into()).spawn(run);
        self.threads.push(thread.map_err(|e| Error::io("cannot start the lease thread", &e))?);
        Ok(())
    }
}

impl Drop for CacheThreads {
    fn drop(&mut self) {
        (self.revoke_ttls)();
        self.notifications.stop();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                kos_types::log!("kos-fuse: a lease thread panicked");
            }
        }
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
