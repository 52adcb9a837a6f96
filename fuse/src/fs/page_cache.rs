//! Keeps the kernel's page cache coherent at opens, reads and writes. docs/design/page-cache.md gives the reasons.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_types::lease::{Mode, Span};
use kos_types::limits::INLINE_BYTES_MAX;
use kos_types::{Attr, Error, Extent, Fabric, Ino, Kind, Result, Seal, Source, lock, overload_factor};

use super::Fs;
use super::handles::StoredHandle;
use crate::arena::{KernelFile, PageBasis};
use crate::file::{self, IoMode, ReadData};
use crate::leases::{
    DropPlan, Holder, KernelNotification, OffsetLen, PageLock, QUICK_BYTES, hull, to_span, whole_file,
};

/// A file whose mtime is this close to the present is probably still being written.
const QUIET_SECONDS: u64 = 5;
/// The pages of a larger file do not outlast its leases, because each open would have to fetch many extents.
const HASHED_BYTES_MAX: u64 = 64 << 20;
/// The time for the kernel to process a short read. An earlier invalidation would make it ignore the smaller size.
const SHORT_READ_WAIT: Duration = Duration::from_millis(20);

pub(super) const fn can_fill_pages(opened: StoredHandle) -> bool {
    matches!(opened.io_mode, IoMode::Cached) || opened.flags & libc::O_ACCMODE != libc::O_WRONLY
}

impl<F: Fabric> Fs<F> {
    /// Whether nobody seems to be changing a file, and the kernel knows of any truncation.
    pub(super) fn is_quiet(&self, attr: &Attr) -> bool {
        file::now().secs.abs_diff(attr.mtime.secs) > QUIET_SECONDS
            && !self.leases.is_writable(attr.ino)
            && self.kernel_inodes.with_file(attr.ino, |file| file.size_max() <= attr.size)
    }

    /// Decides whether an open keeps the file's cached pages. The descriptor must already be registered, so that a
    /// concurrent recall either has marked the pages or finds the file open.
    pub(super) fn keeps_pages(
        &self,
        (handle, opened): (u64, StoredHandle),
        attr: &Attr,
        seal: Option<Seal>,
    ) -> bool {
        let ino = attr.ino;
        if opened.writes {
            self.kernel_inodes.with_file(ino, KernelFile::opened_for_writing);
        }
        if !can_fill_pages(opened) || self.is_open_upstream(ino) {
            return true;
        }
        let basis = match seal {
            Some(seal) => seal.into(),
            None if !self.fabric.shared() => PageBasis::SoleMount,
            None if self.is_relaxed(ino) => PageBasis::ReadLease,
            None => PageBasis::Leases(
                BuildHasherDefault::<DefaultHasher>::new().hash_one((attr.size, attr.mtime, attr.ctime)),
            ),
        };
        let is_reader =
            opened.io_mode == IoMode::Cached && !opened.writes && matches!(basis, PageBasis::Leases(_));
        let contents = (is_reader && self.kernel_inodes.with_file(ino, |file| file.needs_contents(basis)))
            .then(|| self.contents_hash(attr))
            .flatten();
        let (mut keeps, bytes) = self.kernel_inodes.with_file(ino, |file| {
            if self.is_client_mount && !self.arena.is_session_valid() {
                file.mark_stale();
            }
            let last = self.handles.last();
            let first_handle = last + u64::from(last != handle);
            let keeps = match contents {
                Some(contents) => file.open_with(basis, first_handle, contents),
                None => file.open(basis, first_handle),
            };
            (keeps, file.cached_bytes())
        });
        let mut is_leased = basis != PageBasis::ReadLease;
        if !is_leased {
            self.fabric.with_read_lease(attr, &mut |_| is_leased = true);
        }
        if !is_leased {
            self.kernel_inodes.with_file(ino, KernelFile::mark_stale);
            keeps = false;
        }
        if keeps && bytes > QUICK_BYTES {
            self.report_slow_files();
        }
        keeps
    }

