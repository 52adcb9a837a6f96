//! The commands that change directories and inodes, with one submodule for each operation.
//!
//! A directory entry consists of three records, which always change together:
//! - The dentry, which is used for lookups.
//! - The listing record, which is used for readdir.
//! - The back link, which leads from the inode to the directory.
//!
//! An inode that loses its last name is not deleted at once, because it may still be open. Such an inode is
//! called an *orphan*. `reap` deletes it later.

mod cache;
mod create;
mod deferred;
mod flags;
mod link;
mod rename;
mod setattr;
mod unlink;
mod xattr;

use alloc::vec::Vec;

use kos_types::{Error, Ino, Kind, Result, limits};

pub(crate) use cache::{evict, make_upstream_cache, set_access_times};
pub(crate) use create::{INO_BASE, NewInode, create, create_unnamed};
pub(crate) use deferred::{create_deferred, reserve_inodes};
pub(crate) use link::link;
pub(crate) use rename::rename;
pub(crate) use setattr::set_attr;
pub(crate) use unlink::{empty_dir, reap, remove_dir, rmdir, unlink};
pub(crate) use xattr::{remove_xattr, set_xattr};

use crate::record::{Dentry, Inode};
use crate::txn::Txn;
use crate::usage::{Account, usage};
use crate::{MetadataRead, keys, read};

/// The spacing between readdir positions. A new entry's position is the command's sequence number times this
/// value. The lowest positions thus stay free for `.` and `..`.
pub(crate) const COOKIE_STEP: u64 = 16;

pub(crate) fn check_name(name: &[u8]) -> Result<()> {
    if name.len() > limits::NAME_BYTES_MAX {
        return Err(Error::new(Kind::NameTooLong, "name: at most 255 bytes"));
    }
    if name.is_empty() || name == b"." || name == b".." || name.iter().any(|b| matches!(b, b'/' | 0)) {
        return Err(Error::new(Kind::Invalid, "name: empty, dot or with a slash"));
    }
    Ok(())
}

fn entry<T: MetadataRead>(txn: &Txn<'_, T>, parent: Ino, name: &[u8]) -> Result<Dentry> {
    if name.len() > limits::NAME_BYTES_MAX {
        return Err(Error::new(Kind::NameTooLong, "name: at most 255 bytes"));
    }
    read::dentry(&txn.tables, parent, name)?.ok_or_else(|| Error::new(Kind::NotFound, "no such entry"))
}

/// Writes the records of a directory entry. `cookie` is its readdir position; `None` puts it at the end.
pub(crate) fn put_entry<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    parent: Ino,
    name: &[u8],
    ino: Ino,
    cookie: Option<u64>,
) {
    let cookie = cookie.unwrap_or_else(|| txn.seq().0 * COOKIE_STEP);
    let dentry = Dentry { birth: txn.seq(), ino, cookie };
    txn.tables.put(keys::dentry(parent, name), dentry.encode());
    let mut listing = txn.seq().0.to_le_bytes().to_vec();
    listing.extend_from_slice(&ino.0.to_le_bytes());
    listing.extend_from_slice(name);
    txn.tables.put(keys::listing(parent, cookie), listing);
    txn.tables.put(keys::back_link(ino, parent, name), txn.seq().0.to_le_bytes().to_vec());
}

fn delete_entry<T: MetadataRead>(txn: &mut Txn<'_, T>, parent: Ino, name: &[u8], dentry: Dentry) {
    txn.tables.delete(keys::dentry(parent, name));
    txn.tables.delete(keys::listing(parent, dentry.cookie));
    txn.tables.delete(keys::back_link(dentry.ino, parent, name));
}

/// Updates a directory's timestamps and link count after its entries changed. `subdirs` is the change in the
/// number of its subdirectories.
pub(crate) fn touch_dir<T: MetadataRead>(txn: &mut Txn<'_, T>, ino: Ino, subdirs: i32) -> Result<()> {
    let mut dir = txn.inode(ino)?;
    dir.attr.nlink = dir
        .attr
        .nlink
        .checked_add_signed(subdirs)
        .ok_or_else(|| Error::new(Kind::TooManyLinks, "directory: too many subdirectories"))?;
    dir.attr.mtime = txn.now;
    dir.attr.ctime = txn.now;
    txn.put_inode(dir);
    Ok(())
}

/// Decrements an inode's link count after one of its names was removed. A directory's count drops straight to
/// zero, because it has only one name. At zero, the inode is marked as an orphan, to be deleted later.
fn drop_link<T: MetadataRead>(txn: &mut Txn<'_, T>, mut inode: Inode) -> Result<kos_types::Attr> {
    let is_dir = inode.attr.kind == kos_types::FileKind::Dir;
    inode.attr.nlink = if is_dir { 0 } else { inode.attr.nlink - 1 };
    inode.attr.ctime = txn.now;
    if inode.attr.nlink == 1 {
        crate::quota::settle_links(txn, &mut inode)?;
    }
    if inode.attr.nlink == 0 {
        txn.tables.put(keys::orphan(inode.attr.ino), Vec::new());
        if is_dir && txn.state.has_cache_format && txn.tables.get(&keys::link(inode.attr.ino))?.is_some() {
            txn.tables.delete(keys::link(inode.attr.ino));
        }
        if is_dir && read::own_xattr(&txn.tables, inode.attr.ino, kos_types::xattr::STANDBY)?.is_some() {
            txn.tables.delete(keys::standby_dir(inode.attr.ino));
        }
        if inode.attr.is_cache_root() {
            txn.tables.delete(keys::cache_dir(inode.attr.ino));
        } else if inode.attr.is_evictable() {
            // Stop charging the inode to its cache directory, so that eviction makes room at once even if the
            // file is still open. The inode still counts against its owner's quota and the enclosing quotas.
            inode.tree = usage(&txn.tables, Account::Tree(inode.tree))?.unwrap_or_default().parent;
        }
    }
    Ok(txn.put_inode(inode))
}
