//! The commands for cache directories: setting the attribute, evicting entries and storing access times.

use alloc::format;

use kos_types::UPSTREAM;
use kos_types::limits::{CACHE_DIRS_MAX, SharedLimit};
use kos_types::{CACHE_ROOT, Error, EvictedName, FileKind, HOMES, Ino, Kind, ROOT, Result, Time};

use super::unlink::{rmdir, unlink};
use crate::cache_dir::{self, CacheLimits};
use crate::metadata_store::MetadataRead;
use crate::quota::{self, Account};
use crate::record::Inode;
use crate::txn::Txn;
use crate::{cache_tree, keys, read};

/// The lowest byte limit that can be set on an upstream directory (a mirror of remote storage). It leaves
/// room for several concurrent downloads of `PIECE_BYTES` each.
const UPSTREAM_BYTES_MIN: u64 = 8 * kos_types::upstream::PIECE_BYTES;

fn refused<R>(kind: Kind, why: &str) -> Result<R> {
    Err(Error::new(kind, format!("user.kos.cache: {why}")))
}

/// Makes an empty directory a cache, or changes the limits of a cache directory.
pub(super) fn set_limits<T: MetadataRead>(txn: &mut Txn<'_, T>, ino: Ino, value: &[u8]) -> Result<()> {
    let limits = CacheLimits::parse(value)?;
    let dir = txn.live_dir(ino)?;
    if !dir.attr.is_cache_root() {
        check_new_cache(&txn.tables, &dir)?;
    }
    if dir.attr.is_upstream()
        && (limits.inodes.is_some() || limits.bytes.is_some_and(|bytes| bytes < UPSTREAM_BYTES_MIN))
    {
        return refused(
            Kind::Invalid,
            "an upstream directory takes no inode limit, and needs at least bytes=64M",
        );
    }
    store_limits(txn, ino, limits, value)
}

/// Turns an empty directory into a cache directory without limits, which will hold files downloaded from
/// remote storage.
pub(crate) fn make_upstream_cache<T: MetadataRead>(txn: &mut Txn<'_, T>, mut dir: Inode) -> Result<()> {
    check_new_cache(&txn.tables, &dir)?;
    dir.attr.mode |= UPSTREAM;
    let ino = txn.put_inode(dir).ino;
    store_limits(txn, ino, CacheLimits::default(), b"")
}

fn store_limits<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    ino: Ino,
    limits: CacheLimits,
    value: &[u8],
) -> Result<()> {
    txn.state.has_cache_format = true;
    quota::limit_tree(txn, ino, (limits.bytes.unwrap_or(u64::MAX), limits.inodes.unwrap_or(u64::MAX)))?;
    let mut dir = txn.inode(ino)?;
    dir.attr.mode |= CACHE_ROOT;
    txn.put_inode(dir);
    txn.tables.put(keys::cache_dir(ino), value.to_vec());
    Ok(())
}

fn check_new_cache<T: MetadataRead>(tables: &T, dir: &Inode) -> Result<()> {
    let ino = dir.attr.ino;
    if dir.attr.is_evictable() {
        return refused(Kind::Invalid, "the directory is already inside a cache directory");
    }
    if tables.get(&keys::link(ino))?.is_some() {
        return refused(Kind::Invalid, "the directory is exported");
    }
    if matches!(ino, ROOT | HOMES)
        || !(read::is_below(tables, ino, ROOT)? || read::is_below(tables, ino, HOMES)?)
    {
        return refused(Kind::Invalid, "a cache directory must be below mem/ or home/");
    }
    // Refuse a directory that has a quota. A cache's limits are stored as its quota, so the owner could
    // otherwise overwrite a quota that root has set.
    if read::own_xattr(tables, ino, quota::QUOTA)?.is_some() {
        return refused(Kind::Invalid, "the directory has a quota; use a subdirectory as the cache");
    }
    if !read::is_empty_dir(tables, ino)? {
        return refused(Kind::NotEmpty, "only an empty directory can become a cache");
    }
    let (all, uid) = (cache_dir::all(tables)?, dir.attr.uid);
    let held = read::count_owned(tables, all.iter().map(|cache| cache.root), uid)?;
    let limit = SharedLimit { max: CACHE_DIRS_MAX, used: all.len() };
    limit.admit(uid, held, "cache directories").or_else(|why| refused(Kind::NoSpace, &why))
}

/// Turns an empty cache directory into an ordinary directory. An upstream directory (a mirror of remote
/// storage) remains a cache, and only loses its limits.
pub(super) fn remove_limits<T: MetadataRead>(txn: &mut Txn<'_, T>, ino: Ino) -> Result<()> {
    let mut dir = txn.live_dir(ino)?;
    if dir.attr.is_upstream() {
        return store_limits(txn, ino, CacheLimits::default(), b"");
    }
    if !read::is_empty_dir(&txn.tables, ino)? {
        return refused(Kind::NotEmpty, "delete the cache's files before you remove the attribute");
    }
    let usage = quota::usage(&txn.tables, Account::Tree(ino))?.unwrap_or_default();
    if usage.inodes > 1 {
        return refused(Kind::InUse, "a program still has an unnamed file open in the cache");
    }
    dir.attr.mode &= !CACHE_ROOT;
    dir.tree = usage.parent;
    txn.put_inode(dir);
    txn.tables.delete(keys::cache_dir(ino));
    Ok(())
}

/// Removes the given entries from the cache directory `cache` (`Op::Evict`). Skips entries that have been
/// replaced or cannot be removed.
pub(crate) fn evict<T: MetadataRead>(txn: &mut Txn<'_, T>, cache: Ino, names: &[EvictedName]) -> Result<()> {
    let is_cache = cache_dir::find(&txn.tables, cache)?.is_some();
    for EvictedName { parent, name, ino } in names {
        if read::dentry(&txn.tables, *parent, name)?.is_none_or(|dentry| dentry.ino != *ino) {
            continue;
        }
        // Verify that the entry really is inside the cache. The leader chose it from an in-memory index, and
        // a bug in that index must not delete an ordinary file.
        let inode = txn.inode(*ino)?;
        if !(is_cache && inode.attr.is_evictable() && read::is_below(&txn.tables, *parent, cache)?) {
            return Err(Error::new(
                Kind::NotPermitted,
                format!("evict: inode {} is not in the cache", ino.0),
            ));
        }
        let remove = if inode.attr.kind == FileKind::Dir { rmdir } else { unlink };
        match remove(txn, *parent, name) {
            Err(e) if !matches!(e.kind(), Kind::NotPermitted | Kind::NotEmpty) => return Err(e),
            Ok(removed) if removed.kind != FileKind::Dir => cache_tree::mark_incomplete(txn, cache, *parent)?,
            _ => {}
        }
    }
    Ok(())
}

/// Advances the stored access times of files (`Op::SetAccessTimes`). Skips inodes that no longer exist.
pub(crate) fn set_access_times<T: MetadataRead>(txn: &mut Txn<'_, T>, files: &[(Ino, Time)]) -> Result<()> {
    for &(ino, time) in files {
        let mut inode = match txn.inode(ino) {
            Err(e) if e.kind() == Kind::Stale => continue,
            inode => inode?,
        };
        if inode.attr.atime < time {
            inode.attr.atime = time;
            txn.put_inode(inode);
        }
    }
    Ok(())
}
