//! Creates inodes, including unnamed files and whiteouts.

use alloc::vec::Vec;

use kos_types::{Attr, Cred, EVICTABLE, Error, FileKind, Ino, Kind, Result, Seq, limits};

use super::rename::Name;
use super::{check_name, flags, put_entry, touch_dir};
use crate::acl::{self, Acl};
use crate::record::Inode;
use crate::txn::Txn;
use crate::{MetadataRead, keys, read};

/// The offset for new inode numbers. A new inode's number is this offset plus the sequence number of the
/// command that creates it. Lower numbers are reserved for built-in inodes.
pub(crate) const INO_BASE: u64 = 16;

/// Returns the number of an inode that the command `seq` creates. A number beyond the range of the live tree would
/// name an inode in a snapshot.
pub(super) fn inode_number(seq: Seq) -> Result<Ino> {
    let ino = Ino(seq.0 + INO_BASE);
    if ino >= Ino(0).in_view(1) {
        return Err(Error::new(Kind::NoSpace, "create: all inode numbers have been used"));
    }
    Ok(ino)
}

/// The parameters of an inode to create.
pub(crate) struct NewInode<'a> {
    pub(crate) kind: FileKind,
    pub(crate) mode: u32,
    pub(crate) umask: u32,
    pub(crate) cred: Cred,
    pub(crate) rdev: u32,
    pub(crate) target: &'a [u8],
}

pub(crate) fn create<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    parent: Ino,
    name: &[u8],
    new: NewInode<'_>,
) -> Result<Attr> {
    check_name(name)?;
    if new.target.len() > limits::SYMLINK_BYTES_MAX {
        return Err(Error::new(Kind::NameTooLong, "symlink: target of more than 4095 bytes"));
    }
    let dir = txn.live_dir(parent)?;
    flags::check_not_immutable(&dir.attr)?;
    if read::dentry(&txn.tables, parent, name)?.is_some() {
        return Err(Error::new(Kind::Exists, "create"));
    }
    let is_dir = new.kind == FileKind::Dir;
    let mut inode = build_inode(txn, parent, &dir, &new)?;
    inode.attr.nlink = if is_dir { 2 } else { 1 };
    put_entry(txn, parent, name, inode.attr.ino, None);
    touch_dir(txn, parent, i32::from(is_dir))?;
    Ok(txn.put_inode(inode))
}

/// Creates a file without a name, as for `O_TMPFILE`.
///
/// Every inode without a name has an *orphan record* in the metadata. This function stores the inode number
/// of the directory `parent` in that record. That distinguishes the new file from an unlinked file, which has
/// an empty orphan record.
pub(crate) fn create_unnamed<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    parent: Ino,
    (mode, umask): (u32, u32),
    cred: Cred,
) -> Result<Attr> {
    let dir = txn.live_dir(parent)?;
    flags::check_not_immutable(&dir.attr)?;
    let new = NewInode { kind: FileKind::File, mode, umask, cred, rdev: 0, target: &[] };
    let inode = build_inode(txn, parent, &dir, &new)?;
    txn.tables.put(keys::orphan(inode.attr.ino), parent.0.to_be_bytes().to_vec());
    Ok(txn.put_inode(inode))
}

/// Creates the whiteout for `RENAME_WHITEOUT`. A whiteout is a character device 0:0 with mode 0. It takes
/// over the renamed file's old name and readdir position.
pub(super) fn put_whiteout<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    (parent, name): Name<'_>,
    cookie: u64,
) -> Result<()> {
    let (dir, cred) = (txn.inode(parent)?, Cred { uid: 0, gid: 0 });
    let new = NewInode { kind: FileKind::CharDev, mode: 0, umask: 0, cred, rdev: 0, target: &[] };
    let mut inode = build_inode(txn, parent, &dir, &new)?;
    inode.attr.nlink = 1;
    put_entry(txn, parent, name, inode.attr.ino, Some(cookie));
    txn.put_inode(inode);
    Ok(())
}

/// Builds a new inode with no links, and stores its inherited ACLs. The caller must store the inode itself.
fn build_inode<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    parent: Ino,
    dir: &Inode,
    new: &NewInode<'_>,
) -> Result<Inode> {
    let setgid = dir.attr.mode & libc_mode::SETGID != 0;
    let (mode, inherited) = inherit(txn, parent, new)?;
    let ino = inode_number(txn.seq())?;
    let mode = mode | if setgid && new.kind == FileKind::Dir { libc_mode::SETGID } else { 0 };
    let mode = mode | if dir.attr.is_in_cache_tree() { EVICTABLE } else { 0 };
    let owner = Cred { uid: new.cred.uid, gid: if setgid { dir.attr.gid } else { new.cred.gid } };
    let attr = Attr {
        nlink: 0,
        rdev: new.rdev,
        size: new.target.len() as u64,
        ..Attr::new(ino, new.kind, mode, owner, txn.now)
    };
    txn.state.inodes += 1;
    for (name, value) in inherited {
        txn.put_xattr(ino, name, &value);
    }
    Ok(Inode { birth: txn.seq(), attr, tree: dir.tree, target: new.target.to_vec() })
}

/// An extended attribute's name and value.
type Xattr = (&'static [u8], Vec<u8>);

/// Computes a new inode's mode and ACLs. If the parent directory has a default ACL, both are derived from
/// that ACL. Otherwise the inode gets no ACLs, and the umask is applied to its mode.
fn inherit<T: MetadataRead>(txn: &Txn<'_, T>, parent: Ino, new: &NewInode<'_>) -> Result<(u32, Vec<Xattr>)> {
    let mode = new.mode & 0o7777;
    let default = match new.kind {
        FileKind::Symlink => None,
        _ => read::own_xattr(&txn.tables, parent, acl::DEFAULT)?,
    };
    let Some(default) = default else { return Ok((mode & !new.umask, Vec::new())) };
    let mut list = Acl::decode(&default)?;
    let mode = mode & !0o777 | list.create(mode);
    let mut lists = Vec::new();
    if !list.is_minimal() {
        lists.push((acl::ACCESS, list.encode()));
    }
    if new.kind == FileKind::Dir {
        lists.push((acl::DEFAULT, default));
    }
    Ok((mode, lists))
}

/// Mode bit constants, defined here because this crate does not depend on libc.
pub(super) mod libc_mode {
    pub(crate) const SETUID: u32 = 0o4000;
    pub(crate) const SETGID: u32 = 0o2000;
    pub(crate) const GROUP_EXEC: u32 = 0o0010;
}
