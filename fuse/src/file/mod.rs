//! Write buffering, and the table of files that are open or dirty.
//!
//! `FileTable` holds one `OpenFile` for each such file. A write reserves space and is then buffered. The
//! buffers are in the *arena*, shared memory that survives a crash of this process. A read fetches the
//! committed data and overlays the buffered data.
//!
//! The main submodules are:
//! - `dirty` holds the buffered byte ranges of a file.
//! - `pack` packs those ranges into stripes.
//! - `flush` writes and commits the stripes. If a flush fails, its data stays buffered.
//! - `flusher` runs flushes in the background. Requests can also flush on demand.
//! - `losses` reports buffered data that had to be discarded.
//!
//! Lock order: take a file's flush lock before its state lock, and take the flush locks of several files in
//! inode order.

mod buffered_attrs;
mod deadline;
mod dirty;
mod flush;
mod flush_batches;
mod flusher;
mod losses;
mod mapped_quota;
mod open_file;
mod opens;
mod pack;
mod range_lru;
mod read;
mod read_ahead;
mod read_cache;
mod reap;
mod recover;
mod state;
mod suspended;
mod write;
mod write_window;
mod writers;
mod zeros;

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use kos_types::{
    Attr, Consistency, Error, Fabric, FileKind, Ino, Kind, Op, Partitioned, Result, Seal, SetAttr, Source,
    lock,
};

use deadline::{Deadline, TimedLock};
use losses::LossLog;

use crate::arena::{BufferOwner, BufferPool};
use crate::kernel_cache::Backing;
pub(crate) use deadline::REQUEST_TIMEOUT;
pub(crate) use flusher::Flusher;
use flusher::FlusherCommand;
pub(crate) use open_file::OpenFile;
pub(crate) use opens::{Caching, IoMode, OpenAccess};
pub(crate) use read::ReadData;
use read_cache::ReadCache;
pub(crate) use state::{FileUsers, now};

/// How long to wait for a FUSE RELEASE that may be in flight. close(2) returns before the mount receives the
/// RELEASE, so operations that depend on the file being closed have to wait for it. An overloaded machine
/// takes longer to deliver it.
pub(crate) fn release_wait_max() -> Duration {
    Duration::from_millis(100) * kos_types::overload_factor()
}

/// The open and dirty files of one mount.
pub(crate) struct FileTable<F> {
    fabric: Arc<F>,
    timeout: Duration,
    /// The allocator for the write buffers.
    pub(crate) buffers: Arc<BufferPool>,
    table: Partitioned<HashMap<Ino, Arc<OpenFile>>>,
    /// Total buffered bytes of all files.
    dirty: AtomicUsize,
    flusher: OnceLock<SyncSender<FlusherCommand>>,
    /// Tells the flusher that a file was closed with buffered writes.
    has_closed_files: AtomicBool,
    /// Unlinked inodes that are no longer in use, queued to be freed in a batch.
    reap_queue: Mutex<Vec<Ino>>,
    /// Held while a batch of unlinked inodes is being freed.
    reaping: Mutex<()>,
    /// Counts removals of files from `table`, so that a request can detect stale attributes.
    ///
    /// While a request fetches a file's attributes, the file may be flushed and removed. The fetched
    /// attributes would then miss the flushed writes. The request therefore fetches them again if this count
    /// has changed.
    evictions: AtomicU64,
    read_cache: ReadCache,
    write_windows: flush::WriteWindows,
    exceeded_quotas: mapped_quota::ExceededQuotas,
    /// When a read last had to wait for a download from an upstream.
    last_miss: Mutex<Option<std::time::Instant>>,
    /// The number of times that this mount has lost its session with the leader (was *fenced*).
    ///
    /// Losing a session puts the buffered writes on hold until they have been checked for conflicts with
    /// other mounts. While this count is zero, no write can be on hold, so requests skip that check.
    fences: AtomicU64,
    /// Held while the mount decides whether to keep or discard a file's buffered writes. That decision is
    /// needed after the mount has lost its session with the leader.
    resolving: TimedLock,
    pub(crate) losses: Mutex<LossLog>,
}

impl<F: Fabric> FileTable<F> {
    pub(crate) fn new(fabric: Arc<F>, timeout: Duration, buffers: Arc<BufferPool>) -> Self {
        Self {
            fabric,
            timeout,
            losses: Mutex::new(LossLog::new(Arc::clone(&buffers))),
            buffers,
            table: Partitioned::default(),
            dirty: AtomicUsize::new(0),
            flusher: OnceLock::new(),
            has_closed_files: AtomicBool::new(false),
            reap_queue: Mutex::default(),
            reaping: Mutex::default(),
            evictions: AtomicU64::new(0),
            read_cache: ReadCache::default(),
            write_windows: flush::WriteWindows::default(),
            exceeded_quotas: mapped_quota::ExceededQuotas::default(),
            last_miss: None.into(),
            fences: AtomicU64::new(0),
            resolving: TimedLock::default(),
        }
    }

