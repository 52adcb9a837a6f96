//! The leader's plan for the sealed cache: which nodes hold a complete copy of each sealed file in RAM, and
//! where each fetches it from.
//!
//! A node gets a cache entry if the file is opened repeatedly on its machine, or if caching is requested
//! explicitly. A full node evicts its least valuable entries. Nodes that fetch the same file at the same time
//! form a `chain` in which each feeds the next, so the file's shards are read only once.

mod chain;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use kos_types::{Ino, NodeId, Seal};

/// The maximum number of tracked files. At the limit, the least opened file is forgotten.
pub const FILES_MAX: usize = 8192;
/// The maximum number of cache entries on one node.
pub const COPIES_MAX: usize = 1024;
/// The number of opens, across all machines, from which a file is cached. A file that is read once may never
/// be read again.
const OPENS_MIN: u32 = 2;

/// A sealed file that can be cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct File {
    /// Identifies the file and the seal under which its contents are immutable.
    pub seal: Seal,
    /// The file's length in bytes.
    pub size: u64,
    /// The memory that one cached copy occupies.
    pub bytes: u64,
}

/// An instruction for a node to cache a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wanted {
    pub file: File,
    /// The node whose cache to fetch from, or `None` to read the file's shards.
    pub from: Option<NodeId>,
}

/// The reason why a node caches a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Why {
    /// The file was opened repeatedly.
    Opened,
    /// Caching was requested explicitly. Files that were merely opened never evict such an entry.
    Named,
}

/// The eviction priority of a cache entry: its reason, and then the file's opens per cached copy, in
/// thousandths.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Worth(Why, u64);

impl Worth {
    /// Returns true if an entry with this priority should be evicted for `new`. The required margin prevents
    /// thrashing when files are read in a cycle and so have nearly equal open counts.
    const fn yields_to(self, new: Self) -> bool {
        match (self.0, new.0) {
            (Why::Opened, Why::Named) => true,
            (Why::Named, Why::Opened) => false,
            _ => new.1 > self.1 + self.1 / 8 + 1000,
        }
    }
}

#[derive(Debug)]
struct Known {
    file: File,
    /// The number of times the file was opened, halved every hour.
    opens: u32,
    copies: BTreeMap<NodeId, Copy>,
    /// True if the leader, which manages its own cache separately, also has a copy.
    is_at_first: bool,
}

#[derive(Debug)]
struct Copy {
    why: Why,
    from: Option<NodeId>,
    /// The bytes fetched at the time of the last [`Near::judge`]. `gained` is the increase since the call
    /// before.
    done: u64,
    gained: u64,
    slow: u8,
}

impl Copy {
    const fn new(why: Why) -> Self {
        Self { why, from: None, done: 0, gained: 0, slow: 0 }
    }
}

/// A node's cache, as of its last report.
#[derive(Debug, Default)]
struct Node {
    room: u64,
    has: BTreeMap<Seal, u64>,
    /// The number of entries assigned to the node. `bytes` is their total size.
    copies: usize,
    bytes: u64,
}

/// The leader's view of all nodes' sealed caches. It exists only in memory; after a failover, the nodes
/// report their entries to the new leader.
#[derive(Debug, Default)]
pub struct Near {
    files: BTreeMap<Ino, Known>,
    nodes: BTreeMap<NodeId, Node>,
}

impl Node {
    /// Accounts for the removal of an entry of size `bytes`.
    const fn lose(&mut self, bytes: u64) {
        (self.copies, self.bytes) = (self.copies - 1, self.bytes - bytes);
    }
}

impl Known {
    /// Returns the priority of an entry if `others` other nodes also cache the file. Duplicates count for
    /// less, so that the nodes together cache more distinct files.
    fn worth(&self, why: Why, others: usize) -> Worth {
        Worth(why, u64::from(self.opens) * 1000 / (1 + others + usize::from(self.is_at_first)) as u64)
    }

    /// Returns the priority of the entry assigned to `node`, if there is one.
    fn worth_at(&self, node: NodeId) -> Option<Worth> {
        self.copies.get(&node).map(|copy| self.worth(copy.why, self.copies.len() - 1))
    }
}

impl Near {
    /// Returns the length of the file's prefix that `node` has cached.
    fn done(&self, node: NodeId, seal: Seal) -> u64 {
        self.nodes.get(&node).and_then(|node| node.has.get(&seal)).copied().unwrap_or(0)
    }

