//! Read-only metadata queries, used by mounts, the daemon and the state machine itself.

use alloc::string::String;
use alloc::vec::Vec;

use kos_types::xattr::SEAL;
use kos_types::{
    Attr, Dirent, Error, Extent, ExtentMap, FileKind, Ino, Kind, ROOT, Result, Seal, SessionId, Source,
    StripeId, limits,
};
use kos_types::{HOMES, JOBS, KERNELS};

use crate::record::{Dentry, ExtentLocation, ExtentRecord, Inode, SessionRecord, StateRecord, Stripe, birth};
use crate::{MetadataRead, Pair, keys};

/// The number of records fetched per scan when a query reads a whole table.
const SCAN_BATCH: usize = 1024;
/// The maximum number of parent directories to follow from an inode towards the root. The limit prevents an
/// endless loop if the directories form a cycle.
const PATH_NAMES_MAX: usize = 4096;

/// Iterates over the records whose keys start with `prefix`. It reads them in pages, and ends after an error.
pub fn records<'a, T: MetadataRead>(
    tables: &'a T,
    prefix: &[u8],
) -> impl Iterator<Item = Result<Pair>> + use<'a, T> {
    let (mut next, end, mut page) = (Some(prefix.to_vec()), keys::prefix_end(prefix), Vec::new().into_iter());
    core::iter::from_fn(move || {
        if page.len() == 0 {
            let records = match tables.scan(&next.take()?, &end, SCAN_BATCH) {
                Ok(records) => records,
                Err(e) => return Some(Err(e)),
            };
            next = records.get(SCAN_BATCH - 1).map(|(last, _)| [last.as_slice(), &[0]].concat());
            page = records.into_iter();
        }
        page.next().map(Ok)
    })
}

/// Returns the state machine's global counters.
///
/// # Errors
/// `Io` if the metadata cannot be read or was never initialised.
pub fn state<T: MetadataRead>(tables: &T) -> Result<StateRecord> {
    let bytes = tables
        .get(keys::STATE)?
        .ok_or_else(|| Error::new(Kind::Io, "the metadata has no filesystem state record"))?;
    StateRecord::decode(&bytes)
}

/// Returns the record of inode `ino`.
///
/// # Errors
/// `Stale` if the inode no longer exists.
pub fn inode<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Inode> {
    match tables.get(&keys::inode(ino))? {
        Some(bytes) => Inode::decode(ino, &bytes),
        None => Err(Error::new(Kind::Stale, "the inode no longer exists")),
    }
}

/// Returns the record of directory `ino`.
///
/// # Errors
/// `Stale` if the inode no longer exists, or `NotDir` if it is not a directory.
pub fn dir<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Inode> {
    let inode = inode(tables, ino)?;
    if inode.attr.kind != FileKind::Dir {
        return Err(Error::new(Kind::NotDir, "not a directory"));
    }
    Ok(inode)
}

/// Returns the directory entry `name` in `parent`, if it exists.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn dentry<T: MetadataRead>(tables: &T, parent: Ino, name: &[u8]) -> Result<Option<Dentry>> {
    tables.get(&keys::dentry(parent, name))?.map(|bytes| Dentry::decode(&bytes)).transpose()
}

/// Returns the attributes of the inode called `name` in `parent`.
///
/// # Errors
/// `NotFound`, `NotDir`, `NameTooLong`, or `Stale` if `parent` no longer exists.
pub fn lookup<T: MetadataRead>(tables: &T, parent: Ino, name: &[u8]) -> Result<Attr> {
    if name.len() > limits::NAME_BYTES_MAX {
        return Err(Error::new(Kind::NameTooLong, "lookup"));
    }
    match dentry(tables, parent, name)? {
        Some(found) => Ok(inode(tables, found.ino)?.attr),
        None => {
            dir(tables, parent)?;
            Err(Error::new(Kind::NotFound, "lookup"))
        }
    }
}

