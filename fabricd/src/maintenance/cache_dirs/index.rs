//! The evictor's in-memory index of one cache directory, and the eviction of a batch of its files. Times are
//! microseconds since 1970.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use kos_core::cache_dir::{self, CacheDir};
use kos_core::cache_eviction::{
    EMPTY_DIR_AGE, EvictionGoal, EvictionReason, UseOrder, is_protected, micros, stored_use,
};
use kos_core::{cache_tree, read};
use kos_types::limits::LIST_ENTRIES_MAX;
use kos_types::upstream::UpstreamOp;
use kos_types::{
    APPEND_ONLY, Attr, Error, EvictedName, FileKind, IMMUTABLE, Ino, Kind, Op, RenameMode, Result,
};

use crate::committer::{NodeState, now};
use crate::storage::cache_dirs::{BATCH_NAMES_MAX, CacheCounters, EvictionHooks};

/// The maximum number of inodes that one round loads, or examines for eviction.
const ROUND_INODES_MAX: usize = 4096;

/// Whether evicting this inode would free anything. A file that comes from external storage keeps its name
/// when it is evicted, so it qualifies only while it holds data.
const fn is_evictable(attr: &Attr) -> bool {
    !attr.is_upstream() || attr.bytes > 0
}

#[derive(Default)]
struct EvictionBatch {
    names: Vec<EvictedName>,
    /// The inodes that the entries in `names` refer to, each with the reason for its eviction. The reason is
    /// `None` for a directory, because the eviction counters count only files.
    inodes: Vec<(Attr, Option<EvictionReason>)>,
}

impl EvictionBatch {
    const fn room(&self) -> usize {
        BATCH_NAMES_MAX - self.names.len()
    }
}

/// The outcome of an attempt to evict a moved tree.
#[derive(PartialEq, Eq)]
enum TreeEviction {
    Begun,
    /// Another file of the tree was used more recently. All its files now have that place in the order.
    Postponed,
    /// A file of the tree must not be evicted.
    Blocked,
}

pub(super) struct CacheIndex<'a> {
    node: &'a NodeState,
    hooks: &'a dyn EvictionHooks,
    pub(super) cache: CacheDir,
    /// All inodes in the cache except directories.
    pub(super) files: UseOrder,
    /// The subdirectories, ordered by when they were last known to be in use.
    dirs: UseOrder,
    /// The directories whose entries are not loaded yet, each with the readdir position at which to continue.
    unloaded: VecDeque<(Ino, u64)>,
    /// The files that must be evicted because their data is lost.
    pub(super) lost: BTreeSet<Ino>,
    /// The trees that have lost their names, and whose entries must be deleted before anything else.
    evicted_trees: VecDeque<(Ino, EvictionReason)>,
    pub(super) goal: EvictionGoal,
    pub(super) counters: CacheCounters,
}

impl<'a> CacheIndex<'a> {
    pub(super) fn new(node: &'a NodeState, hooks: &'a dyn EvictionHooks, cache: CacheDir) -> Self {
        Self {
            node,
            hooks,
            cache,
            files: UseOrder::default(),
            dirs: UseOrder::default(),
            unloaded: VecDeque::from([(cache.root, 0)]),
            lost: BTreeSet::new(),
            evicted_trees: VecDeque::new(),
            goal: EvictionGoal::default(),
            counters: CacheCounters::default(),
        }
    }

    /// Starts to load the whole directory tree again. The files keep their recorded times of last use.
    pub(super) fn reload(&mut self) {
        (self.dirs, self.unloaded) = (UseOrder::default(), VecDeque::from([(self.cache.root, 0)]));
    }

    pub(super) fn is_loading(&self) -> bool {
        !self.unloaded.is_empty()
    }

