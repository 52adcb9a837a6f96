//! Operations on a file's extents: commit, hole punching, clone, compaction and destaging (moving data that
//! is stored inline in the metadata into a stripe). This module also counts the references from extents to
//! stripes.

use alloc::vec::Vec;

use kos_types::limits::{FILE_BYTES_MAX, INLINE_BYTES_MAX, INLINE_COMMIT_MAX, STRIPE_BYTES_MAX};
use kos_types::{
    Attr, Error, ExtentPut, FileKind, Ino, Kind, NodeId, Placement, Policy, Recode, Result, Seq,
    StagedExtent, StripeId, Time,
};

use crate::record::{ExtentLocation, ExtentRecord, Inode, Stripe};
use crate::txn::{CommandEffect, Txn};
use crate::{MetadataRead, SnapshotView, keys, read, truncation};

/// The number of extents fetched per scan, which bounds the memory needed for a large file.
const SCAN_BATCH: usize = 1024;
/// The maximum number of extents that one step of a deletion or truncation removes. A file can have millions, and a
/// long command blocks all others. Each extent adds about 100 bytes to the batch.
const REMOVED_MAX: usize = 8192;
/// The maximum number of inline bytes that such a step copies to the history for snapshots.
const PRESERVED_BYTES_MAX: u64 = 1 << 20;

fn writable_file<T: MetadataRead>(txn: &Txn<'_, T>, ino: Ino) -> Result<Inode> {
    let inode = txn.inode(ino)?;
    check_kind(&inode)?;
    check_seal(&inode)?;
    Ok(inode)
}

/// Fails if the file is sealed (immutable). Call this before changing a file's contents. Compaction skips the
/// check, because it only relocates data.
pub(crate) fn check_seal(inode: &Inode) -> Result<()> {
    if inode.attr.sealed {
        return Err(Error::new(Kind::NotPermitted, "the file is sealed"));
    }
    Ok(())
}

fn check_kind(inode: &Inode) -> Result<()> {
    match inode.attr.kind {
        FileKind::File => Ok(()),
        FileKind::Dir => Err(Error::new(Kind::IsDir, "cannot read or write data of a directory")),
        _ => Err(Error::new(Kind::Invalid, "cannot read or write data of a special file")),
    }
}

/// Returns true if a commit may add new stripes with IDs from the given batch.
///
/// Stripe IDs are allocated in numbered ranges called batches. Commits accept only the current batch and the
/// previous one. The previous batch is accepted because writes that use its IDs may still be in flight.
const fn is_batch_open<T>(txn: &Txn<'_, T>, batch: u64) -> bool {
    batch <= txn.state.batch && batch + 1 >= txn.state.batch
}

fn end_of(off: u64, len: u64) -> Result<u64> {
    match off.checked_add(len) {
        Some(end) if end <= FILE_BYTES_MAX => Ok(end),
        _ => Err(Error::new(Kind::TooLarge, "the range exceeds the maximum file size")),
    }
}

/// The changes that one commit makes to a file's data. They are applied in the order of the fields below.
#[derive(Default)]
pub(crate) struct CommitParts<'a> {
    pub(crate) stripes: &'a [(StripeId, Policy, u64)],
    pub(crate) holes: &'a [(u64, u64)],
    pub(crate) extents: &'a [ExtentPut],
    pub(crate) inline: &'a [(u64, Vec<u8>)],
}

