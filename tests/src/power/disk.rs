//! An in-memory filesystem model that tracks both the state visible to programs and the durable state. The
//! model does no I/O, so the result of a power cut depends only on the model and a seed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::io::Errno;

use super::content::{Content, ContentChange};

/// Inode number of the root directory.
pub(crate) const ROOT: u64 = 1;
/// Maximum number of unsynced directory changes. Beyond this limit they become durable without an fsync, as
/// when a journal commits.
const NAMES_MAX: usize = 4096;
/// Maximum unsynced bytes per file. Beyond this limit they become durable without an fsync, as with
/// background writeback.
const UNSYNCED_MAX: usize = 64 << 20;

/// The key of a directory entry: the directory's inode number and the file name.
pub(crate) type Name = (u64, Vec<u8>);

/// A set of directory entries that change atomically.
#[derive(Debug, Clone)]
pub(crate) struct NameChange {
    pub(crate) set: Vec<(Name, Option<u64>)>,
    /// The inodes that gain or lose a name.
    pub(crate) inodes: Vec<u64>,
}

/// The inode attributes that `stat` reports, except for size and link count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) is_dir: bool,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Time of the last write. The caller supplies it, because the model has no clock.
    pub(crate) mtime: SystemTime,
}

#[derive(Debug, Clone)]
pub(crate) struct Inode {
    pub(crate) meta: Meta,
    pub(crate) links: u32,
    pub(crate) opens: u32,
    pub(crate) current: Content,
    pub(crate) durable: Content,
    pub(crate) unsynced: VecDeque<ContentChange>,
    unsynced_bytes: usize,
}

/// A simulated filesystem that distinguishes visible from durable state.
#[derive(Debug, Clone)]
pub struct SimulatedDisk {
    pub(crate) capacity: u64,
    /// If true, fsync reports success without making anything durable.
    pub(crate) ignores_fsync: bool,
    /// An injected fault: creates, writes and fsyncs on these inodes fail with this error.
    pub(crate) injected_error: Option<(BTreeSet<u64>, Errno)>,
    pub(crate) inodes: BTreeMap<u64, Inode>,
    pub(crate) names: BTreeMap<Name, u64>,
    pub(crate) durable_names: BTreeMap<Name, u64>,
    pub(crate) unsynced_names: VecDeque<NameChange>,
    pub(crate) next_ino: u64,
}

impl Inode {
    pub(crate) fn new(meta: Meta, durable: Content) -> Self {
        let now = durable.clone();
        Self { meta, links: 0, opens: 0, current: now, durable, unsynced: VecDeque::new(), unsynced_bytes: 0 }
    }

    fn change(&mut self, change: ContentChange) {
        self.current.apply(&change);
        self.unsynced_bytes += change.bytes();
        self.unsynced.push_back(change);
        if self.unsynced_bytes > UNSYNCED_MAX {
            self.sync();
        }
    }

    fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            self.durable.adopt(&self.current, &change);
        }
        self.unsynced_bytes = 0;
    }
}

impl SimulatedDisk {
    /// Creates an empty filesystem with a capacity in bytes.
    #[must_use]
    pub fn new(capacity: u64) -> Self {
        let mut disk = Self {
            capacity,
            ignores_fsync: false,
            injected_error: None,
            inodes: BTreeMap::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            unsynced_names: VecDeque::new(),
            next_ino: ROOT + 1,
        };
        let meta = Meta { is_dir: true, mode: 0o755, uid: 0, gid: 0, mtime: UNIX_EPOCH };
        disk.inodes.insert(ROOT, Inode { links: 1, ..Inode::new(meta, Content::default()) });
        disk
    }

    /// Returns the bytes allocated to files that are still linked or open.
    #[must_use]
    pub fn bytes_used(&self) -> u64 {
        self.inodes
            .values()
            .filter(|inode| inode.links + inode.opens > 0)
            .map(|inode| inode.current.bytes())
            .sum()
    }

    pub(crate) fn inode(&self, ino: u64) -> Result<&Inode, Errno> {
        self.inodes.get(&ino).ok_or(Errno::NOENT)
    }

