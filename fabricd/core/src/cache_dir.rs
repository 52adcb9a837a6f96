//! Cache directories, whose files the leader may delete at any time: their limits, and queries about them.
//!
//! A cache directory is a quota tree whose root has the flag `CACHE_ROOT`. Three rules confine eviction to
//! it:
//!
//! - Only an empty directory can become a cache, or stop being one.
//! - An inode has the flag `EVICTABLE` exactly if it was created below a cache directory.
//! - No link, rename or clone crosses the boundary of a cache directory.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use kos_types::limits::CACHE_DIRS_MAX;
use kos_types::units;
use kos_types::{Error, EvictedName, Ino, Kind, Result};

use crate::metadata_store::MetadataRead;
use crate::record::{Dentry, Inode};
use crate::usage::{Account, usage};
use crate::{keys, read};

/// The parsed value of `user.kos.cache`. At least one limit is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheLimits {
    pub bytes: Option<u64>,
    /// The limit on inodes. The cache directory itself counts as one.
    pub inodes: Option<u64>,
    /// A file is evicted when it has not been used for this many seconds.
    pub idle_secs: Option<u64>,
}

impl CacheLimits {
    /// Parses a value such as `bytes=500G inodes=1M idle=6h`.
    pub(crate) fn parse(value: &[u8]) -> Result<Self> {
        const EXPECTED: &str = "expected at least one of bytes=SIZE, inodes=COUNT and idle=DURATION";
        let invalid = |why: &str| Error::new(Kind::Invalid, format!("user.kos.cache: {why}"));
        let mut limits = Self::default();
        for word in String::from_utf8_lossy(value).split_ascii_whitespace() {
            let (limit, parsed) = match word.split_once('=') {
                Some(("bytes", size)) => (&mut limits.bytes, units::bytes(size)),
                Some(("idle", time)) => (&mut limits.idle_secs, units::seconds(time)),
                Some(("inodes", count)) => {
                    let count = units::bytes(count).ok().filter(|&count| count >= 2);
                    (
                        &mut limits.inodes,
                        count.ok_or_else(|| format!("{word}: expected a count of at least 2")),
                    )
                }
                _ => return Err(invalid(EXPECTED)),
            };
            if limit.replace(parsed.map_err(|why| invalid(&why))?).is_some() {
                return Err(invalid(&format!("{word}: this limit is given twice")));
            }
        }
        if limits == Self::default() { Err(invalid(EXPECTED)) } else { Ok(limits) }
    }
}

/// A cache directory's limits and its usage. The usage does not include writes that are still buffered.
#[derive(Clone, Copy, Debug)]
pub struct CacheDir {
    pub root: Ino,
    pub limits: CacheLimits,
    pub bytes: u64,
    /// The number of inodes, including the cache directory itself.
    pub inodes: u64,
    /// True for an upstream directory, which mirrors remote storage. Eviction then frees a file's data but
    /// keeps its name, because the data can be downloaded again.
    pub is_upstream: bool,
}

impl CacheDir {
    fn load<T: MetadataRead>(tables: &T, root: Ino, value: &[u8]) -> Result<Self> {
        let used = usage(tables, Account::Tree(root))?.unwrap_or_default();
        // An empty value means that there are no limits. This occurs only for an upstream directory (a mirror
        // of remote storage).
        let limits = if value.is_empty() { CacheLimits::default() } else { CacheLimits::parse(value)? };
        let is_upstream = tables.get(&keys::link(root))?.is_some();
        Ok(Self { root, limits, bytes: used.bytes, inodes: used.inodes, is_upstream })
    }
}

/// Returns all cache directories.
pub fn all<T: MetadataRead>(tables: &T) -> Result<Vec<CacheDir>> {
    let found = tables.scan_prefix(keys::CACHE_DIRS, CACHE_DIRS_MAX)?;
    let root = |key| Ino(keys::field(key, keys::CACHE_DIRS.len()));
    found.iter().map(|(key, value)| CacheDir::load(tables, root(key), value)).collect()
}

/// Returns the cache directory `root`, or `None` if that inode is not a cache directory.
pub fn find<T: MetadataRead>(tables: &T, root: Ino) -> Result<Option<CacheDir>> {
    tables.get(&keys::cache_dir(root))?.map(|value| CacheDir::load(tables, root, &value)).transpose()
}

fn evictable<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Option<Inode>> {
    let inode = tables.get(&keys::inode(ino))?.map(|bytes| Inode::decode(ino, &bytes)).transpose()?;
    Ok(inode.filter(|inode| inode.attr.is_evictable()))
}

/// Returns the inode `ino` if it still has a name below a cache directory. The inode's `tree` field
/// identifies that cache directory.
pub fn entry<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Option<Inode>> {
    Ok(evictable(tables, ino)?.filter(|inode| inode.attr.nlink > 0))
}

/// Returns up to `max` of the directory entries (hard links) that refer to an inode.
pub fn names<T: MetadataRead>(tables: &T, ino: Ino, max: usize) -> Result<Vec<EvictedName>> {
    let prefix = keys::back_links(ino);
    let name = |(key, _): (Vec<u8>, _)| EvictedName {
        parent: Ino(keys::field(&key, prefix.len())),
        name: key[prefix.len() + 8..].to_vec(),
        ino,
    };
    Ok(tables.scan_prefix(&prefix, max)?.into_iter().map(name).collect())
}

/// Whether snapshots omit this metadata record. They omit the records of inodes below a cache directory, and
/// the directory entries that refer to such inodes.
pub(crate) fn is_omitted_from_snapshots<T: MetadataRead>(
    tables: &T,
    key: &[u8],
    value: &[u8],
) -> Result<bool> {
    let ino = match key.first() {
        Some(b'D') => Dentry::decode(value)?.ino,
        Some(b'L') => read::decode_listing(value)?.0,
        _ => Ino(keys::field(key, 1)),
    };
    Ok(evictable(tables, ino)?.is_some())
}

/// Checks that giving `inode` a name in `dir` moves it neither into a cache nor out of one.
pub(crate) fn check_boundary(inode: &Inode, dir: &Inode) -> Result<()> {
    let from = inode.attr.is_evictable().then_some(inode.tree);
    let to = dir.attr.is_in_cache_tree().then_some(dir.tree);
    if from != to {
        return Err(Error::new(Kind::CrossDevice, "cannot link or rename into or out of a cache directory"));
    }
    Ok(())
}
