//! Write buffering, and the table of files that are open or dirty.
//!
//! `FileTable` holds one `OpenFile` for each such inode. A write reserves space and is stored in the file's dirty
//! ranges (`dirty`), which are in the arena so that they survive a crash. A flush (`flush`) packs the ranges
//! into stripes (`pack`) and commits them, either on demand or in the background (`flusher`). A read fetches
//! the committed data and overlays the buffered data.
//!
//! Data whose flush fails stays buffered. If it has to be discarded, the loss is reported (`losses`). A
//! file's flush lock is taken before its state lock, and the flush locks of several files are taken in inode
//! order.

mod deadline;
mod dirty;
mod flush;
mod flusher;
mod losses;
mod open_file;
mod opens;
mod pack;
mod read;
mod read_cache;
mod recover;
mod state;
mod suspended;
mod writers;
mod zeros;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use kos_types::limits::{DIRTY_BYTES_MAX, GROUP_MAX};
use kos_types::{
    Attr, Consistency, Error, Fabric, FileKind, Ino, Kind, Op, Reply, Result, Seal, SetAttr, Source, lock,
};

use deadline::{Deadline, TimedLock};
use losses::LossLog;

use crate::arena::{BufferOwner, BufferPool, exactly_once};
use crate::kernel_cache::Backing;
pub(crate) use flusher::Flusher;
use flusher::FlusherCommand;
pub(crate) use open_file::OpenFile;
pub(crate) use opens::{IoMode, OpenAccess};
pub(crate) use read::ReadData;
use read_cache::ReadCache;
pub(crate) use state::{FileUsers, now};

/// A buffer of this size is flushed at once: several stripes share one commit and one round of syncs.
const FLUSH_BYTES: usize = 32 << 20;
/// Small files are flushed in batches of about this many bytes, and of at most `BATCH_FILES` files.
const BATCH_BYTES: usize = 16 << 20;
const BATCH_FILES: usize = 1024;
/// Number of threads that flush batches of files in parallel.
const FLUSHERS: usize = 4;

/// The timeout of a single wait within a request. A request on several files may wait this long for each. The
/// kernel reports tasks that are blocked for longer as hung, and the time suffices to flush a full buffer at
/// 1 MB/s.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// How long to wait for a FUSE RELEASE that may be in flight. close(2) returns before the mount receives the
/// RELEASE, so operations that depend on the file being closed have to wait for it.
pub(crate) const RELEASE_WAIT_MAX: Duration = Duration::from_millis(100);

/// The open and dirty files of one mount.
pub(crate) struct FileTable<F> {
    fabric: Arc<F>,
    timeout: Duration,
    /// The allocator for the write buffers.
    pub(crate) buffers: Arc<BufferPool>,
    table: Mutex<HashMap<Ino, Arc<OpenFile>>>,
    /// Total buffered bytes of all files.
    dirty: AtomicUsize,
    flusher: OnceLock<SyncSender<FlusherCommand>>,
    /// Unlinked inodes that are no longer in use, queued to be freed in a batch.
    reap_queue: Mutex<Vec<Ino>>,
    /// Held while a batch of unlinked inodes is being freed.
    reaping: Mutex<()>,
    /// Counts removals from the table. If it changes while attributes are being fetched, they may predate a
    /// flush and are fetched again.
    evictions: AtomicU64,
    read_cache: ReadCache,
    /// Counts the times that buffers were suspended after a fence. While it is zero, requests skip the check for
    /// suspended buffers.
    fences: AtomicU64,
    /// Held while the mount decides whether to resume or discard a buffer that was suspended by a fence.
    resolving: TimedLock,
    pub(crate) losses: Mutex<LossLog>,
}

impl<F: Fabric> FileTable<F> {
    pub(crate) fn new(fabric: Arc<F>, timeout: Duration, buffers: Arc<BufferPool>) -> Self {
        Self {
            fabric,
            timeout,
            buffers,
            table: Mutex::default(),
            dirty: AtomicUsize::new(0),
            flusher: OnceLock::new(),
            reap_queue: Mutex::default(),
            reaping: Mutex::default(),
            evictions: AtomicU64::new(0),
            read_cache: ReadCache::default(),
            fences: AtomicU64::new(0),
            resolving: TimedLock::default(),
            losses: Mutex::default(),
        }
    }

