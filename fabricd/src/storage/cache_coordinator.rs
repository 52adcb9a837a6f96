//! Lets the leader manage the nodes' caches of sealed (immutable) files. The leader decides which files
//! each node should cache, and tracks each node's progress in fetching them. It also has the cached copies
//! evicted when a file is unsealed.

mod local;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::sealed_cache::{self, CacheAssignment, CacheEviction, CacheReason, CacheableFile};
use kos_core::{MetadataRead, policy, read};
use kos_rpc::{SealedCacheAssignment, SealedCacheStatus};
use kos_types::limits::SEALED_CACHE_FILE_BYTES_MIN;
use kos_types::{Dirent, Error, FileKind, Ino, Kind, NodeId, Result, Seal, lock};

use super::nodes::{RemoteNode, RemoteNodes};
use crate::local::sealed_cache::{NodeSealedCache, is_dense};
use crate::sync::thread::Waiters;

/// Timeout for a node to report the status of its cache.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an unseal waits for all nodes to evict their copies of the file.
const EVICT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(5);
/// Limits on prefetching. The attribute `user.kos.near` selects which nodes should cache a file. When it
/// changes on a file or directory, that inode is queued for prefetching.
/// - `PREFETCH_QUEUE_MAX` limits the number of queued inodes.
/// - `PREFETCH_SCAN_MAX` limits the number of entries scanned below one queued directory.
/// - `LIST_PAGE` is the number of directory entries read at a time.
const PREFETCH_QUEUE_MAX: usize = 1024;
const PREFETCH_SCAN_MAX: usize = 1 << 20;
const LIST_PAGE: usize = 256;

#[derive(Default)]
struct CacheCoordinatorState {
    table: sealed_cache::SealedCachePlanner,
    /// The version of the cache assignments, which say which node should cache which files. It is incremented
    /// whenever they change.
    version: u64,
    /// For each node, the latest version of its list of files to cache that it has acknowledged.
    acknowledged: BTreeMap<NodeId, u64>,
    /// Files that are being unsealed, and must not be cached.
    unsealing: BTreeSet<Ino>,
    /// The files and directories that are waiting to be prefetched. Their `user.kos.near` attribute says
    /// which nodes should cache them.
    prefetch_queue: BTreeSet<Ino>,
}

/// Decides which nodes cache which sealed files, and tracks their progress.
pub(crate) struct CacheCoordinator {
    /// Whether the caches of other nodes are used. They are not if no other machine can connect, because no
    /// mount would then read them.
    pub(crate) uses_remote_caches: bool,
    /// A standalone node's own cache. Its methods may be called while `state` is locked.
    pub(crate) local: Option<NodeSealedCache>,
    /// The threads that wait for [`Self::needs_poll`].
    pub(crate) pollers: Waiters,
    state: Mutex<CacheCoordinatorState>,
}

/// The cache assignments that were last sent to one node.
#[derive(Default)]
pub(crate) struct SentAssignments {
    files: Option<Vec<SealedCacheAssignment>>,
    version: Option<u64>,
}

/// Marks a file as being unsealed. Until this guard is dropped, the file is not cached and new opens treat it
/// as not sealed.
pub(crate) struct UnsealGuard<'a>(&'a CacheCoordinator, Ino);

impl Drop for UnsealGuard<'_> {
    fn drop(&mut self) {
        self.0.state().unsealing.remove(&self.1);
    }
}

impl CacheCoordinator {
    pub(crate) fn new(local: Option<NodeSealedCache>, uses_remote_caches: bool) -> Self {
        let eviction = if local.is_some() { CacheEviction::LeastRecent } else { CacheEviction::LeastOpened };
        let table = sealed_cache::SealedCachePlanner::new(eviction);
        Self {
            uses_remote_caches,
            local,
            pollers: Waiters::default(),
            state: Mutex::new(CacheCoordinatorState { table, ..Default::default() }),
        }
    }

