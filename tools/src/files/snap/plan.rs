//! Computes the steps that turn one directory tree into another, without doing I/O. A plan has three phases:
//!
//! 1. Remove old names, from the leaves up. If an inode will get a new name, keep it in a temporary
//!    directory. This avoids resending a file that was only renamed or linked.
//! 2. Create new names and update changed files, from the root down.
//! 3. Set the attributes of directories. This comes last, because changing a directory's entries changes its
//!    timestamps.

use super::tree::SnapshotEntry;
use std::collections::{HashMap, HashSet};

/// One step in turning an old directory tree into a new one.
///
/// The steps are grouped into phases, and the `Turn` variant ends a phase. The numbers in the variants are
/// indexes of directory entries. They refer to the old tree in the first phase, and to the new tree
/// afterwards.
///
/// Renaming a variant prevents interrupted transfers from resuming. The reason is that a transfer is
/// identified by a hash that covers the `Debug` text of its steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PlanStep {
    Hold(usize),
    Remove(usize),
    Turn,
    Place(usize),
    /// Creates a hard link to a newly created file. The first index is the link, and the second is the file.
    Link(usize, usize),
    Make(usize),
    /// Updates a changed file, or any other entry that is not a directory. The first number is its index in
    /// the new tree, and the second is its index in the old tree.
    Change(usize, usize),
    Tidy,
    /// Sets a directory's attributes.
    Attributes(usize),
}

impl PlanStep {
    /// Returns the entry of the new tree that the step creates or changes.
    pub(super) const fn new_entry(self) -> Option<usize> {
        match self {
            Self::Place(nth)
            | Self::Link(nth, _)
            | Self::Make(nth)
            | Self::Change(nth, _)
            | Self::Attributes(nth) => Some(nth),
            Self::Hold(_) | Self::Remove(_) | Self::Turn | Self::Tidy => None,
        }
    }
}

/// Returns the identity of a directory entry: its parent's inode, its name and its own inode.
fn edge(tree: &[SnapshotEntry], nth: usize) -> (u64, &[u8], u64) {
    (tree[tree[nth].parent].ino, &tree[nth].name, tree[nth].ino)
}

/// Returns one flag for each entry of `tree`. The flag is true if the entry is missing from the other tree.
/// It is always false for the root.
fn only_in(tree: &[SnapshotEntry], other: &[SnapshotEntry]) -> Vec<bool> {
    let known: HashSet<_> = (1..other.len()).map(|nth| edge(other, nth)).collect();
    (0..tree.len()).map(|nth| nth > 0 && !known.contains(&edge(tree, nth))).collect()
}

/// `absent` holds the inodes of the old tree that the destination lacks. They are created again.
pub(super) fn plan(old: &[SnapshotEntry], new: &[SnapshotEntry], absent: &HashSet<u64>) -> Vec<PlanStep> {
    let (removed, mut added) = (only_in(old, new), only_in(new, old));
    added.iter_mut().zip(new).for_each(|(added, entry)| *added |= absent.contains(&entry.ino));
    let present = old.iter().enumerate().filter(|(_, entry)| !absent.contains(&entry.ino));
    let before: HashMap<u64, usize> = present.map(|(nth, entry)| (entry.ino, nth)).collect();
    let named: HashSet<u64> =
        new.iter().zip(&added).filter(|(_, added)| **added).map(|(new, _)| new.ino).collect();
    let mut steps = Vec::new();
    for (nth, entry) in old.iter().enumerate().rev() {
        // If this inode will get a new name, add a `Hold` step to keep it in a temporary directory until
        // then. An inode with several hard links needs only one such step. Add it at the last link, because
        // this reverse loop visits that link first.
        let is_held = named.contains(&entry.ino) && before.get(&entry.ino) == Some(&nth);
        steps.extend(is_held.then_some(PlanStep::Hold(nth)));
        steps.extend((removed[nth] && !(is_held && entry.is_dir)).then_some(PlanStep::Remove(nth)));
    }
    steps.push(PlanStep::Turn);
    let (mut first, mut dirs) = (HashMap::new(), Vec::new());
    for (nth, entry) in new.iter().enumerate() {
        let (old_index, first) = (before.get(&entry.ino).copied(), *first.entry(entry.ino).or_insert(nth));
        steps.extend(added[nth].then_some(match old_index {
            Some(_) => PlanStep::Place(nth),
            None if first < nth => PlanStep::Link(nth, first),
            None => PlanStep::Make(nth),
        }));
        let changed = old_index.filter(|&old_index| old[old_index].stamp != entry.stamp);
        if entry.is_dir && (nth == 0 || old_index.is_none() || changed.is_some()) {
            dirs.push(PlanStep::Attributes(nth));
        } else if first == nth {
            steps.extend(changed.map(|old_index| PlanStep::Change(nth, old_index)));
        }
    }
    steps.extend([PlanStep::Turn, PlanStep::Tidy]);
    steps.extend(dirs.into_iter().rev());
    steps
}

