//! Handles buffered writes after the mount has lost its session with the leader (was *fenced*).
//!
//! Each file with buffered writes is then *suspended*. Its writes are kept, but are on hold. They may be
//! flushed only once the mount knows that no other mount has changed the file.

use std::sync::atomic::Ordering;

use kos_types::{Error, Fabric, Ino, Kind, Result, SessionId};

use super::FileTable;

impl<F: Fabric> FileTable<F> {
    /// Stops all buffered writes from being flushed. Call this when the mount has lost its session with the
    /// leader, and pass that session's ID.
    ///
    /// The ID is recorded in each file with buffered writes. If a file still has the ID of an earlier lost
    /// session, it keeps that ID.
    pub(crate) fn suspend_all(&self, fenced: SessionId) {
        self.fences.fetch_add(1, Ordering::SeqCst);
        for file in self.known_files().into_iter().filter_map(|ino| self.find(ino)) {
            // Wait for any flush in progress. That flush will fail, and returns its data to the buffer before
            // it releases the lock.
            let _no_flush = loop {
                match file.lock_flush(self.deadline()) {
                    Ok(guard) => break guard,
                    Err(e) => {
                        kos_types::log!("kos-fuse: the next session waits for inode {}: {e}", file.ino().0)
                    }
                }
            };
            let mut state = file.state();
            if !state.is_clean() {
                state.suspended.get_or_insert(fenced);
                file.save_note(&mut state);
            }
        }
    }

    /// Returns how many times the mount has lost its session with the leader.
    pub(crate) fn fences(&self) -> u64 {
        self.fences.load(Ordering::SeqCst)
    }

    /// Checks whether the file has buffered writes that are on hold because the mount lost its session. If
    /// so, returns the ID of that session.
    pub(crate) fn suspended_by(&self, ino: Ino) -> Option<SessionId> {
        (self.fences() > 0).then(|| self.find(ino)?.state().suspended)?
    }

    /// Returns the files whose buffered writes are on hold because the mount lost its session.
    pub(crate) fn suspended(&self) -> Vec<Ino> {
        let mut files = if self.fences() > 0 { self.known_files() } else { Vec::new() };
        files.retain(|&ino| self.suspended_by(ino).is_some());
        files
    }

    /// Marks the file's buffered writes as valid only in the current session. If the mount loses the session
    /// before committing them, it discards them.
    pub(crate) fn forbid_reclaim(&self, ino: Ino) {
        if let Some(file) = self.find(ino) {
            let mut state = file.state();
            state.missed_unlock = true;
            file.save_note(&mut state);
        }
    }

    /// Allows the file's buffered writes to be flushed again. They were put on hold when the mount lost its
    /// session.
    pub(crate) fn resume(&self, ino: Ino) {
        if let Some(file) = self.find(ino) {
            let mut state = file.state();
            state.suspended = None;
            file.save_note(&mut state);
            // Clear the error of any flush that failed during the outage, unless data was really lost.
            if !state.has_lost {
                state.error = None;
            }
        }
    }

    /// Decides what happens to a file's buffered writes after the mount has lost its session. If no other
    /// mount has changed the file, the writes may be flushed again. Otherwise they are discarded. The caller
    /// must hold an exclusive lease on the whole file.
    pub(crate) fn resolve(&self, ino: Ino) -> Result<()> {
        if self.suspended_by(ino).is_none() {
            return Ok(());
        }
        // Let only one request decide at a time. Otherwise one request could commit the buffer, and a second
        // request would mistake that commit for another mount's change.
        let _one_at_a_time = self.resolving.lock(self.deadline())?;
        let Some(fenced) = self.suspended_by(ino) else { return Ok(()) };
        let missed_unlock = self.find(ino).is_some_and(|file| file.state().missed_unlock);
        if !missed_unlock && self.fabric.is_unchanged_since(fenced, ino)? {
            self.resume(ino);
        } else {
            let why = "another client may have changed the file while this mount was fenced";
            self.discard(ino, &Error::new(Kind::Io, why));
        }
        Ok(())
    }

    /// Reports the loss of a file whose deferred create the leader has refused, and discards its buffer.
    pub(crate) fn discard_new(&self, create: &kos_types::DeferredCreate, why: &Error) {
        let name = String::from_utf8_lossy(&create.name);
        let why = Error::new(Kind::Io, format!("cannot create {name:?}: {why}"));
        let dir = self.fabric.report_loss(create.parent, &why.to_string());
        kos_types::lock(&self.losses)
            .add(create.ino, Some(dir.map_or_else(|| name.to_string(), |dir| format!("{dir}/{name}"))));
        [create.ino, create.parent].into_iter().for_each(|ino| self.inherit_loss(ino));
        if let Some(bytes) = self.find(create.ino).and_then(|file| file.discard(&why, self.deadline())) {
            self.release_buffered(create.ino, bytes);
        }
    }
}
