//! Coordinates the cache of a standalone node. That cache is in this process, so calls replace the network
//! requests, and evictions take effect at once.

use std::fs::File;
use std::sync::atomic::AtomicU64;

use kos_core::MetadataRead;
use kos_core::sealed_cache::{CacheAssignment, CacheableFile};
use kos_rpc::SealedCacheAssignment;
use kos_types::{Ino, NodeId, Result, Seal};

use super::{CacheCoordinator, SentAssignments};

impl CacheCoordinator {
    /// Returns the node ID of the cache in this process, if there is one.
    pub(crate) fn local_node(&self) -> Option<NodeId> {
        self.local.as_ref().map(|_| NodeId::FIRST)
    }

    /// Passes the local cache its assignments, and records its status. `usage` is the used and total bytes of
    /// the memory tier.
    pub(crate) fn poll_local<T: MetadataRead>(
        &self,
        tables: &T,
        usage: (u64, u64),
        sent: &mut SentAssignments,
        copies_made: &AtomicU64,
    ) -> Result<()> {
        let Some((id, cache)) = self.local_node().zip(self.local.as_ref()) else { return Ok(()) };
        let from_shards = |CacheAssignment { file: CacheableFile { seal, size, bytes }, .. }| {
            SealedCacheAssignment { seal, size, bytes, from: None }
        };
        // Hold the lock during the update, so that an outdated list cannot undo an eviction.
        let state = self.state();
        let version = state.version;
        let files = state.table.assignments(id).into_iter().map(from_shards).collect();
        let mut status = cache.update(Some(files), usage)?;
        // The cache evicts a file once two polls have omitted it. Only the first list can be incomplete here.
        if sent.version.is_some() {
            status = cache.update(None, usage)?;
        }
        drop(state);
        sent.version = Some(version);
        self.record_status(tables, (id, version), &status, copies_made)
    }

    /// Asks for an early poll, so that a new local copy is reported without delay.
    pub(crate) fn request_poll(&self) {
        self.new_version(&mut self.state());
    }

    /// Stops trying to cache a version of a file, until it is opened or requested again.
    pub(crate) fn give_up(&self, seal: Seal) {
        let mut state = self.state();
        if state.table.tracks(seal) {
            self.evict_local(seal.ino);
            state.table.forget(seal.ino);
            self.new_version(&mut state);
        }
    }

    /// Opens the local copy of a file's current contents, if it is complete.
    pub(crate) fn open_local<T: MetadataRead>(&self, tables: &T, ino: Ino) -> Result<Option<File>> {
        let Some(cache) = &self.local else { return Ok(None) };
        // Hold the lock throughout, so that no unseal begins between the check and the open.
        let state = self.state();
        let file = Self::cacheable_file(tables, ino)?.filter(|_| !state.unsealing.contains(&ino));
        file.map_or(Ok(None), |file| cache.open_complete(file.seal))
    }

    /// Returns false if the local copy stays because an application has it open.
    pub(super) fn evict_local(&self, ino: Ino) -> bool {
        self.local.as_ref().is_none_or(|cache| cache.evict(ino))
    }
}
