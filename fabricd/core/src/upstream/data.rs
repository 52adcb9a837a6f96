//! The commands that store and free the downloaded data of files that mirror remote objects. Neither command
//! changes the contents that readers see, so neither needs a lease.

use kos_types::upstream::{FilledPiece, PIECE_BYTES};
use kos_types::{Error, Ino, Kind, Result};

use super::read::file;
use crate::txn::Txn;
use crate::{MetadataRead, extents, read};

/// The maximum number of extents that one command frees, because a long command blocks all others.
const RELEASED_EXTENTS_MAX: usize = 8192;

/// Moves downloaded ranges (pieces) from the temporary file `from` into the files to which they belong. A
/// piece replaces any earlier copy of the same range, because that copy may be on a node that is down. Pieces
/// of removed files are dropped.
pub(super) fn fill<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    root: Ino,
    from: Ino,
    pieces: &[FilledPiece],
) -> Result<()> {
    let mut source = txn.inode(from)?;
    if read::tmpfile_dir(&txn.tables, from)? != Some(root) || !source.attr.is_evictable() {
        return Err(Error::new(
            Kind::Invalid,
            "fill: the source is not a temporary file of the upstream directory",
        ));
    }
    for &FilledPiece { ino, off, len, at } in pieces {
        let Some(mut target) = file(&txn.tables, root, ino)? else { continue };
        if !off.is_multiple_of(PIECE_BYTES) || len != target.attr.size.saturating_sub(off).min(PIECE_BYTES) {
            return Err(Error::new(Kind::Invalid, "fill: the range is not one whole piece"));
        }
        // This command empties the temporary file, so a retry finds it empty and the piece stored. If the piece
        // is missing too, the download was lost, and the next step fails.
        if source.attr.size == 0 && !read::overlapping(&txn.tables, ino, off, off + len, 1)?.is_empty() {
            continue;
        }
        extents::share_range(txn, (from, at), (&mut target, off), len)?;
        txn.put_inode(target);
    }
    source.attr.bytes -= extents::unmap_range(txn, from, 0, u64::MAX)?;
    source.attr.size = 0;
    txn.put_inode(source);
    Ok(())
}

/// Frees the downloaded data of `files`. One call frees a limited number of extents, so the caller must
/// repeat the command if data remains.
pub(super) fn release<T: MetadataRead>(txn: &mut Txn<'_, T>, root: Ino, files: &[Ino]) -> Result<()> {
    let mut budget = RELEASED_EXTENTS_MAX;
    for &ino in files {
        let Some(mut inode) = file(&txn.tables, root, ino)? else { continue };
        let found = read::starting(&txn.tables, ino, 0, u64::MAX, budget)?;
        let Some((off, last)) = found.last() else { continue };
        inode.attr.bytes -=
            extents::unmap_range(txn, ino, 0, (off + last.len).next_multiple_of(PIECE_BYTES))?;
        txn.put_inode(inode);
        budget -= found.len();
        if budget == 0 {
            break;
        }
    }
    Ok(())
}
