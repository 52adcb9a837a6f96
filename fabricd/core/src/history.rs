//! Snapshots, and the history table that preserves the old records they need.
//!
//! Two sequence numbers describe the lifetime of a record:
//!
//! - Its *birth* is the number of the command that wrote it. This number is stored at the start of the
//!   record.
//! - Its *death* is the number of the command that overwrote or deleted it.
//!
//! If a snapshot was taken between the two, the old record moves to the history table. Its key there is the
//! letter `H`, then the original key, then the death.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use kos_types::{Class, Error, Kind, Result, Seq, Snapshot, VIEWS};

use crate::cache_dir;
use crate::promises::StripedExtent;
use crate::record::{ExtentRecord, SnapshotRecord, birth};
use crate::snapshot_scratch::{self, ScratchFiles};
use crate::txn::Txn;
use crate::{MetadataRead, Pair, SnapshotView, extents, keys, read};

/// Preserves the records that this command overwrites or deletes, if they are part of a snapshot. The old
/// values are copied to the history table.
pub(crate) fn preserve_old_records<T: MetadataRead>(txn: &mut Txn<'_, T>) -> Result<()> {
    let Some(newest) = txn.state.snapshot else { return Ok(()) };
    let mut preserved = Vec::new();
    for (key, _) in txn.tables.changed().filter(|(key, _)| keys::is_versioned(key)) {
        if let Some(old) = txn.tables.before(key)?
            && birth(&old)? <= newest
            && !cache_dir::is_omitted_from_snapshots(txn.tables.base(), key, &old)?
        {
            preserved.push((keys::history(key, txn.seq()), old));
        }
    }
    for (key, old) in preserved {
        txn.tables.put(key, old);
    }
    Ok(())
}

/// Returns all snapshots, oldest first.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn snapshots<T: MetadataRead>(tables: &T) -> Result<Vec<Snapshot>> {
    let mut all = records(tables)?;
    all.sort_unstable_by_key(|(_, record)| record.seq);
    let shown =
        |(view, record): (u64, SnapshotRecord)| Snapshot { name: record.name, view, taken: record.taken };
    Ok(all.into_iter().map(shown).collect())
}

pub(crate) fn records<T: MetadataRead>(tables: &T) -> Result<Vec<(u64, SnapshotRecord)>> {
    let found = tables.scan(&keys::snapshot(0), &keys::snapshot(VIEWS), VIEWS as usize)?;
    found.iter().map(|(key, value)| Ok((keys::field(key, 1), SnapshotRecord::decode(value)?))).collect()
}

pub(crate) fn take<T: MetadataRead>(txn: &mut Txn<'_, T>, name: &[u8]) -> Result<Snapshot> {
    crate::namespace::check_name(name)?;
    let all = records(&txn.tables)?;
    if all.iter().any(|(_, record)| record.name == name) {
        return Err(Error::new(Kind::Exists, "snapshot"));
    }
    // Choose an ID (`view`) for the snapshot. IDs are assigned round-robin, so that a deleted snapshot's ID
    // is not reused soon. Reusing an ID also reuses inode numbers, which each mount must then tell
    // apart from the deleted snapshot's.
    let free = |view: &u64| all.iter().all(|(taken, _)| taken != view);
    let (after, count) = (txn.state.view, kos_types::snapshot_numbers());
    let view = (0..count).map(|i| (after + i) % count + 1).find(free);
    let view = view.ok_or_else(|| {
        Error::new(Kind::Busy, "the maximum number of snapshots is reached; remove one first")
    })?;
    txn.state.view = view;
    txn.state.snapshot = Some(txn.seq());
    let record = SnapshotRecord { seq: txn.seq(), taken: txn.now, name: name.to_vec() };
    txn.tables.put(keys::snapshot(view), record.encode());
    crate::job::snapshots::mark(txn, view);
    Ok(Snapshot { name: record.name, view, taken: record.taken })
}

pub(crate) fn discard<T: MetadataRead>(txn: &mut Txn<'_, T>, name: &[u8]) -> Result<()> {
    let mut all = records(&txn.tables)?;
    let found = all.iter().position(|(_, record)| record.name == name);
    let found = found.ok_or_else(|| Error::new(Kind::NotFound, "snapshot"))?;
    let (view, _) = all.swap_remove(found);
    txn.tables.delete(keys::snapshot(view));
    txn.state.snapshot = all.iter().map(|(_, record)| record.seq).max();
    Ok(())
}