pub(crate) fn commit<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    ino: Ino,
    &CommitParts { stripes, holes, extents, inline }: &CommitParts<'_>,
    (size_min, mtime): (u64, Option<Time>),
) -> Result<Attr> {
    let mut inode = writable_file(txn, ino)?;
    if size_min > FILE_BYTES_MAX {
        return Err(Error::new(Kind::TooLarge, "commit: invalid file size"));
    }
    let ends = extents.iter().map(|put| put.off.saturating_add(put.len));
    let inline_ends = inline.iter().map(|(off, bytes)| off.saturating_add(bytes.len() as u64));
    truncation::prepare_growth(txn, &mut inode, ends.chain(inline_ends).fold(size_min, u64::max))?;
    for &stripe in stripes {
        register_stripe(txn, stripe)?;
    }
    for &(off, len) in holes {
        let end = end_of(off, len)?;
        inode.attr.bytes -= unmap_range(txn, ino, off, end)?;
    }
    for put in extents {
        end_of(put.off, put.len)?;
        let stripe = stripe(txn, put.stripe)?;
        if put.len == 0 || put.at.checked_add(put.len).is_none_or(|e| e > stripe.len) {
            return Err(Error::new(Kind::Invalid, "commit: extent outside its stripe"));
        }
        let location = ExtentLocation::Stripe(put.stripe, put.at);
        insert_extent(txn, &mut inode, put.off, &ExtentRecord { birth: txn.seq(), len: put.len, location })?;
    }
    if inline.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() > INLINE_COMMIT_MAX {
        return Err(Error::new(Kind::Invalid, "commit: too many inline bytes"));
    }
    for (off, bytes) in inline {
        put_inline(txn, &mut inode, *off, bytes)?;
    }
    for &(id, ..) in stripes {
        // Reject the commit if it leaves a new stripe that no extent references. This also happens if the
        // commit adds an extent for the stripe and then overwrites that extent.
        if read::stripe(&txn.tables, id)?.is_some_and(|s| s.refs == 0) {
            return Err(Error::new(Kind::Invalid, "commit: stripe without an extent"));
        }
    }
    inode.attr.size = inode.attr.size.max(size_min);
    if let Some(written) = mtime {
        let attr = &mut inode.attr;
        attr.mtime = attr.mtime.after_write(written, txn.now);
        // Advance ctime, because this commit changes the contents. Normally use the time of the write. But if
        // another mount has already committed a newer write, that time is too old to advance ctime. Use the
        // current time in that case.
        let changed = if attr.mtime == written { written } else { txn.now };
        attr.ctime = attr.ctime.max(changed);
    }
    Ok(txn.put_inode(inode))
}

/// Inserts an extent at `off`, replacing whatever the file has in that range.
fn insert_extent<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    inode: &mut Inode,
    off: u64,
    record: &ExtentRecord,
) -> Result<()> {
    let (ino, end) = (inode.attr.ino, off + record.len);
    // Add the new extent's stripe reference before removing the old extents. They may use the same stripe,
    // which would be freed if its reference count reached zero.
    add_ref(txn, record)?;
    // A new file has no extents to search for.
    if inode.attr.bytes > 0 {
        inode.attr.bytes -= unmap_range(txn, ino, off, end)?;
    }
    txn.tables.put(keys::extent(ino, off), record.encode());
    inode.attr.bytes += record.len;
    // Grow the file to cover the extent. Data mapped beyond the end would reappear if the file were extended.
    inode.attr.size = inode.attr.size.max(end);
    Ok(())
}

fn put_inline<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    inode: &mut Inode,
    off: u64,
    bytes: &[u8],
) -> Result<()> {
    if bytes.is_empty() {
        return Err(Error::new(Kind::Invalid, "commit: no inline bytes"));
    }
    let (ino, end) = (inode.attr.ino, end_of(off, bytes.len() as u64)?);
    if inode.attr.bytes > 0 {
        inode.attr.bytes -= unmap_range(txn, ino, off, end)?;
    }
    // Try to merge this write with the inline extent directly before it. Inline extents store their data in
    // the metadata, and have a size limit. If this write alone reaches that limit, no merge is possible, so
    // skip the lookup.
    let may_join = bytes.len() < INLINE_BYTES_MAX;
    let before = if may_join { inline_before(&txn.tables, ino, off)? } else { None };
    let mut put = |off: u64, bytes: Vec<u8>| {
        let record = ExtentRecord {
            birth: txn.seq(),
            len: bytes.len() as u64,
            location: ExtentLocation::Inline(bytes),
        };
        txn.tables.put(keys::extent(ino, off), record.encode());
    };
    match before {
        // Merge small appends into one record, such as when a file is written line by line.
        Some((start, head)) if head.len() + bytes.len() <= INLINE_BYTES_MAX => {
            put(start, [&head, bytes].concat());
        }
        _ => (off..).step_by(INLINE_BYTES_MAX).zip(bytes.chunks(INLINE_BYTES_MAX)).for_each(|(off, part)| {
            put(off, part.to_vec());
        }),
    }
    inode.attr.bytes += bytes.len() as u64;
    inode.attr.size = inode.attr.size.max(end);
    Ok(())
}