    /// Returns a hash that identifies a file's current contents. Stripes never change and their IDs are never reused, so
    /// the extents serve for that. Returns `None` if the contents may be changing or the extents do not identify them.
    fn contents_hash(&self, attr: &Attr) -> Option<u64> {
        let has_buffered = || self.files.find(attr.ino).is_some_and(|file| file.state().bytes() > 0);
        // With the lease, no other mount has buffered writes. A later recall finds the file open, and drops its pages.
        let is_settled = (INLINE_BYTES_MAX as u64 + 1..=HASHED_BYTES_MAX).contains(&attr.size)
            && !self.leases.is_writable(attr.ino)
            && !has_buffered()
            && self.holds_lease(&whole_file(attr.ino, Mode::Shared));
        // After an error, the pages are dropped, and the read that needs the extents reports the error.
        let map = is_settled.then(|| self.fabric.extents(attr.ino, 0, attr.size))?.ok()?;
        let mut hasher = DefaultHasher::new();
        for Extent { off, len, source } in &map.extents {
            match source {
                Source::Stripe(stripe, at) => (off, len, stripe.0, at).hash(&mut hasher),
                Source::Hole => {}
                _ => return None,
            }
        }
        let is_whole =
            map.size == attr.size && map.extents.last()?.off + map.extents.last()?.len == attr.size;
        is_whole.then(|| hasher.finish())
    }

    /// Records that the kernel learns of a new file, which is open through `handle`.
    pub(crate) fn note_created(&self, ino: Ino, handle: u64) {
        if !self.fabric.shared() {
            self.kernel_inodes.with_file(ino, |file| file.open(PageBasis::SoleMount, handle));
        }
    }

    /// Makes the next open of each file drop its pages, because the mount no longer knows who changes them.
    pub(crate) fn mark_all_stale(&self) {
        self.kernel_inodes.each_file(|file| {
            file.mark_stale();
            file.invalidated();
        });
    }

    pub(super) fn drop_plan(&self) -> DropPlan {
        let files = self.inodes_with_droppable_pages().into_iter();
        DropPlan::new(
            files.map(|ino| (self.kernel_inodes.with_file(ino, |file| file.cached_bytes()), ino)).collect(),
        )
    }

    /// Tells the leader which open files would stay cached for a while if this mount were fenced.
    pub(super) fn report_slow_files(&self) {
        if !self.is_client_mount || !self.arena.is_session_valid() {
            return;
        }
        let mut had_slow_files = lock(&self.leases.has_slow_files);
        let report = self.drop_plan().report();
        if *had_slow_files || !report.is_empty() {
            // A failed report is repeated a second later.
            *had_slow_files = self.fabric.report_slow_files(&report).is_err() || !report.is_empty();
        }
    }

    /// Reads into the page cache.
    pub(crate) fn read_pages(
        self: &Arc<Self>,
        ino: Ino,
        handle: u64,
        off: u64,
        out: &mut [u8],
    ) -> Result<ReadData>
    where
        F: 'static,
    {
        self.check_page_fault(handle)?;
        if self.handles.file(handle).is_some_and(|opened| opened.flags & libc::O_ACCMODE == libc::O_RDWR) {
            self.files.check_mapped_quota(ino, off, out.len() as u64)?;
        }
        self.files.note_page_fill(ino);
        let is_shared = self.fabric.shared();
        if is_shared {
            self.leases.cached_writers.filling(ino, to_span((off, out.len() as u64)));
        }
        let read = self.read(ino, handle, off, out)?;
        let (end, is_short) = (off + read.len() as u64, read.len() < out.len());
        if self.is_stale_read_ahead(handle, out.len(), read.len())
            && self.kernel_inodes.with_file(ino, |file| file.may_exceed(end))
            && self.leases.failed_reads.try_fail(ino, to_span((off, out.len() as u64)))
        {
            return Err(Error::new(Kind::Stale, "read: the file has shrunk"));
        }
        let size_max = self.kernel_inodes.with_file(ino, |file| {
            file.fill(handle, read.len() as u64);
            if is_short {
                file.short_read(end, is_shared);
            }
            file.size_max()
        });
        if is_short && is_shared && size_max > end {
            let now = Instant::now();
            if self.leases.truncated.short_read(ino, end, now) {
                self.drop_truncated_later(ino, now);
            }
        }
        Ok(read)
    }

    /// Drops the pages beyond a truncated file's end. If the kernel has ignored a short read, they show zeros.
    fn drop_truncated_later(self: &Arc<Self>, ino: Ino, since: Instant)
    where
        F: 'static,
    {
        let fs = Arc::clone(self);
        let then = move || {
            let drop_from =
                |end| fs.leases.notify_then(ino, KernelNotification::DropTruncated(end), Box::new(|| ()));
            if fs.leases.truncated.timer_expired(ino, since, drop_from) {
                fs.drop_truncated_later(ino, since);
            }
        };
        self.leases.notifications.after(SHORT_READ_WAIT * overload_factor(), Box::new(then));
    }