    /// Loads the next part of the directory tree from the metadata.
    pub(super) fn load_some(&mut self) -> Result<()> {
        let (mut loaded, now) = (0, micros(now()));
        while loaded < ROUND_INODES_MAX
            && let Some((dir, after)) = self.unloaded.pop_front()
        {
            let entries = match read::list(&*self.node.db, dir, after, LIST_ENTRIES_MAX) {
                // Skip a directory that was removed after it was queued.
                Err(e) if e.kind() == Kind::Stale => continue,
                entries => entries?,
            };
            loaded += entries.len().max(1);
            self.unloaded.extend(entries.last().map(|last| (dir, last.cookie)));
            for entry in entries {
                self.record(&entry.attr, stored_use(&entry.attr, now));
                if entry.attr.kind == FileKind::Dir && entry.name == cache_tree::evicted_name(entry.attr.ino)
                {
                    // Finish an eviction that was interrupted.
                    self.evicted_trees.push_back((entry.attr.ino, EvictionReason::Limit));
                }
            }
        }
        Ok(())
    }

    /// Records that an inode was used at the given time. An unknown directory is queued for loading. Returns true if
    /// the inode is a file that was not in the index.
    pub(super) fn record(&mut self, attr: &Attr, time: u64) -> bool {
        if attr.kind != FileKind::Dir {
            return is_evictable(attr) && self.files.record(attr.ino, time);
        }
        if self.dirs.record(attr.ino, time) {
            self.unloaded.push_back((attr.ino, 0));
        }
        false
    }

    pub(super) fn forget(&mut self, ino: Ino) {
        self.files.remove(ino);
        self.dirs.remove(ino);
        self.lost.remove(&ino);
    }

    /// Evicts one batch of files and directories. Returns the number of directory entries in the batch.
    pub(super) fn evict_batch(&mut self, now: u64) -> Result<u32> {
        let mut batch = EvictionBatch::default();
        if self.evicted_trees.is_empty() {
            self.choose_lost_files(&mut batch, now)?;
            while batch.names.is_empty()
                && self.evicted_trees.is_empty()
                && self.choose_oldest_files(&mut batch, now)?
            {}
            self.choose_empty_dirs(&mut batch, now)?;
        }
        while batch.names.is_empty()
            && let Some(&(top, reason)) = self.evicted_trees.front()
        {
            self.choose_entries_of(top, &mut batch, reason)?;
            if batch.names.is_empty() {
                // Any entries that must stay for now are later evicted one by one.
                self.evicted_trees.pop_front();
            }
        }
        if batch.names.is_empty() {
            return Ok(0);
        }
        if self.cache.is_upstream {
            let op = UpstreamOp::Release(batch.names.iter().map(|name| name.ino).collect());
            self.node.propose(Op::Upstream { root: self.cache.root, op })?;
        } else {
            self.hooks.evict(self.cache.root, &batch.names)?;
        }
        for (attr, reason) in batch.inodes {
            // Do not count an inode that has survived the eviction. It was renamed or opened for writing
            // meanwhile, or has further hard links.
            if self.attr(attr.ino)?.is_some() {
                continue;
            }
            if let Some((reason, used)) = reason.zip(self.files.remove(attr.ino)) {
                self.counters.evicted[reason as usize] += 1;
                if reason != EvictionReason::Lost {
                    self.counters.evicted_age = Some(Duration::from_micros(now.saturating_sub(used)));
                }
            }
            self.goal.deduct(attr.bytes);
            self.forget(attr.ino);
        }
        Ok(batch.names.len() as u32)
    }

    /// Returns an inode's attributes, or `None` if the inode is gone or evicting it would free nothing.
    fn attr(&self, ino: Ino) -> Result<Option<Attr>> {
        Ok(cache_dir::entry(&*self.node.db, ino)?.map(|inode| inode.attr).filter(is_evictable))
    }

