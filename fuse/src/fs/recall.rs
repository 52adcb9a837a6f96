//! Handles lease recalls by committing buffers and invalidating caches.
//!
//! This runs on the lease client's threads and on [`CacheThreads`]. It must never run on a thread that serves
//! FUSE requests, because an invalidation may wait for requests to be served.

use std::io;
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kos_types::lease::{Cache, GrantId, Lane, Leases, Mode, Span, TREE};
use kos_types::{Error, Fabric, Ino, Kind, Result};

use super::Fs;
use super::relaxed::Seen;
use crate::kernel_cache::Caches;
use crate::leases::{Pages, drop_free, range};

/// The delay between flush attempts during a recall.
const PAUSE: Duration = Duration::from_millis(200);
/// How long a recall retries a failing flush. The buffer is then discarded, because another mount is waiting
/// for the lease.
const TRIED: Duration = Duration::from_secs(8);

/// Lets the lease client flush the mount's buffers and invalidate its caches.
pub(crate) struct MountCache<F> {
    pub(crate) fs: Arc<Fs<F>>,
    pub(crate) kernel: Arc<dyn Caches>,
}

fn told(ino: Ino, dropped: io::Result<()>) {
    if let Err(e) = dropped {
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
        // Include closed files, which may still have buffered writes.
        if ino == TREE { self.fs.files.known_files() } else { vec![ino] }
    }

    /// Commits a file's buffer for a recall that began at `start`, or discards it and reports the loss.
    fn flush_file(&self, ino: Ino, start: Instant) {
        while let Err(e) = self.fs.files.flush(ino) {
            // The lease is gone already, and the reclaim decides what becomes of the buffer.
            if e.kind() == Kind::Fenced {
                return;
            }
            if start.elapsed() > TRIED {
                let why = Error::new(e.kind(), format!("{e}; another mount was waiting for the file"));
                return self.fs.files.discard(ino, &why);
            }
            thread::sleep(PAUSE);
        }
    }

    /// Clears the names and sizes cached in this process. Returns the open files, whose pages the kernel may
    /// have cached.
    fn forget(&self) -> Vec<Ino> {
        self.fs.leases.names.forget_all();
        let files = self.fs.files.open_files();
        files.iter().for_each(|&ino| self.fs.files.forget_size(ino));
        files
    }

    /// Empty every cache.
    fn empty(&self) {
        self.forget().into_iter().for_each(|ino| self.drop_pages(None, ino, Span::ALL));
    }

    fn drop_pages(&self, recall: Option<GrantId>, ino: Ino, span: Span) {
        told(ino, self.fs.leases.pages.drop_all(&*self.kernel, recall, (ino, span)));
    }
}