/// Returns the offset and data of the inline extent that ends exactly at `off`, if there is one.
fn inline_before<T: MetadataRead>(tables: &T, ino: Ino, off: u64) -> Result<Option<(u64, Vec<u8>)>> {
    let Some(last) = off.checked_sub(1) else { return Ok(None) };
    let first = off.saturating_sub(INLINE_BYTES_MAX as u64);
    let Some((key, value)) = tables.last(&keys::extent(ino, first), &keys::extent(ino, last))? else {
        return Ok(None);
    };
    let start = keys::field(&key, 9);
    Ok(match ExtentRecord::decode(&value)? {
        ExtentRecord { len, location: ExtentLocation::Inline(bytes), .. } if start + len == off => {
            Some((start, bytes))
        }
        _ => None,
    })
}

/// Creates the record of a newly written stripe, with no references yet.
fn register_stripe<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    (id, policy, len): (StripeId, Policy, u64),
) -> Result<()> {
    // Reject a stripe whose ID is too old. Stripe IDs are allocated in ranges called batches, and only the
    // two newest batches may be committed. An uncommitted stripe of an older batch counts as garbage, so its
    // data may already have been deleted.
    if !is_batch_open(txn, id.batch()) {
        return Err(Error::new(Kind::Stale, "commit: the stripe belongs to a closed batch"));
    }
    if !(1..=STRIPE_BYTES_MAX as u64).contains(&len) {
        return Err(Error::new(Kind::Invalid, "commit: invalid stripe length"));
    }
    if txn.tables.get(&keys::stripe(id))?.is_some() || txn.tables.get(&keys::tombstone(id))?.is_some() {
        return Err(Error::new(Kind::Invalid, "commit: the stripe is already committed"));
    }
    let placed = txn.placed.iter().find(|(placed, _)| *placed == id);
    let placement = placed.map_or(Placement::FIRST, |(_, placement)| *placement);
    txn.state.is_cluster |= placement != Placement::FIRST;
    put_stripe(txn, id, Stripe { birth: txn.seq(), refs: 0, policy, len, placement });
    Ok(())
}

/// Replaces contiguous `extents` with one extent in a new stripe. Fails with `Busy` if a writer has changed
/// any of the extents since the caller read them. Because of this check, the caller needs no lease on the
/// file.
pub(crate) fn compact<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    ino: Ino,
    (id, policy, len): (StripeId, Policy, u64),
    extents: &[ExtentPut],
) -> Result<()> {
    check_kind(&txn.inode(ino)?)?;
    register_stripe(txn, (id, policy, len))?;
    let off = extents.first().map_or(0, |first| first.off);
    let mut end = off;
    for expected in extents {
        if expected.off != end {
            return Err(Error::new(Kind::Invalid, "compact: the extents are not contiguous"));
        }
        let found = txn.tables.get(&keys::extent(ino, expected.off))?;
        let found = found.map(|bytes| ExtentRecord::decode(&bytes)).transpose()?;
        let same = |found: ExtentRecord| {
            found.len == expected.len
                && found.location == ExtentLocation::Stripe(expected.stripe, expected.at)
        };
        if !found.is_some_and(same) {
            return Err(Error::new(Kind::Busy, "compact: an extent has changed"));
        }
        end = end_of(expected.off, expected.len)?;
    }
    if end - off != len {
        return Err(Error::new(Kind::Invalid, "compact: the extents and the stripe differ in length"));
    }
    let record = ExtentRecord { birth: txn.seq(), len, location: ExtentLocation::Stripe(id, 0) };
    add_ref(txn, &record)?;
    unmap_range(txn, ino, off, end)?;
    txn.tables.put(keys::extent(ino, off), record.encode());
    Ok(())
}