/// Returns a directory that links to `ino`, or `None` for the root and for orphans.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn any_parent<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Option<Ino>> {
    let prefix = keys::back_links(ino);
    let found = tables.scan_prefix(&prefix, 1)?;
    Ok(found.first().map(|(key, _)| Ino(keys::field(key, prefix.len()))))
}

/// Returns each directory that links to `ino`, once.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn parents<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Vec<Ino>> {
    let mut from = keys::back_links(ino);
    let (end, mut parents) = (keys::prefix_end(&from), Vec::new());
    loop {
        let links = tables.scan(&from, &end, 2)?;
        let Some((key, _)) = links.first() else { return Ok(parents) };
        let parent = Ino(keys::field(key, 9));
        parents.push(parent);
        if links.len() == 1 {
            return Ok(parents);
        }
        from = keys::prefix_end(&keys::back_link(ino, parent, b""));
    }
}

/// Returns the directory in which an unnamed (`O_TMPFILE`) file was created. Returns `None` for any inode
/// that has or once had a name.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn tmpfile_dir<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Option<Ino>> {
    let dir = tables.get(&keys::orphan(ino))?.filter(|dir| !dir.is_empty());
    Ok(dir.map(|dir| Ino(keys::field(&dir, 0))))
}

/// Returns true if the inode `ino` is the directory `dir` or is somewhere below it. For a file with several
/// hard links, one link below the directory is enough. An `O_TMPFILE` file counts as being in the directory
/// in which it was created.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn is_below<T: MetadataRead>(tables: &T, ino: Ino, dir: Ino) -> Result<bool> {
    if ino == dir {
        return Ok(true);
    }
    let prefix = keys::back_links(ino);
    let names = tables.scan_prefix(&prefix, PATH_NAMES_MAX)?;
    let mut parents: Vec<Ino> = names.iter().map(|(key, _)| Ino(keys::field(key, prefix.len()))).collect();
    parents.dedup();
    if parents.is_empty() {
        parents.extend(tmpfile_dir(tables, ino)?);
    }
    for parent in parents {
        let mut at = Some(parent);
        for _ in 0..PATH_NAMES_MAX {
            match at {
                Some(found) if found == dir => return Ok(true),
                Some(found) => at = any_parent(tables, found)?,
                None => break,
            }
        }
    }
    Ok(false)
}

/// Counts the inodes that belong to the user `uid`.
pub(crate) fn count_owned<T: MetadataRead>(
    tables: &T,
    mut inodes: impl Iterator<Item = Ino>,
    uid: u32,
) -> Result<usize> {
    inodes.try_fold(0, |count, ino| Ok(count + usize::from(inode(tables, ino)?.attr.uid == uid)))
}

/// Returns one path of `ino` from the root, for display. A deleted or unnamed inode appears as `?`.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn path<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Vec<u8>> {
    let (mut names, mut at) = (Vec::new(), ino);
    while at != ROOT && names.len() < PATH_NAMES_MAX {
        let prefix = keys::back_links(at);
        let found = tables.scan_prefix(&prefix, 1)?;
        let Some((key, _)) = found.first() else {
            names.push(b"?".to_vec());
            break;
        };
        names.push(key[prefix.len() + 8..].to_vec());
        at = Ino(keys::field(key, prefix.len()));
    }
    let mut out = Vec::new();
    for name in names.iter().rev() {
        out.push(b'/');
        out.extend_from_slice(name);
    }
    Ok(out)
}

/// Returns one path of `ino` that starts at the mount point, such as `/mem/file`. Returns `None` if the inode has no
/// name or its path cannot be read.
pub fn path_below_mount<T: MetadataRead>(tables: &T, ino: Ino) -> Option<String> {
    let tops = [(ROOT, "/mem"), (JOBS, "/jobs"), (HOMES, "/home"), (KERNELS, "/kernels")];
    let (dir, top) = tops.into_iter().find(|(dir, _)| is_below(tables, ino, *dir) == Ok(true))?;
    let path = path(tables, ino).ok()?;
    // Top-level directories other than `ROOT` have no stored name, so paths below them start with the
    // placeholder `/?`. Replace it with the real name.
    let path = if dir == ROOT { &path } else { path.strip_prefix(b"/?")? };
    Some([top, &String::from_utf8_lossy(path)].concat())
}