#[cfg(test)]
mod tests {
    use super::PlanStep::*;
    use super::*;

    /// Builds a tree from `(parent index, name, inode, ctime)` tuples. A directory's name ends in a slash.
    fn tree(entries: &[(usize, &str, u64, i64)]) -> Vec<SnapshotEntry> {
        let entry = |&(parent, name, ino, changed): &(usize, &str, u64, i64)| SnapshotEntry {
            parent,
            name: name.into(),
            ino,
            is_dir: name.ends_with('/'),
            stamp: ((changed, 0), (0, 0), 0),
        };
        [(0, "/", 1, 0)].iter().chain(entries).map(entry).collect()
    }

    fn plan(old: &[SnapshotEntry], new: &[SnapshotEntry]) -> Vec<PlanStep> {
        super::plan(old, new, &HashSet::new())
    }

    #[test]
    fn absent_file_is_sent_again_under_all_its_names() {
        let old = tree(&[(0, "a", 2, 0), (0, "b", 2, 0), (0, "c", 3, 0)]);
        let new = tree(&[(0, "a", 2, 1), (0, "c", 3, 0), (0, "d", 2, 1)]);
        let steps = [Remove(2), Turn, Make(1), Link(3, 1), Turn, Tidy, Attributes(0)];
        assert_eq!(super::plan(&old, &new, &[2].into()), steps);
    }

    #[test]
    fn full_plan_creates_everything_and_unchanged_tree_nothing() {
        let one = tree(&[(0, "d/", 2, 0), (0, "f", 3, 0), (1, "same", 3, 0)]);
        let all = [Turn, Make(1), Make(2), Link(3, 2), Turn, Tidy, Attributes(1), Attributes(0)];
        assert_eq!(plan(&[], &one), all);
        assert_eq!(plan(&one, &one), [Turn, Turn, Tidy, Attributes(0)]);
    }

    #[test]
    fn swapped_directories_do_not_resend_files() {
        let old = tree(&[(0, "a/", 2, 0), (1, "b/", 3, 0), (2, "f", 4, 0)]);
        let new = tree(&[(0, "b/", 3, 1), (1, "a/", 2, 1), (1, "f", 4, 0)]);
        let steps = [Hold(2), Hold(1), Turn, Place(1), Place(2), Turn, Tidy];
        assert_eq!(plan(&old, &new), [&steps[..], &[2, 1, 0].map(Attributes)].concat());
    }

    #[test]
    fn renamed_file_is_held_before_old_links_are_removed() {
        let old = tree(&[(0, "a", 2, 0), (0, "b", 2, 0), (0, "c", 3, 0)]);
        let new = tree(&[(0, "c", 2, 1), (0, "d", 2, 1)]);
        let gone = [Remove(3), Hold(2), Remove(2), Remove(1), Turn];
        let come = [Place(1), Change(1, 2), Place(2), Turn, Tidy, Attributes(0)];
        assert_eq!(plan(&old, &new), [&gone[..], &come].concat());
    }
}
