//! The metadata server's methods for managing the sealed caches. A sealed file is immutable, so each machine
//! that reads it can cache a copy in memory.

use kos_core::read;
use kos_types::{Error, Ino, Kind, NodeId, Result};

use super::MetadataServer;
use crate::storage::cache_coordinator::UnsealGuard;

impl MetadataServer {
    /// Whether other nodes can cache sealed files.
    pub(crate) fn has_remote_caches(&self) -> bool {
        self.state.remote_sealed_caches.is_enabled && !self.nodes().is_standalone()
    }

    /// Records that a program has opened the sealed (immutable) file `ino`. The `at` argument lists the node
    /// IDs of all machines that now have the file open.
    pub(crate) fn opened_sealed(&self, ino: Ino, at: &[NodeId]) {
        log_cache_error(self.state.remote_sealed_caches.opened(&*self.state.db, ino, at));
    }

    /// Whether caching of `ino` is blocked because the file is being unsealed.
    pub(crate) fn is_caching_blocked(&self, ino: Ino) -> bool {
        self.state.remote_sealed_caches.is_unsealing(ino)
    }

    /// Makes all other nodes drop their cached copies of `ino`, and blocks caching until the returned guard
    /// is dropped.
    pub(crate) fn block_caching(&self, ino: Ino) -> Result<UnsealGuard<'_>> {
        self.state.remote_sealed_caches.begin_unseal(ino, self.nodes())
    }

    /// Starts prefetching a file that has just been sealed (made immutable). The file's `user.kos.near`
    /// attribute says which nodes should load it into their caches.
    pub(crate) fn on_sealed(&self, ino: Ino) {
        if self.has_remote_caches() {
            log_cache_error(self.state.remote_sealed_caches.prefetch_file(
                &*self.state.db,
                self.nodes(),
                ino,
            ));
        }
    }

    /// Called when `user.kos.near` has changed on a file or directory. That attribute says which nodes should
    /// cache the files, so this schedules an update of their caches.
    pub(crate) fn on_cache_attr_changed(&self, ino: Ino) {
        if self.has_remote_caches() {
            self.state.remote_sealed_caches.queue_prefetch(ino);
        }
    }

    /// Returns the value of the extended attribute `user.kos.copies`. It lists the nodes that cache this
    /// sealed file, and how many bytes each node has cached.
    pub(super) fn cache_xattr(&self, ino: Ino) -> Result<Vec<u8>> {
        let attr = read::inode(&*self.state.db, ino)?.attr;
        if !attr.sealed {
            return Err(Error::new(Kind::NoAttr, "xattr: the file is not sealed"));
        }
        let all = self.state.cache_holders(ino).into_iter();
        let all = all.map(|(node, bytes)| format!("{}={bytes}/{}", node.name(), attr.size));
        Ok(all.collect::<Vec<_>>().join(" ").into_bytes())
    }
}

/// Logs a caching error instead of returning it, because an uncached file can still be read normally.
fn log_cache_error(done: Result<()>) {
    match done {
        Err(e) if !matches!(e.kind(), Kind::Stale) => {
            kos_types::log!("fabricd: cached copies of sealed files: {e}")
        }
        _ => {}
    }
}