/// Returns a directory that has an entry for `ino`. If the inode is the root or has no name, returns `ino`
/// itself.
///
/// # Errors
/// `Stale` if the inode no longer exists.
pub fn parent<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Ino> {
    inode(tables, ino)?;
    Ok(any_parent(tables, ino)?.unwrap_or(ino))
}

/// Returns up to `max` directory entries in readdir order. `after` is the readdir position at which to
/// resume; the entry at that position is not included.
///
/// # Errors
/// `Stale` if the inode no longer exists, or `NotDir` if it is not a directory.
pub fn list<T: MetadataRead>(tables: &T, ino: Ino, after: u64, max: usize) -> Result<Vec<Dirent>> {
    dir(tables, ino)?;
    let Some(from) = after.checked_add(1) else { return Ok(Vec::new()) };
    let max = max.min(limits::LIST_ENTRIES_MAX);
    let to = keys::prefix_end(&keys::listings(ino));
    let mut out = Vec::new();
    for (key, value) in tables.scan(&keys::listing(ino, from), &to, max)? {
        let (target, name) = decode_listing(&value)?;
        // Skip the entry if its inode no longer exists. A concurrent command may have deleted the inode since
        // the directory was scanned.
        if let Some(bytes) = tables.get(&keys::inode(target))? {
            let attr = Inode::decode(target, &bytes)?.attr;
            out.push(Dirent { cookie: keys::field(&key, 9), name: name.to_vec(), attr });
        }
    }
    Ok(out)
}

/// Decodes the inode number and name in a listing record.
pub(crate) fn decode_listing(value: &[u8]) -> Result<(Ino, &[u8])> {
    let short = || Error::new(Kind::Io, "listing record: too short");
    let (ino, name) = payload(value)?.split_first_chunk().ok_or_else(short)?;
    Ok((Ino(u64::from_le_bytes(*ino)), name))
}

/// Returns true if the directory has no entries.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn is_empty_dir<T: MetadataRead>(tables: &T, ino: Ino) -> Result<bool> {
    let prefix = keys::listings(ino);
    Ok(tables.scan_prefix(&prefix, 1)?.is_empty())
}

/// Returns the target of a symbolic link.
///
/// # Errors
/// `Invalid` if the inode is not a symbolic link, or `Stale` if it no longer exists.
pub fn readlink<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Vec<u8>> {
    let inode = inode(tables, ino)?;
    if inode.attr.kind != FileKind::Symlink {
        return Err(Error::new(Kind::Invalid, "readlink: not a symbolic link"));
    }
    Ok(inode.target)
}

/// Returns a record's value without its eight-byte header. The header holds the sequence number of the
/// command that wrote the record.
pub(crate) fn payload(value: &[u8]) -> Result<&[u8]> {
    value.get(8..).ok_or_else(|| Error::new(Kind::Io, "a metadata record has no creation version"))
}

/// Returns the value of an extended attribute that is set on this inode itself, without inheritance.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn own_xattr<T: MetadataRead>(tables: &T, ino: Ino, name: &[u8]) -> Result<Option<Vec<u8>>> {
    let found = tables.get(&keys::xattr(ino, name))?;
    found.map(|value| Ok(payload(&value)?.to_vec())).transpose()
}

/// Returns a `Seal`, which identifies the current immutable version of a sealed file. Returns `None` if the
/// file is not sealed.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn seal<T: MetadataRead>(tables: &T, attr: &Attr) -> Result<Option<Seal>> {
    if !attr.sealed {
        return Ok(None);
    }
    let record = tables.get(&keys::xattr(attr.ino, SEAL))?;
    record.map(|record| Ok(Seal { ino: attr.ino, since: birth(&record)? })).transpose()
}

