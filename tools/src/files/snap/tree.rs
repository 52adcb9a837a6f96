//! An in-memory listing of all directory entries in a snapshot.

use super::missing::{MissingPaths, OWN_DIR};
use super::stream::{Lack, RelativePath, Time};
use crate::cli::{Failure, Outcome};
use crate::files::beneath::{self, Resolved};
use kos_types::Ino;
use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The maximum number of directory entries in a snapshot that is sent. Each entry needs about 300 bytes of
/// memory, including the transfer steps that are computed for it.
const NAMES_MAX: usize = 50_000_000;

/// One directory entry of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SnapshotEntry {
    /// The index of the parent directory's entry. The root is its own parent.
    pub(super) parent: usize,
    pub(super) name: Vec<u8>,
    /// The inode number, which is the same in all snapshots and is never reused.
    pub(super) ino: u64,
    pub(super) is_dir: bool,
    /// The ctime, mtime and size. Every modification changes at least one of them.
    pub(super) stamp: (Time, Time, u64),
}

/// A snapshot's entries in a deterministic order. The root comes first, and each directory comes before its
/// contents. To send a whole snapshot, the sender compares it with an empty tree.
#[derive(Debug, Default)]
pub(super) struct SnapshotTree {
    pub(super) root: PathBuf,
    pub(super) entries: Vec<SnapshotEntry>,
}

fn entry(parent: usize, name: Vec<u8>, found: &Metadata) -> SnapshotEntry {
    let stamp = ((found.ctime(), found.ctime_nsec()), (found.mtime(), found.mtime_nsec()), found.size());
    SnapshotEntry { parent, name, ino: Ino(found.ino()).in_view(0).0, is_dir: found.is_dir(), stamp }
}

impl SnapshotTree {
    /// Lists the tree at `top`. For a mirror, the receiver's own directory is left out.
    pub(super) fn read(top: &Path, is_mirror: bool) -> Outcome<Self> {
        let found = fs::metadata(top).map_err(|error| Failure::io("access", top, &error))?;
        let mut tree = Self { root: top.to_owned(), entries: vec![entry(0, Vec::new(), &found)] };
        let mut left = vec![0];
        while let Some(dir) = left.pop() {
            let (path, first) = (tree.path(dir), tree.entries.len());
            tree.list(dir).map_err(|error| Failure::io("read", &path, &error))?;
            if dir == 0 && is_mirror {
                tree.entries.retain(|entry| entry.name != OWN_DIR.as_bytes());
            }
            tree.entries[first..].sort_unstable_by(|one, other| one.name.cmp(&other.name));
            left.extend((first..tree.entries.len()).rev().filter(|&nth| tree.entries[nth].is_dir));
        }
        Ok(tree)
    }

    fn list(&mut self, dir: usize) -> io::Result<()> {
        for found in fs::read_dir(&*self.resolve(dir)?)? {
            if self.entries.len() >= NAMES_MAX {
                return Err(io::Error::other(format!(
                    "cannot send a snapshot with more than {NAMES_MAX} files and directories"
                )));
            }
            let found = found?;
            self.entries.push(entry(dir, found.file_name().into_vec(), &found.metadata()?));
        }
        Ok(())
    }

    /// Accounts for what a copy of this tree lacks. Inodes that lack attributes then count as changed. Returns the
    /// inodes that must be sent whole.
    pub(super) fn apply_missing(&mut self, missing: &MissingPaths) -> HashSet<u64> {
        let parents = missing.paths.keys().flat_map(|path| Path::new(OsStr::from_bytes(path)).ancestors());
        let on_the_way: HashSet<&Path> = parents.collect();
        let mut paths = HashMap::from([(0, PathBuf::new())]);
        let (mut absent, mut changed) = (HashSet::new(), HashSet::new());
        for (nth, entry) in self.entries.iter().enumerate().skip(1).take_while(|_| !missing.paths.is_empty())
        {
            let path = paths.get(&entry.parent).map(|dir| dir.join(OsStr::from_bytes(&entry.name)));
            let path = path.filter(|path| on_the_way.contains(path.as_path()));
            let lack = path.as_ref().and_then(|path| missing.paths.get(path.as_os_str().as_bytes()));
            if lack == Some(&Lack::Contents) || absent.contains(&self.entries[entry.parent].ino) {
                absent.insert(entry.ino);
                changed.insert(self.entries[entry.parent].ino);
            } else if lack.is_some() {
                changed.insert(entry.ino);
            }
            paths.extend(path.map(|path| (nth, path)));
        }
        for entry in self.entries.iter_mut().filter(|entry| changed.contains(&entry.ino)) {
            entry.stamp.0 = (i64::MIN, 0);
        }
        absent
    }

    pub(super) fn relative_path(&self, mut nth: usize) -> RelativePath {
        let mut names = Vec::new();
        while nth > 0 {
            names.push(self.entries[nth].name.as_slice());
            nth = self.entries[nth].parent;
        }
        names.reverse();
        names.join(&b'/')
    }

    /// Returns a path of an entry that is short enough for a system call.
    pub(super) fn resolve(&self, nth: usize) -> io::Result<Resolved> {
        beneath::entry(&beneath::anchor(&self.root)?, Path::new(OsStr::from_bytes(&self.relative_path(nth))))
    }

    pub(super) fn path(&self, nth: usize) -> PathBuf {
        self.root.join(OsStr::from_bytes(&self.relative_path(nth)))
    }
}