    /// Returns the state of `file`, creating it if the file is new or was sealed again.
    fn know(&mut self, file: File) -> &mut Known {
        if self.files.len() >= FILES_MAX && !self.files.contains_key(&file.seal.ino) {
            let least = self.files.iter().min_by_key(|(_, known)| (!known.copies.is_empty(), known.opens));
            if let Some(ino) = least.map(|(&ino, _)| ino) {
                self.drop_file(ino);
            }
        }
        if self.files.get(&file.seal.ino).is_some_and(|known| known.file != file) {
            self.drop_file(file.seal.ino);
        }
        let new = || Known { file, opens: 0, copies: BTreeMap::new(), is_at_first: false };
        self.files.entry(file.seal.ino).or_insert_with(new)
    }

    /// Counts an open of `file`, which is now open on the machines of the nodes `at`. Returns true if this
    /// assigned new cache entries.
    pub fn opened(&mut self, file: File, at: &[NodeId]) -> bool {
        let known = self.know(file);
        known.opens = known.opens.saturating_add(1);
        known.opens >= OPENS_MIN && at.iter().filter(|&&node| self.want(file, node, Why::Opened)).count() > 0
    }

    /// Assigns `file` to the cache of `node` if it fits, evicting less valuable entries if necessary. Returns
    /// true if the assignment is new.
    pub fn want(&mut self, file: File, node: NodeId, why: Why) -> bool {
        self.want_all(&[file], node, why)
    }

    /// Like `want`, for several files. Returns true if any assignment is new.
    pub fn want_all(&mut self, files: &[File], node: NodeId, why: Why) -> bool {
        // The list of eviction candidates is built only if a file does not fit.
        let mut others = None;
        files.iter().filter(|file| self.want_beside(&mut others, **file, node, why)).count() > 0
    }

    fn want_beside(
        &mut self,
        others: &mut Option<Vec<(Worth, File)>>,
        file: File,
        node: NodeId,
        why: Why,
    ) -> bool {
        if !self.nodes.contains_key(&node) {
            return false;
        }
        let known = self.know(file);
        if let Some(copy) = known.copies.get_mut(&node) {
            copy.why = copy.why.max(why);
            return false;
        }
        let own = known.worth(why, known.copies.len());
        let Some(Node { room, copies, bytes, .. }) = self.nodes.get(&node) else { return false };
        let (mut short, is_full) = ((bytes + file.bytes).saturating_sub(*room), *copies >= COPIES_MAX);
        if short > 0 || is_full {
            let others = others.get_or_insert_with(|| self.at(node));
            let mut left = others.len();
            while short > 0 || (is_full && left == others.len()) {
                // The candidates are sorted with the least valuable last.
                let least = left.checked_sub(1).map(|last| others[last]);
                let Some((_, least)) = least.filter(|(worth, _)| worth.yields_to(own)) else { return false };
                short = short.saturating_sub(least.bytes);
                left -= 1;
            }
            others.split_off(left).into_iter().for_each(|(_, file)| self.drop_copy(file.seal.ino, node));
        }
        self.add_copy(file, node, why);
        true
    }

    /// Records a new cache entry for `node`, and chooses its source.
    fn add_copy(&mut self, file: File, node: NodeId, why: Why) {
        let Some(taker) = self.nodes.get_mut(&node) else { return };
        (taker.copies, taker.bytes) = (taker.copies + 1, taker.bytes + file.bytes);
        self.know(file).copies.insert(node, Copy::new(why));
        self.link(file.seal.ino, node);
    }

    fn drop_copy(&mut self, ino: Ino, node: NodeId) {
        let known = self.files.get(&ino).filter(|known| known.copies.contains_key(&node));
        let Some(bytes) = known.map(|known| known.file.bytes) else { return };
        self.leave(ino, node);
        self.nodes.get_mut(&node).into_iter().for_each(|node| node.lose(bytes));
    }

    /// Forgets a file and removes its cache entries from all nodes.
    fn drop_file(&mut self, ino: Ino) -> Option<Known> {
        let gone = self.files.remove(&ino)?;
        for node in gone.copies.keys() {
            self.nodes.get_mut(node).into_iter().for_each(|node| node.lose(gone.file.bytes));
        }
        Some(gone)
    }

    /// Returns the files assigned to `node`, most valuable first.
    fn at(&self, node: NodeId) -> Vec<(Worth, File)> {
        let own = self.files.values().filter_map(|known| Some((known.worth_at(node)?, known.file)));
        let mut own: Vec<_> = own.collect();
        own.sort_unstable_by_key(|(worth, file)| (core::cmp::Reverse(*worth), file.seal));
        own
    }

