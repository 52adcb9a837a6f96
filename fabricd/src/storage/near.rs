//! The leader's coordination of the sealed-file caches on other nodes: which files each node should cache,
//! how much it has fetched, and which files are being unsealed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use kos_core::near::{self, File, Wanted, Why};
use kos_core::{Tables, policy, read};
use kos_rpc::{NearFile, NearStatus};
use kos_types::{Dirent, Error, FileKind, Ino, Kind, NodeId, Result, Seal, lock};

use super::nodes::{Nodes, OtherNode};
use super::sealed_copies::{BYTES_MIN, bytes_of};

/// Timeout for a node to report the status of its cache.
const LIMIT: Duration = Duration::from_secs(2);
/// How long an unseal waits for all nodes to evict their copies of the file.
const DROP_LIMIT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(5);
/// Limits for applying a changed `user.kos.near` attribute: the number of queued inodes, the entries scanned
/// below one directory, and the page size of that scan.
const SPREADS_MAX: usize = 1024;
const SPREAD_MAX: usize = 1 << 20;
const LIST: usize = 256;

#[derive(Default)]
struct State {
    table: near::Near,
    /// Incremented whenever the cache assignments in `table` change.
    version: u64,
    /// The latest version of the assignments that each node has acknowledged.
    told: BTreeMap<NodeId, u64>,
    /// Files that are being unsealed, and must not be cached.
    barred: BTreeSet<Ino>,
    /// Files and directories whose sealed files have yet to be assigned according to their `user.kos.near`
    /// attribute.
    to_spread: BTreeSet<Ino>,
}

/// Decides which nodes cache which sealed files, and tracks their progress.
pub(crate) struct Near {
    /// Whether the cluster can include other machines. If not, no mount would read the caches of other nodes.
    pub(crate) is_used: bool,
    state: Mutex<State>,
}

/// The cache assignments that were last sent to one node.
#[derive(Default)]
pub(crate) struct Told {
    files: Option<Vec<NearFile>>,
    version: Option<u64>,
}

/// Marks a file as being unsealed. Until this guard is dropped, the file is not cached and new opens treat it
/// as not sealed.
pub(crate) struct Barred<'a>(&'a Near, Ino);

impl Drop for Barred<'_> {
    fn drop(&mut self) {
        self.0.state().barred.remove(&self.1);
    }
}