    fn inode_mut(&mut self, ino: u64) -> Result<&mut Inode, Errno> {
        self.inodes.get_mut(&ino).ok_or(Errno::NOENT)
    }

    pub(crate) fn lookup(&self, name: &Name) -> Result<u64, Errno> {
        self.names.get(name).copied().ok_or(Errno::NOENT)
    }

    /// Lists the entries of `dir` whose inode numbers exceed `after`, sorted by inode number.
    pub(crate) fn list(&self, dir: u64, after: u64) -> Vec<(u64, &[u8])> {
        let range = self.names.range((dir, Vec::new())..(dir + 1, Vec::new()));
        let mut all: Vec<_> =
            range.filter(|&(_, &i)| i > after).map(|((_, name), &i)| (i, &**name)).collect();
        all.sort_unstable();
        all
    }

    /// Returns the inode numbers of `dir` and all its descendants.
    pub(crate) fn tree(&self, dir: u64) -> BTreeSet<u64> {
        let mut tree = BTreeSet::from([dir]);
        let mut dirs = vec![dir];
        while let Some(dir) = dirs.pop() {
            let below: Vec<u64> = self.list(dir, 0).into_iter().map(|(ino, _)| ino).collect();
            let is_dir = |ino: &u64| self.inodes.get(ino).is_some_and(|inode| inode.meta.is_dir);
            dirs.extend(below.iter().copied().filter(is_dir));
            tree.extend(below);
        }
        tree
    }

    /// Returns the injected error if a fault is configured for `ino`.
    fn check_injected_error(&self, ino: u64) -> Result<(), Errno> {
        self.injected_error
            .as_ref()
            .filter(|(inodes, _)| inodes.contains(&ino))
            .map_or(Ok(()), |(_, errno)| Err(*errno))
    }

    pub(crate) fn create(&mut self, name: Name, meta: Meta) -> Result<u64, Errno> {
        self.check_injected_error(name.0)?;
        if self.names.contains_key(&name) {
            return Err(Errno::EXIST);
        }
        if self.inode(name.0)?.links == 0 {
            return Err(Errno::NOENT);
        }
        let ino = self.next_ino;
        self.next_ino += 1;
        self.inodes.insert(ino, Inode::new(meta, Content::default()));
        self.update_entries(vec![(name, Some(ino))]);
        Ok(ino)
    }

    pub(crate) fn remove(&mut self, name: Name, is_dir: bool) -> Result<(), Errno> {
        let ino = self.lookup(&name)?;
        match (self.inode(ino)?.meta.is_dir, is_dir) {
            (true, false) => return Err(Errno::ISDIR),
            (false, true) => return Err(Errno::NOTDIR),
            (true, true) if !self.list(ino, 0).is_empty() => return Err(Errno::NOTEMPTY),
            _ => {}
        }
        self.update_entries(vec![(name, None)]);
        Ok(())
    }

    pub(crate) fn rename(&mut self, from: Name, to: Name, replace: bool) -> Result<(), Errno> {
        let ino = self.lookup(&from)?;
        if let Ok(old) = self.lookup(&to) {
            if !replace {
                return Err(Errno::EXIST);
            }
            if old == ino {
                return Ok(());
            }
            if self.inode(old)?.meta.is_dir {
                return Err(Errno::ISDIR);
            }
        }
        self.update_entries(vec![(from, None), (to, Some(ino))]);
        Ok(())
    }

    /// Atomically sets or removes the given directory entries.
    fn update_entries(&mut self, set: Vec<(Name, Option<u64>)>) {
        let mut inodes = Vec::new();
        for (name, new) in &set {
            let old = match *new {
                Some(ino) => self.names.insert(name.clone(), ino),
                None => self.names.remove(name),
            };
            for (ino, gained) in old.map(|ino| (ino, false)).into_iter().chain(new.map(|ino| (ino, true))) {
                let inode = self.inodes.get_mut(&ino).expect("a name's inode");
                inode.links = if gained { inode.links + 1 } else { inode.links - 1 };
                inodes.push(ino);
            }
        }
        self.unsynced_names.push_back(NameChange { set, inodes });
        // Limit the memory that deleted files use. A deleted file's contents are kept until the deletion is
        // durable, because a power cut could bring the file back. If too much is kept, make all directory
        // changes durable, so that this memory can be freed.
        let dead = |inode: &&Inode| inode.links + inode.opens == 0;
        let retained: u64 = self
            .inodes
            .values()
            .filter(dead)
            .map(|inode| inode.current.bytes() + inode.durable.bytes())
            .sum();
        if self.unsynced_names.len() > NAMES_MAX || retained > self.capacity / 4 {
            let all = std::mem::take(&mut self.unsynced_names);
            all.into_iter().for_each(|change| apply_name_change(&mut self.durable_names, change));
            self.reap();
        }
    }

