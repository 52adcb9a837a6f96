//! The invariants that every command must preserve. Builds with debug assertions check them before a command's
//! changes are written.
//!
//! The checks look only at the changed records, so their cost follows the size of the command. `consistency` checks
//! the whole metadata.

use alloc::collections::BTreeMap;

use kos_types::{Ino, NodeId, Result};

use crate::record::{ExtentLocation, ExtentRecord, Inode, QuotaUsage, Stripe};
use crate::{MetadataRead, Overlay, keys, read};

/// Each written extent costs a search, so a command has only this many of them compared with their neighbours.
const SEARCHES_MAX: usize = 16;

/// Panics if the changes in `tables` violate an invariant.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub(crate) fn assert_preserved<T: MetadataRead>(tables: &Overlay<'_, T>) -> Result<()> {
    assert_sizes_add_up(tables)?;
    let written = || tables.changed().filter_map(|(key, value)| Some((key, value.as_ref()?)));
    for (key, value) in written().filter(|(key, _)| keys::is_extent(key)).take(SEARCHES_MAX) {
        assert_extent(
            tables,
            (Ino(keys::field(key, 1)), keys::field(key, 9)),
            &ExtentRecord::decode(value)?,
        )?;
    }
    for (key, value) in written().filter(|(key, _)| key.starts_with(keys::STRIPES)) {
        assert_stripe(&Stripe::decode(value)?, tables.before(key)?.is_none());
    }
    Ok(())
}

/// A file's allocated bytes are the sum of its extents, and the users' usage is the sum of all inodes.
fn assert_sizes_add_up<T: MetadataRead>(tables: &Overlay<'_, T>) -> Result<()> {
    let (mut unexplained_by_file, mut uncharged_bytes, mut uncharged_inodes) = (BTreeMap::new(), 0, 0);
    for (key, after) in tables.changed() {
        let is_user = key.first() == keys::user(0).first();
        if !(is_user || keys::is_inode(key) || keys::is_extent(key)) {
            continue;
        }
        let (ino, before) = (Ino(keys::field(key, 1)), tables.before(key)?);
        for (sign, value) in [(-1, &before), (1, after)] {
            let Some(value) = value else { continue };
            if is_user {
                let usage = QuotaUsage::decode(value)?;
                uncharged_bytes -= sign * i128::from(usage.bytes);
                uncharged_inodes -= sign * i128::from(usage.inodes);
            } else if keys::is_inode(key) {
                let bytes = sign * i128::from(Inode::decode(ino, value)?.attr.bytes);
                *unexplained_by_file.entry(ino).or_insert(0) += bytes;
                uncharged_bytes += bytes;
                uncharged_inodes += sign;
            } else {
                *unexplained_by_file.entry(ino).or_insert(0) -=
                    sign * i128::from(ExtentRecord::decode(value)?.len);
            }
        }
    }
    for (ino, bytes) in unexplained_by_file {
        assert_eq!(bytes, 0, "the allocated bytes of {ino:?} and its extents changed by different amounts");
    }
    assert_eq!((uncharged_bytes, uncharged_inodes), (0, 0), "the users' usage does not follow the inodes");
    Ok(())
}

/// An extent is not empty, overlaps no other, and lies within a stripe that exists.
fn assert_extent(tables: &impl MetadataRead, (ino, off): (Ino, u64), extent: &ExtentRecord) -> Result<()> {
    let found = read::overlapping(tables, ino, off, off + extent.len, 2)?;
    assert!(
        found.len() == 1 && found[0].0 == off,
        "the extent of {ino:?} at {off} is empty or overlaps another"
    );
    if let ExtentLocation::Stripe(id, at) = extent.location {
        let len = read::stripe(tables, id)?.map(|stripe| stripe.len);
        assert!(
            len >= Some(at + extent.len),
            "the extent of {ino:?} at {off} is outside {id:?}, of length {len:?}"
        );
    }
    Ok(())
}

/// A stripe is referenced, and is committed with enough shards to be read.
fn assert_stripe(stripe: &Stripe, is_new: bool) {
    let geometry = stripe.policy.geometry;
    let missing =
        (0..).take(geometry.n()).filter(|&shard| stripe.placement.node(shard) == NodeId::NONE).count();
    assert!(stripe.refs > 0, "no extent refers to {stripe:?}");
    assert!(!is_new || missing <= geometry.m(), "{stripe:?} is committed without {missing} of its shards");
}