impl<F: Fabric + 'static> Cache for MountCache<F> {
    /// A file that uses the page cache is leased as a whole. A cached write keeps its pages locked until the
    /// reply and may span two lease ranges, so two mounts with one range each could deadlock.
    fn is_undivided(&self, ino: Ino) -> bool {
        self.fs.leases.recovery.try_read().is_err() || self.fs.files.is_cached(ino)
    }

    fn flush(&self, ino: Ino, lane: Lane, _span: Span) {
        self.await_recovery();
        // Changes of names are not buffered.
        if lane == Lane::Names && ino != TREE {
            return;
        }
        let start = Instant::now();
        self.files(ino).into_iter().for_each(|ino| self.flush_file(ino, start));
    }

    fn flush_all(&self) {
        self.await_recovery();
        self.fs.leases.mappable_files().into_iter().for_each(|ino| self.drop_pages(None, ino, Span::ALL));
        if let Err(e) = self.fs.files.flush_all(None) {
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
        if ino == TREE {
            self.fs.leases.names.forget_all();
            // Other mounts may now buffer writes to any file, so revoke all TTLs, including those of closed
            // files.
            self.fs.leases.sweeps.take_back(|times, now| times.unkept(now, TREE));
        }
        let start = Instant::now();
        for ino in self.files(ino) {
            self.fs.files.forget_size(ino);
            // A file that is open for writing caches pages only under an exclusive lease, so a shared recall
            // has none to drop. Trying could deadlock with a request that has locked a page and is waiting
            // for the exclusive lease.
            let is_written = mode == Mode::Shared && self.fs.leases.to_fill(ino) == Mode::Exclusive;
            if is_written || self.fs.has_lasting_pages(ino) {
                if let Err(e) = self.kernel.drop_attributes(ino) {
                    kos_types::log!(
                        "kos-fuse: cannot invalidate the cached attributes of \
                         inode {}, so they may be stale: {e}",
                        ino.0
                    );
                }
                continue;
            }
            self.drop_pages(Some(recall), ino, span);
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
        // Only a client mount skips locked pages. The daemon's own mount may have to hand over to another
        // process, and could not exit while one of its threads is still blocked in an invalidation.
        let leases = self.fs.leases.client.get().and_then(Weak::upgrade).filter(|_| self.fs.is_remote);
        let Some(leases) = leases else { return self.empty() };
        let kernel = Arc::clone(&self.kernel);
        let drop = move |(ino, span)| {
            let (off, len) = range(span);
            told(ino, kernel.drop_range(ino, off, len));
        };
        drop_free(&self.forget(), |ino| leases.pages_held(ino), drop);
    }

    fn abandon(&self) {
        self.await_recovery();
        let fenced = self.fs.fabric.suspend_session();
        self.fs.files.forget_seals();
        self.empty();
        self.fs.suspend(fenced);
    }

    fn resume(&self) -> Result<()> {
        self.fs.resume()?;
        self.fs.commit_suspended();
        Ok(())
    }
}

/// Forwards invalidations to the kernel, and records them in the table of the kernel's inodes.
pub(crate) struct TrackedCaches<F> {
    pub(crate) fs: Arc<Fs<F>>,
    pub(crate) kernel: Arc<dyn Caches>,
}

impl<F: Fabric> Caches for TrackedCaches<F> {
    fn drop_range(&self, file: Ino, off: u64, len: u64) -> io::Result<()> {
        self.fs.kernel_inodes.invalidated(file);
        self.kernel.drop_range(file, off, len)
    }

    fn drop_attributes(&self, file: Ino) -> io::Result<()> {
        self.fs.kernel_inodes.invalidated(file);
        self.kernel.drop_attributes(file)
    }

    fn drop_name(&self, name: (Ino, &[u8]), stays: bool) -> io::Result<()> {
        self.kernel.drop_name(name, stays)
    }

    fn enlarge(&self, file: Ino, size: u64) -> io::Result<()> {
        self.kernel.enlarge(file, size)?;
        self.fs.kernel_inodes.enlarged(file, size);
        Ok(())
    }
}

/// The background threads for cache invalidation, which stop when this value is dropped. One runs parked
/// requests that block a page invalidation, one invalidates pages outside of recalls, and on a client mount a
/// third invalidates stale names.
pub(crate) struct CacheThreads {
    pages: Arc<Pages>,
    threads: Vec<JoinHandle<()>>,
    end_times: Box<dyn Fn() + Send + Sync>,
}

impl CacheThreads {
    pub(crate) fn start<F: Fabric + 'static>(
        fs: &Arc<Fs<F>>,
        leases: Arc<dyn Leases>,
        kernel: Arc<dyn Caches>,
    ) -> Result<Self> {
        let pages = Arc::clone(&fs.leases.pages);
        let (fabric, sweeps) = (Arc::clone(&fs.fabric), Arc::clone(&fs.leases.sweeps));
        let end_times = Box::new(move || {
            fabric.on_unkept(None);
            sweeps.take_back(|times, now| times.unkept(now, TREE));
            sweeps.set_kernel(None);
        });
        let mut threads = Self { pages: Arc::clone(&pages), threads: Vec::new(), end_times };
        if fs.is_remote {
            let [runs, hears] = [(); 2].map(|()| Arc::clone(&fs.leases.sweeps));
            runs.set_kernel(Some(Arc::clone(&kernel)));
            threads.spawn("sweeps", move || runs.run())?;
            let hear = move |ino| hears.take_back(|times, now| times.unkept(now, ino));
            fs.fabric.on_unkept(Some(Box::new(hear)));
        }
        let own = Arc::clone(&pages);
        threads
            .spawn("lease-watch", move || own.watch(|recalls, ino, span| leases.admit(recalls, ino, span)))?;
        let (fs, mut seen) = (Arc::clone(fs), Seen::new());
        threads.spawn("pages", move || {
            pages.tell_for_others(&*kernel, || {
                fs.refresh(&*kernel, &mut seen);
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
        (self.end_times)();
        self.pages.stop();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                kos_types::log!("kos-fuse: a lease thread panicked");
            }
        }
    }
}