    pub(crate) fn open(&mut self, ino: u64, truncate: bool) -> Result<(), Errno> {
        let inode = self.inode_mut(ino)?;
        inode.opens += 1;
        if truncate {
            inode.change(ContentChange::Size(0));
        }
        Ok(())
    }

    pub(crate) fn release(&mut self, ino: u64) {
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.opens = inode.opens.saturating_sub(1);
            if inode.links + inode.opens == 0 {
                self.reap();
            }
        }
    }

    pub(crate) fn read(&self, ino: u64, at: u64, len: usize) -> Result<Vec<u8>, Errno> {
        Ok(self.inode(ino)?.current.read(at, len))
    }

    pub(crate) fn write(&mut self, ino: u64, at: u64, data: &[u8]) -> Result<(), Errno> {
        self.check_injected_error(ino)?;
        if self.bytes_used() + data.len() as u64 > self.capacity {
            return Err(Errno::NOSPC);
        }
        self.inode_mut(ino)?.change(ContentChange::Write(at, data.to_vec()));
        Ok(())
    }

    /// Change a file's size or punch a hole.
    pub(crate) fn change(&mut self, ino: u64, change: ContentChange) -> Result<(), Errno> {
        self.inode_mut(ino)?.change(change);
        Ok(())
    }

    pub(crate) fn set_meta(&mut self, ino: u64, set: impl FnOnce(&mut Meta)) -> Result<(), Errno> {
        set(&mut self.inode_mut(ino)?.meta);
        Ok(())
    }

    /// Makes a file's data and size durable, but not its directory entry.
    pub(crate) fn fsync(&mut self, ino: u64) -> Result<(), Errno> {
        self.check_injected_error(ino)?;
        let ignored = self.ignores_fsync;
        let inode = self.inode_mut(ino)?;
        if !ignored {
            inode.sync();
        }
        Ok(())
    }

    /// Makes a directory's entries durable, along with the earlier directory changes on which they depend.
    pub(crate) fn fsync_dir(&mut self, dir: u64) {
        if self.ignores_fsync {
            return;
        }
        let (mut names, mut inodes) = (BTreeSet::new(), BTreeSet::new());
        let mut stay = VecDeque::new();
        let mut go = Vec::new();
        for change in std::mem::take(&mut self.unsynced_names).into_iter().rev() {
            let wanted = change.set.iter().any(|(name, _)| name.0 == dir || names.contains(name))
                || change.inodes.iter().any(|ino| inodes.contains(ino));
            if wanted {
                names.extend(change.set.iter().map(|(name, _)| name.clone()));
                inodes.extend(change.inodes.iter().copied());
                go.push(change);
            } else {
                stay.push_front(change);
            }
        }
        go.into_iter().rev().for_each(|change| apply_name_change(&mut self.durable_names, change));
        self.unsynced_names = stay;
        self.reap();
    }

    /// Frees inodes that are unlinked, closed, and cannot reappear after a power cut.
    fn reap(&mut self) {
        let mut retained: BTreeSet<u64> = self.durable_names.values().copied().collect();
        retained.extend(self.unsynced_names.iter().flat_map(|change| change.inodes.iter().copied()));
        self.inodes.retain(|ino, inode| inode.links + inode.opens > 0 || retained.contains(ino));
    }
}

/// Applies a directory change to the entries in `names`.
pub(crate) fn apply_name_change(names: &mut BTreeMap<Name, u64>, change: NameChange) {
    for (name, ino) in change.set {
        match ino {
            Some(ino) => names.insert(name, ino),
            None => names.remove(&name),
        };
    }
}
