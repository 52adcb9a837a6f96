//! Acquires the leases that a request needs before it may use cached data or buffer a write. While a mount is
//! the only one, it needs no leases.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use kos_types::lease::{HeldPages, LeaseSpec, Leases, Mode, Span};
use kos_types::{Error, Fabric, Ino, Kind, Result};

use super::{Fs, InodeDomain};
use crate::leases::{
    Holder, KernelNotification, OffsetLen, PageLock, SoleMountGuard, covered_pages, to_pages, to_span,
    whole_file,
};

/// Maximum number of inodes that one directory listing leases at once.
pub(crate) const LISTED_MAX: usize = 32;

/// How many times a write tries to lease only the range that it needs. An attempt fails if another mount
/// changes the file's size meanwhile. After the last attempt, the write leases the whole file.
const TRIES: u32 = 3;
/// How many times an open asks again for a lease that was recalled as soon as it was granted.
const OPEN_TRIES: u32 = 8;
/// How many times a read has the kernel's cached size corrected. An attempt fails if the file changes meanwhile.
const SHRINK_TRIES: u32 = 4;

impl<F: Fabric> Fs<F> {
    /// Returns a guard if this is the filesystem's only mount. While a request holds the guard, it needs no
    /// leases, because no second mount can join.
    pub(crate) fn sole_mount(&self) -> Option<SoleMountGuard<'_>> {
        self.leases.gate.enter(|| self.fabric.shared())
    }

    /// Returns the lease client, unless the mount has none or is stopping.
    pub(super) fn lease_client(&self) -> Option<Arc<dyn Leases>> {
        self.leases.client.get().and_then(Weak::upgrade)
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.leases.client.get().is_some_and(|client| client.strong_count() == 0)
    }

    /// Waits for all requests that started without leases to finish. Called when a second mount joins.
    pub(crate) fn drain(&self) -> Result<()> {
        self.leases.gate.drain(self.files.timeout())
    }

    /// Acquires leases, and then runs an operation under them. If no other mount exists, no leases are
    /// acquired. It takes two callbacks:
    /// - `wants` lists the leases to acquire.
    /// - `run` is the operation. It is called either immediately or later on another thread. It receives an
    ///   error if a lease was not granted.
    pub(crate) fn with_leases(
        self: &Arc<Self>,
        wants: impl FnOnce() -> Vec<LeaseSpec>,
        run: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) where
        F: 'static,
    {
        if let Some(_sole_mount) = self.sole_mount() {
            return run(self, Ok(()));
        }
        self.acquire(wants(), run);
    }

    /// Acquires the given leases and then calls `run`. Unlike `with_leases`, this assumes that other mounts
    /// exist.
    pub(crate) fn acquire(
        self: &Arc<Self>,
        wants: Vec<LeaseSpec>,
        run: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) where
        F: 'static,
    {
        self.acquire_holding_pages(wants, HeldPages::Nothing, None, run);
    }

    /// Acquires the given leases and then calls `run`, for a request that may use the page cache.
    /// - `holds` describes the pages that the kernel keeps locked while the request waits.
    /// - `filled` is the pages that the request has put into the page cache.
    pub(crate) fn acquire_holding_pages(
        self: &Arc<Self>,
        mut wants: Vec<LeaseSpec>,
        holds: HeldPages,
        filled: Option<Span>,
        run: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) where
        F: 'static,
    {
        wants.retain(|want| InodeDomain::of(want.ino).is_shared() && !self.is_relaxed(want.ino));
        wants.retain(|want| want.mode == Mode::Exclusive || !self.fabric.is_cached_as_sealed(want.ino));
        if wants.is_empty() {
            return run(self, Ok(()));
        }
        let Some(leases) = self.lease_client() else {
            return run(self, Err(Error::new(Kind::Io, "leases: the mount is stopping")));
        };
        self.widen_for_suspended(&mut wants);
        let (fs, mut leased) = (Arc::clone(self), wants.clone());
        let run = move |held: Result<Box<dyn kos_types::lease::LeaseGuard>>| match held {
            Ok(held) => {
                let admitted = held.admitted();
                // Check that the granted leases are still sufficient. The mount may have lost its session
                // while the request waited. If a file has buffered writes from that session, the request now
                // needs an exclusive lease on the whole file.
                if fs.widen_for_suspended(&mut leased) {
                    fs.acquire_holding_pages(leased, holds, filled, run);
                } else {
                    run(&fs, fs.resolve_suspended(&leased));
                }
                if let Some(ino) = admitted {
                    fs.files.forget_size(ino);
                    fs.leases.admissions.finished(ino, filled);
                }
                // Stop using the leases. The result says whether the session stayed valid during the request,
                // and can be ignored. If the session was lost, a separate cleanup handles the buffered writes
                // and reports any that it discards.
                let _still_valid = held.end();
            }
            Err(e) => run(&fs, Err(e)),
        };
        leases.with_leases(&wants, holds, self.files.timeout(), Box::new(run));
    }

    /// Returns the lease that is needed to access a byte range. It normally covers the stripes that the range
    /// touches. If the file is written through the page cache, it covers the whole file.
    fn range_lease(&self, ino: Ino, (off, len): OffsetLen, mode: Mode) -> LeaseSpec {
        if self.leases.cached_writers.contains(ino) {
            whole_file(ino, mode)
        } else {
            LeaseSpec::data(ino, off, len, mode)
        }
    }

    /// Runs an open for writing under an exclusive lease. The program could map the file and modify cached pages, and
    /// the kernel would not tell the mount.
    pub(crate) fn with_lease_for_open(
        self: &Arc<Self>,
        ino: Ino,
        run: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) where
        F: 'static,
    {
        self.try_lease_for_open(ino, OPEN_TRIES, run);
    }

    fn try_lease_for_open(
        self: &Arc<Self>,
        ino: Ino,
        tries: u32,
        run: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) where
        F: 'static,
    {
        let want = whole_file(ino, Mode::Exclusive);
        self.with_leases(
            || vec![want],
            move |fs, leased| {
                if fs.maps_direct.load(Ordering::Relaxed) || !fs.fabric.shared() || leased.is_err() {
                    return run(fs, leased);
                }
                // A mount with a cached writer must hold all of the file or nothing. Later recalls are widened to
                // ensure that, but one of a range may already have arrived.
                fs.leases.cached_writers.add(ino);
                if tries > 0 && !fs.holds_lease(&want) {
                    fs.leases.cached_writers.remove(ino);
                    return fs.try_lease_for_open(ino, tries - 1, run);
                }
                run(fs, leased);
                fs.leases.cached_writers.remove(ino);
            },
        );
    }

    /// Runs a read under a lease on its range. The lease also keeps other mounts from truncating or extending
    /// the file within that range.
    pub(crate) fn with_lease_for_read(
        self: &Arc<Self>,
        ino: Ino,
        range: OffsetLen,
        run: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) where
        F: 'static,
    {
        if let Some(_sole_mount) = self.sole_mount() {
            return run(self, Ok(()));
        }
        let mode = self.leases.page_fill_mode(ino);
        self.acquire(vec![self.range_lease(ino, range, mode)], move |fs, leased| {
            // Start over if the file was opened for writing while this read waited. A shared lease is then
            // not enough: reading such a file into the page cache needs an exclusive lease.
            if leased.is_ok() && mode == Mode::Shared && fs.leases.is_writable(ino) {
                return fs.with_lease_for_read(ino, range, run);
            }
            run(fs, leased);
        });
    }

    /// Like [`Self::with_lease_for_read`], for a read by `thread` whose pages the kernel has locked. `run` must send
    /// the reply.
    pub(crate) fn with_lease_for_fill(
        self: &Arc<Self>,
        ino: Ino,
        range: OffsetLen,
        thread: u32,
        run: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) where
        F: 'static,
    {
        if self.leases.locked_pages.refuses_read_ahead()
            && self.leases.failed_reads.try_fail(ino, to_span(range))
        {
            return run(self, Err(Error::new(Kind::Busy, "read: too much read-ahead is waiting")));
        }
        self.try_fill(
            (ino, range),
            (thread, SHRINK_TRIES),
            self.leases.locked_pages.lock(ino, to_span(range), Holder::WaitingRead),
            run,
        );
    }

    fn try_fill(
        self: &Arc<Self>,
        (ino, range): (Ino, OffsetLen),
        (thread, tries): (u32, u32),
        mut lock: PageLock,
        run: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) where
        F: 'static,
    {
        self.with_lease_for_read(ino, range, move |fs, leased| {
            if leased.is_err() {
                lock.fail_read();
            } else if let Some(size) = fs.size_to_enforce(ino, tries > 0) {
                // The correction needs a lease too, so this read waits without one.
                let own = Arc::clone(fs);
                let retry = move || own.try_fill((ino, range), (thread, tries - 1), lock, run);
                return fs.shrink_then(ino, (size, thread), retry);
            } else if !lock.try_start_read() {
                let fs = Arc::clone(fs);
                return lock.after_writes(move |lock| fs.try_fill((ino, range), (thread, tries), lock, run));
            }
            run(fs, leased);
            if lock.release() {
                fs.leases.notify_then(ino, KernelNotification::Invalidate(to_span(range)), Box::new(|| ()));
            }
        });
    }

    /// Runs a write of `len` bytes under an exclusive lease.
    /// - `at` is the file offset, or `None` for an append.
    /// - `range` is the byte range that the write may add to the page cache.
    pub(crate) fn with_lease_for_write(
        self: &Arc<Self>,
        ino: Ino,
        (at, len): (Option<u64>, u64),
        range: OffsetLen,
        run: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) where
        F: 'static,
    {
        if let Some(_sole_mount) = self.sole_mount() {
            return run(self, Ok(()));
        }
        self.try_lease_for_write(ino, (at, len), range, TRIES, run);
    }

    /// Returns the lease for a write that bypasses the page cache, but only if the mount already holds that
    /// lease.
    pub(crate) fn held_lease_for_write(
        &self,
        ino: Ino,
        (off, len): OffsetLen,
    ) -> Option<Box<dyn kos_types::lease::LeaseGuard>> {
        if !InodeDomain::of(ino).is_shared()
            || self.is_relaxed(ino)
            || self.leases.cached_writers.contains(ino)
        {
            return None;
        }
        let (leases, want) = (self.lease_client()?, self.lease_for_write(ino, Some(off), len).ok()?);
        // If the mount does not hold the lease yet, the callback runs after this function has returned. Its
        // send then fails, which drops the lease guard.
        let (grant, granted) = std::sync::mpsc::sync_channel(1);
        leases.with_leases(
            &[want],
            HeldPages::Nothing,
            self.files.timeout(),
            Box::new(move |held| drop(grant.send(held))),
        );
        let held = granted.try_recv().ok()?.ok()?;
        (self.files.suspended_by(ino).is_none() && self.lease_covers_write(&want, Some(off), len) == Ok(true))
            .then_some(held)
    }

    fn try_lease_for_write(
        self: &Arc<Self>,
        ino: Ino,
        (at, len): (Option<u64>, u64),
        range: OffsetLen,
        tries: u32,
        run: impl FnOnce(&Arc<Self>, Result<()>) + Send + 'static,
    ) where
        F: 'static,
    {
        let want = if tries == 0 {
            Ok(whole_file(ino, Mode::Exclusive))
        } else {
            self.lease_for_write(ino, at, len)
        };
        let want = match want {
            Ok(want) => want,
            Err(e) => return run(self, Err(e)),
        };
        // Record which pages the kernel keeps locked while this write waits for its lease. There are none if
        // the file bypasses the page cache.
        let holds = if self.leases.cached_writers.contains(ino) {
            HeldPages::Pages(to_pages(to_span(range)))
        } else {
            HeldPages::Nothing
        };
        self.acquire_holding_pages(vec![want], holds, covered_pages(to_span(range)), move |fs, leased| {
            match leased.and_then(|()| fs.lease_covers_write(&want, at, len)) {
                Ok(false) => fs.try_lease_for_write(ino, (at, len), range, tries.saturating_sub(1), run),
                other => run(fs, other.map(drop)),
            }
        });
    }

    /// Returns the lease that a write probably needs, based on the last known size of the file.
    fn lease_for_write(&self, ino: Ino, at: Option<u64>, len: u64) -> Result<LeaseSpec> {
        let known = self.files.size_min(ino);
        let size = match (at, known) {
            // Assume that the write does not extend the file. This is verified once the lease is held.
            (Some(off), None) => off.saturating_add(len),
            (None, None) => self.files.attr(ino)?.size,
            (_, Some(size)) => size,
        };
        let off = at.unwrap_or(size);
        let is_inside = at.is_some() && off.saturating_add(len) <= size;
        let range = if is_inside { (off, len) } else { (off.min(size), u64::MAX) };
        Ok(self.range_lease(ino, range, Mode::Exclusive))
    }

    /// Whether the given lease is sufficient for a write. If the write extends the file, the lease must cover
    /// everything from the current end of the file onwards. That keeps other mounts from changing the size.
    fn lease_covers_write(&self, want: &LeaseSpec, at: Option<u64>, len: u64) -> Result<bool> {
        if want.span == Span::ALL || !InodeDomain::of(want.ino).is_shared() || self.is_relaxed(want.ino) {
            return Ok(true);
        }
        let size = self.files.fetch_size_min(want.ino)?;
        let is_inside = at.is_some_and(|off| off.saturating_add(len) <= size);
        Ok(is_inside || want.span.end == u64::MAX && want.span.start <= size)
    }

    /// Returns the leases that are needed to list the next entries of `dir` with their attributes.
    pub(crate) fn leases_for_listing(&self, dir: Ino, after: u64) -> Result<Vec<LeaseSpec>> {
        if !InodeDomain::of(dir).is_shared() {
            return Ok(Vec::new());
        }
        let entries = match self.fabric.list(dir, after, LISTED_MAX) {
            // If `dir` is gone or is not a directory, request no leases. The readdir that follows will report
            // the error.
            Err(e) if matches!(e.kind(), Kind::Stale | Kind::NotDir) => Vec::new(),
            other => other?,
        };
        let files = entries.into_iter().filter(|entry| entry.attr.kind == kos_types::FileKind::File);
        Ok(files.map(|entry| whole_file(entry.attr.ino, Mode::Shared)).collect())
    }
}