/// Moves inline extents to a stripe. An inline extent stores its data directly in the metadata. The caller
/// has already copied that data into the stripe, so this function only replaces the extent records. It skips
/// extents that have changed since the caller read them.
pub(crate) fn destage<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    stripe: (StripeId, Policy, u64),
    extents: &[StagedExtent],
) -> Result<()> {
    register_stripe(txn, stripe)?;
    let (id, _, len) = stripe;
    let mut moved: Vec<StagedExtent> = Vec::new();
    for staged in extents {
        if staged.at.checked_add(staged.len).is_none_or(|end| end > len) {
            return Err(Error::new(Kind::Invalid, "destage: extent outside its stripe"));
        }
        let key = keys::extent(staged.ino, staged.off);
        let found = txn.tables.get(&key)?.map(|bytes| ExtentRecord::decode(&bytes)).transpose()?;
        let is_same = |found: ExtentRecord| {
            (found.birth, found.len) == (staged.birth, staged.len)
                && matches!(found.location, ExtentLocation::Inline(_))
        };
        if !found.is_some_and(is_same) {
            continue;
        }
        txn.tables.delete(key);
        match moved.last_mut() {
            // Merge extents that are adjacent both in the file and in the stripe.
            Some(last)
                if (last.ino, last.off + last.len, last.at + last.len)
                    == (staged.ino, staged.off, staged.at) =>
            {
                last.len += staged.len;
            }
            _ => moved.push(*staged),
        }
    }
    if moved.is_empty() {
        return Err(Error::new(Kind::Busy, "destage: all extents have changed in the meantime"));
    }
    for StagedExtent { ino, off, len, at, .. } in moved {
        let record = ExtentRecord { birth: txn.seq(), len, location: ExtentLocation::Stripe(id, at) };
        add_ref(txn, &record)?;
        txn.tables.put(keys::extent(ino, off), record.encode());
    }
    Ok(())
}

/// Moves extents that each have a stripe to themselves into one shared stripe. Each record keeps its birth, so it stays
/// in the same snapshots, and no snapshot keeps the old stripe.
pub(crate) fn pack<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    new: (StripeId, Policy, u64),
    extents: &[(Ino, ExtentPut)],
) -> Result<()> {
    if extents.iter().try_fold(0, |sum: u64, (_, put)| sum.checked_add(put.len)) != Some(new.2) {
        return Err(Error::new(Kind::Invalid, "pack: the extents and the stripe differ in length"));
    }
    register_stripe(txn, new)?;
    let (mut next, mut outcome) = (0, Err(Error::new(Kind::Busy, "pack: all extents have changed")));
    for (ino, put) in extents {
        let (key, at) = (keys::extent(*ino, put.off), next);
        next += put.len;
        let Some(before) = txn.tables.get(&key)?.map(|bytes| ExtentRecord::decode(&bytes)).transpose()?
        else {
            continue;
        };
        let is_same = before.len == put.len && before.location == ExtentLocation::Stripe(put.stripe, put.at);
        if is_same && stripe(txn, put.stripe)?.refs == 1 {
            let after = ExtentRecord { location: ExtentLocation::Stripe(new.0, at), ..before };
            add_ref(txn, &after)?;
            drop_ref(txn, &before)?;
            txn.tables.put(key, after.encode());
            outcome = Ok(());
        }
    }
    outcome
}

/// Returns the records that recoding a range of a file changes: the live and preserved extents that start in the
/// range and refer to `stripe`. There are several if writes have split an extent or moved it to the history.
pub(crate) fn recoded_records<T: MetadataRead>(
    tables: &T,
    ino: Ino,
    (off, len): (u64, u64),
    stripe: StripeId,
) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let (first, end) = (keys::extent(ino, off), keys::extent(ino, end_of(off, len)?));
    let live = tables.scan(&first, &end, usize::MAX)?;
    let preserved = tables.scan(&keys::history(&first, Seq(0)), &keys::history(&end, Seq(0)), usize::MAX)?;
    let mut records = Vec::new();
    for (key, value) in live.into_iter().chain(preserved) {
        if matches!(ExtentRecord::decode(&value)?.location, ExtentLocation::Stripe(id, _) if id == stripe) {
            records.push((key, value));
        }
    }
    Ok(records)
}

