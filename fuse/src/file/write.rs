//! Accepts writes into the buffers, after reserving their space and waiting for room.

use std::sync::atomic::Ordering;

use kos_types::sizing::Sizing;
use kos_types::{Fabric, Ino, Kind, Result, Source};

use super::flusher::FlusherCommand;
use super::{FileTable, writers};
use crate::eviction_wait;

fn add_user(users: &mut Vec<u32>, uid: u32) {
    if !users.contains(&uid) {
        users.push(uid);
    }
}

impl<F: Fabric> FileTable<F> {
    /// Whether too much data is buffered, so that a write must wait for a flush. This throttles programs that
    /// outpace the background flusher. `own` is the number of bytes buffered for the file being written.
    fn is_full(&self, own: usize) -> bool {
        self.dirty.load(Ordering::Relaxed) > Sizing::local().dirty_bytes
            || own > 2 * Sizing::local().flush_bytes
    }

    /// Whether a write to the file would currently have to wait for a flush.
    pub(crate) fn throttles_writes(&self, ino: Ino) -> bool {
        self.is_full(self.find(ino).map_or(0, |file| file.state().bytes()))
    }

    /// Buffers a write at offset `off`. If `off` is `None`, the data is appended. Returns the file offset at
    /// which the data was placed.
    pub(crate) fn write(&self, ino: Ino, off: Option<u64>, data: &[u8]) -> Result<u64> {
        let file = self.get_or_insert(ino);
        let is_full = || self.is_full(file.state().bytes());
        if is_full() {
            // A flush that is already running usually makes room. The program can then keep writing while the
            // background thread runs the next flush.
            drop(file.lock_flush(self.deadline())?);
        }
        if is_full() {
            // If the flush fails, refuse the write. Otherwise a program that keeps retrying would exhaust the
            // memory.
            self.flush_file(&file)?;
        }
        self.reserve(ino, off, data.len() as u64)?;
        let written = match file.write(&*self.fabric, off, data) {
            Err(e) if e.kind() == Kind::NoSpace => {
                // Many tiny writes have used up all buffers, so flush to free some. Flush errors can be
                // ignored here, because they are recorded for the affected files.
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

    /// Buffers pages that the kernel writes back from a memory mapping. The program has already modified the
    /// pages and cannot be given an error. The pages are therefore accepted even beyond space and quota
    /// limits, as long as memory is available. `on_excess` runs when the file begins to exceed a quota.
    pub(crate) fn write_mapped(
        &self,
        ino: Ino,
        off: u64,
        data: &[u8],
        on_excess: impl FnOnce(),
    ) -> Result<u64> {
        let stored = self.buffer_mapped(ino, off, data, on_excess);
        self.note_writer(ino, writers::UNKNOWN, None);
        stored
    }

    /// Records that a user has opened the file for writing.
    pub(crate) fn note_opener(&self, ino: Ino, uid: u32) {
        if let Some(file) = self.find(ino) {
            add_user(&mut file.state().written_by, uid);
        }
    }

    /// Records which thread and which user wrote to a file's buffer.
    pub(crate) fn note_writer(&self, ino: Ino, thread: u32, uid: Option<u32>) {
        if let Some(file) = self.find(ino) {
            let mut state = file.state();
            state.writers.add(thread);
            uid.into_iter().for_each(|uid| add_user(&mut state.written_by, uid));
        }
    }

    /// Whether all of the file's buffered data was written by other processes that are still running. If so,
    /// the calling process need not commit the data. The writers will commit it when they close the file.
    ///
    /// `thread` is the ID of the calling thread.
    pub(crate) fn is_written_by_others(&self, ino: Ino, thread: u32) -> bool {
        self.find(ino)
            .map(|file| file.state().writers.clone())
            .is_some_and(|writers| writers.are_others_than(thread))
    }

    fn buffer_mapped(&self, ino: Ino, off: u64, data: &[u8], on_excess: impl FnOnce()) -> Result<u64> {
        let file = self.get_or_insert(ino);
        if !file.is_overcommitted() {
            match self.write(ino, Some(off), data) {
                // Accept the data beyond the quota, and report no error. The commit will skip the quota
                // check, so the data is not at risk.
                Err(e) if e.kind() == Kind::QuotaExceeded => {
                    file.overcommit(e, false);
                    // Without the owner, the next write-back begins the checks.
                    if let Ok(attr) = self.fabric.attr(ino) {
                        self.exceeded_quotas.add(attr.uid);
                        on_excess();
                    }
                }
                Err(e) if e.kind() == Kind::NoSpace => file.overcommit(e, true),
                // The leader is unreachable, so buffer the data without reserving space for it.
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

    /// Wakes the background flush thread, so that it flushes large buffers now.
    fn wake_flusher(&self) {
        if let Some(flusher) = self.flusher.get() {
            // Ignore a failed send. Either a wake-up is already queued, or the mount is stopping and will
            // flush everything anyway.
            let _ = flusher.try_send(FlusherCommand::Flush);
        }
    }

    /// Reserves space for a write, so that a lack of space fails the write itself instead of the later flush.
    pub(crate) fn reserve(&self, ino: Ino, off: Option<u64>, bytes: u64) -> Result<()> {
        match self.fabric.reserve(ino, bytes, bytes) {
            Err(e) if matches!(e.kind(), Kind::NoSpace | Kind::QuotaExceeded) => {
                self.reap();
                // Flush all files and try again. A flush can free space in two ways:
                // - Buffered writes may need less space than they reserved.
                // - A stripe's space is counted twice until the stripe is committed.
                //
                // Flush errors can be ignored here, because they are recorded for the affected files.
                drop(self.flush_all(None));
                let grows = off.map_or(Ok(bytes), |off| self.unmapped(ino, off, bytes))?;
                eviction_wait::retry(&*self.fabric, ino, || self.fabric.reserve(ino, bytes, grows))
            }
            result => result,
        }
    }

    /// Returns how many bytes of the range have no committed data yet. These bytes are in holes or beyond the
    /// end of the file.
    pub(super) fn unmapped(&self, ino: Ino, off: u64, len: u64) -> Result<u64> {
        let map = self.fabric.extents(ino, off, len)?;
        let mapped: u64 = map.extents.iter().filter(|e| e.source != Source::Hole).map(|e| e.len).sum();
        Ok(len - mapped)
    }
}
