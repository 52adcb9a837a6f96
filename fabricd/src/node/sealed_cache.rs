//! The metadata server's methods for managing the sealed caches. A sealed file is immutable, so each machine
//! that reads it can cache a copy in memory.

use std::fs::{self, File};
use std::iter;
use std::path::Path;
use std::sync::Arc;

use kos_core::read;
use kos_core::sealed_cache::CacheReason;
use kos_rpc::sealed_cache_paths;
use kos_types::{Error, Ino, Kind, NodeId, Result, ignore_not_found};

use super::MetadataServer;
use crate::events::EventLog;
use crate::local::sealed_cache::NodeSealedCache;
use crate::storage::cache_coordinator::UnsealGuard;

impl MetadataServer {
    /// Opens a standalone node's cache. The previous process's copies are kept only if its mount has survived
    /// (`resumes`), because the kernel may then still be serving reads from them.
    pub(super) fn open_sealed_cache(
        data_dir: &Path,
        resumes: bool,
        events: &Arc<EventLog>,
    ) -> Result<NodeSealedCache> {
        let dir = sealed_cache_paths::dir(data_dir);
        if !resumes {
            ignore_not_found(fs::remove_dir_all(&dir))
                .map_err(|e| Error::io("cached copies of sealed files", &e))?;
        }
        NodeSealedCache::open(dir, Arc::clone(events))
    }

    /// Whether any node can cache sealed files.
    pub(crate) fn has_caches(&self) -> bool {
        let caches = &self.state.sealed_caches;
        caches.local.is_some() || caches.uses_remote_caches && !self.state.stripes.pool.is_local()
    }

    /// Records that a program has opened the sealed (immutable) file `ino`. `at` lists the nodes of the remote
    /// mounts that have the file open. `is_local` is true if the program uses a mount on this machine.
    pub(crate) fn opened_sealed(&self, ino: Ino, mut at: Vec<NodeId>, is_local: bool) {
        at.extend(self.state.sealed_caches.local_node().filter(|_| is_local));
        log_cache_error(self.state.sealed_caches.opened(&*self.state.db, ino, &at));
    }

    /// Makes a standalone node cache a file, provided that it displaces no file that was used more recently.
    pub(super) fn cache_locally(&self, ino: Ino) {
        let caches = &self.state.sealed_caches;
        if let Some(node) = caches.local_node() {
            log_cache_error(caches.assign(&*self.state.db, iter::once(ino), node, CacheReason::Opened));
        }
    }

    /// Opens a standalone node's cached copy of a file.
    pub(super) fn open_cached(&self, ino: Ino) -> Option<File> {
        log_cache_error(self.state.sealed_caches.open_local(&*self.state.db, ino))
    }

    /// Whether caching of `ino` is blocked because the file is being unsealed.
    pub(crate) fn is_caching_blocked(&self, ino: Ino) -> bool {
        self.state.sealed_caches.is_unsealing(ino)
    }

    /// Makes all nodes drop their cached copies of `ino`, and blocks caching until the returned guard
    /// is dropped.
    pub(crate) fn block_caching(&self, ino: Ino) -> Result<UnsealGuard<'_>> {
        self.state.sealed_caches.begin_unseal(ino, self.nodes())
    }

    /// Starts prefetching a file that has just been sealed (made immutable). The file's `user.kos.near`
    /// attribute says which nodes should load it into their caches.
    pub(crate) fn on_sealed(&self, ino: Ino) {
        if self.has_caches() {
            log_cache_error(self.state.sealed_caches.prefetch_file(&*self.state.db, self.nodes(), ino));
        }
    }

    /// Called when `user.kos.near` has changed on a file or directory. That attribute says which nodes should
    /// cache the files, so this schedules an update of their caches.
    pub(crate) fn on_cache_attr_changed(&self, ino: Ino) {
        if self.has_caches() {
            self.state.sealed_caches.queue_prefetch(ino);
        }
    }

    /// Returns the value of the extended attribute `user.kos.copies`. It lists the nodes that cache this
    /// sealed file, and how many bytes each node has cached.
    pub(super) fn cache_xattr(&self, ino: Ino) -> Result<Vec<u8>> {
        let attr = read::inode(&*self.state.db, ino)?.attr;
        if !attr.sealed {
            return Err(Error::new(Kind::NoAttr, "xattr: the file is not sealed"));
        }
        let all = self.state.sealed_caches.holders(ino).into_iter();
        let all = all.map(|(node, bytes)| format!("{}={bytes}/{}", node.name(), attr.size));
        Ok(all.collect::<Vec<_>>().join(" ").into_bytes())
    }
}

/// Logs a caching error instead of returning it, because an uncached file can still be read normally.
fn log_cache_error<T: Default>(result: Result<T>) -> T {
    result.unwrap_or_else(|e| {
        if e.kind() != Kind::Stale {
            kos_types::log!("fabricd: cached copies of sealed files: {e}");
        }
        T::default()
    })
}