/// Points the live and preserved extents in a range at another stripe with the same data. Each record keeps its
/// birth, so it stays in the same snapshots.
pub(crate) fn recode<T: MetadataRead>(txn: &mut Txn<'_, T>, recode: &Recode) -> Result<()> {
    let &Recode { ino, off, len, old, new, is_written, .. } = recode;
    if is_written {
        register_stripe(txn, new)?;
    }
    let mut outcome = Err(Error::new(Kind::NotFound, "recode: the extent no longer exists"));
    for (key, value) in recoded_records(&txn.tables, ino, (off, len), old)? {
        let before = ExtentRecord::decode(&value)?;
        let ExtentLocation::Stripe(_, at) = before.location else { continue };
        if stripe(txn, old)?.len != stripe(txn, new.0)?.len {
            return Err(Error::new(Kind::Invalid, "recode: the stripes differ in length"));
        }
        let after = ExtentRecord { location: ExtentLocation::Stripe(new.0, at), ..before };
        add_ref(txn, &after)?;
        drop_ref(txn, &before)?;
        txn.tables.put(key, after.encode());
        outcome = Ok(());
    }
    outcome
}

pub(crate) fn punch<T: MetadataRead>(txn: &mut Txn<'_, T>, ino: Ino, off: u64, len: u64) -> Result<Attr> {
    let mut inode = writable_file(txn, ino)?;
    let end = end_of(off, len)?;
    inode.attr.bytes -= unmap_range(txn, ino, off, end)?;
    inode.attr.mtime = txn.now;
    inode.attr.ctime = txn.now;
    Ok(txn.put_inode(inode))
}

pub(crate) fn clone<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    (from, from_off): (Ino, u64),
    (to, to_off): (Ino, u64),
    len: u64,
) -> Result<Attr> {
    let source_extents = |txn: &Txn<'_, T>, next, end| {
        read::overlapping(
            &SnapshotView::for_inode(&txn.tables, from)?,
            from.in_view(0),
            next,
            end,
            SCAN_BATCH,
        )
    };
    let source = read::inode(&SnapshotView::for_inode(&txn.tables, from)?, from.in_view(0))?;
    check_kind(&source)?;
    let mut inode = writable_file(txn, to)?;
    // Refuse the clone if either file is in a cache directory. The kernel then copies the data instead. Data
    // that leaves the cache thus gets the destination's redundancy, and data that enters the cache waits for
    // free space like any other write.
    if source.attr.is_evictable() || inode.attr.is_evictable() {
        return Err(Error::new(Kind::CrossDevice, "clone: a file is in a cache directory"));
    }
    let from_end = end_of(from_off, len)?;
    let to_end = end_of(to_off, len)?;
    if from_end > source.attr.size {
        return Err(Error::new(Kind::Invalid, "clone: beyond the end of the source"));
    }
    if from == to && from_off < to_end && to_off < from_end {
        return Err(Error::new(Kind::Invalid, "clone: ranges overlap"));
    }
    if len == 0 {
        // Cloning zero bytes changes neither the file's size nor its timestamps, just like writing zero
        // bytes.
        return Ok(inode.attr);
    }
    truncation::prepare_growth(txn, &mut inode, to_end)?;
    inode.attr.bytes -= unmap_range(txn, to, to_off, to_end)?;
    let mut next = from_off;
    loop {
        let found = source_extents(txn, next, from_end)?;
        let Some((off, last)) = found.last() else { break };
        next = off + last.len;
        for (off, record) in found {
            let start = off.max(from_off);
            let len = (off + record.len).min(from_end) - start;
            let record = record.slice(txn.seq(), start - off, len);
            add_ref(txn, &record)?;
            txn.tables.put(keys::extent(to, to_off + (start - from_off)), record.encode());
            inode.attr.bytes += len;
        }
    }
    inode.attr.size = inode.attr.size.max(to_end);
    inode.attr.mtime = txn.now;
    inode.attr.ctime = txn.now;
    Ok(txn.put_inode(inode))
}

