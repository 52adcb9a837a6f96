//! Trees that were moved into place within a cache directory.
//!
//! Programs such as uv fill a temporary directory, rename it, and later take its name as proof that the tree is
//! complete. Two rules keep that true:
//!
//! - A *moved tree* is evicted as a whole. The leader first renames it, and only then deletes its entries.
//! - A directory cannot be renamed once a file has been evicted from below it.

use alloc::format;
use alloc::vec;
use alloc::vec::Vec;

use kos_types::limits::LIST_ENTRIES_MAX;
use kos_types::xattr::INCOMPLETE;
use kos_types::{Attr, Dirent, Error, EvictedName, FileKind, Ino, Kind, Result};

use crate::namespace::COOKIE_STEP;
use crate::txn::Txn;
use crate::{MetadataRead, cache_dir, keys, read};

const EVICTED_PREFIX: &str = ".kos-evicted-";

/// Returns the name that the tree `top` has while its entries are being deleted.
#[must_use]
pub fn evicted_name(top: Ino) -> Vec<u8> {
    format!("{EVICTED_PREFIX}{}", top.0).into_bytes()
}

/// Returns the entry of the outermost moved tree that contains the directory `dir`, which is in the cache directory
/// `cache`. A tree whose eviction has begun does not count.
pub fn enclosing<T: MetadataRead>(tables: &T, cache: Ino, mut dir: Ino) -> Result<Option<EvictedName>> {
    let mut outermost = None;
    while dir != cache
        && let Some(entry) = cache_dir::names(tables, dir, 1)?.pop()
    {
        if entry.name == evicted_name(dir) {
            return Ok(None);
        }
        dir = entry.parent;
        if was_moved(tables, &entry)? {
            outermost = Some(entry);
        }
    }
    Ok(outermost)
}

/// Whether a directory has an entry that is older than the directory's own name. Readdir positions grow with the
/// sequence number of the command that added the entry, so the first entry is the oldest.
fn was_moved<T: MetadataRead>(tables: &T, dir: &EvictedName) -> Result<bool> {
    let Some(name) = read::dentry(tables, dir.parent, &dir.name)? else { return Ok(false) };
    let first = tables.scan_prefix(&keys::listings(dir.ino), 1)?;
    Ok(first.first().is_some_and(|(key, _)| keys::field(key, 9) / COOKIE_STEP < name.birth.0))
}

/// Calls `visit` with each entry below `top` and its directory, until `visit` returns false.
pub fn walk<T: MetadataRead>(
    tables: &T,
    top: Ino,
    mut visit: impl FnMut(Ino, Dirent) -> Result<bool>,
) -> Result<()> {
    let mut unlisted = vec![(top, 0)];
    while let Some((dir, after)) = unlisted.pop() {
        let entries = match read::list(tables, dir, after, LIST_ENTRIES_MAX) {
            // The directory was removed during the walk.
            Err(e) if e.kind() == Kind::Stale => continue,
            entries => entries?,
        };
        unlisted.extend(entries.last().map(|last| (dir, last.cookie)));
        for entry in entries {
            unlisted.extend((entry.attr.kind == FileKind::Dir).then_some((entry.attr.ino, 0)));
            if !visit(dir, entry)? {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Records that a file was evicted from `dir`, on that directory and on its ancestors below `cache`.
pub(crate) fn mark_incomplete<T: MetadataRead>(txn: &mut Txn<'_, T>, cache: Ino, mut dir: Ino) -> Result<()> {
    while dir != cache {
        if read::own_xattr(&txn.tables, dir, INCOMPLETE)?.is_none() {
            txn.put_xattr(dir, INCOMPLETE, b"1");
        }
        dir = read::any_parent(&txn.tables, dir)?.unwrap_or(cache);
    }
    Ok(())
}

/// Fails if renaming an inode to `name` would present a partly evicted tree as complete.
pub(crate) fn check_complete<T: MetadataRead>(tables: &T, moved: &Attr, name: &[u8]) -> Result<()> {
    if moved.kind == FileKind::Dir
        && moved.is_evictable()
        && name != evicted_name(moved.ino)
        && read::own_xattr(tables, moved.ino, INCOMPLETE)?.is_some()
    {
        return Err(Error::new(Kind::QuotaExceeded, "rename: the cache has evicted files of this directory"));
    }
    Ok(())
}
