//! Keeps upstream directories (mirrors of remote storage) read-only for programs.

use kos_types::xattr::{NEAR, SEAL, SEALED, TIER};
use kos_types::{Error, Kind, Op, Result};

use crate::record::Inode;
use crate::txn::Txn;
use crate::{MetadataRead, keys};

pub(crate) fn check_read_only<T: MetadataRead>(txn: &Txn<'_, T>, op: &Op) -> Result<()> {
    if !txn.state.has_cache_format || op.effects().is_internal {
        return Ok(());
    }
    let mut inodes = [None, None];
    for (inode, ino) in inodes.iter_mut().zip(op.effects().inodes.into_iter().flatten()) {
        *inode = txn.tables.get(&keys::inode(ino))?.map(|bytes| Inode::decode(ino, &bytes)).transpose()?;
    }
    let Some(inode) = inodes.iter().flatten().find(|inode| inode.attr.is_upstream()) else { return Ok(()) };
    if inodes.iter().flatten().any(|other| other.tree != inode.tree) {
        return Err(Error::new(
            Kind::CrossDevice,
            "cannot link or rename into or out of an upstream directory",
        ));
    }
    let (is_root, owner) = (inode.attr.is_cache_root(), inode.attr.uid);
    let is_allowed = match op {
        Op::Reap { .. } => true,
        // Let root and the owner create unnamed files in the top directory, because the download job writes
        // into such files.
        Op::CreateUnnamed { cred, .. } => is_root && [0, owner].contains(&cred.uid),
        // Refuse a change of owner, because the download job runs as the user who chose the remote address.
        Op::SetAttr { set, .. } => is_root && set.uid.is_none_or(|uid| uid == owner),
        Op::SetXattr { name, value, .. } if name == SEAL && value == SEALED => true,
        Op::SetXattr { name, .. } | Op::RemoveXattr { name, .. } => is_root || name == NEAR || name == TIER,
        _ => false,
    };
    if is_allowed { Ok(()) } else { Err(Error::new(Kind::ReadOnly, "upstream directories are read-only")) }
}
