//! The evictor's in-memory index of one cache directory, and the eviction of a batch of its files. Times are
//! microseconds since 1970.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use kos_core::cache_dir::{self, CacheDir};
use kos_core::cache_eviction::{
    EMPTY_DIR_AGE, EvictionGoal, EvictionReason, UseOrder, is_protected, micros, stored_use,
};
use kos_core::read;
use kos_types::Op;
use kos_types::limits::LIST_ENTRIES_MAX;
use kos_types::upstream::UpstreamOp;
use kos_types::{APPEND_ONLY, Attr, EvictedName, FileKind, IMMUTABLE, Ino, Kind, Result};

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
            entries.iter().for_each(|entry| _ = self.record(&entry.attr, stored_use(&entry.attr, now)));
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
        self.choose_lost_files(&mut batch, now)?;
        if batch.names.is_empty() {
            self.choose_oldest_files(&mut batch, now)?;
        }
        self.choose_empty_dirs(&mut batch, now)?;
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
            match self.attr(ino)? {
                _ if batch.room() == 0 => break,
                Some(attr) if self.try_add(batch, &attr, Some(EvictionReason::Lost), now)? => {}
                // The file was deleted, or cannot be evicted yet. If it still exists, a later scan for lost
                // data finds it again.
                _ => _ = self.lost.remove(&ino),
            }
        }
        Ok(())
    }

    fn choose_oldest_files(&mut self, batch: &mut EvictionBatch, now: u64) -> Result<()> {
        let (mut goal, mut gone, mut skipped) = (self.goal, Vec::new(), Vec::new());
        for (used, ino) in self.files.oldest_first().take(ROUND_INODES_MAX) {
            if goal.is_met(used) || batch.room() == 0 {
                break;
            }
            let Some(attr) = self.attr(ino)? else {
                gone.push(ino);
                continue;
            };
            match goal.reason(used, attr.bytes) {
                Some(reason) if self.try_add(batch, &attr, Some(reason), now)? => goal.deduct(attr.bytes),
                _ => skipped.push(ino),
            }
        }
        gone.into_iter().for_each(|ino| self.forget(ino));
        // Treat the skipped files as just used, so that the next round gets to the files behind them.
        skipped.into_iter().for_each(|ino| _ = self.files.record(ino, now));
        Ok(())
    }

    fn choose_empty_dirs(&mut self, batch: &mut EvictionBatch, now: u64) -> Result<()> {
        let due = self.dirs.oldest_first().take_while(|&(used, _)| used + EMPTY_DIR_AGE <= now);
        for (_, ino) in due.take(batch.room()).collect::<Vec<_>>() {
            match self.attr(ino)? {
                None => self.forget(ino),
                Some(attr)
                    if read::is_empty_dir(&*self.node.db, ino)?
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
            match read::inode(&*self.node.db, name.parent) {
                Ok(dir) if dir.attr.mode & (IMMUTABLE | APPEND_ONLY) == 0 => {}
                Err(e) if e.kind() != Kind::Stale => return Err(e),
                _ => return Ok(false),
            }
        }
        batch.names.extend(names);
        batch.inodes.push((attr.clone(), reason));
        Ok(true)
    }
}
