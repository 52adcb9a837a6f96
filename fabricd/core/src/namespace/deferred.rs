//! Applies the creates that a mount has deferred. The mount has already shown the file to a program, so it
//! chooses the inode number and the attributes.

use alloc::vec::Vec;

use kos_types::limits::RESERVED_INODES;
use kos_types::{Attr, DeferredCreate, EVICTABLE, Error, Ino, Kind, Result};

use super::create::inode_number;
use super::{INO_BASE, check_name, flags, put_entry};
use crate::metadata_store::MetadataRead;
use crate::record::Inode;
use crate::txn::Txn;
use crate::{keys, read};

/// Skips the sequence numbers from which the next inode numbers would be derived. Returns the first of those
/// inode numbers.
pub(crate) fn reserve_inodes<T>(txn: &mut Txn<'_, T>) -> Result<Ino> {
    let first = inode_number(txn.state.seq)?;
    txn.state.seq.0 += RESERVED_INODES;
    inode_number(txn.state.seq).and(Ok(first))
}

pub(crate) fn create_deferred<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    create: &DeferredCreate,
) -> Result<Attr> {
    let &DeferredCreate { parent, ref name, ino, mode, time, repeats, is_dir, .. } = create;
    check_name(name)?;
    if !(INO_BASE..txn.seq().0 + INO_BASE).contains(&ino.0) || txn.tables.get(&keys::inode(ino))?.is_some() {
        return Err(Error::new(Kind::Invalid, "create: the inode number is not reserved"));
    }
    let mut dir = txn.live_dir(parent)?;
    flags::check_not_immutable(&dir.attr)?;
    if read::dentry(&txn.tables, parent, name)?.is_some() {
        return Err(Error::new(Kind::Exists, "another file has taken the name"));
    }
    // The quotas had room when the leader allowed this create, and a program has seen it succeed.
    txn.ignores_quotas = true;
    let mode = mode & 0o7777 | if dir.attr.is_in_cache_tree() { EVICTABLE } else { 0 };
    let attr = Attr { mode, ..create.attr() };
    let inode = Inode { birth: txn.seq(), attr, tree: dir.tree, target: Vec::new() };
    // Creates may arrive out of order, so the directory keeps the latest time. After a fence, other mounts may
    // have seen the directory without this file, so its times must change again.
    let changed = if repeats.is_some() { txn.now } else { time.max(dir.attr.ctime) };
    (dir.attr.mtime, dir.attr.ctime) = (changed, changed);
    let too_many = || Error::new(Kind::TooManyLinks, "directory: too many subdirectories");
    dir.attr.nlink = dir.attr.nlink.checked_add(is_dir.into()).ok_or_else(too_many)?;
    txn.put_inode(dir);
    txn.state.inodes += 1;
    put_entry(txn, parent, name, ino, None);
    Ok(txn.put_inode(inode))
}
