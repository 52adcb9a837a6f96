//! A file that is open or has buffered writes. Reads see the committed data with the buffered writes applied
//! on top.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kos_types::{
    Attr, Error, ExtentMap, Fabric, Ino, Kind, Op, Reply, Result, SetAttr, SetSize, Source, Time, limits,
    lock,
};

use super::buffered_attrs::BufferedAttrs;
use super::deadline::{self, Deadline, TimedLock, TimedLockGuard};
use super::dirty::DirtyRanges;
use super::opens::IoMode;
use super::read::ReadData;
use super::read_cache::ReadCache;
use super::state::{FileState, FileUsers, now};
use crate::arena::{BufferOwner, InheritedBuffer, exactly_once};
use crate::kernel_cache::Backing;

/// The maximum number of attempts for one read. A read starts over if the file is flushed or committed while
/// the read is running.
const READ_TRIES: usize = 16;
/// The number of attempts that a read makes before it takes the file's flush lock. A read has to start over
/// if a flush overlaps it. On a busy machine, that could happen every time, so later attempts hold the lock
/// to keep flushes out.
const READ_TRIES_UNLOCKED: usize = 3;

/// The changes to one file that a running flush will commit: the data, the size and the mtime.
#[derive(Debug)]
pub(crate) struct FlushData {
    pub(crate) dirty: Arc<DirtyRanges>,
    pub(crate) size: Option<u64>,
    pub(crate) mtime: Option<Time>,
    pub(crate) attrs: Option<BufferedAttrs>,
    /// If true, the flush stores blocks of zeros as data instead of turning them into holes.
    pub(crate) keeps_zeros: bool,
}

/// The write buffer and usage state of a file that is open or dirty.
#[derive(Debug)]
pub(crate) struct OpenFile {
    pub(super) owner: BufferOwner,
    state: Mutex<FileState>,
    /// The file's flush lock. It is held during a flush, and during any other change to the file's committed
    /// data. Take it before locking the `state` field.
    flush: TimedLock,
    /// Notified when a writer closes the file, or when sealing or a truncation finishes.
    closed: Condvar,
}

/// Blocks reads and writes of a file during a truncation, hole punch or clone. These operations change the
/// committed data first and the buffer afterwards, so the two disagree in between.
///
/// The guard uses a flag instead of holding the file's state mutex. Holding the mutex during a slow call to
/// the node would stall access to the whole file table.
struct TruncateGuard<'a>(&'a OpenFile);

impl Drop for TruncateGuard<'_> {
    fn drop(&mut self) {
        self.0.state().truncating = false;
        self.0.closed.notify_all();
    }
}

impl OpenFile {
    pub(crate) fn new(owner: BufferOwner) -> Self {
        Self { owner, state: Mutex::default(), flush: TimedLock::default(), closed: Condvar::new() }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, FileState> {
        lock(&self.state)
    }

    /// Locks the state, after waiting for any truncation, hole punch or clone to finish.
    fn state_after_truncate(&self) -> Result<MutexGuard<'_, FileState>> {
        let state = self.state();
        if !state.truncating {
            return Ok(state);
        }
        let waited =
            self.closed.wait_timeout_while(state, deadline::REQUEST_TIMEOUT, |state| state.truncating);
        let (state, waited) = waited.unwrap_or_else(PoisonError::into_inner);
        if waited.timed_out() {
            return Err(Error::new(Kind::TimedOut, "timed out changing the size of the file"));
        }
        Ok(state)
    }

    /// Returns the idempotency key that keeps the current request's change from being applied twice after a
    /// crash. Returns `None` if the file has buffered writes: recovery commits those older writes first, so
    /// the change must then be applied again on top of them.
    fn replay_key(&self) -> Option<kos_types::IdempotencyKey> {
        exactly_once::request_id().filter(|_| self.state().is_clean())
    }