    /// Returns the timeout for each separate wait within a request, such as a wait for a flush.
    pub(crate) const fn timeout(&self) -> Duration {
        self.timeout
    }

    #[cfg(test)]
    pub(crate) const fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Returns the deadline for a request that starts now.
    pub(crate) fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout)
    }

    /// Calls `select` for every file while the table is locked, and collects its results.
    fn select<T, C: FromIterator<T>>(&self, select: impl FnMut(&Arc<OpenFile>) -> Option<T>) -> C {
        self.table.lock_all().iter().flat_map(|part| part.values()).filter_map(select).collect()
    }

    pub(crate) fn find(&self, ino: Ino) -> Option<Arc<OpenFile>> {
        self.table.lock(ino.0).get(&ino).map(Arc::clone)
    }

    /// Returns the table entry for `ino`, and creates it if necessary. The file need not be open.
    pub(crate) fn get_or_insert(&self, ino: Ino) -> Arc<OpenFile> {
        let new = || Arc::new(OpenFile::new(BufferOwner { buffers: Arc::clone(&self.buffers), ino }));
        Arc::clone(self.table.lock(ino.0).entry(ino).or_insert_with(new))
    }

    /// Registers a new descriptor. Returns the file, the descriptor's I/O mode, and the backing file for FUSE
    /// passthrough, if any.
    ///
    /// - `sealed` is set only for a sealed (immutable) file. Its `Seal` identifies the version of the
    ///   contents.
    /// - `lend` is a callback that asks the node for its cached copy of the file. The copy becomes the
    ///   backing file.
    ///
    /// The backing file and the consistency mode are chosen at the file's first open, and stay the same until
    /// its last close.
    pub(crate) fn open(
        &self,
        (ino, sealed): (Ino, Option<(Seal, Attr)>),
        (access, caching, consistency): (OpenAccess, Caching, Consistency),
        lend: impl FnOnce() -> Option<Backing>,
    ) -> (Arc<OpenFile>, IoMode, Option<Backing>) {
        let file = self.get_or_insert(ino);
        let mut unused = None;
        let mut state = file.state();
        if !state.opens.any() {
            // Release the state lock before calling `lend`, to avoid a deadlock. The node may wait for the
            // file to be closed, and closing needs the lock.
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
            state.opens.open(access, caching)
        };
        state.users.writers += u32::from(access != OpenAccess::Read);
        drop(state);
        if unused.take().is_some() {
            self.fabric.return_cached(ino);
        }
        (file, io_mode, backing)
    }

    /// Unregisters a descriptor. If this was the file's last descriptor and the file used FUSE passthrough,
    /// returns the backing file.
    pub(crate) fn close(&self, ino: Ino, io_mode: IoMode, writes: bool) -> Option<Backing> {
        let ended = self.find(ino).and_then(|file| file.close(io_mode, writes));
        self.evict_if_idle(ino);
        ended
    }

    /// Records that a program has called close(2) on a writable descriptor. The kernel may be about to send a
    /// RELEASE request for it.
    pub(crate) fn note_close(&self, ino: Ino) {
        if let Some(file) = self.find(ino) {
            file.state().users.closed_since_write = true;
        }
    }

    /// Whether a truncation of the file is committed, but the writes that followed it may not be.
    pub(crate) fn was_resized(&self, ino: Ino) -> bool {
        self.find(ino).is_some_and(|file| file.state().was_resized)
    }

    /// Whether the file has a writable descriptor that bypasses the page cache.
    pub(crate) fn has_direct_writer(&self, ino: Ino) -> bool {
        self.find(ino).is_some_and(|file| file.state().opens.any_direct_writer())
    }

    /// Returns the `Seal` that a sealed (immutable) file had when it was last opened.
    ///
    /// A `Seal` identifies a version of the file's contents. It changes if another mount unseals, modifies
    /// and reseals the file. It is recorded only while other mounts exist.
    pub(crate) fn seal(&self, ino: Ino) -> Option<Seal> {
        self.find(ino)?.state().users.sealed.as_ref().map(|(seal, _)| *seal)
    }

    /// If the kernel is reading a sealed (immutable) file through FUSE passthrough, returns the attributes
    /// from the file's last open. Returns `None` for all other files.
    pub(crate) fn passthrough_attr(&self, ino: Ino) -> Option<Attr> {
        let file = self.find(ino)?;
        let users = &file.state().users;
        users.sealed.as_ref().filter(|_| users.backing.is_some()).map(|(_, attr)| attr.clone())
    }

    /// Forgets which open files are sealed. Called after the mount has lost its session, because other mounts
    /// may then have unsealed the files.
    pub(crate) fn forget_seals(&self) {
        self.table
            .lock_all()
            .iter()
            .flat_map(|part| part.values())
            .for_each(|file| file.state().users.sealed = None);
    }

    /// Whether any descriptor or mapping of a file uses the page cache.
    pub(crate) fn is_cached(&self, ino: Ino) -> bool {
        self.find(ino).is_some_and(|file| file.state().opens.may_fill_pages())
    }

    /// Records a read into the page cache. Call this before reading the data, so that a concurrent write either is
    /// part of that data or finds the record.
    pub(crate) fn note_page_fill(&self, ino: Ino) {
        if let Some(file) = self.find(ino) {
            file.state().opens.note_page_fill();
        }
    }

    /// Returns a known lower bound on an open file's size. It is reliable only under a lease, because other
    /// mounts could otherwise truncate the file.
    pub(crate) fn size_min(&self, ino: Ino) -> Option<u64> {
        self.find(ino).and_then(|file| file.state().size_min)
    }

    /// Returns a lower bound on the file's size. If no bound is known, fetches the size from the node. The
    /// caller must hold a lease on some part of the file. Any such lease keeps other mounts from truncating
    /// the file.
    pub(crate) fn fetch_size_min(&self, ino: Ino) -> Result<u64> {
        let file = self.get_or_insert(ino);
        let known = file.state().size_min;
        let size = known.map_or_else(|| file.attr(&*self.fabric).map(|attr| attr.size), Ok)?;
        file.state().size_min.get_or_insert(size);
        Ok(size)
    }

    /// Forgets the lower bound on the file's size. Called when the mount gives up a lease on the file's
    /// contents, because other mounts may then truncate the file.
    pub(crate) fn forget_size(&self, ino: Ino) {
        if let Some(file) = self.find(ino) {
            let mut state = file.state();
            (state.size_min, state.may_have_shrunk) = (None, true);
        }
    }

    /// Returns the open files whose consistency mode is `eventual`.
    pub(crate) fn eventual_files(&self) -> HashSet<Ino> {
        let eventual = |file: &OpenFile| {
            let state = file.state();
            state.opens.any() && state.users.consistency == Consistency::Eventual
        };
        self.select(|file| eventual(file).then(|| file.ino()))
    }

    /// Returns all files that are open or have buffered writes.
    pub(crate) fn known_files(&self) -> Vec<Ino> {
        self.select(|file| Some(file.ino()))
    }

    /// Returns the files that have uncommitted changes, including those whose flush is in progress.
    pub(crate) fn dirty_files(&self) -> Vec<Ino> {
        let is_dirty = |state: &state::FileState| {
            let is_flushing = !state.flushing.is_empty() || state.attrs.is_some();
            !state.deleted && (!state.is_clean() || is_flushing || state.suspended.is_some())
        };
        self.select(|file| is_dirty(&file.state()).then(|| file.ino()))
    }

    /// Returns the owners and the writers of the files whose last flush failed, or whose writes are left from a lost session.
    pub(crate) fn users_of_unflushed(&self) -> Result<HashSet<u32>> {
        let is_stuck =
            |state: &state::FileState| !state.deleted && (state.failing || state.suspended.is_some());
        let stuck: Vec<(Ino, Vec<u32>)> = self.select(|file| {
            let state = file.state();
            is_stuck(&state).then(|| (file.ino(), state.written_by.clone()))
        });
        let mut users = HashSet::new();
        for (ino, writers) in stuck {
            users.extend(writers.into_iter().chain([self.fabric.attr(ino)?.uid]));
        }
        Ok(users)
    }

    /// All files that are open.
    pub(crate) fn open_files(&self) -> Vec<Ino> {
        self.select(|file| file.state().opens.any().then(|| file.ino()))
    }

    /// Removes a file from the table if it is clean, closed and not in use by a request.
    pub(crate) fn evict_if_idle(&self, ino: Ino) {
        if let Entry::Occupied(entry) = self.table.lock(ino.0).entry(ino) {
            let state = entry.get().state();
            let idle = !state.opens.any() && state.is_clean() && state.bytes() == 0;
            drop(state);
            // Evict the file only if the table holds the sole reference to it. Any other reference belongs to
            // a request that is still using the file.
            if idle && Arc::strong_count(entry.get()) == 1 {
                self.evictions.fetch_add(1, Ordering::SeqCst);
                entry.remove();
            }
        }
    }

    /// Returns an inode's attributes, with the size and mtime of any buffered writes applied.
    pub(crate) fn attr(&self, ino: Ino) -> Result<Attr> {
        self.find(ino).map_or_else(
            || self.attr_with_buffered(|| self.fabric.attr(ino)),
            |file| file.attr(&*self.fabric),
        )
    }

    /// Calls `get` to fetch a file's committed attributes. Then updates their size and mtime to include any
    /// buffered writes.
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
        // Fetch the attributes again. `attr` is stale if the file was flushed and removed from the table
        // after `get` returned.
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

    /// Reads a file through this process's read cache. This is used for descriptors that bypass the kernel's
    /// page cache.
    pub(crate) fn read_cached(&self, ino: Ino, off: u64, out: &mut [u8]) -> Result<ReadData> {
        self.get_or_insert(ino).read((&*self.fabric, Some(&self.read_cache)), off, out, self.deadline())
    }

    /// Records a read of the given offset and length. If the file is being read sequentially, starts reading
    /// the following data in the background.
    pub(crate) fn read_ahead(&self, ino: Ino, read: (u64, u64))
    where
        F: 'static,
    {
        let ahead = &self.read_cache.ahead;
        let Some(range) = self
            .find(ino)
            .and_then(|file| file.state().streams.observe(read, read_ahead::ReadAhead::window_max()))
        else {
            return;
        };
        // Skip read-ahead if the extents cannot be looked up. The program gets the error when it reads that
        // range itself.
        let Ok(map) = self.fabric.extents(ino, range.start, range.end - range.start) else { return };
        for extent in map.extents {
            if let Source::Stripe(stripe, at) = extent.source
                && !self.read_cache.contains((stripe, at), extent.len)
            {
                ahead.request(&self.fabric, stripe, at..at + extent.len);
            }
        }
    }

    /// Makes this mount keep what its fetchers download during the next seconds.
    pub(crate) fn expect_download(&self) {
        *lock(&self.last_miss) = self.fabric.shared().then(std::time::Instant::now);
    }

    pub(crate) fn expects_download(&self) -> bool {
        lock(&self.last_miss).is_some_and(|time| time.elapsed() < read_ahead::IDLE)
    }

    fn release_buffered(&self, ino: Ino, bytes: usize) {
        self.dirty.fetch_sub(bytes, Ordering::Relaxed);
        self.fabric.release(ino, bytes as u64);
    }

    /// Discards a file's buffer, and reports the loss to the file's users and to the leader.
    pub(crate) fn discard(&self, ino: Ino, why: &Error) {
        // Lock the loss log before discarding the buffer. Otherwise a concurrent fsync could find neither
        // buffered data nor a recorded loss, and would succeed.
        let mut losses = lock(&self.losses);
        let _until_added = losses.announce(ino);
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

    /// Discards the buffers of the files that one of `users` may have written, and of the files in `also`.
    pub(crate) fn discard_of_users(&self, users: &HashSet<u32>, also: &HashSet<Ino>, why: &Error) {
        let is_concerned = |file: &OpenFile| {
            let writers = &file.state().written_by;
            also.contains(&file.ino()) || writers.is_empty() || writers.iter().any(|uid| users.contains(uid))
        };
        let concerned: Vec<Ino> = self.select(|file| is_concerned(file).then(|| file.ino()));
        concerned.into_iter().for_each(|ino| self.discard(ino, why));
    }

    /// Reports that written data was lost because the mount could not buffer it.
    pub(crate) fn record_loss(&self, ino: Ino, reason: &str) {
        let _until_added = lock(&self.losses).announce(ino);
        let path = self.fabric.report_loss(ino, reason);
        lock(&self.losses).add(ino, path);
    }

    /// Returns the file's latest flush error, if the caller's descriptor has not reported it yet. `seen`
    /// counts the errors that this descriptor has seen, and is updated.
    pub(crate) fn unseen_error(&self, ino: Ino, seen: &mut u64) -> Result<()> {
        self.find(ino).map_or(Ok(()), |file| file.unseen_error(seen))
    }

    pub(crate) fn set_attr(&self, ino: Ino, set: SetAttr) -> Result<Attr> {
        let file = self.get_or_insert(ino);
        if let Some(attr) = file.buffer_attributes(&*self.fabric, &set)? {
            return Ok(attr);
        }
        self.commit_attributes(ino)?;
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
        self.commit_attributes(ino)?;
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
        // Flush the target as well as the source. The clone may extend the target's committed size past data
        // that is still buffered. That data must be committed first.
        self.flush(from)?;
        self.flush(to)?;
        let op = Op::Clone { from, from_off, to, to_off, len };
        let range = (to_off, to_off.saturating_add(len));
        let released = self.get_or_insert(to).replace(range, || self.propose(op), self.deadline())?;
        self.release_buffered(to, released);
        Ok(())
    }
}
