//! Removes directory entries, and deletes orphan inodes.

use kos_types::{Attr, Error, FileKind, Ino, Kind, Result};

use super::{delete_entry, drop_link, entry, flags, touch_dir};
use crate::record::{Dentry, Inode};
use crate::txn::Txn;
use crate::{MetadataRead, extents, keys, read};

/// The number of extended attributes fetched per scan.
const SCAN_BATCH: usize = 256;

pub(crate) fn unlink<T: MetadataRead>(txn: &mut Txn<'_, T>, parent: Ino, name: &[u8]) -> Result<Attr> {
    let dir = read::dir(&txn.tables, parent)?;
    let dentry = entry(txn, parent, name)?;
    let inode = txn.inode(dentry.ino)?;
    if inode.attr.kind == FileKind::Dir {
        return Err(Error::new(Kind::IsDir, "unlink: a directory"));
    }
    flags::check_modifiable(&dir.attr).and_then(|()| flags::check_modifiable(&inode.attr))?;
    delete_entry(txn, parent, name, dentry);
    touch_dir(txn, parent, 0)?;
    drop_link(txn, inode)
}

pub(crate) fn rmdir<T: MetadataRead>(txn: &mut Txn<'_, T>, parent: Ino, name: &[u8]) -> Result<Attr> {
    let dir = empty_dir(txn, parent, name)?;
    remove_dir(txn, parent, name, dir)
}

/// Looks up a directory, and checks that rmdir(2) may remove it.
pub(crate) fn empty_dir<T: MetadataRead>(
    txn: &Txn<'_, T>,
    parent: Ino,
    name: &[u8],
) -> Result<(Dentry, Inode)> {
    let above = read::dir(&txn.tables, parent)?;
    let dentry = entry(txn, parent, name)?;
    let inode = read::dir(&txn.tables, dentry.ino)?;
    flags::check_modifiable(&above.attr).and_then(|()| flags::check_modifiable(&inode.attr))?;
    if !read::is_empty_dir(&txn.tables, dentry.ino)? {
        return Err(Error::new(Kind::NotEmpty, "rmdir"));
    }
    Ok((dentry, inode))
}

/// Removes a directory that [`empty_dir`] has checked.
pub(crate) fn remove_dir<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    parent: Ino,
    name: &[u8],
    (dentry, inode): (Dentry, Inode),
) -> Result<Attr> {
    delete_entry(txn, parent, name, dentry);
    touch_dir(txn, parent, -1)?;
    drop_link(txn, inode)
}

/// Deletes an inode that has no name and is no longer open. One call deletes only a limited number of
/// extents. For a file with many extents, repeat the call until the inode is gone.
pub(crate) fn reap<T: MetadataRead>(txn: &mut Txn<'_, T>, ino: Ino) -> Result<()> {
    if txn.tables.get(&keys::orphan(ino))?.is_none() {
        return Ok(());
    }
    let mut inode = txn.inode(ino)?;
    if let Some(next) = extents::removal_limit(txn, &inode, 0)? {
        inode.attr.bytes -= extents::unmap_range(txn, ino, 0, next)?;
        txn.put_inode(inode);
        return Ok(());
    }
    // Most files have one extent, which the exact range finds without a search.
    if inode.attr.bytes > 0 && extents::unmap_range(txn, ino, 0, inode.attr.size)? < inode.attr.bytes {
        extents::unmap_range(txn, ino, 0, u64::MAX)?;
    }
    let prefix = keys::xattrs(ino);
    loop {
        let found = txn.tables.scan_prefix(&prefix, SCAN_BATCH)?;
        if found.is_empty() {
            break;
        }
        for (key, _) in found {
            txn.tables.delete(key);
        }
    }
    txn.tables.delete(keys::content_version(ino));
    txn.tables.delete(keys::orphan(ino));
    txn.tables.delete(keys::inode(ino));
    txn.state.inodes -= 1;
    Ok(())
}