    /// Returns the timeout of a single wait within a request.
    pub(crate) const fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the deadline for a request that starts now.
    pub(crate) fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout)
    }

    fn table(&self) -> MutexGuard<'_, HashMap<Ino, Arc<OpenFile>>> {
        lock(&self.table)
    }

    pub(crate) fn find(&self, ino: Ino) -> Option<Arc<OpenFile>> {
        self.table().get(&ino).map(Arc::clone)
    }

    /// Returns the table entry for `ino`, and creates it if necessary. The file need not be open.
    pub(crate) fn get_or_insert(&self, ino: Ino) -> Arc<OpenFile> {
        let new = || Arc::new(OpenFile::new(BufferOwner { buffers: Arc::clone(&self.buffers), ino }));
        Arc::clone(self.table().entry(ino).or_insert_with(new))
    }

    /// Registers a new descriptor, and returns the file, the descriptor's I/O mode and any passthrough
    /// backing file.
    ///
    /// `sealed` holds the seal and attributes of a sealed file, `cacheable` says whether the descriptor may
    /// use the page cache, and `lend` obtains a backing file. The first open fixes the backing file and the
    /// consistency mode until the last close.
    pub(crate) fn open(
        &self,
        (ino, sealed): (Ino, Option<(Seal, Attr)>),
        (access, cacheable, consistency): (OpenAccess, bool, Consistency),
        lend: impl FnOnce() -> Option<Backing>,
    ) -> (Arc<OpenFile>, IoMode, Option<Backing>) {
        let file = self.get_or_insert(ino);
        let mut unused = None;
        let mut state = file.state();
        if !state.opens.any() {
            // Unlock first: the node may wait until the file is closed, and each close needs this lock.
            drop(state);
            unused = lend();
            state = file.state();
            if !state.opens.any() {
                state.users.backing = unused.take();
                state.users.consistency = consistency;
            }
        }
        state.users.sealed = sealed;
        let backing = state.users.backing.clone();
        let io_mode = if backing.is_some() {
            state.opens.open_passthrough()
        } else {
            state.opens.open(access, cacheable)
        };
        state.users.writers += u32::from(access != OpenAccess::Read);
        drop(state);
        if unused.take().is_some() {
            self.fabric.return_cached(ino);
        }
        (file, io_mode, backing)
    }

    /// Unregisters a descriptor. Returns the passthrough backing file, if any, when the last descriptor
    /// closes.
    pub(crate) fn close(&self, ino: Ino, io_mode: IoMode, writes: bool) -> Option<Backing> {
        let ended = self.find(ino).and_then(|file| file.close(io_mode, writes));
        self.evict_if_idle(ino);
        ended
    }

    /// Records a close(2) of a writable descriptor, which means that a FUSE RELEASE may follow.
    pub(crate) fn note_close(&self, ino: Ino) {
        if let Some(file) = self.find(ino) {
            file.state().users.closed_since_write = true;
        }
    }

    /// Whether the file has a writable descriptor that bypasses the page cache.
    pub(crate) fn has_direct_writer(&self, ino: Ino) -> bool {
        self.find(ino).is_some_and(|file| file.state().opens.any_direct_writer())
    }

    /// Returns the seal that the file had at its last open. It is recorded only while other mounts, which
    /// could reseal the file, exist.
    pub(crate) fn seal(&self, ino: Ino) -> Option<Seal> {
        self.find(ino)?.state().users.sealed.as_ref().map(|(seal, _)| *seal)
    }

    /// Returns the attributes from the last open of a sealed file, if the file is being read by passthrough.
    pub(crate) fn passthrough_attr(&self, ino: Ino) -> Option<Attr> {
        let file = self.find(ino)?;
        let users = &file.state().users;
        users.sealed.as_ref().filter(|_| users.backing.is_some()).map(|(_, attr)| attr.clone())
    }

    /// Forgets all recorded seals after the session was lost, because other mounts may have unsealed the
    /// files.
    pub(crate) fn forget_seals(&self) {
        self.table().values().for_each(|file| file.state().users.sealed = None);
    }

    /// Whether any descriptor of a file uses the page cache.
    pub(crate) fn is_cached(&self, ino: Ino) -> bool {
        self.find(ino).is_some_and(|file| file.state().opens.any_cached())
    }

    /// Returns a known lower bound on an open file's size. It is reliable only under a lease, because other
    /// mounts could otherwise truncate the file.
    pub(crate) fn size_min(&self, ino: Ino) -> Option<u64> {
        self.find(ino).and_then(|file| file.state().size_min)
    }

    /// Returns a lower bound on the file's size, and fetches the size if none is known. The caller must hold
    /// a lease on part of the file, which prevents truncation.
    pub(crate) fn fetch_size_min(&self, ino: Ino) -> Result<u64> {
        let file = self.get_or_insert(ino);
        let known = file.state().size_min;
        let size = known.map_or_else(|| file.attr(&*self.fabric).map(|attr| attr.size), Ok)?;
        file.state().size_min.get_or_insert(size);
        Ok(size)
    }

    /// Forgets the known size when a data lease is returned, because other mounts may then truncate the file.
    pub(crate) fn forget_size(&self, ino: Ino) {
        if let Some(file) = self.find(ino) {
            file.state().size_min = None;
        }
    }

    /// Open files whose consistency is eventual.
    pub(crate) fn eventual_files(&self) -> HashSet<Ino> {
        let eventual = |file: &OpenFile| {
            let state = file.state();
            state.opens.any() && state.users.consistency == Consistency::Eventual
        };
        self.table().iter().filter(|(_, file)| eventual(file)).map(|(&ino, _)| ino).collect()
    }

    /// All files that are open, or have something buffered.
    pub(crate) fn known_files(&self) -> Vec<Ino> {
        self.table().keys().copied().collect()
    }

    /// All files that are open.
    pub(crate) fn open_files(&self) -> Vec<Ino> {
        let table = self.table();
        table.iter().filter(|(_, file)| file.state().opens.any()).map(|(&ino, _)| ino).collect()
    }

    /// Removes a file from the table if it is clean, closed and not in use by a request.
    pub(crate) fn evict_if_idle(&self, ino: Ino) {
        if let Entry::Occupied(entry) = self.table().entry(ino) {
            let state = entry.get().state();
            let idle = !state.opens.any() && state.is_clean() && state.bytes() == 0;
            drop(state);
            // One reference in the table and no other: nobody is using it.
            if idle && Arc::strong_count(entry.get()) == 1 {
                self.evictions.fetch_add(1, Ordering::SeqCst);
                entry.remove();
            }
        }
    }

    /// Attributes as stat shows them.
    pub(crate) fn attr(&self, ino: Ino) -> Result<Attr> {
        self.find(ino).map_or_else(
            || self.attr_with_buffered(|| self.fabric.attr(ino)),
            |file| file.attr(&*self.fabric),
        )
    }

    /// Fetches committed attributes with `get`, and overlays the size and mtime of any buffered writes.
    pub(crate) fn attr_with_buffered(&self, get: impl Fn() -> Result<Attr>) -> Result<Attr> {
        let evictions = self.evictions.load(Ordering::SeqCst);
        let attr = get()?;
        if attr.kind != FileKind::File {
            return Ok(attr);
        }
        if let Some(file) = self.find(attr.ino) {
            return file.attr(&*self.fabric);
        }
        if self.evictions.load(Ordering::SeqCst) == evictions {
            return Ok(attr);
        }
        // The file may have been flushed and removed from the table after `get` returned, so `attr` may be
        // stale.
        let again = self.get_or_insert(attr.ino).attr(&*self.fabric);
        self.evict_if_idle(attr.ino);
        again
    }

    /// Reads into `out` from offset `off`. Returns the number of bytes read, which is short only at the end
    /// of the file.
    pub(crate) fn read(&self, ino: Ino, off: u64, out: &mut [u8]) -> Result<usize> {
        self.get_or_insert(ino)
            .read((&*self.fabric, None), off, out, self.deadline())
            .map(|read| read.fill(out))
    }

    /// Reads through this process's read cache, for descriptors that bypass the kernel's page cache.
    pub(crate) fn read_cached(&self, ino: Ino, off: u64, out: &mut [u8]) -> Result<ReadData> {
        self.get_or_insert(ino).read((&*self.fabric, Some(&self.read_cache)), off, out, self.deadline())
    }

    /// Whether a write to a file with `own` buffered bytes must flush first. This throttles writers that
    /// outpace the background flusher.
    fn is_full(&self, own: usize) -> bool {
        self.dirty.load(Ordering::Relaxed) > DIRTY_BYTES_MAX || own > 2 * FLUSH_BYTES
    }

    /// Whether a write to the file would currently have to wait for a flush.
    pub(crate) fn throttles_writes(&self, ino: Ino) -> bool {
        self.is_full(self.find(ino).map_or(0, |file| file.state().bytes()))
    }

    /// Buffers a write at `off`, or an append if `off` is `None`. Returns the offset that was written.
    pub(crate) fn write(&self, ino: Ino, off: Option<u64>, data: &[u8]) -> Result<u64> {
        let file = self.get_or_insert(ino);
        let own = file.state().bytes();
        if self.is_full(own) {
            // If the flush fails, refuse the write. Otherwise a program that keeps retrying would exhaust the
            // memory.
            self.flush_file(&file)?;
        }
        self.reserve(ino, off, data.len() as u64)?;
        let written = match file.write(&*self.fabric, off, data) {
            Err(e) if e.kind() == Kind::NoSpace => {
                // Tiny ranges have used up all buffers, so flush to free some. Flush errors are reported to
                // the affected files.
                drop(self.flush_all(None));
                file.write(&*self.fabric, off, data)
            }
            result => result,
        };
        let grown = written.as_ref().map_or(0, |(_, grown)| *grown);
        self.fabric.release(ino, (data.len() - grown) as u64);
        let (at, _) = written?;
        self.dirty.fetch_add(grown, Ordering::Relaxed);
        if file.state().is_large() {
            self.wake_flusher();
        }
        Ok(at)
    }

    /// Buffers pages that the kernel writes back from a memory mapping. Write-back cannot fail the
    /// application, so it may exceed space and quota limits as long as memory is available.
    pub(crate) fn write_mapped(&self, ino: Ino, off: u64, data: &[u8]) -> Result<u64> {
        let stored = self.buffer_mapped(ino, off, data);
        self.note_writer(ino, writers::UNKNOWN);
        stored
    }

    /// Records which thread wrote to a file's buffer.
    pub(crate) fn note_writer(&self, ino: Ino, thread: u32) {
        if let Some(file) = self.find(ino) {
            file.state().writers.add(thread);
        }
    }

    /// Whether all of a file's buffer was written by other processes than `thread`'s, which will close the file themselves.
    pub(crate) fn is_written_by_others(&self, ino: Ino, thread: u32) -> bool {
        self.find(ino)
            .map(|file| file.state().writers.clone())
            .is_some_and(|writers| writers.are_others_than(thread))
    }

    fn buffer_mapped(&self, ino: Ino, off: u64, data: &[u8]) -> Result<u64> {
        let file = self.get_or_insert(ino);
        if !file.is_overcommitted() {
            match self.write(ino, Some(off), data) {
                // If only the quota is exceeded, the data will still be committed, so no error needs to be
                // reported.
                Err(e) if e.kind() == Kind::QuotaExceeded => file.overcommit(e, false),
                Err(e) if e.kind() == Kind::NoSpace => file.overcommit(e, true),
                // The leader is out of reach, so the bytes are buffered without a reservation.
                Err(e)
                    if matches!(e.kind(), Kind::Fenced | Kind::Io | Kind::TimedOut)
                        && !self.throttles_writes(ino) => {}
                result => return result,
            }
        }
        let (at, grown) = file.write(&*self.fabric, Some(off), data)?;
        self.dirty.fetch_add(grown, Ordering::Relaxed);
        Ok(at)
    }

    /// Wakes the flusher, so that it flushes large buffers now.
    fn wake_flusher(&self) {
        if let Some(flusher) = self.flusher.get() {
            // The send fails if a wake-up is already queued, or if the mount is stopping and flushes
            // everything anyway.
            let _ = flusher.try_send(FlusherCommand::Flush);
        }
    }

    /// Reserve space for a write, so that it is refused now and not when it is flushed.
    pub(crate) fn reserve(&self, ino: Ino, off: Option<u64>, bytes: u64) -> Result<()> {
        match self.fabric.reserve(ino, bytes, bytes) {
            Err(e) if matches!(e.kind(), Kind::NoSpace | Kind::QuotaExceeded) => {
                self.reap();
                // Flushing may free space: buffers can need less than they reserved, and uncommitted stripes
                // are counted twice. Flush errors are reported to the affected files.
                drop(self.flush_all(None));
                let grows = off.map_or(Ok(bytes), |off| self.unmapped(ino, off, bytes))?;
                self.fabric.reserve(ino, bytes, grows)
            }
            result => result,
        }
    }

    /// Returns how many bytes of a range are not covered by committed data.
    fn unmapped(&self, ino: Ino, off: u64, len: u64) -> Result<u64> {
        let map = self.fabric.extents(ino, off, len)?;
        let mapped: u64 = map.extents.iter().filter(|e| e.source != Source::Hole).map(|e| e.len).sum();
        Ok(len - mapped)
    }

    fn release_buffered(&self, ino: Ino, bytes: usize) {
        self.dirty.fetch_sub(bytes, Ordering::Relaxed);
        self.fabric.release(ino, bytes as u64);
    }

    /// Flushes files that are sorted by inode, and returns those that failed. The buffer of an open file that
    /// the leader has deleted can never be committed, so it is discarded and reported.
    fn flush_batch<'a>(&self, files: impl Iterator<Item = &'a OpenFile>) -> Vec<(&'a OpenFile, Error)> {
        let (released, mut failed) = flush::flush(&*self.fabric, files, self.deadline());
        self.dirty.fetch_sub(released, Ordering::Relaxed);
        for (file, e) in &mut failed {
            if flush::is_deleted(&*self.fabric, file, e) {
                *e = Error::new(Kind::Io, "the leader deleted the file while it was still open");
                self.discard(file.ino(), e);
            }
        }
        failed
    }

    fn flush_file(&self, file: &OpenFile) -> Result<()> {
        let failed = self.flush_batch(std::iter::once(file));
        failed.into_iter().next().map_or(Ok(()), |(_, e)| Err(e))
    }

    /// Commits a file's buffered writes.
    pub(crate) fn flush(&self, ino: Ino) -> Result<()> {
        self.find(ino).map_or(Ok(()), |file| self.flush_file(&file))
    }

    /// Discards a file's buffer, and reports the loss to the file's users and to the leader.
    pub(crate) fn discard(&self, ino: Ino, why: &Error) {
        // Held from before the buffer is gone, so that an fsync that finds the file clean also finds the loss.
        let mut losses = lock(&self.losses);
        if let Some(bytes) = self.find(ino).and_then(|file| file.discard(why, self.deadline())) {
            losses.add(ino, self.fabric.report_loss(ino, &why.to_string()));
            drop(losses);
            self.release_buffered(ino, bytes);
        }
    }

    /// Discards the buffers of all files.
    pub(crate) fn discard_all(&self, why: &Error) {
        self.known_files().into_iter().for_each(|ino| self.discard(ino, why));
    }

    /// Reports bytes that could not even be buffered.
    pub(crate) fn record_loss(&self, ino: Ino, reason: &str) {
        let path = self.fabric.report_loss(ino, reason);
        lock(&self.losses).add(ino, path);
    }

    /// The flush error that a descriptor has not reported yet.
    pub(crate) fn unseen_error(&self, ino: Ino, seen: &mut u64) -> Result<()> {
        self.find(ino).map_or(Ok(()), |file| file.unseen_error(seen))
    }

    /// Flushes every file, even if some fail, and returns the first error. If a user ID is given, only errors
    /// of that user's files are returned.
    pub(crate) fn flush_all(&self, user: Option<u32>) -> Result<()> {
        let reports_error = |file: &OpenFile| {
            user.is_none_or(|uid| self.fabric.attr(file.ino()).map_or(true, |attr| attr.uid == uid))
        };
        self.flush_matching(|_| true, reports_error)
    }

    /// Flushes the files that `wanted` selects. Returns the first error among the files that `reports_error`
    /// selects.
    fn flush_matching(
        &self,
        wanted: impl Fn(&OpenFile) -> bool,
        reports_error: impl Fn(&OpenFile) -> bool + Sync,
    ) -> Result<()> {
        let all: Vec<(Ino, Arc<OpenFile>)> =
            self.table().iter().map(|(&ino, file)| (ino, Arc::clone(file))).collect();
        let (mut due, idle): (Vec<_>, Vec<_>) = all.into_iter().partition(|(_, file)| wanted(file));
        due.sort_unstable_by_key(|(ino, _)| *ino);
        let batches = batches(&due);
        let next = AtomicUsize::new(0);
        let first = Mutex::new(Ok(()));
        thread::scope(|scope| {
            for _ in 0..FLUSHERS.min(batches.len()) {
                scope.spawn(|| {
                    while let Some(batch) = batches.get(next.fetch_add(1, Ordering::Relaxed)) {
                        let files = batch.iter().map(|(_, file)| &**file);
                        let failed = self.flush_batch(files);
                        for (_, e) in failed.into_iter().filter(|(file, _)| reports_error(file)) {
                            let mut first = lock(&first);
                            if first.is_ok() {
                                *first = Err(e);
                            }
                        }
                    }
                });
            }
        });
        drop(batches);
        for (ino, file) in due.into_iter().chain(idle) {
            drop(file);
            self.evict_if_idle(ino);
        }
        first.into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_attr(&self, ino: Ino, set: SetAttr) -> Result<Attr> {
        let file = self.get_or_insert(ino);
        let change = || file.set_attr(&*self.fabric, set.clone(), self.deadline());
        let (attr, released) = match change() {
            Err(e) if e.kind() == Kind::QuotaExceeded => {
                self.reap();
                change()
            }
            result => result,
        }?;
        self.release_buffered(ino, released);
        drop(file);
        self.evict_if_idle(ino);
        Ok(attr)
    }

    pub(crate) fn punch(&self, ino: Ino, off: u64, len: u64, size_min: Option<u64>) -> Result<()> {
        let released = self.get_or_insert(ino).punch(&*self.fabric, off, len, size_min, self.deadline())?;
        self.release_buffered(ino, released);
        Ok(())
    }

    /// Clones `len` bytes from one file into another by sharing their extents.
    pub(crate) fn clone_range(
        &self,
        (from, from_off): (Ino, u64),
        (to, to_off): (Ino, u64),
        len: u64,
    ) -> Result<()> {
        // Flush the target too, because a clone beyond its committed end needs the preceding bytes to be
        // committed.
        self.flush(from)?;
        self.flush(to)?;
        let op = Op::Clone { from, from_off, to, to_off, len };
        let range = (to_off, to_off.saturating_add(len));
        let released = self.get_or_insert(to).replace(range, || self.propose(op), self.deadline())?;
        self.release_buffered(to, released);
        Ok(())
    }

    /// Queues an unlinked, unused inode to be freed within a second. Inodes are freed in batches, because
    /// freeing one separately costs as much as unlinking it.
    pub(crate) fn queue_reap(&self, ino: Ino) {
        if let Some(file) = self.find(ino) {
            self.release_buffered(ino, file.drop_buffer(self.deadline()));
        }
        self.evict_if_idle(ino);
        let waiting = {
            let mut reaps = lock(&self.reap_queue);
            reaps.push(ino);
            reaps.len()
        };
        if waiting >= GROUP_MAX {
            self.reap();
        }
    }

    /// Returns the inodes that are queued to be freed, or `None` during a [`Self::reap`], when the list would
    /// be incomplete.
    pub(crate) fn queued_reaps(&self) -> Option<Vec<Ino>> {
        let _not_reaping = self.reaping.try_lock().ok()?;
        Some(lock(&self.reap_queue).clone())
    }

    /// Frees all unlinked inodes that were queued before this call.
    pub(crate) fn reap(&self) {
        let _one_at_a_time = lock(&self.reaping);
        let inodes = std::mem::take(&mut *lock(&self.reap_queue));
        for group in inodes.chunks(GROUP_MAX) {
            let replies = self.fabric.propose_all(group.iter().map(|&ino| Op::Reap { ino }).collect());
            for (ino, reply) in group.iter().zip(replies) {
                if let Err(e) = reply {
                    kos_types::log!("kos-fuse: cannot free inode {}: {e}; the next start frees it", ino.0);
                }
            }
        }
    }

    /// Proposes a change that needs space or quota. If either is exhausted, frees the queued unlinked inodes
    /// and retries.
    pub(crate) fn propose(&self, op: Op) -> Result<Reply> {
        self.retry_after_reap(|| self.fabric.propose_once(op.clone(), exactly_once::request_id()))
    }

    /// Runs `apply`. If it fails for lack of space or quota, frees the queued unlinked inodes and retries
    /// once.
    pub(crate) fn retry_after_reap<R>(&self, apply: impl Fn() -> Result<R>) -> Result<R> {
        match apply() {
            Err(e) if matches!(e.kind(), Kind::NoSpace | Kind::QuotaExceeded) => {
                self.reap();
                apply()
            }
            result => result,
        }
    }
}

/// Splits files into batches of about [`BATCH_BYTES`], so that small files share stripes, commits and syncs.
fn batches(files: &[(Ino, Arc<OpenFile>)]) -> Vec<&[(Ino, Arc<OpenFile>)]> {
    let mut batches = Vec::new();
    let (mut start, mut bytes) = (0, 0);
    for (at, (_, file)) in files.iter().enumerate() {
        bytes += file.state().bytes();
        if bytes >= BATCH_BYTES || at + 1 - start == BATCH_FILES {
            batches.push(&files[start..=at]);
            (start, bytes) = (at + 1, 0);
        }
    }
    if start < files.len() {
        batches.push(&files[start..]);
    }
    batches
}