/// Decides which records of the history table the snapshots need.
#[derive(Debug)]
pub struct SnapshotNeeds<'a, T> {
    tables: &'a T,
    /// The ID and the sequence number of each snapshot.
    snapshots: Vec<(u64, Seq)>,
    without_scratch: BTreeSet<Seq>,
}

impl<'a, T: MetadataRead> SnapshotNeeds<'a, T> {
    /// # Errors
    /// `Io` if the metadata cannot be read.
    pub fn load(tables: &'a T) -> Result<Self> {
        let snapshots = records(tables)?.into_iter().map(|(view, record)| (view, record.seq)).collect();
        Ok(Self { tables, snapshots, without_scratch: snapshot_scratch::omitting(tables)? })
    }

    /// Whether a snapshot needs the given record of the history table.
    ///
    /// # Errors
    /// `Io` if the metadata cannot be read.
    pub fn includes(&self, key: &[u8], value: &[u8]) -> Result<bool> {
        let lifetime = birth(value)?..keys::death(key);
        for &(view, seq) in self.snapshots.iter().filter(|(_, seq)| lifetime.contains(seq)) {
            if !self.without_scratch.contains(&seq) || !self.is_omitted_data(view, key, value)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the record is an extent of a file that the snapshot `view` omits. Only stripes of class `scratch` are
    /// worth the search.
    fn is_omitted_data(&self, view: u64, key: &[u8], value: &[u8]) -> Result<bool> {
        let extent = keys::is_extent(keys::original_key(key)).then(|| StripedExtent::decode(key, value));
        let Some(extent) = extent.transpose()?.flatten() else { return Ok(false) };
        if read::stripe(self.tables, extent.stripe)?
            .is_none_or(|stripe| stripe.policy.class != Class::Scratch)
        {
            return Ok(false);
        }
        match SnapshotView::for_inode(self.tables, extent.ino.in_view(view)) {
            // The snapshot has just been deleted.
            Err(e) if e.kind() == Kind::Stale => Ok(true),
            snapshot => ScratchFiles::new(&snapshot?).contains(extent.ino, None),
        }
    }
}

/// One page of the history table.
#[derive(Debug)]
pub struct HistoryPage {
    /// The old record versions that no snapshot needs any more.
    pub unneeded: Vec<Pair>,
    /// The key at which the next page starts, or `None` at the end.
    pub next: Option<Vec<u8>>,
}

/// Examines up to `max` records of the history table, starting at key `from`, or at the beginning if that is empty.
///
/// # Errors
/// `Io` if the metadata cannot be read; `Invalid` if `from` is not a key of that table.
pub fn history_page<T: MetadataRead>(tables: &T, from: &[u8], max: u32) -> Result<HistoryPage> {
    let needs = SnapshotNeeds::load(tables)?;
    let from = if from.is_empty() { keys::HISTORY } else { from };
    if !from.starts_with(keys::HISTORY) {
        return Err(Error::new(Kind::Invalid, "prune: the start key is not a history key"));
    }
    let page = tables.scan(from, &keys::prefix_end(keys::HISTORY), max as usize)?;
    let next =
        page.last().filter(|_| page.len() == max as usize).map(|(key, _)| [key.as_slice(), &[0]].concat());
    let mut unneeded = Vec::new();
    for (key, value) in page {
        if !needs.includes(&key, &value)? {
            unneeded.push((key, value));
        }
    }
    Ok(HistoryPage { unneeded, next })
}

/// Deletes the unneeded records of one [`history_page`]. Returns the key at which to continue, or `None` at the end.
pub(crate) fn prune<T: MetadataRead>(txn: &mut Txn<'_, T>, from: &[u8], max: u32) -> Result<Option<Vec<u8>>> {
    let HistoryPage { unneeded, next } = history_page(&txn.tables, from, max)?;
    for (key, value) in unneeded {
        if keys::is_extent(keys::original_key(&key)) {
            extents::drop_ref(txn, &ExtentRecord::decode(&value)?)?;
        }
        txn.tables.delete(key);
    }
    Ok(next)
}