/// Makes `len` bytes of the file `to`, at `to_off`, share the data of the file `from` at `from_off`. This
/// works even if `to` is sealed (immutable). Fails if the source range has a hole.
pub(crate) fn share_range<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    (from, from_off): (Ino, u64),
    (to, to_off): (&mut Inode, u64),
    len: u64,
) -> Result<()> {
    let (mut next, end) = (from_off, end_of(from_off, len)?);
    while next < end {
        let found = read::overlapping(&txn.tables, from, next, end, 1)?.pop().filter(|(off, _)| *off <= next);
        let (off, record) =
            found.ok_or_else(|| Error::new(Kind::Io, "part of the downloaded data is missing"))?;
        let record = record.slice(txn.seq(), next - off, (off + record.len).min(end) - next);
        insert_extent(txn, to, to_off + (next - from_off), &record)?;
        next += record.len;
    }
    Ok(())
}

/// Returns the offset at which one command must stop removing the file's extents from `from` on, or `None` if it can
/// remove them all.
pub(crate) fn removal_limit<T: MetadataRead>(
    txn: &Txn<'_, T>,
    inode: &Inode,
    from: u64,
) -> Result<Option<u64>> {
    // Each extent holds at least one byte, so a small file needs no search.
    if inode.attr.bytes <= REMOVED_MAX as u64 {
        return Ok(None);
    }
    let (found, mut preserved) =
        (read::starting(&txn.tables, inode.attr.ino, from, u64::MAX, REMOVED_MAX + 1)?, 0);
    for (count, (off, record)) in found.into_iter().enumerate() {
        if count == REMOVED_MAX || preserved >= PRESERVED_BYTES_MAX {
            return Ok(Some(off));
        }
        if matches!(record.location, ExtentLocation::Inline(_)) && txn.is_in_snapshot(record.birth) {
            preserved += record.len;
        }
    }
    Ok(None)
}

/// Unmaps `off..end` of a file, splitting extents that cross either boundary. Returns the number of bytes
/// that were mapped in the range.
pub(crate) fn unmap_range<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    ino: Ino,
    off: u64,
    end: u64,
) -> Result<u64> {
    let mut unmapped = 0;
    let mut found = overlapping(txn, ino, off, end)?;
    // Resume each scan after the extents already removed. Searching from `off` again would take quadratic
    // time.
    while let Some(next) = found.last().map(|(start, last)| start + last.len) {
        let is_end = found.len() < SCAN_BATCH;
        for (start, record) in found {
            let stop = start + record.len;
            unmapped += stop.min(end) - start.max(off);
            let (keeps_left, keeps_right) = (start < off, stop > end);
            if keeps_left {
                let left = record.slice(txn.seq(), 0, off - start);
                txn.tables.put(keys::extent(ino, start), left.encode());
            } else {
                txn.tables.delete(keys::extent(ino, start));
            }
            if keeps_right {
                let right = record.slice(txn.seq(), end - start, stop - end);
                txn.tables.put(keys::extent(ino, end), right.encode());
            }
            // Adjust the stripe's reference count. The old extent held one reference. One reference is now
            // needed for each of these, if it exists:
            // - the part of the extent before the unmapped range;
            // - the part after the unmapped range;
            // - the copy of the old extent that is kept for snapshots.
            let parts = u8::from(keeps_left) + u8::from(keeps_right);
            let is_preserved = txn.is_in_snapshot(record.birth) && !txn.inode(ino)?.attr.is_evictable();
            match (parts, is_preserved) {
                (2, false) | (1, true) => add_ref(txn, &record)?,
                (2, true) => {
                    add_ref(txn, &record)?;
                    add_ref(txn, &record)?;
                }
                (0, false) => drop_ref(txn, &record)?,
                _ => (),
            }
        }
        if is_end {
            break;
        }
        found = read::starting(&txn.tables, ino, next, end, SCAN_BATCH)?;
    }
    Ok(unmapped)
}