    fn choose_lost_files(&mut self, batch: &mut EvictionBatch, now: u64) -> Result<()> {
        for ino in self.lost.iter().copied().take(batch.room()).collect::<Vec<_>>() {
            if batch.room() == 0 {
                break;
            }
            let is_chosen = match (self.attr(ino)?, self.moved_tree_of(ino)?) {
                (Some(_), Some(top)) => {
                    self.evict_tree(&top, (u64::MAX, EvictionReason::Lost), now)? == TreeEviction::Begun
                }
                (Some(attr), None) => self.try_add(batch, &attr, Some(EvictionReason::Lost), now)?,
                (None, _) => false,
            };
            // The file was deleted, or cannot be evicted yet. If it still exists, a later scan for lost data
            // finds it again.
            if !is_chosen {
                self.lost.remove(&ino);
            }
        }
        Ok(())
    }

    /// Returns true if a tree has moved back in the order, so that another call may find other files.
    fn choose_oldest_files(&mut self, batch: &mut EvictionBatch, now: u64) -> Result<bool> {
        let (mut goal, mut has_postponed) = (self.goal, false);
        let due = self.files.oldest_first().take_while(|&(used, _)| !goal.is_met(used));
        for (used, ino) in due.take(ROUND_INODES_MAX).collect::<Vec<_>>() {
            if goal.is_met(used) || batch.room() == 0 || !self.evicted_trees.is_empty() {
                break;
            }
            if self.files.last_use(ino) != Some(used) {
                continue;
            }
            let Some(attr) = self.attr(ino)? else {
                self.forget(ino);
                continue;
            };
            let tree = self.moved_tree_of(ino)?;
            // An empty file stands for its whole tree.
            let reason = goal.reason(used, attr.bytes.max(tree.is_some().into()));
            if let Some((top, reason)) = tree.zip(reason) {
                has_postponed |= self.evict_tree(&top, (used, reason), now)? == TreeEviction::Postponed;
            } else if reason.is_some() && self.try_add(batch, &attr, reason, now)? {
                goal.deduct(attr.bytes);
            } else {
                // Treat a skipped file as just used, so that the next round gets to the files behind it.
                self.files.record(ino, now);
            }
        }
        Ok(has_postponed)
    }

    /// Returns the top of a [moved tree](cache_tree) in which the inode has a name.
    fn moved_tree_of(&self, ino: Ino) -> Result<Option<EvictedName>> {
        if self.cache.is_upstream {
            return Ok(None);
        }
        let db = &*self.node.db;
        let names = cache_dir::names(db, ino, BATCH_NAMES_MAX)?;
        names
            .iter()
            .find_map(|name| cache_tree::enclosing(db, self.cache.root, name.parent).transpose())
            .transpose()
    }

    /// Takes away the name of a moved tree and queues its entries, unless the tree was used after the time `used`.
    fn evict_tree(
        &mut self,
        top: &EvictedName,
        (used, reason): (u64, EvictionReason),
        now: u64,
    ) -> Result<TreeEviction> {
        let (db, mut files) = (&*self.node.db, Vec::new());
        let (mut last_use, mut is_blocked) = (0, false);
        cache_tree::walk(db, top.ino, |_, entry| {
            let attr = entry.attr;
            is_blocked |= attr.mode & (IMMUTABLE | APPEND_ONLY) != 0 || self.hooks.has_writer(attr.ino);
            if attr.kind != FileKind::Dir {
                last_use =
                    last_use.max(self.files.last_use(attr.ino).unwrap_or_else(|| stored_use(&attr, now)));
                files.push(attr.ino);
            }
            Ok(true)
        })?;
        let (outcome, time) = if last_use > used {
            (TreeEviction::Postponed, last_use)
        } else if is_blocked || !self.rename_for_eviction(top)? {
            (TreeEviction::Blocked, now)
        } else {
            self.evicted_trees.push_back((top.ino, reason));
            return Ok(TreeEviction::Begun);
        };
        files.into_iter().for_each(|ino| _ = self.files.record(ino, time));
        Ok(outcome)
    }