    fn state(&self) -> MutexGuard<'_, CacheCoordinatorState> {
        lock(&self.state)
    }

    fn new_version(&self, state: &mut CacheCoordinatorState) {
        state.version += 1;
        self.pollers.wake();
    }

    /// Returns the information needed to cache a file: its size, and an ID for its current sealed contents.
    /// Returns `None` if the file is not sealed or is too small to cache.
    fn cacheable_file<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Option<CacheableFile>> {
        let attr = read::inode(tables, ino)?.attr;
        if attr.size < SEALED_CACHE_FILE_BYTES_MIN || attr.has_unfetched_data() {
            return Ok(None);
        }
        Ok(read::seal(tables, &attr)?.map(|seal| CacheableFile {
            seal,
            size: attr.size,
            bytes: if is_dense(attr.size, attr.bytes) { attr.size } else { attr.bytes },
        }))
    }

    /// Records that a program has opened a sealed file. The `at` argument lists the node IDs of all machines
    /// that now have the file open.
    pub(crate) fn opened<T: MetadataRead>(&self, tables: &T, ino: Ino, at: &[NodeId]) -> Result<()> {
        let Some(file) = Self::cacheable_file(tables, ino)? else { return Ok(()) };
        let mut state = self.state();
        if !state.unsealing.contains(&ino) && state.table.opened(file, at) {
            self.new_version(&mut state);
        }
        Ok(())
    }

    /// Adds the given files to the list of files that `node` should cache. A file is skipped if it is not
    /// sealed or does not fit in the node's cache.
    pub(crate) fn assign<T: MetadataRead>(
        &self,
        tables: &T,
        files: impl Iterator<Item = Ino>,
        node: NodeId,
        why: CacheReason,
    ) -> Result<()> {
        let found = files.filter_map(|ino| match Self::cacheable_file(tables, ino) {
            // Skip a file that has been deleted.
            Err(e) if e.kind() == Kind::Stale => None,
            found => found.transpose(),
        });
        let mut found = found.collect::<Result<Vec<CacheableFile>>>()?;
        let mut state = self.state();
        found.retain(|file| !state.unsealing.contains(&file.seal.ino));
        if state.table.assign_all(&found, node, why) {
            self.new_version(&mut state);
        }
        Ok(())
    }

    /// Queues a file or directory for prefetching, because its `user.kos.near` attribute has changed. If the
    /// queue is full, the request is dropped. The affected files are then not cached until they are read.
    pub(crate) fn queue_prefetch(&self, ino: Ino) {
        let mut state = self.state();
        if state.prefetch_queue.len() < PREFETCH_QUEUE_MAX {
            state.prefetch_queue.insert(ino);
        }
    }

    /// Takes the next file or directory from the prefetch queue.
    pub(crate) fn next_prefetch(&self) -> Option<Ino> {
        self.state().prefetch_queue.pop_first()
    }

    /// Schedules the caching of all sealed files in a directory tree. `top` is the root of the tree, or a
    /// single file. Each file's `user.kos.near` attribute says which nodes should cache it.
    pub(crate) fn prefetch_tree<T: MetadataRead>(
        &self,
        tables: &T,
        nodes: &RemoteNodes,
        top: Ino,
        mut should_continue: impl FnMut() -> bool,
    ) -> Result<()> {
        let (mut stack, mut seen) = (vec![(top, 0)], 0);
        while let Some((ino, after)) = stack.pop().filter(|_| should_continue() && seen < PREFETCH_SCAN_MAX) {
            if read::inode(tables, ino)?.attr.kind != FileKind::Dir {
                self.prefetch_file(tables, nodes, ino)?;
                continue;
            }
            let entries = read::list(tables, ino, after, LIST_PAGE)?;
            stack.extend(entries.last().map(|last| (ino, last.cookie)));
            seen += entries.len();
            for Dirent { attr, .. } in entries {
                match attr.kind {
                    FileKind::Dir => stack.push((attr.ino, 0)),
                    _ if attr.sealed => self.prefetch_file(tables, nodes, attr.ino)?,
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Schedules one file to be cached in advance. The file's `user.kos.near` attribute names the
    /// nodes. The attribute may be inherited from a directory.
    pub(crate) fn prefetch_file<T: MetadataRead>(
        &self,
        tables: &T,
        nodes: &RemoteNodes,
        ino: Ino,
    ) -> Result<()> {
        if Self::cacheable_file(tables, ino)?.is_none() {
            return Ok(());
        }
        let at = policy::cache_placement_of(tables, ino)?;
        let members = nodes.all();
        let others = members.iter().map(|node| node.client.node());
        others
            .chain(self.local_node())
            .filter(|&node| at.includes(node))
            .try_for_each(|node| self.assign(tables, std::iter::once(ino), node, CacheReason::Requested))
    }

    /// Returns the nodes that have a cache entry for the file, each with the bytes fetched so far.
    pub(crate) fn holders(&self, ino: Ino) -> Vec<(NodeId, u64)> {
        self.state().table.holders(ino)
    }

    /// Returns the total size of the complete cached copies on all nodes.
    pub(crate) fn cached_bytes(&self) -> u64 {
        let remote = self.state().table.complete_bytes(|node| Some(node) != self.local_node());
        remote + self.local.as_ref().map_or(0, NodeSealedCache::complete_bytes)
    }

    /// Returns the files that are assigned to the cache of any node.
    pub(crate) fn files(&self) -> Vec<Ino> {
        self.state().table.files()
    }

    /// Returns the nodes that are assigned to cache the file, each with the bytes fetched so far.
    pub(crate) fn assigned_nodes(&self, ino: Ino) -> Vec<(NodeId, u64)> {
        self.state().table.entries(ino).collect()
    }

    /// Returns the bytes of a node's cache capacity that are not assigned to any file.
    pub(crate) fn free_capacity(&self, node: NodeId) -> u64 {
        self.state().table.free_bytes(node)
    }

    /// Whether the leader should poll a node's cache now. This is true in two cases:
    /// - The cache assignments have changed since they were last sent to the node.
    /// - A file is being unsealed.
    pub(crate) fn needs_poll(&self, sent: &SentAssignments) -> bool {
        let state = self.state();
        // Poll immediately while a file is being unsealed. Unsealing cannot finish until the nodes report
        // that they have evicted the file.
        sent.version != Some(state.version) || !state.unsealing.is_empty()
    }

    /// Asks a node for the status of its cache, and records the answer. If the list of files that the node
    /// should cache has changed, the request includes the new list.
    pub(crate) fn poll_node<T: MetadataRead>(
        &self,
        tables: &T,
        (nodes, node): (&RemoteNodes, &RemoteNode),
        sent: &mut SentAssignments,
        copies_made: &AtomicU64,
    ) -> Result<()> {
        let id = node.client.node();
        let (version, wanted) = {
            let state = self.state();
            (state.version, state.table.assignments(id))
        };
        let at = |from| {
            nodes.find(from).ok().filter(|node| node.is_reachable()).map(|node| (from, node.client.addr()))
        };
        let with_address = |CacheAssignment { file: CacheableFile { seal, size, bytes }, from }| {
            SealedCacheAssignment { seal, size, bytes, from: from.and_then(at) }
        };
        let files: Vec<_> = wanted.into_iter().map(with_address).collect();
        let is_new = sent.files.as_ref() != Some(&files);
        let response = node
            .client
            .update_sealed_cache(is_new.then(|| files.clone()), STATUS_TIMEOUT)
            .and_then(|response| response.sealed_cache_status());
        let status = match response {
            // Treat the node as having no cache. It has no memory tier, or runs a version that does not
            // support caching.
            Err(e) if matches!(e.kind(), Kind::Unsupported | Kind::Invalid) => SealedCacheStatus::default(),
            other => other.inspect_err(|_| *sent = SentAssignments::default())?,
        };
        *sent = SentAssignments { files: Some(files), version: Some(version) };
        self.record_status(tables, (id, version), &status, copies_made)
    }

    /// Records the status that a node reported after it had received `version` of its assignments.
    fn record_status<T: MetadataRead>(
        &self,
        tables: &T,
        (id, version): (NodeId, u64),
        status: &SealedCacheStatus,
        copies_made: &AtomicU64,
    ) -> Result<()> {
        let unknown = {
            let mut state = self.state();
            if state.acknowledged.insert(id, version).is_none() {
                // This is the first report from the node, so the node may be new. Recheck all cached files,
                // because their `user.kos.near` attribute may ask for a copy on this node.
                let known = state.table.files();
                state.prefetch_queue.extend(known);
            }
            copies_made.fetch_add(state.table.newly_cached(id, &status.files) as u64, Ordering::Relaxed);
            state.table.on_report(id, status.capacity, &status.files)
        };
        for seal in unknown {
            self.adopt(tables, seal, id)?;
        }
        Ok(())
    }

    /// Records that a node should keep a file that it has already cached. This is needed if an earlier leader
    /// requested the caching, because this leader has no record of that request.
    fn adopt<T: MetadataRead>(&self, tables: &T, seal: Seal, node: NodeId) -> Result<()> {
        // Ignore the cache entry of a deleted file.
        let found = match Self::cacheable_file(tables, seal.ino) {
            Err(e) if e.kind() == Kind::Stale => None,
            other => other?,
        };
        if let Some(file) = found.filter(|file| file.seal == seal) {
            let mut state = self.state();
            if !state.unsealing.contains(&seal.ino) {
                state.table.adopt(file, node);
                state.prefetch_queue.insert(seal.ino);
                self.new_version(&mut state);
            }
        }
        Ok(())
    }

    /// Stops assigning files to the cache of a node that has become unreachable.
    pub(crate) fn remove_node(&self, node: NodeId) {
        let mut state = self.state();
        if state.acknowledged.remove(&node).is_some() {
            state.table.remove_node(node);
            self.new_version(&mut state);
        }
    }

    /// Keeps slow nodes from delaying the caching of a file. Nodes fetch a file in a chain, in which each
    /// node copies from the previous one. A slow node delays all nodes after it, so this moves it to the end
    /// of the chain. Called every few seconds.
    pub(crate) fn check_slow_nodes(&self) {
        let mut state = self.state();
        if state.table.demote_slow_nodes() {
            self.new_version(&mut state);
        }
    }

    /// Halves each cached file's count of opens, so that recent opens count for more than old ones. Called
    /// once an hour.
    pub(crate) fn decay_usage(&self) {
        self.state().table.decay_opens();
    }

    /// Removes a file from all cache assignments. A copy that is open is evicted after it has been closed.
    pub(crate) fn forget(&self, ino: Ino) {
        let mut state = self.state();
        self.evict_local(ino);
        if state.table.forget(ino) {
            self.new_version(&mut state);
        }
    }

    /// Whether the file is being unsealed. New opens must then treat it as not sealed.
    pub(crate) fn is_unsealing(&self, ino: Ino) -> bool {
        self.state().unsealing.contains(&ino)
    }

    /// Makes all nodes evict their copies of a file, and prevents new copies until the returned guard is
    /// dropped.
    ///
    /// # Errors
    /// `InUse` if an application is still reading a copy, a node does not confirm the eviction, or the file
    /// is already being unsealed.
    pub(crate) fn begin_unseal(&self, ino: Ino, nodes: &RemoteNodes) -> Result<UnsealGuard<'_>> {
        let version = {
            let mut state = self.state();
            if !self.evict_local(ino) {
                return Err(Error::new(Kind::InUse, "unseal: a program is reading the cached copy"));
            }
            if !state.unsealing.insert(ino) {
                return Err(Error::new(Kind::InUse, "unseal: the file is already being unsealed"));
            }
            if state.table.forget(ino) {
                self.new_version(&mut state);
            }
            self.pollers.wake();
            state.version
        };
        let guard = UnsealGuard(self, ino);
        let until = Instant::now() + EVICT_TIMEOUT;
        loop {
            let state = self.state();
            // Do not wait for an unreachable node. Its cached copy is valid only for the current sealed
            // version of the file. Unsealing makes that version obsolete, so no mount will open the copy
            // again.
            let has_acknowledged = |node: &Arc<RemoteNode>| {
                !node.is_reachable()
                    || state.acknowledged.get(&node.client.node()).is_some_and(|sent| *sent >= version)
            };
            let all_acknowledged = !self.uses_remote_caches || nodes.all().iter().all(has_acknowledged);
            if all_acknowledged
                && state.table.holders(ino).iter().all(|&(node, _)| Some(node) == self.local_node())
            {
                drop(state);
                return Ok(guard);
            }
            drop(state);
            if Instant::now() >= until {
                let what = if all_acknowledged {
                    "unseal: a program on another machine is reading the cached copy"
                } else {
                    "unseal: a node has not confirmed that it deleted its cached copy"
                };
                return Err(Error::new(Kind::InUse, what));
            }
            thread::sleep(POLL);
        }
    }
}
