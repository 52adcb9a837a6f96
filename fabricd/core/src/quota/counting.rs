//! Counts a large directory for its new quota or the quota to which it has moved, a few entries in each command.
//!
//! An entry belongs to the quota tree of its directory, unless the directory is in the backlog or the entry has hard links
//! in another tree. Counting a subdirectory puts that subdirectory into the backlog.

use alloc::vec::Vec;

use kos_types::{FileKind, Ino, Result};

use super::{Account, reparent, usage};
use crate::record::{Inode, RecordReader};
use crate::txn::Txn;
use crate::usage::trees;
use crate::{MetadataRead, keys, read};

/// The maximum number of entries, and of directories, that one command visits.
const ENTRIES_MAX: usize = 1000;

fn is_counting<T: MetadataRead>(txn: &Txn<'_, T>) -> Result<bool> {
    Ok(!txn.tables.scan_prefix(keys::BACKLOG_DIRS, 1)?.is_empty())
}

fn existing<T: MetadataRead>(txn: &Txn<'_, T>, ino: Ino) -> Result<Option<Inode>> {
    let inode = txn.tables.get(&keys::inode(ino))?.map(|record| Inode::decode(ino, &record)).transpose()?;
    Ok(inode.filter(|inode| inode.attr.nlink > 0))
}

pub(super) fn begin<T: MetadataRead>(txn: &mut Txn<'_, T>, dir: Ino) {
    resume_after(txn, dir, 0);
}

fn resume_after<T: MetadataRead>(txn: &mut Txn<'_, T>, dir: Ino, cookie: u64) {
    txn.tables.put(keys::backlog(keys::BACKLOG_DIRS, dir.0), cookie.to_le_bytes().into());
}

pub(crate) fn count_backlog<T: MetadataRead>(txn: &mut Txn<'_, T>) -> Result<()> {
    let mut left = ENTRIES_MAX;
    for (key, _) in txn.tables.scan_prefix(keys::BACKLOG_DIRS, ENTRIES_MAX)? {
        // This command may have reset the position since the scan.
        let after = RecordReader(&txn.tables.get(&key)?.unwrap_or_default()).u64()?;
        let ino = Ino(keys::field(&key, keys::BACKLOG_DIRS.len()));
        if let Some(dir) = existing(txn, ino)? {
            for entry in read::list(&txn.tables, ino, after, left)? {
                let inode = txn.inode(entry.attr.ino)?;
                let moves_quota = inode.tree == inode.attr.ino
                    && usage(&txn.tables, Account::Tree(inode.tree))?
                        .is_some_and(|own| own.parent != dir.tree);
                // A nested quota moves with the usage that it had before the command, so it gets a command of its own.
                if moves_quota && left < ENTRIES_MAX {
                    return Ok(());
                }
                count_inode(txn, inode, dir.tree)?;
                resume_after(txn, ino, entry.cookie);
                left -= 1;
                if moves_quota || left == 0 {
                    return Ok(());
                }
            }
        }
        txn.tables.delete(key);
    }
    Ok(())
}

/// Charges an entry of a directory to that directory's quota tree `to`.
pub(super) fn count_inode<T: MetadataRead>(txn: &mut Txn<'_, T>, mut inode: Inode, to: Ino) -> Result<()> {
    let (ino, from) = (inode.attr.ino, inode.tree);
    if from == ino {
        return reparent(txn, ino, to);
    }
    if from == to {
        return Ok(());
    }
    match inode.attr.kind {
        FileKind::Dir => {
            begin(txn, ino);
            inode.tree = to;
        }
        _ if inode.attr.nlink > 1 => settle_links(txn, &mut inode)?,
        _ => inode.tree = to,
    }
    if inode.tree != from {
        txn.put_inode(inode);
    }
    Ok(())
}

/// Returns the quota tree to which a directory will belong when the backlog is empty.
fn final_tree<T: MetadataRead>(txn: &Txn<'_, T>, dir: Ino) -> Result<Ino> {
    let mut at = txn.inode(dir)?;
    if is_counting(txn)? {
        while at.tree != at.attr.ino
            && let Some(&parent) =
                read::parents(&txn.tables, at.attr.ino)?.first().filter(|&&parent| parent != at.attr.ino)
        {
            at = txn.inode(parent)?;
        }
    }
    Ok(at.tree)
}

/// Charges a file to the quota tree that has all of its names, if there is one.
pub(crate) fn settle_links<T: MetadataRead>(txn: &mut Txn<'_, T>, file: &mut Inode) -> Result<()> {
    let tree_of = |dir| if file.attr.nlink > 1 { final_tree(txn, dir) } else { Ok(txn.inode(dir)?.tree) };
    let mut found =
        read::parents(&txn.tables, file.attr.ino)?.into_iter().map(tree_of).collect::<Result<Vec<_>>>()?;
    found.dedup();
    if let [tree] = found[..]
        && tree != file.tree
    {
        // The file takes no new space.
        (file.tree, txn.ignores_quotas) = (tree, true);
    }
    Ok(())
}

/// Prepares a new name for `file` in `dir`. Returns false if the file has no name under the quota of `dir`.
pub(crate) fn admit_link<T: MetadataRead>(txn: &Txn<'_, T>, file: &mut Inode, dir: &Inode) -> Result<bool> {
    if file.tree == dir.tree {
        return Ok(true);
    }
    let (ino, wanted) = (file.attr.ino, final_tree(txn, dir.attr.ino)?);
    let unnamed = if file.attr.nlink == 0 { read::tmpfile_dir(&txn.tables, ino)? } else { None };
    for parent in read::parents(&txn.tables, ino)?.into_iter().chain(unnamed) {
        if existing(txn, parent)?.is_some() && final_tree(txn, parent)? == wanted {
            file.tree = if unnamed.is_some() { dir.tree } else { file.tree };
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a renamed inode is already below the quota directory `to`, and is charged to the enclosing tree `from` only
/// because the count has not reached it, or because of a hard link.
pub(super) fn is_uncounted<T: MetadataRead>(
    txn: &Txn<'_, T>,
    inode: &Inode,
    from: Ino,
    to: Ino,
) -> Result<bool> {
    let mut enclosing = Vec::new();
    trees(&txn.tables, to, &mut enclosing)?;
    let is_linked = inode.attr.kind != FileKind::Dir && inode.attr.nlink > 1;
    Ok((from == Ino(0) || enclosing.contains(&Account::Tree(from)))
        && (is_linked || is_counting(txn)?)
        && read::is_below(&txn.tables, inode.attr.ino, to)?)
}