    /// Returns false if the tree has been moved meanwhile, or may not be renamed.
    fn rename_for_eviction(&self, top: &EvictedName) -> Result<bool> {
        let &EvictedName { parent, ref name, ino } = top;
        let rename = || {
            if read::lookup(&*self.node.db, parent, name)?.ino != ino {
                return Err(Error::new(Kind::NotFound, "evict: the tree was replaced"));
            }
            let (name, new_name, mode) = (name.clone(), cache_tree::evicted_name(ino), RenameMode::NoReplace);
            self.node.propose(Op::Rename { parent, name, new_parent: parent, new_name, mode }).map(drop)
        };
        match self.hooks.change_dirs(&[parent, ino], &rename) {
            Err(e)
                if matches!(e.kind(), Kind::NotFound | Kind::Stale | Kind::Exists | Kind::NotPermitted) =>
            {
                Ok(false)
            }
            renamed => renamed.map(|()| true),
        }
    }

    /// Chooses files and empty directories of an evicted tree, and finally its top.
    fn choose_entries_of(&self, top: Ino, batch: &mut EvictionBatch, reason: EvictionReason) -> Result<()> {
        let db = &*self.node.db;
        let mut add = |name: EvictedName, attr: Attr| {
            let is_dir = attr.kind == FileKind::Dir;
            let is_removable = attr.mode & (IMMUTABLE | APPEND_ONLY) == 0
                && if is_dir { read::is_empty_dir(db, attr.ino)? } else { !self.hooks.has_writer(attr.ino) };
            if is_removable && self.allows_removal(name.parent)? {
                batch.names.push(name);
                batch.inodes.push((attr, (!is_dir).then_some(reason)));
            }
            Ok(batch.room() > 0)
        };
        if let Some((name, attr)) = cache_dir::names(db, top, 1)?.pop().zip(self.attr(top)?) {
            add(name, attr)?;
        }
        cache_tree::walk(db, top, |parent, entry| {
            add(EvictedName { parent, name: entry.name, ino: entry.attr.ino }, entry.attr)
        })
    }

    /// Whether a directory still exists, and its flags allow the removal of entries.
    fn allows_removal(&self, dir: Ino) -> Result<bool> {
        match read::inode(&*self.node.db, dir) {
            Err(e) if e.kind() == Kind::Stale => Ok(false),
            dir => Ok(dir?.attr.mode & (IMMUTABLE | APPEND_ONLY) == 0),
        }
    }

    fn choose_empty_dirs(&mut self, batch: &mut EvictionBatch, now: u64) -> Result<()> {
        let due = self.dirs.oldest_first().take_while(|&(used, _)| used + EMPTY_DIR_AGE <= now);
        for (_, ino) in due.take(batch.room()).collect::<Vec<_>>() {
            match self.attr(ino)? {
                None => self.forget(ino),
                Some(attr)
                    if read::is_empty_dir(&*self.node.db, ino)?
                        && self.moved_tree_of(ino)?.is_none()
                        && self.try_add(batch, &attr, None, now)? => {}
                Some(_) => _ = self.dirs.record(ino, now),
            }
        }
        Ok(())
    }

    /// Adds as many of an inode's directory entries (hard links) to the batch as fit. Returns false if the
    /// inode must not be evicted.
    fn try_add(
        &self,
        batch: &mut EvictionBatch,
        attr: &Attr,
        reason: Option<EvictionReason>,
        now: u64,
    ) -> Result<bool> {
        if is_protected(attr, now) || self.hooks.has_writer(attr.ino) {
            return Ok(false);
        }
        let names = cache_dir::names(&*self.node.db, attr.ino, batch.room())?;
        for name in &names {
            if !self.allows_removal(name.parent)? {
                return Ok(false);
            }
        }
        batch.names.extend(names);
        batch.inodes.push((attr.clone(), reason));
        Ok(true)
    }
}