/// Returns the value of an extended attribute.
///
/// # Errors
/// `NoAttr` if the attribute is not set, or `Stale` if the inode no longer exists.
pub fn xattr<T: MetadataRead>(tables: &T, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
    match own_xattr(tables, ino, name)? {
        Some(value) => Ok(value),
        None => {
            inode(tables, ino)?;
            Err(Error::new(Kind::NoAttr, "xattr"))
        }
    }
}

/// Returns the names of an inode's extended attributes.
///
/// # Errors
/// `Stale` if the inode no longer exists.
pub fn xattrs<T: MetadataRead>(tables: &T, ino: Ino) -> Result<Vec<Vec<u8>>> {
    inode(tables, ino)?;
    let prefix = keys::xattrs(ino);
    Ok(tables.keys(&prefix)?.into_iter().map(|key| key[prefix.len()..].to_vec()).collect())
}

/// Returns the record of stripe `id`, if it exists.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn stripe<T: MetadataRead>(tables: &T, id: StripeId) -> Result<Option<Stripe>> {
    tables.get(&keys::stripe(id))?.map(|bytes| Stripe::decode(&bytes)).transpose()
}

/// Returns up to `max` extents that overlap `off..end`, in order, each with its file offset.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn overlapping<T: MetadataRead>(
    tables: &T,
    ino: Ino,
    off: u64,
    end: u64,
    max: usize,
) -> Result<Vec<(u64, ExtentRecord)>> {
    if off >= end || max == 0 {
        return Ok(Vec::new());
    }
    // Usually at most one extent overlaps the range. Handle that case with single-key lookups, because a
    // range scan would double the cost.
    let covers = |(start, record): &(u64, ExtentRecord)| *start <= off && off < start + record.len;
    let first = || Ok(last_extent(tables, ino, off, off)?.filter(covers).map(|(start, _)| start));
    let mut from = if let Some(value) = tables.get(&keys::extent(ino, off))? {
        let record = ExtentRecord::decode(&value)?;
        if off + record.len >= end {
            return Ok(Vec::from([(off, record)]));
        }
        Some(off)
    } else {
        match last_extent(tables, ino, off, end - 1)? {
            Some((start, _)) if start >= off => first()?,
            found => return Ok(found.into_iter().filter(covers).collect()),
        }
    };
    loop {
        let found = starting(tables, ino, from.unwrap_or(off), end, max)?;
        // Return the result, unless a concurrent commit changed the extents between the lookup and the scan
        // above. `from` is `Some` if the lookup found an extent at offset `off`. In that case, the scan's
        // first extent must cover that offset too. If it does not, a commit has shortened or merged the
        // extent, so try again.
        if from.is_none() || found.first().is_some_and(covers) {
            return Ok(found);
        }
        from = first()?;
    }
}

/// Returns the last extent that starts at or before offset `upto`, together with its file offset.
///
/// `off` is the start of the range that the caller wants to read. The search ignores extents that start more
/// than `STRIPE_BYTES_MAX` before `off`. No extent is long enough to reach the range from there.
fn last_extent<T: MetadataRead>(
    tables: &T,
    ino: Ino,
    off: u64,
    upto: u64,
) -> Result<Option<(u64, ExtentRecord)>> {
    // No extent is longer than a stripe, which bounds how far back to search.
    let first = off.saturating_sub(limits::STRIPE_BYTES_MAX as u64);
    let found = tables.last(&keys::extent(ino, first), &keys::extent(ino, upto))?;
    found.map(|(key, value)| Ok((keys::field(&key, 9), ExtentRecord::decode(&value)?))).transpose()
}

