//! Tracks which files have changed, so that compaction does not have to examine all of them.

use std::collections::BTreeSet;
use std::sync::Mutex;

use kos_core::record::Dentry;
use kos_core::{Changes, MetadataRead, keys};
use kos_types::{Ino, Result, lock, xattr};

/// The maximum number of tracked inodes, which take about 10 MiB. Beyond it, all files count as changed.
const INODES_MAX: usize = 512 << 10;
/// The number of directory entries that are read at once.
const ENTRIES_MAX: usize = 1024;

/// A set of inodes, or `None` for all files.
pub(crate) type FileSet = Option<BTreeSet<Ino>>;

/// The inodes whose extents, names or storage attributes have changed. A new value includes all files,
/// because the changes from before the server's start are unknown.
#[derive(Default)]
pub(crate) struct ChangedFiles(Mutex<FileSet>);

impl ChangedFiles {
    /// Returns the inodes that a batch of changes affects. Names matter because a file inherits its storage
    /// policy from its directory.
    pub(crate) fn affected_by(changes: &Changes) -> Vec<Ino> {
        let matters = |key: &&Vec<u8>| {
            keys::is_extent(key)
                || keys::is_back_link(key)
                || keys::xattr_name(key).is_some_and(xattr::is_policy)
        };
        changes.keys().filter(matters).map(|key| Ino(keys::field(key, 1))).collect()
    }

    pub(crate) fn add(&self, inodes: impl IntoIterator<Item = Ino>) {
        let mut set = lock(&self.0);
        if let Some(known) = &mut *set {
            known.extend(inodes);
        }
        set.take_if(|known| known.len() > INODES_MAX);
    }

    pub(crate) fn mark_all(&self) {
        *lock(&self.0) = None;
    }

    /// Whether the set should be taken soon, before it overflows.
    pub(crate) fn is_half_full(&self) -> bool {
        lock(&self.0).as_ref().is_some_and(|known| known.len() > INODES_MAX / 2)
    }

    /// Returns the changed inodes, and starts again with none.
    pub(crate) fn take(&self) -> FileSet {
        lock(&self.0).replace(BTreeSet::new())
    }
}

/// Adds everything below the directories among `inodes`. Returns all files if there are too many, or if
/// `should_continue` returns false.
pub(crate) fn with_descendants(
    tables: &impl MetadataRead,
    mut inodes: BTreeSet<Ino>,
    should_continue: impl Fn() -> bool,
) -> Result<FileSet> {
    let mut unvisited = Vec::from_iter(inodes.iter().copied());
    while let Some(ino) = unvisited.pop() {
        let mut from = keys::dentry(ino, &[]);
        let end = keys::prefix_end(&from);
        loop {
            if inodes.len() > INODES_MAX || !should_continue() {
                return Ok(None);
            }
            let entries = tables.scan(&from, &end, ENTRIES_MAX)?;
            for (_, value) in &entries {
                let child = Dentry::decode(value)?.ino;
                unvisited.extend(inodes.insert(child).then_some(child));
            }
            let Some((last, _)) = entries.get(ENTRIES_MAX - 1) else { break };
            from = [last.as_slice(), &[0]].concat();
        }
    }
    Ok(Some(inodes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_files_count_as_changed_after_a_start_or_an_overflow() {
        let changed = ChangedFiles::default();
        assert_eq!([changed.take(), changed.take()], [None, Some(BTreeSet::new())]);
        changed.add((1..).take(INODES_MAX).map(Ino));
        assert!(changed.is_half_full());
        changed.add([Ino(0)]);
        assert_eq!(changed.take(), None);
    }
}
