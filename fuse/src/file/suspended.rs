//! Buffers whose session was fenced: they are kept, but not flushed, until the mount knows whether another client changed the file.

use std::sync::atomic::Ordering;

use kos_types::{Error, Fabric, Ino, Kind, Result, SessionId};

use super::FileTable;

impl<F: Fabric> FileTable<F> {
    /// Suspends every buffer. A buffer that is already suspended keeps its earlier session.
    pub(crate) fn suspend_all(&self, fenced: SessionId) {
        self.fences.fetch_add(1, Ordering::SeqCst);
        for file in self.known_files().into_iter().filter_map(|ino| self.find(ino)) {
            // A flush in progress fails, and puts its bytes back before it unlocks.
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
            }
        }
    }

    /// A counter that increases whenever the mount is fenced.
    pub(crate) fn fences(&self) -> u64 {
        self.fences.load(Ordering::SeqCst)
    }

    /// The fenced session in which a file's buffer was written, if the file is suspended.
    pub(crate) fn suspended_by(&self, ino: Ino) -> Option<SessionId> {
        (self.fences() > 0).then(|| self.find(ino)?.state().suspended)?
    }

    /// All suspended files.
    pub(crate) fn suspended(&self) -> Vec<Ino> {
        let mut files = if self.fences() > 0 { self.known_files() } else { Vec::new() };
        files.retain(|&ino| self.suspended_by(ino).is_some());
        files
    }

    /// Makes a fence discard the file's present buffer.
    pub(crate) fn forbid_reclaim(&self, ino: Ino) {
        if let Some(file) = self.find(ino) {
            file.state().missed_unlock = true;
        }
    }

    /// Makes a suspended buffer an ordinary one again.
    pub(crate) fn resume(&self, ino: Ino) {
        if let Some(file) = self.find(ino) {
            let mut state = file.state();
            state.suspended = None;
            // Flushes that failed during the outage have lost nothing.
            if !state.has_lost {
                state.error = None;
            }
        }
    }

    /// Resumes a suspended file if no other client has changed it, and discards its buffer otherwise. The caller holds the
    /// exclusive lease on the whole file.
    pub(crate) fn resolve(&self, ino: Ino) -> Result<()> {
        if self.suspended_by(ino).is_none() {
            return Ok(());
        }
        // Otherwise a second request could take the first one's commit for another client's change.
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
}