/// Returns up to [`SCAN_BATCH`] extents that overlap `off..end`, in order.
fn overlapping<T: MetadataRead>(
    txn: &Txn<'_, T>,
    ino: Ino,
    off: u64,
    end: u64,
) -> Result<Vec<(u64, ExtentRecord)>> {
    read::overlapping(&txn.tables, ino, off, end, SCAN_BATCH)
}

fn stripe<T: MetadataRead>(txn: &Txn<'_, T>, id: StripeId) -> Result<Stripe> {
    read::stripe(&txn.tables, id)?.ok_or_else(|| Error::new(Kind::Stale, "the stripe no longer exists"))
}

fn put_stripe<T: MetadataRead>(txn: &mut Txn<'_, T>, id: StripeId, stripe: Stripe) {
    txn.tables.put(keys::stripe(id), stripe.encode());
}

/// Increments the reference count of the extent's stripe. Does nothing for an inline extent.
fn add_ref<T: MetadataRead>(txn: &mut Txn<'_, T>, extent: &ExtentRecord) -> Result<()> {
    let ExtentLocation::Stripe(id, _) = extent.location else { return Ok(()) };
    let mut record = stripe(txn, id)?;
    record.refs = record
        .refs
        .checked_add(1)
        .ok_or_else(|| Error::new(Kind::Busy, "the stripe has too many references"))?;
    put_stripe(txn, id, record);
    Ok(())
}

/// Decrements the reference count of the extent's stripe, and queues the stripe for garbage collection when
/// the count reaches zero.
pub(crate) fn drop_ref<T: MetadataRead>(txn: &mut Txn<'_, T>, extent: &ExtentRecord) -> Result<()> {
    let ExtentLocation::Stripe(id, _) = extent.location else { return Ok(()) };
    let mut record = stripe(txn, id)?;
    record.refs -= 1;
    if record.refs > 0 {
        put_stripe(txn, id, record);
        return Ok(());
    }
    txn.tables.delete(keys::stripe(id));
    // Record when the stripe became garbage. The key is unsigned, so a time before 1970 is stored as 0.
    let since = u64::try_from(txn.now.secs).unwrap_or(0);
    txn.tables.put(keys::garbage(since, id), record.encode());
    if is_batch_open(txn, id.batch()) {
        txn.tables.put(keys::tombstone(id), Vec::new());
    }
    txn.effects.push(CommandEffect::Free(id));
    Ok(())
}

/// Records the new node of each moved shard. Stripes that no longer exist are skipped.
pub(crate) fn move_shards<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    shards: &[(StripeId, u8, NodeId)],
) -> Result<()> {
    for &(id, shard, node) in shards {
        let Some(mut record) = read::stripe(&txn.tables, id)? else { continue };
        if usize::from(shard) >= record.policy.geometry.n() {
            return Err(Error::new(Kind::Invalid, "move: a stripe has no such shard"));
        }
        record.placement.set(shard, node);
        txn.state.is_cluster |= node != NodeId::FIRST;
        put_stripe(txn, id, record);
    }
    Ok(())
}

/// Removes stripes from the garbage collection queue, after their shards have been freed.
///
/// Also deletes a limited number of obsolete tombstones. A tombstone is a record that keeps a freed stripe's
/// ID from being committed again. It becomes obsolete once the ID is so old that a commit would reject it
/// anyway (see `is_batch_open`).
pub(crate) fn forget_collected<T: MetadataRead>(
    txn: &mut Txn<'_, T>,
    stripes: &[(u64, StripeId)],
) -> Result<()> {
    for &(since, id) in stripes {
        txn.tables.delete(keys::garbage(since, id));
    }
    let open = StripeId::in_batch(txn.state.batch.saturating_sub(1), 0);
    let Some(open) = open else { return Ok(()) };
    for (key, _) in txn.tables.scan(&keys::tombstone(StripeId(0)), &keys::tombstone(open), SCAN_BATCH)? {
        txn.tables.delete(key);
    }
    Ok(())
}