    /// Blocks reads and writes until the returned guard is dropped. The caller must hold the flush lock.
    fn begin_truncate(&self) -> TruncateGuard<'_> {
        self.state().truncating = true;
        TruncateGuard(self)
    }

    pub(crate) const fn ino(&self) -> Ino {
        self.owner.ino
    }

    /// Unregisters a descriptor. If this was the file's last descriptor and the file used FUSE passthrough,
    /// returns the backing file.
    pub(crate) fn close(&self, io_mode: IoMode, writes: bool) -> Option<Backing> {
        let mut state = self.state();
        state.opens.close(io_mode);
        if writes {
            state.users.writers = state.users.writers.saturating_sub(1);
            state.users.closing = state.users.closing.saturating_sub(1);
            self.closed.notify_all();
        }
        if state.opens.any() { None } else { state.users.backing.take() }
    }

    /// Records that an attempt to seal the file has ended. This wakes the requests that are waiting to open
    /// the file for writing.
    pub(crate) fn end_sealing(&self) {
        let mut state = self.state();
        state.users.sealing = state.users.sealing.saturating_sub(1);
        self.closed.notify_all();
    }

    /// Waits until the callback `done` returns true. Returns false if the given time passes first.
    pub(crate) fn await_close(&self, time: Duration, done: impl Fn(&FileUsers) -> bool) -> bool {
        let state = self.closed.wait_timeout_while(self.state(), time, |state| !done(&state.users));
        !state.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }

    /// Takes the flush lock. Take it before the state lock, and lock several files in inode order.
    pub(crate) fn lock_flush(&self, deadline: Deadline) -> Result<TimedLockGuard<'_>> {
        self.flush.lock(deadline)
    }

    /// Returns the file's attributes, with the size and mtime of any buffered writes applied.
    pub(crate) fn attr<F: Fabric>(&self, fabric: &F) -> Result<Attr> {
        self.state_and_attr(fabric).map(|(_, attr)| attr)
    }

    /// Locks the file's state, and returns it together with the file's attributes. The attributes include the
    /// buffered writes.
    ///
    /// The attributes are fetched from the node before the lock is taken, to avoid a deadlock. The node may
    /// wait for the file to be closed, and closing needs the lock.
    fn state_and_attr<F: Fabric>(&self, fabric: &F) -> Result<(MutexGuard<'_, FileState>, Attr)> {
        loop {
            let flushes = self.state_after_truncate()?.flushes;
            let attr = fabric.attr(self.ino())?;
            let state = self.state_after_truncate()?;
            // Use the attributes only if no flush finished while they were being fetched. Otherwise the
            // flushed writes could be missing from both the attributes and the buffer, so the loop tries
            // again.
            if state.flushes == flushes {
                let attr = state.overlay(attr);
                return Ok((state, attr));
            }
        }
    }

    /// Buffers a write at offset `off`. If `off` is `None`, the data is appended. Returns the file offset at
    /// which the data was placed, and the number of bytes by which the buffer grew.
    pub(crate) fn write<F: Fabric>(&self, fabric: &F, off: Option<u64>, data: &[u8]) -> Result<(u64, usize)> {
        let (mut state, off) = match (off, self.state_after_truncate()?) {
            (Some(off), state) => (state, off),
            (None, state) => {
                drop(state);
                let (state, attr) = self.state_and_attr(fabric)?;
                (state, exactly_once::append_at(attr.size))
            }
        };
        let end = off
            .checked_add(data.len() as u64)
            .filter(|&end| end <= limits::FILE_BYTES_MAX)
            .ok_or_else(|| Error::new(Kind::TooLarge, "write"))?;
        let before = state.dirty.bytes();
        state.users.closed_since_write = false;
        state.dirty.insert(&self.owner, off, data).inspect_err(|_| exactly_once::append_failed())?;
        let written = now();
        state.dirty.touch(off, written);
        state.size = Some(state.size.unwrap_or(0).max(end));
        state.size_min = state.size_min.map(|least| least.max(end));
        state.mtime = Some(written);
        if state.attrs.as_mut().is_some_and(|attrs| attrs.mtime.take().is_some()) {
            self.save_note(&mut state);
        }
        state.dirty_since.get_or_insert_with(Instant::now);
        Ok((off, state.dirty.bytes() - before))
    }

    /// Whether the buffer holds data that was accepted beyond a space or quota limit.
    pub(crate) fn is_overcommitted(&self) -> bool {
        self.state().overcommit_error.is_some()
    }

    /// Allows the file to buffer data without reserved space. Call this after a reservation has failed, and
    /// pass the error as `why`. If `unreported` is true, the next open of the file fails with that error.
    pub(crate) fn overcommit(&self, why: Error, unreported: bool) {
        let mut state = self.state();
        state.error_unreported |= unreported;
        state.overcommit_error = Some(why);
    }

    /// Fails with an out-of-space error if the mount has buffered data without having space for it. The error
    /// is returned only once, and then counts as reported.
    pub(crate) fn take_unreported_error(&self) -> Result<()> {
        let mut state = self.state();
        let unreported = std::mem::take(&mut state.error_unreported);
        state.overcommit_error.clone().filter(|_| unreported).map_or(Ok(()), Err)
    }

    /// Restores the writes that the mount's previous process had buffered. `inherited` must be ordered oldest
    /// first. Returns the number of bytes added.
    pub(crate) fn recover(&self, inherited: Vec<InheritedBuffer>) -> usize {
        let mut state = self.state();
        let before = state.dirty.bytes();
        for InheritedBuffer { off, buf, .. } in inherited {
            state.dirty.insert_buffer(off, buf);
        }
        if !state.dirty.is_empty() {
            state.size = state.size.max(state.dirty.end());
            state.mtime = state.mtime.max(state.dirty.mtime());
            state.dirty_since.get_or_insert_with(Instant::now);
        }
        state.dirty.bytes() - before
    }

    /// Reads `out.len()` bytes from offset `off`. The result is short only at the end of the file.
    pub(super) fn read<F: Fabric>(
        &self,
        (fabric, cache): (&F, Option<&ReadCache>),
        off: u64,
        out: &mut [u8],
        deadline: Deadline,
    ) -> Result<ReadData> {
        if let Some(read) = self.read_sealed_cache(fabric, off, out) {
            return Ok(ReadData::Filled(read));
        }
        let mut done = 0;
        while done < out.len() {
            let (read, is_complete) =
                self.read_extents((fabric, cache), off + done as u64, &mut out[done..], deadline)?;
            if is_complete && done == 0 {
                return Ok(read);
            }
            done += read.fill(&mut out[done..]);
            if is_complete {
                break;
            }
        }
        Ok(ReadData::Filled(done))
    }

    /// Tries to read a sealed (immutable) file from this machine's cached copy. The mount uses this while the
    /// file is still being loaded into the cache. Returns `None` if the requested range is not cached.
    fn read_sealed_cache<F: Fabric>(&self, fabric: &F, off: u64, out: &mut [u8]) -> Option<usize> {
        let size = self.state().users.sealed.as_ref().map(|(_, attr)| attr.size);
        let size = size.filter(|&size| size >= limits::SEALED_CACHE_FILE_BYTES_MIN)?;
        let len = size.saturating_sub(off).min(out.len() as u64) as usize;
        (len > 0 && fabric.read_cached(self.ino(), off, &mut out[..len])).then_some(len)
    }

    /// Fetches one batch of the file's extents from the node, and reads their data. The returned flag is
    /// false if the batch covered only part of the requested range.
    fn read_extents<F: Fabric>(
        &self,
        (fabric, cache): (&F, Option<&ReadCache>),
        off: u64,
        out: &mut [u8],
        deadline: Deadline,
    ) -> Result<(ReadData, bool)> {
        let len = out.len() as u64;
        let mut stripe_missing = false;
        for nth in 0..READ_TRIES {
            let _no_flush = (nth >= READ_TRIES_UNLOCKED).then(|| self.lock_flush(deadline)).transpose()?;
            let flushes = self.state_after_truncate()?.flushes;
            let map = fabric.extents(self.ino(), off, len)?;
            if let Some(kept) = cache
                .filter(|_| self.state().bytes() == 0)
                .and_then(|cache| cached_slice((fabric, cache), &map, out.len()))
            {
                let state = self.state_after_truncate()?;
                if state.flushes == flushes && state.flushing.is_empty() && state.dirty.is_empty() {
                    return Ok((kept, true));
                }
            }
            let mut end = off;
            stripe_missing = false;
            for extent in &map.extents {
                let part = &mut out[(extent.off - off) as usize..(extent.off - off + extent.len) as usize];
                end = extent.off + extent.len;
                match &extent.source {
                    Source::Hole => part.fill(0),
                    Source::Upstream => {
                        return Err(Error::new(Kind::Busy, "read: the data has not been fetched"));
                    }
                    Source::Inline(bytes) => part.copy_from_slice(bytes),
                    &Source::Stripe(id, at) => {
                        deadline.check("read: timed out waiting for the nodes")?;
                        let read = match cache {
                            Some(cache) => {
                                cache.read((id, at), part, |part| cache.ahead.read(fabric, (id, at), part))
                            }
                            None => fabric.read_stripe(id, at, part),
                        };
                        match read {
                            Err(e) if e.kind() == Kind::NotFound => stripe_missing = true,
                            other => other?,
                        }
                    }
                }
            }
            let state = self.state_after_truncate()?;
            if stripe_missing || state.flushes != flushes {
                continue;
            }
            let size = map.size.max(state.size.unwrap_or(0));
            let wanted = size.min(off.saturating_add(len));
            // The list of extents may end before the requested range does. In that case, return a short read
            // that stops at `end`, where the list stops.
            let complete = end >= wanted.min(map.size);
            let upto = if complete { wanted } else { end };
            let out = &mut out[..upto.saturating_sub(off) as usize];
            // Zero the part beyond the committed end of the file. Buffered data is overlaid next.
            if let Some(rest) = out.get_mut((end - off) as usize..) {
                rest.fill(0);
            }
            state.flushing.overlay(off, out);
            state.dirty.overlay(off, out);
            return Ok((ReadData::Filled(out.len()), complete));
        }
        if stripe_missing {
            return Err(Error::new(Kind::Io, "read: bytes of the file are lost"));
        }
        Err(Error::new(Kind::TimedOut, "read: the file changes faster than it can be read"))
    }

    /// Starts a flush by taking the dirty data, or returns `None` if there is nothing to flush. The caller
    /// must hold the flush lock.
    pub(crate) fn begin_flush(&self) -> Option<FlushData> {
        let mut state = self.state();
        if state.is_clean() || state.deleted {
            return None;
        }
        state.flushing = Arc::new(std::mem::take(&mut state.dirty));
        (state.dirty_since, state.is_new, state.is_closed) = (None, false, false);
        // A large file is flushed several times before it is closed.
        state.was_resized &= state.users.writers > 0;
        let (size, mtime) = (state.size, state.mtime);
        Some(FlushData {
            dirty: Arc::clone(&state.flushing),
            size,
            mtime,
            attrs: state.attrs,
            keeps_zeros: state.users.keeps_zeros,
        })
    }

    /// Ends a flush, and returns the number of buffered bytes released. After an error the data stays
    /// buffered. The caller must hold the flush lock.
    pub(crate) fn finish_flush(&self, taken: FlushData, result: Result<Attr>) -> usize {
        let mut state = self.state();
        state.flushing = Arc::default();
        let bytes = taken.dirty.bytes();
        match result {
            Ok(attr) => {
                state.flushes += 1;
                (state.failing, state.missed_unlock, state.attrs) = (false, false, None);
                self.save_note(&mut state);
                if state.dirty.is_empty() {
                    (state.overcommit_error, state.error_unreported) = (None, false);
                    state.writers.clear();
                }
                state.size = state.size.filter(|&size| size > attr.size);
                state.mtime = state.mtime.filter(|&time| Some(time) != taken.mtime);
                bytes
            }
            Err(_) if state.deleted => bytes,
            Err(e) => {
                // Put the data back for a later flush. Writes made since this flush began take precedence.
                let both = bytes + state.dirty.bytes();
                let Some(mut kept) = Arc::into_inner(taken.dirty) else {
                    unreachable!("only this flush and the file state referenced the ranges")
                };
                kept.merge(std::mem::take(&mut state.dirty));
                state.dirty = kept;
                state.dirty_since.get_or_insert_with(Instant::now);
                // Record the error, unless it is `Fenced`. That error only means that the mount has lost its
                // session, and the data may still be committed in the next session. An error is recorded
                // later if the data has to be discarded.
                if e.kind() != Kind::Fenced {
                    state.errors += 1;
                    state.error = Some(e);
                }
                both - state.dirty.bytes()
            }
        }
    }

    /// Ends the flush of a deleted file by discarding its buffer. Returns the number of buffered bytes
    /// released.
    pub(crate) fn finish_flush_of_removed(&self, taken: &FlushData) -> usize {
        let mut state = self.state();
        let bytes = taken.dirty.bytes() + state.dirty.bytes();
        *state = FileState { opens: state.opens, deleted: true, ..FileState::default() };
        bytes
    }

    /// Tries to buffer an attribute change of a new file, so that it is committed together with the file's
    /// first data. Returns the resulting attributes, or `None` if the change must be sent to the leader now.
    pub(crate) fn buffer_attributes<F: Fabric>(&self, fabric: &F, set: &SetAttr) -> Result<Option<Attr>> {
        let is_eligible = |state: &FileState| {
            state.is_new && !state.is_clean() && state.users.consistency == kos_types::Consistency::Strong
        };
        if !is_eligible(&self.state()) || !fabric.may_buffer_attributes(self.ino()) {
            return Ok(None);
        }
        let (mut state, mut attr) = self.state_and_attr(fabric)?;
        let attrs = state.attrs.unwrap_or_default().with(set, &attr, now()).filter(|_| is_eligible(&state));
        Ok(attrs.map(|attrs| {
            state.attrs.insert(attrs).apply(&mut attr);
            self.save_note(&mut state);
            attr
        }))
    }

    /// Changes attributes. A new size also truncates the buffer. Returns the resulting attributes and the
    /// number of buffered bytes released.
    pub(crate) fn set_attr<F: Fabric>(
        &self,
        fabric: &F,
        set: SetAttr,
        deadline: Deadline,
    ) -> Result<(Attr, usize)> {
        let _no_flush = self.lock_flush(deadline)?;
        let (size, mtime) = (set.size, set.mtime);
        let _truncating = size.is_some().then(|| self.begin_truncate());
        // Use no idempotency key if this call only clears the setuid and setgid bits. That is a side effect
        // of another change in the same FUSE request, and that change needs the key.
        let once = self.replay_key().filter(|_| set != SetAttr { kill_suidgid: true, ..SetAttr::default() });
        let attr = fabric.propose_once(Op::SetAttr { ino: self.ino(), set }, once)?.into_attr()?;
        let mut state = self.state();
        let before = state.dirty.bytes();
        if let Some(SetSize { size }) = size {
            state.dirty.remove(size, u64::MAX);
            (state.size, state.size_min) = (None, None);
            state.was_resized |= !state.is_new;
            state.flushes += 1;
        }
        if size.is_some() || mtime.is_some() {
            state.forget_mtime();
            state.flushes += 1;
        }
        state.clean_if_empty();
        Ok((state.overlay(attr), before - state.dirty.bytes()))
    }

    /// Punches a hole, and extends the file to at least `size_min` if that is given. Returns the number of
    /// buffered bytes released.
    pub(crate) fn punch<F: Fabric>(
        &self,
        fabric: &F,
        off: u64,
        len: u64,
        size_min: Option<u64>,
        deadline: Deadline,
    ) -> Result<usize> {
        let _no_flush = self.lock_flush(deadline)?;
        let _truncating = self.begin_truncate();
        let end = off.saturating_add(len);
        let size_min = {
            let mut state = self.state();
            state.dirty.split_at(end)?;
            // Commit the buffered file size in the same operation as the hole. A buffered write may have
            // extended the file. If the hole removes that write, the file must still keep its size.
            size_min.max(state.size)
        };
        // If the file must grow, send a minimum size together with the hole. An exact size would be unsafe:
        // it could shrink a file that another mount has just extended.
        let change = match size_min {
            None => Op::Punch { ino: self.ino(), off, len },
            Some(size_min) => Op::Commit {
                ino: self.ino(),
                stripes: Vec::new(),
                holes: vec![(off, len)],
                extents: Vec::new(),
                inline: Vec::new(),
                size_min,
                mtime: Some(now()),
                may_exceed_quota: false,
            },
        };
        fabric.propose_once(change, self.replay_key())?.into_attr()?;
        let mut state = self.state();
        state.flushes += 1;
        let before = state.dirty.bytes();
        state.dirty.remove(off, end);
        state.forget_mtime();
        state.clean_if_empty();
        Ok(before - state.dirty.bytes())
    }

    /// Replaces the file's contents in `off..end`. The callback `change` replaces the committed data. This
    /// function then discards the buffered data in the range. Returns the number of buffered bytes released.
    pub(crate) fn replace(
        &self,
        (off, end): (u64, u64),
        change: impl FnOnce() -> Result<Reply>,
        deadline: Deadline,
    ) -> Result<usize> {
        let _no_flush = self.lock_flush(deadline)?;
        let _truncating = self.begin_truncate();
        self.state().dirty.split_at(end)?;
        change()?.into_attr()?;
        let mut state = self.state();
        state.flushes += 1;
        let before = state.dirty.bytes();
        state.dirty.remove(off, end);
        state.clean_if_empty();
        Ok(before - state.dirty.bytes())
    }

    /// Discards the buffered writes. Every open descriptor will report the given error. Returns the number of
    /// bytes discarded, or `None` if the file was clean.
    pub(crate) fn discard(&self, why: &Error, deadline: Deadline) -> Option<usize> {
        // Wait for any flush in progress. If that flush fails, it puts its data back into the buffer, and
        // that data must be discarded too.
        let _no_flush = self.lock_flush(deadline);
        let mut state = self.state();
        if state.is_clean() {
            return None;
        }
        let bytes = state.dirty.bytes();
        (state.dirty, state.attrs) = (DirtyRanges::default(), None);
        (state.size, state.size_min, state.mtime, state.dirty_since) = (None, None, None, None);
        (state.suspended, state.has_lost, state.missed_unlock) = (None, true, false);
        self.save_note(&mut state);
        state.flushes += 1;
        state.errors += 1;
        state.error = Some(why.clone());
        Some(bytes)
    }

    /// Discards the buffer of a deleted file. Returns the number of buffered bytes released.
    pub(crate) fn drop_buffer(&self, deadline: Deadline) -> usize {
        // Wait for any flush in progress. A timeout can be ignored, because that flush will see that the file
        // was deleted and will discard its own data.
        let _no_flush = self.lock_flush(deadline);
        let mut state = self.state();
        let bytes = state.dirty.bytes();
        let users = std::mem::take(&mut state.users);
        *state = FileState { users, deleted: true, ..FileState::default() };
        bytes
    }

    /// Returns the latest flush error, if the caller has not seen it yet. `seen` counts the errors that the
    /// caller has seen, and is updated.
    pub(crate) fn unseen_error(&self, seen: &mut u64) -> Result<()> {
        let state = self.state();
        let unseen = state.errors > *seen;
        *seen = state.errors;
        match &state.error {
            Some(e) if unseen => Err(e.clone()),
            _ => Ok(()),
        }
    }

    /// Records a flush failure. Returns true if it is the first since the last successful flush.
    pub(crate) fn begins_failing(&self) -> bool {
        !std::mem::replace(&mut self.state().failing, true)
    }

    /// Returns the number of flush errors so far. A new descriptor reports only later errors.
    pub(crate) fn errors(&self) -> u64 {
        self.state().errors
    }
}

/// Tries to serve a read without copying. This works only if a single extent covers the whole read, and a single
/// entry of the cache or of the read-ahead buffer holds its data.
fn cached_slice<F: Fabric>(
    (fabric, cache): (&F, &ReadCache),
    map: &ExtentMap,
    len: usize,
) -> Option<ReadData> {
    let [extent] = &map.extents[..] else { return None };
    let Source::Stripe(id, at) = extent.source else { return None };
    if extent.len != len as u64 {
        return None;
    }
    cache.get_contiguous((id, at), len).or_else(|| {
        cache
            .ahead
            .get_contiguous(fabric, (id, at), extent.len)
            .inspect(|read| cache.record_miss((id, at), read.bytes(&[])))
    })
}
