//! Truncates a file with many extents in several commands.
//!
//! The first command sets the size, so the truncation is atomic for readers, who never look beyond the size. The extents
//! that remain beyond the size are *dead*. A file has dead extents only while it is in the backlog, and a command that
//! extends such a file must first remove the dead extents from the new range.

use kos_types::{Ino, Result};

use crate::record::{Inode, RecordReader};
use crate::txn::Txn;
use crate::{MetadataRead, extents, keys};

fn key(ino: Ino) -> alloc::vec::Vec<u8> {
    keys::backlog(keys::BACKLOG_TRUNCATIONS, ino.0)
}

/// Whether the file may have dead extents.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn is_unfinished<T: MetadataRead>(tables: &T, ino: Ino) -> Result<bool> {
    Ok(tables.get(&key(ino))?.is_some())
}

/// Sets the size of a file.
pub(crate) fn set_size<T: MetadataRead>(txn: &mut Txn<'_, T>, inode: &mut Inode, size: u64) -> Result<()> {
    prepare_growth(txn, inode, size)?;
    inode.attr.size = size;
    remove_dead(txn, inode, size)
}

/// Removes the dead extents that would reappear if the file grew to `size`.
pub(crate) fn prepare_growth<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    inode: &mut Inode,
    size: u64,
) -> Result<()> {
    let attr = &mut inode.attr;
    if size > attr.size && attr.bytes > 0 && is_unfinished(&txn.tables, attr.ino)? {
        attr.bytes -= extents::unmap_range(txn, attr.ino, attr.size, size)?;
    }
    Ok(())
}

/// Removes a limited number of extents from offset `from` on, and leaves any others to the backlog.
fn remove_dead<T: MetadataRead>(txn: &mut Txn<'_, T>, inode: &mut Inode, from: u64) -> Result<()> {
    let ino = inode.attr.ino;
    let next = extents::removal_limit(txn, inode, from)?;
    inode.attr.bytes -= extents::unmap_range(txn, ino, from, next.unwrap_or(u64::MAX))?;
    match next {
        Some(next) => txn.tables.put(key(ino), next.to_le_bytes().into()),
        None if is_unfinished(&txn.tables, ino)? => txn.tables.delete(key(ino)),
        None => {}
    }
    Ok(())
}

/// Continues the first truncation in the backlog.
pub(crate) fn work_off<T: MetadataRead>(txn: &mut Txn<'_, T>) -> Result<()> {
    let table = keys::BACKLOG_TRUNCATIONS;
    let Some((key, position)) = txn.tables.scan_prefix(table, 1)?.pop() else {
        return Ok(());
    };
    let ino = Ino(keys::field(&key, table.len()));
    let Some(record) = txn.tables.get(&keys::inode(ino))? else {
        // The file was deleted with all its extents.
        txn.tables.delete(key);
        return Ok(());
    };
    let mut inode = Inode::decode(ino, &record)?;
    let from = RecordReader(&position).u64()?.max(inode.attr.size);
    remove_dead(txn, &mut inode, from)?;
    txn.put_inode(inode);
    Ok(())
}
