//! Coordinates the sealing of files with the mounts. Sealing makes a file immutable, and is refused while the
//! file is open for writing. Unsealing is refused while a mount may be caching the file.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use kos_types::fabric::Files as _;
use kos_types::{Error, Ino, Kind, NodeId, Reply, Result, lock};

use super::cache_dirs::has_writer;
use super::{OpenCounts, Sessions, await_close};

impl Sessions {
    /// Seals a file (makes it immutable), or unseals it if the `seals` flag is false. The `propose` callback
    /// commits the change to the metadata.
    pub(super) fn seal(
        &self,
        ino: Ino,
        seals: bool,
        propose: impl FnOnce() -> Result<Reply>,
    ) -> Result<Reply> {
        if !seals {
            return self.unseal(ino, propose);
        }
        let [reply] = self.seal_all(&[ino], || [propose()])?;
        reply
    }

    /// Seals several files, unless any of them is open for writing. `propose` commits the changes, and returns
    /// one result for each file.
    pub(super) fn seal_all<R: AsRef<[Result<Reply>]>>(
        &self,
        files: &[Ino],
        propose: impl FnOnce() -> R,
    ) -> Result<R> {
        let in_use = || Error::new(Kind::InUse, "seal: the file is open for writing");
        if !files.iter().all(|&ino| self.await_client_closes(ino, |opens| opens.writes > 0)) {
            return Err(in_use());
        }
        // Hold the lock until the seals are committed, so that a concurrent open sees the file as sealed.
        let table = lock(&self.table);
        if files.iter().any(|&ino| has_writer(&table, ino)) {
            return Err(in_use());
        }
        let replies = propose();
        drop(table);
        for (&ino, _) in files.iter().zip(replies.as_ref()).filter(|(_, reply)| reply.is_ok()) {
            self.node.on_sealed(ino);
        }
        Ok(replies)
    }

    /// Waits briefly until no client mount has the file open in a way for which `conflicts` returns true.
    /// Returns false after a timeout.
    fn await_client_closes(&self, ino: Ino, conflicts: impl Fn(&OpenCounts) -> bool) -> bool {
        let is_open = || {
            let table = lock(&self.table);
            let mut opens = table.opens.get(&ino).into_iter().flatten();
            opens.any(|(session, opens)| table.client_mounts.contains_key(session) && conflicts(opens))
        };
        await_close(is_open)
    }

    fn unseal(&self, ino: Ino, propose: impl FnOnce() -> Result<Reply>) -> Result<Reply> {
        {
            // Hold the lock, so that no mount borrows a cached copy if the file is sealed at this moment.
            let _no_loans = lock(&self.table);
            if !self.node.attr(ino)?.sealed {
                return propose();
            }
        }
        self.await_client_closes(ino, |_| true);

        // Call `block_caching` before locking `table`. The call waits for other nodes to drop their cached
        // copies, and holding the lock meanwhile would block every open.
        let _unseal_guard = self.node.block_caching(ino)?;
        let table = lock(&self.table);
        if table.loans.is_lent(ino) || table.awaits_reconnects() {
            return Err(Error::new(Kind::InUse, "unseal: a mount may still be reading the cached copy"));
        }
        // Refuse to unseal an open file, because a mount caches a sealed file's contents for as long as it
        // has the file open.
        if self.client_mounts.load(Ordering::SeqCst) > 0 && table.opens.contains_key(&ino) {
            return Err(Error::new(Kind::InUse, "unseal: a mount has it open"));
        }
        propose()
    }

    /// Reports the nodes on which a sealed file is open, so that the leader can decide where to cache the
    /// file. Called when a mount first opens the file. `is_local` is false for a remote mount.
    pub(super) fn opened_sealed(&self, ino: Ino, is_local: bool) {
        if !self.node.has_caches() {
            return;
        }
        let at: Vec<NodeId> = {
            let table = lock(&self.table);
            let numbers = table.opens.get(&ino).into_iter().flat_map(BTreeMap::keys);
            numbers.filter_map(|number| table.client_mounts.get(number)?.node).collect()
        };
        self.node.opened_sealed(ino, at, is_local);
    }
}