    fn is_direct(&self, handle: u64) -> bool {
        self.handles.file(handle).is_some_and(|opened| opened.io_mode != IoMode::Cached)
    }

    /// Keeps reads from filling the pages of a write until the returned lock is dropped. Also returns the pages that
    /// must be dropped before the write, because they would lack it, or would overwrite it when they are written back.
    pub(crate) fn begin_write(&self, (ino, handle): (Ino, u64), bytes: Span) -> (PageLock, Option<Span>) {
        let is_direct = self.is_direct(handle);
        let holder = if is_direct { Holder::DirectWrite } else { Holder::CachedWrite };
        let lock = self.leases.locked_pages.lock(ino, bytes, holder);
        // Ask the table first. A read that has left it has recorded its pages.
        let being_read = lock.being_read();
        let filled = if is_direct {
            self.files.is_cached(ino).then_some(bytes)
        } else {
            self.leases.cached_writers.written(ino, bytes)
        };
        let outdated = being_read.into_iter().chain(filled).reduce(hull);
        (lock, outdated.filter(|_| self.leases.client.get().is_some()))
    }

    /// Calls `reply` once no cached page lacks a write that was just buffered. The kernel asked for the range
    /// `(off, len)`, and the data went to `at`.
    pub(crate) fn after_write(
        &self,
        (ino, handle): (Ino, u64),
        (off, len): OffsetLen,
        at: u64,
        reply: impl FnOnce() + Send + 'static,
    ) {
        let is_direct = self.is_direct(handle);
        self.kernel_inodes.with_file(ino, |file| {
            file.may_reach(off + len);
            if is_direct { file.mark_stale() } else { file.fill(handle, len) }
        });
        // `begin_write` could not know where an append would land.
        if at != off && is_direct && self.files.is_cached(ino) && self.leases.client.get().is_some() {
            self.leases.notify_then(ino, KernelNotification::Invalidate(to_span((at, len))), Box::new(reply));
        } else {
            reply();
        }
    }

    /// Drops appended data that the kernel has cached at the wrong offset. `range` is where the kernel cached it.
    ///
    /// The invalidation is only queued here, because the kernel may keep a page locked until the mount
    /// replies to the write. A direct append has cached nothing, and a late invalidation would make the kernel ignore
    /// the size that it fetches for the program's next `lseek`.
    pub(crate) fn invalidate_misplaced_append(&self, (ino, handle): (Ino, u64), range: OffsetLen) {
        if self.files.is_cached(ino) && !self.is_direct(handle) {
            self.leases.notify_then(ino, KernelNotification::Invalidate(to_span(range)), Box::new(|| ()));
        }
    }

    /// Invalidates a file's cached pages and extends the kernel's cached file size. The callback `then` runs
    /// afterwards.
    ///
    /// Call this after an append that bypassed the page cache. Descriptors that use the page cache would
    /// otherwise still see the old end of the file.
    pub(crate) fn after_direct_append(self: &Arc<Self>, ino: Ino, then: impl FnOnce() + Send + 'static)
    where
        F: 'static,
    {
        let size = self.attr(ino).map_or(0, |attr| attr.size);
        if size == 0 || !self.files.is_cached(ino) || self.leases.client.get().is_none() {
            return then();
        }
        let fs = Arc::clone(self);
        let enlarge =
            move || fs.leases.notify_then(ino, KernelNotification::ExtendSize(size), Box::new(then));
        self.leases.notify_then(ino, KernelNotification::Invalidate(Span::ALL), Box::new(enlarge));
    }

    /// Whether a read into the page cache, which has found `found` of `wanted` bytes, is read-ahead that runs past the
    /// end of a file that another mount has truncated.
    ///
    /// The mount must fail such a request. Of several short replies, the kernel takes the file size only from the
    /// first, and would give the program zeros for the others. After a failed read-ahead, the kernel requests the
    /// folios one at a time, so it finds the right size and the program sees no error.
    ///
    /// This also applies to a sole mount, because the cached size stays wrong after the other mount has left.
    fn is_stale_read_ahead(&self, handle: u64, wanted: usize, found: usize) -> bool {
        let page = rustix::param::page_size();
        // Only a large folio can include a page that lies wholly beyond the kernel's cached size.
        found.next_multiple_of(page) < wanted
            && self.handles.file(handle).is_some_and(|opened| opened.io_mode == IoMode::Cached)
    }
}