    /// Records a node's report of its cache capacity and contents, and evicts entries that no longer fit.
    /// Returns the reported seals that the leader does not know, for example after a failover.
    pub fn heard(&mut self, node: NodeId, room: u64, has: &[(Seal, u64)]) -> Vec<Seal> {
        let has: BTreeMap<Seal, u64> = has.iter().copied().collect();
        // A returning node still has its old entries, so treat them all as unknown and let the caller adopt
        // them.
        let is_back = !self.nodes.contains_key(&node);
        let is_known = |seal: &&Seal| !is_back && self.files.contains_key(&seal.ino);
        let unknown = has.keys().filter(|seal| !is_known(seal)).copied().collect();
        let known = self.nodes.entry(node).or_default();
        (known.room, known.has) = (room, has);
        let mut over = known.bytes.saturating_sub(room);
        let mut own = if over > 0 { self.at(node) } else { Vec::new() };
        while over > 0
            && let Some((_, least)) = own.pop()
        {
            over = over.saturating_sub(least.bytes);
            self.drop_copy(least.seal.ino, node);
        }
        unknown
    }

    /// Registers a cache entry that `node` already has. The caller has checked that the seal is still
    /// current.
    pub fn adopt(&mut self, file: File, node: NodeId) {
        let known = self.know(file);
        known.opens = known.opens.max(1);
        if !known.copies.contains_key(&node) {
            self.add_copy(file, node, Why::Opened);
        }
    }

    /// Forgets an unreachable node and its cache entries.
    pub fn lost(&mut self, node: NodeId) {
        self.nodes.remove(&node);
        let files: Vec<Ino> = self.files.keys().copied().collect();
        files.into_iter().for_each(|ino| self.drop_copy(ino, node));
    }

    /// Removes all cache entries of a file that was unsealed or deleted. Returns true if there were any.
    pub fn forget(&mut self, ino: Ino) -> bool {
        self.drop_file(ino).is_some_and(|known| !known.copies.is_empty())
    }

    /// Records which files are in the leader's own cache.
    pub fn note_first(&mut self, has: impl Fn(Ino) -> bool) {
        self.files.iter_mut().for_each(|(&ino, known)| known.is_at_first = has(ino));
    }

    /// Halves all open counts, and forgets files that are neither used nor cached. Call this once an hour.
    pub fn halve(&mut self) {
        self.files.values_mut().for_each(|known| known.opens /= 2);
        self.files.retain(|_, known| known.opens > 0 || !known.copies.is_empty());
    }

    /// Returns the files that are assigned to at least one node.
    #[must_use]
    pub fn files(&self) -> Vec<Ino> {
        let copied = self.files.iter().filter(|(_, known)| !known.copies.is_empty());
        copied.map(|(&ino, _)| ino).collect()
    }

    /// Returns the files that `node` should cache, in the order in which to fetch them.
    #[must_use]
    pub fn wanted(&self, node: NodeId) -> Vec<Wanted> {
        let is_whole = |file: &File| self.done(node, file.seal) >= file.size;
        let from =
            |file: &File| self.files.get(&file.seal.ino)?.copies.get(&node)?.from.filter(|_| !is_whole(file));
        self.at(node).into_iter().map(|(_, file)| Wanted { file, from: from(&file) }).collect()
    }

    /// Returns the bytes of the node's cache capacity that are not assigned yet.
    #[must_use]
    pub fn free(&self, node: NodeId) -> u64 {
        self.nodes.get(&node).map_or(0, |node| node.room.saturating_sub(node.bytes))
    }

    /// Returns the nodes to which a file is assigned, each with the bytes that it has fetched so far.
    pub fn copies(&self, ino: Ino) -> impl Iterator<Item = (NodeId, u64)> {
        let known = self.files.get(&ino).into_iter();
        known.flat_map(|known| known.copies.keys().map(|&node| (node, self.done(node, known.file.seal))))
    }

    /// Returns the nodes that report data of a file, each with its cached bytes, whether or not the file is
    /// still assigned to them.
    #[must_use]
    pub fn holders(&self, ino: Ino) -> Vec<(NodeId, u64)> {
        let of = |node: &Node| {
            let range =
                Seal { ino, since: kos_types::Seq(0) }..=Seal { ino, since: kos_types::Seq(u64::MAX) };
            node.has.range(range).next_back().map(|(_, &done)| done)
        };
        self.nodes.iter().filter_map(|(&id, node)| Some((id, of(node)?))).collect()
    }
}
