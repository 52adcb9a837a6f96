//! The steps from one tree to another. Decides, and looks at no file.
//!
//! First names go, from the leaves up, and inodes that get other ones are held meanwhile: so what was renamed or linked does not
//! travel again. Then names come, from the top down. Directories get their attributes last, as names change their times.

use super::tree::Entry;
use std::collections::{HashMap, HashSet};

/// With the places of entries: in the old tree before the first turn, in the new one after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Hold(usize),
    Remove(usize),
    Turn,
    Place(usize),
    /// A further name of the second, which is new.
    Link(usize, usize),
    Make(usize),
    /// It was the second in the old tree, and is no directory.
    Change(usize, usize),
    Tidy,
    /// Of a directory.
    Attributes(usize),
}

/// What tells a name from all others: its directory's inode, itself, and what it names.
fn edge(tree: &[Entry], nth: usize) -> (u64, &[u8], u64) {
    (tree[tree[nth].parent].ino, &tree[nth].name, tree[nth].ino)
}

/// Those entries of a tree that the other one lacks; never the top.
fn only_in(tree: &[Entry], other: &[Entry]) -> Vec<bool> {
    let known: HashSet<_> = (1..other.len()).map(|nth| edge(other, nth)).collect();
    (0..tree.len()).map(|nth| nth > 0 && !known.contains(&edge(tree, nth))).collect()
}

pub(super) fn plan(old: &[Entry], new: &[Entry]) -> Vec<Step> {
    let (goes, comes) = (only_in(old, new), only_in(new, old));
    let before: HashMap<u64, usize> = old.iter().enumerate().map(|(nth, entry)| (entry.ino, nth)).collect();
    let named: HashSet<u64> =
        new.iter().zip(&comes).filter(|(_, comes)| **comes).map(|(new, _)| new.ino).collect();
    let mut steps = Vec::new();
    for (nth, entry) in old.iter().enumerate().rev() {
        // By the last of its names, which is met first.
        let is_held = named.contains(&entry.ino) && before.get(&entry.ino) == Some(&nth);
        steps.extend(is_held.then_some(Step::Hold(nth)));
        steps.extend((goes[nth] && !(is_held && entry.is_dir)).then_some(Step::Remove(nth)));
    }
    steps.push(Step::Turn);
    let (mut first, mut dirs) = (HashMap::new(), Vec::new());
    for (nth, entry) in new.iter().enumerate() {
        let (was, first) = (before.get(&entry.ino).copied(), *first.entry(entry.ino).or_insert(nth));
        steps.extend(comes[nth].then_some(match was {
            Some(_) => Step::Place(nth),
            None if first < nth => Step::Link(nth, first),
            None => Step::Make(nth),
        }));
        let changed = was.filter(|&was| old[was].stamp != entry.stamp);
        if entry.is_dir && (nth == 0 || was.is_none() || changed.is_some()) {
            dirs.push(Step::Attributes(nth));
        } else if first == nth {
            steps.extend(changed.map(|was| Step::Change(nth, was)));
        }
    }
    steps.extend([Step::Turn, Step::Tidy]);
    steps.extend(dirs.into_iter().rev());
    steps
}

#[cfg(test)]
mod tests {
    use super::Step::*;
    use super::*;

    /// Of each its directory's place, its name, which ends in a slash for a directory, its inode, and when that changed.
    fn tree(entries: &[(usize, &str, u64, i64)]) -> Vec<Entry> {
        let entry = |&(parent, name, ino, changed): &(usize, &str, u64, i64)| Entry {
            parent,
            name: name.into(),
            ino,
            is_dir: name.ends_with('/'),
            stamp: ((changed, 0), (0, 0), 0),
        };
        [(0, "/", 1, 0)].iter().chain(entries).map(entry).collect()
    }

    #[test]
    fn all_is_made_at_first_and_nothing_that_stays_as_it_is() {
        let one = tree(&[(0, "d/", 2, 0), (0, "f", 3, 0), (1, "same", 3, 0)]);
        let all = [Turn, Make(1), Make(2), Link(3, 2), Turn, Tidy, Attributes(1), Attributes(0)];
        assert_eq!(plan(&[], &one), all);
        assert_eq!(plan(&one, &one), [Turn, Turn, Tidy, Attributes(0)]);
    }

    #[test]
    fn directories_that_change_places_take_their_files_along() {
        let old = tree(&[(0, "a/", 2, 0), (1, "b/", 3, 0), (2, "f", 4, 0)]);
        let new = tree(&[(0, "b/", 3, 1), (1, "a/", 2, 1), (1, "f", 4, 0)]);
        let steps = [Hold(2), Hold(1), Turn, Place(1), Place(2), Turn, Tidy];
        assert_eq!(plan(&old, &new), [&steps[..], &[2, 1, 0].map(Attributes)].concat());
    }

    #[test]
    fn a_file_is_held_before_its_names_go() {
        let old = tree(&[(0, "a", 2, 0), (0, "b", 2, 0), (0, "c", 3, 0)]);
        let new = tree(&[(0, "c", 2, 1), (0, "d", 2, 1)]);
        let gone = [Remove(3), Hold(2), Remove(2), Remove(1), Turn];
        let come = [Place(1), Change(1, 2), Place(2), Turn, Tidy, Attributes(0)];
        assert_eq!(plan(&old, &new), [&gone[..], &come].concat());
    }
}