/// Returns up to `max` extents that start in `from..end`, in order, each with its file offset.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn starting<T: MetadataRead>(
    tables: &T,
    ino: Ino,
    from: u64,
    end: u64,
    max: usize,
) -> Result<Vec<(u64, ExtentRecord)>> {
    if from >= end {
        return Ok(Vec::new());
    }
    let found = tables.scan(&keys::extent(ino, from), &keys::extent(ino, end), max)?;
    found.iter().map(|(key, value)| Ok((keys::field(key, 9), ExtentRecord::decode(value)?))).collect()
}

/// Returns a map that shows where the bytes `off..off + len` of a file are stored. Each part of the range is
/// in a stripe, is inline in the metadata, or is a hole. The map has a size limit, so it may cover only the
/// beginning of the range.
///
/// # Errors
/// `Stale` if the inode no longer exists.
pub fn extents<T: MetadataRead>(tables: &T, ino: Ino, off: u64, len: u64) -> Result<ExtentMap> {
    let attr = inode(tables, ino)?.attr;
    let (size, gap) = (attr.size, if attr.is_upstream() { Source::Upstream } else { Source::Hole });
    let end = off.saturating_add(len).min(size);
    let mut map = ExtentMap { size, extents: Vec::new() };
    let mut at = off;
    // Read only half as many extents as the map can hold. Each extent may be preceded by a hole, which needs
    // its own entry in the map.
    let max = limits::EXTENTS_MAX / 2;
    let found = overlapping(tables, ino, off, end, max)?;
    let mut complete = found.len() < max;
    let mut inline = 0;
    for (start, record) in found {
        let (from, to) = (start.max(off), (start + record.len).min(end));
        if from > at {
            map.extents.push(Extent { off: at, len: from - at, source: gap.clone() });
        }
        if inline >= limits::INLINE_RESPONSE_MAX - limits::INLINE_BYTES_MAX {
            complete = false;
            break;
        }
        let source = match record.slice(record.birth, from - start, to - from).location {
            ExtentLocation::Stripe(id, at) => Source::Stripe(id, at),
            ExtentLocation::Inline(bytes) => {
                inline += bytes.len();
                Source::Inline(bytes)
            }
        };
        map.extents.push(Extent { off: from, len: to - from, source });
        at = to;
    }
    if complete && at < end {
        map.extents.push(Extent { off: at, len: end - at, source: gap });
    }
    Ok(map)
}

/// Returns all inodes that have no name and have not been deleted yet.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn orphans<T: MetadataRead>(tables: &T) -> Result<Vec<Ino>> {
    records(tables, b"O").map(|record| Ok(Ino(keys::field(&record?.0, 1)))).collect()
}

/// Returns all stored sessions as `(ID, epoch, has ended)`.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn sessions<T: MetadataRead>(tables: &T) -> Result<Vec<(SessionId, u64, bool)>> {
    let mut out = Vec::new();
    let mut from = keys::session(SessionId(0));
    loop {
        let found = tables.scan(&from, &keys::prefix_end(b"C"), SCAN_BATCH)?;
        let Some((last, _)) = found.last() else { return Ok(out) };
        from = last.clone();
        from.push(0);
        for (key, value) in &found {
            let session = SessionRecord::decode(value)?;
            out.push((SessionId(keys::field(key, 1)), session.epoch, session.ended));
        }
    }
}

/// Returns up to `max` unreferenced stripes, oldest first, as `(time, ID, record)`. The time is the Unix time
/// at which the stripe lost its last reference. Only stripes with a time in `from..before` are returned.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn garbage<T: MetadataRead>(
    tables: &T,
    (from, before): (u64, u64),
    max: usize,
) -> Result<Vec<(u64, StripeId, Stripe)>> {
    let found = tables.scan(&keys::garbage(from, StripeId(0)), &keys::garbage(before, StripeId(0)), max)?;
    found
        .iter()
        .map(|(key, value)| Ok((keys::field(key, 1), StripeId(keys::field(key, 9)), Stripe::decode(value)?)))
        .collect()
}
