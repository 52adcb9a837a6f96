//! Shows the directories `home`, `jobs` and `kernels` in snapshots.
//!
//! A snapshot preserves all inodes, but its root is the root of `mem`. This module adds an entry to that root for each
//! other tree that is not empty, so that every program that copies a snapshot copies those trees too.

use alloc::vec::Vec;

use kos_types::{
    Attr, Dirent, FileKind, HOMES, Ino, JOB_TREES, JOBS, ROOT, Result, limits, names_in_snapshot,
};

use crate::record::SnapshotRecord;
use crate::txn::Txn;
use crate::{MetadataRead, keys, read};

/// The readdir cookie of the first tree. A stored entry's cookie is far lower.
const COOKIE_BASE: u64 = 1 << 62;

/// Records that a new snapshot shows the trees. A snapshot of release 0.4.0 must not, because a stream of the changes
/// since that snapshot would then assume that the receiver has them.
pub(crate) fn mark<T: MetadataRead>(txn: &mut Txn<'_, T>, view: u64) {
    txn.tables.put(keys::snapshot_with_trees(view), txn.seq().0.to_be_bytes().to_vec());
}

fn is_marked<T: MetadataRead>(tables: &T, view: u64) -> Result<bool> {
    let both = tables.get(&keys::snapshot_with_trees(view))?.zip(tables.get(&keys::snapshot(view))?);
    both.map_or(Ok(false), |(mark, record)| {
        Ok(keys::field(&mark, 0) == SnapshotRecord::decode(&record)?.seq.0)
    })
}

/// Whether an entry of `jobs` is a job's directory. The built-in directories have low, fixed inode numbers.
fn is_job_dir(entry: &Attr) -> bool {
    entry.kind == FileKind::Dir && entry.ino > HOMES
}

/// Returns the entries that the root of the snapshot `view` has in addition to those of `mem`.
fn trees<T: MetadataRead>(tables: &T, view: u64) -> Result<Vec<Dirent>> {
    let mut found = Vec::new();
    if !is_marked(tables, view)? {
        return Ok(found);
    }
    for (cookie, (tree, ino)) in (COOKIE_BASE..).zip(JOB_TREES) {
        if tables.get(&keys::inode(ino))?.is_none() || list(tables, ino.in_view(view), 0, 1)?.is_empty() {
            continue;
        }
        let mut name = Vec::new();
        for candidate in names_in_snapshot(tree) {
            name = candidate.into_bytes();
            if read::dentry(tables, ROOT, &name)?.is_none() {
                break;
            }
        }
        found.push(Dirent { cookie, name, attr: read::inode(tables, ino)?.attr });
    }
    Ok(found)
}

/// Like [`read::lookup`]. `dir` may be in a snapshot, and `tables` is then that snapshot's view.
///
/// # Errors
/// As [`read::lookup`].
pub fn lookup<T: MetadataRead>(tables: &T, dir: Ino, name: &[u8]) -> Result<Attr> {
    let (view, number) = (dir.view(), dir.in_view(0));
    if view != 0
        && number == ROOT
        && name.starts_with(b".kos-")
        && let Some(tree) = trees(tables, view)?.into_iter().find(|tree| tree.name == name)
    {
        return Ok(tree.attr);
    }
    let found = read::lookup(tables, number, name)?;
    if view != 0 && number == JOBS && !is_job_dir(&found) {
        return Err(kos_types::Error::new(kos_types::Kind::NotFound, "lookup"));
    }
    Ok(found)
}

/// Like [`read::list`]. `dir` may be in a snapshot, and `tables` is then that snapshot's view.
///
/// In a snapshot, `jobs` has only the jobs' directories. Its job files are protected by the mount, not by their modes.
///
/// # Errors
/// As [`read::list`].
pub fn list<T: MetadataRead>(tables: &T, dir: Ino, mut after: u64, max: usize) -> Result<Vec<Dirent>> {
    let (view, number) = (dir.view(), dir.in_view(0));
    if view == 0 || ![ROOT, JOBS].contains(&number) {
        return read::list(tables, number, after, max);
    }
    let added = if number == ROOT { trees(tables, view)? } else { Vec::new() };
    let is_shown = |entry: &Dirent| match number {
        JOBS => is_job_dir(&entry.attr),
        _ => added.iter().all(|tree| tree.name != entry.name),
    };
    let (mut entries, max) = (Vec::new(), max.min(limits::LIST_ENTRIES_MAX));
    while entries.len() < max {
        let page = read::list(tables, number, after, max - entries.len())?;
        let Some(last) = page.last() else { break };
        after = last.cookie;
        entries.extend(page.into_iter().filter(is_shown));
    }
    entries.extend(added.into_iter().filter(|tree| tree.cookie > after));
    entries.truncate(max);
    Ok(entries)
}

/// Like [`read::parent`]. `dir` may be in a snapshot, and `tables` is then that snapshot's view.
///
/// # Errors
/// As [`read::parent`].
pub fn parent<T: MetadataRead>(tables: &T, dir: Ino) -> Result<Ino> {
    let is_tree = JOB_TREES.iter().any(|&(_, tree)| tree == dir.in_view(0));
    if dir.view() != 0 && is_tree { Ok(ROOT) } else { read::parent(tables, dir.in_view(0)) }
}