impl Near {
    pub(crate) fn new(is_used: bool) -> Self {
        Self { is_used, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns the file's current seal and size, or `None` if it is not sealed or is too small to cache.
    fn find<T: Tables>(tables: &T, ino: Ino) -> Result<Option<File>> {
        let attr = read::inode(tables, ino)?.attr;
        if attr.size < BYTES_MIN {
            return Ok(None);
        }
        Ok(read::seal(tables, &attr)?.map(|seal| File { seal, size: attr.size, bytes: bytes_of(&attr).0 }))
    }

    /// Records an open of a sealed file. `at` lists the nodes on whose machines the file is now open.
    pub(crate) fn opened<T: Tables>(&self, tables: &T, ino: Ino, at: &[NodeId]) -> Result<()> {
        let Some(file) = Self::find(tables, ino)? else { return Ok(()) };
        let mut state = self.state();
        if !state.barred.contains(&ino) && state.table.opened(file, at) {
            state.version += 1;
        }
        Ok(())
    }

    /// Assigns the sealed files among `files` to the cache of `node`, as far as they fit.
    pub(crate) fn want<T: Tables>(
        &self,
        tables: &T,
        files: impl Iterator<Item = Ino>,
        node: NodeId,
        why: Why,
    ) -> Result<()> {
        let found = files.filter_map(|ino| match Self::find(tables, ino) {
            // The file was deleted.
            Err(e) if e.kind() == Kind::Stale => None,
            found => found.transpose(),
        });
        let mut found = found.collect::<Result<Vec<File>>>()?;
        let mut state = self.state();
        found.retain(|file| !state.barred.contains(&file.seal.ino));
        if state.table.want_all(&found, node, why) {
            state.version += 1;
        }
        Ok(())
    }

    /// Queues a file or directory whose `user.kos.near` attribute has changed. If the queue is full, its
    /// files are cached only when they are read.
    pub(crate) fn spread_later(&self, ino: Ino) {
        let mut state = self.state();
        if state.to_spread.len() < SPREADS_MAX {
            state.to_spread.insert(ino);
        }
    }

    /// Dequeues the next inode whose `user.kos.near` attribute must be applied.
    pub(crate) fn next_spread(&self) -> Option<Ino> {
        self.state().to_spread.pop_first()
    }

    /// Assigns each sealed file at or below `top` to the nodes that its `user.kos.near` attribute selects.
    pub(crate) fn spread<T: Tables>(
        &self,
        tables: &T,
        nodes: &Nodes,
        top: Ino,
        go_on: impl Fn() -> bool,
    ) -> Result<()> {
        let (mut left, mut seen) = (vec![(top, 0)], 0);
        while let Some((ino, after)) = left.pop().filter(|_| go_on() && seen < SPREAD_MAX) {
            if read::inode(tables, ino)?.attr.kind != FileKind::Dir {
                self.want_at(tables, nodes, ino)?;
                continue;
            }
            let entries = read::list(tables, ino, after, LIST)?;
            left.extend(entries.last().map(|last| (ino, last.cookie)));
            seen += entries.len();
            for Dirent { attr, .. } in entries {
                match attr.kind {
                    FileKind::Dir => left.push((attr.ino, 0)),
                    _ if attr.sealed => self.want_at(tables, nodes, attr.ino)?,
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Assigns one file to the nodes that its own or its inherited `user.kos.near` attribute selects.
    pub(crate) fn want_at<T: Tables>(&self, tables: &T, nodes: &Nodes, ino: Ino) -> Result<()> {
        if Self::find(tables, ino)?.is_none() {
            return Ok(());
        }
        let at = policy::near(tables, ino)?;
        let others = nodes.all().iter().map(|node| node.client.node());
        others
            .filter(|&node| at.has(node))
            .try_for_each(|node| self.want(tables, std::iter::once(ino), node, Why::Named))
    }

    /// Returns the nodes that have a cache entry for the file, each with the bytes fetched so far.
    pub(crate) fn holders(&self, ino: Ino) -> Vec<(NodeId, u64)> {
        self.state().table.holders(ino)
    }

    /// Returns the files that are assigned to the cache of any node.
    pub(crate) fn files(&self) -> Vec<Ino> {
        self.state().table.files()
    }

    /// Returns the nodes that are assigned to cache the file, each with the bytes fetched so far.
    pub(crate) fn copies(&self, ino: Ino) -> Vec<(NodeId, u64)> {
        self.state().table.copies(ino).collect()
    }

    /// Returns the bytes of a node's cache capacity that are not assigned to any file.
    pub(crate) fn free(&self, node: NodeId) -> u64 {
        self.state().table.free(node)
    }

    /// Whether the node should be polled now, because the assignments have changed since they were sent or an
    /// unseal is in progress.
    pub(crate) fn has_news(&self, told: &Told) -> bool {
        let state = self.state();
        // An unseal waits for the nodes' reports, so poll without delay while one is in progress.
        told.version != Some(state.version) || !state.barred.is_empty()
    }

    /// Polls a node: sends its list of files to cache if that has changed, and records the status that it
    /// returns.
    pub(crate) fn exchange<T: Tables>(
        &self,
        tables: &T,
        (nodes, node): (&Nodes, &OtherNode),
        told: &mut Told,
    ) -> Result<()> {
        let id = node.client.node();
        let (version, wanted) = {
            let state = self.state();
            (state.version, state.table.wanted(id))
        };
        let at =
            |from| nodes.find(from).ok().filter(|node| node.answers()).map(|node| (from, node.client.addr()));
        let with_address = |Wanted { file: File { seal, size, bytes }, from }| NearFile {
            seal,
            size,
            bytes,
            from: from.and_then(at),
        };
        let files: Vec<_> = wanted.into_iter().map(with_address).collect();
        let is_new = told.files.as_ref() != Some(&files);
        let asked = node.client.near(is_new.then(|| files.clone()), LIMIT).and_then(|asked| asked.near());
        let status = match asked {
            // The node has no memory tier, or its version does not support the cache.
            Err(e) if matches!(e.kind(), Kind::Unsupported | Kind::Invalid) => NearStatus::default(),
            other => other.inspect_err(|_| *told = Told::default())?,
        };
        *told = Told { files: Some(files), version: Some(version) };
        let unknown = {
            let mut state = self.state();
            if state.told.insert(id, version).is_none() {
                // The node may be new, so check whether the attributes of known files select it.
                let known = state.table.files();
                state.to_spread.extend(known);
            }
            state.table.heard(id, status.room, &status.files)
        };
        for seal in unknown {
            self.adopt(tables, seal, id)?;
        }
        Ok(())
    }

    /// Takes over a cache entry that `node` reports but this leader does not know, because an earlier leader
    /// assigned it.
    fn adopt<T: Tables>(&self, tables: &T, seal: Seal, node: NodeId) -> Result<()> {
        // Ignore the cache entry of a deleted file.
        let found = match Self::find(tables, seal.ino) {
            Err(e) if e.kind() == Kind::Stale => None,
            other => other?,
        };
        if let Some(file) = found.filter(|file| file.seal == seal) {
            let mut state = self.state();
            if !state.barred.contains(&seal.ino) {
                state.table.adopt(file, node);
                state.to_spread.insert(seal.ino);
                state.version += 1;
            }
        }
        Ok(())
    }

    /// Removes an unreachable node from the cache plan.
    pub(crate) fn lost(&self, node: NodeId) {
        let mut state = self.state();
        if state.told.remove(&node).is_some() {
            state.table.lost(node);
            state.version += 1;
        }
    }

    /// Records which files are in the leader's own cache, as reported by `has`.
    pub(crate) fn note_first(&self, has: impl Fn(Ino) -> bool) {
        self.state().table.note_first(has);
    }

    /// Checks for slow nodes that delay the nodes fetching from them, and reorders those chains. Called every
    /// few seconds.
    pub(crate) fn judge(&self) {
        let mut state = self.state();
        if state.table.judge() {
            state.version += 1;
        }
    }

    /// Halves the usage counts of the cached files, so that old opens lose weight. Called once an hour.
    pub(crate) fn halve(&self) {
        self.state().table.halve();
    }

    /// Removes a deleted file from all cache assignments.
    pub(crate) fn forget(&self, ino: Ino) {
        let mut state = self.state();
        if state.table.forget(ino) {
            state.version += 1;
        }
    }

    /// Whether the file is being unsealed. New opens must then treat it as not sealed.
    pub(crate) fn is_barred(&self, ino: Ino) -> bool {
        self.state().barred.contains(&ino)
    }

    /// Makes all nodes evict their copies of a file, and prevents new copies until the returned guard is
    /// dropped.
    ///
    /// # Errors
    /// `InUse` if an application is still reading a copy, a node does not confirm the eviction, or the file
    /// is already being unsealed.
    pub(crate) fn bar(&self, ino: Ino, nodes: &Nodes) -> Result<Barred<'_>> {
        let version = {
            let mut state = self.state();
            if !state.barred.insert(ino) {
                return Err(Error::new(Kind::InUse, "unseal: the file is already being unsealed"));
            }
            if state.table.forget(ino) {
                state.version += 1;
            }
            state.version
        };
        let barred = Barred(self, ino);
        let until = Instant::now() + DROP_LIMIT;
        loop {
            let state = self.state();
            // Do not wait for an unreachable node. Its copy belongs to the old seal, so no mount will open it
            // again.
            let knows = |node: &OtherNode| {
                !node.answers() || state.told.get(&node.client.node()).is_some_and(|told| *told >= version)
            };
            let is_told = !self.is_used || nodes.all().iter().all(knows);
            if is_told && state.table.holders(ino).is_empty() {
                drop(state);
                return Ok(barred);
            }
            drop(state);
            if Instant::now() >= until {
                let what = if is_told {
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
