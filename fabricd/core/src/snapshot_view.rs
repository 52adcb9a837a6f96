//! A read-only view of the metadata at the time of a snapshot. Records that have changed since the snapshot
//! are read from the history table.

use alloc::vec::Vec;

use kos_types::{Error, Ino, Kind, Result, Seq, Time, limits};

use crate::metadata_store::{MetadataRead, Pair, predecessor};
use crate::record::{Dentry, Inode, SnapshotRecord, birth};
use crate::snapshot_scratch::{self, ScratchFiles};
use crate::{keys, read};

/// The number of records fetched per scan.
const SCAN_BATCH: usize = 256;

/// A view of the metadata as it was after a past commit. The field `seq` holds that commit's sequence number.
/// Snapshots preserve only some kinds of record (see `keys::is_versioned`). For all other kinds, the view
/// returns the current value.
#[derive(Debug)]
pub struct SnapshotView<'a, T: ?Sized> {
    tables: &'a T,
    seq: Seq,
    taken: Option<Time>,
}

impl<'a, T: MetadataRead + ?Sized> SnapshotView<'a, T> {
    /// Returns a view of the live filesystem.
    pub const fn live(tables: &'a T) -> Self {
        Self { tables, seq: Seq(u64::MAX), taken: None }
    }

    /// Returns a view of the snapshot whose ID is encoded in the inode number `ino`. If `ino` is not in a
    /// snapshot, returns a view of the live filesystem.
    ///
    /// # Errors
    /// `Stale` if the snapshot was deleted.
    pub fn for_inode(tables: &'a T, ino: Ino) -> Result<Self> {
        if ino.view() == 0 {
            return Ok(Self::live(tables));
        }
        let record = tables.get(&keys::snapshot(ino.view()))?;
        let record = record.ok_or_else(|| Error::new(Kind::Stale, "the snapshot was deleted"))?;
        let SnapshotRecord { seq, taken, .. } = SnapshotRecord::decode(&record)?;
        Ok(Self { tables, seq, taken: Some(taken) })
    }

    /// Returns the time at which the snapshot was taken, or `None` for the live filesystem.
    pub const fn taken(&self) -> Option<Time> {
        self.taken
    }

    const fn is_live(&self) -> bool {
        self.seq.0 == u64::MAX
    }

    /// Whether `key` is the key of an entry in a directory that was a cache when the snapshot was taken.
    fn is_entry_of_cache(&self, key: &[u8]) -> Result<bool> {
        let [b'D' | b'L', ..] = key else { return Ok(false) };
        let dir = Ino(keys::field(key, 1));
        let Some(record) = self.get(&keys::inode(dir))? else { return Ok(false) };
        Ok(Inode::decode(dir, &record)?.attr.is_cache_root())
    }

    /// Whether `key` is the key of a directory entry, and the snapshot omits `scratch` files.
    fn may_hide_entry(&self, key: &[u8]) -> Result<bool> {
        Ok(matches!(key, [b'D' | b'L', ..]) && snapshot_scratch::omitting(self.tables)?.contains(&self.seq))
    }

    /// Returns the value that `key` had when the snapshot was taken. Searches only the history table, which
    /// holds overwritten and deleted records.
    fn get_from_history(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let from = keys::history(key, Seq(self.seq.0 + 1));
        let found = self.tables.scan(&from, &keys::history(key, Seq(limits::SEQ_MAX)), 1)?;
        match found.into_iter().next() {
            Some((_, value)) if birth(&value)? <= self.seq => Ok(Some(value)),
            _ => Ok(None),
        }
    }

    /// Finds the highest key in `from..=last` that existed in the snapshot, and returns its record.
    ///
    /// The flag `old` selects where to search. If it is true, the search covers the history table, which
    /// holds overwritten and deleted records. Otherwise the search covers the current records.
    fn last_visible(&self, from: &[u8], last: &[u8], old: bool) -> Result<Option<Pair>> {
        let (low, mut high) = if old {
            (keys::history(from, Seq(0)), keys::history(last, Seq(limits::SEQ_MAX)))
        } else {
            (from.to_vec(), last.to_vec())
        };
        while let Some((key, value)) = self.tables.last(&low, &high)? {
            let alive = birth(&value)? <= self.seq;
            if !old && alive {
                return Ok(Some((key, value)));
            }
            if old && alive && keys::death(&key) > self.seq {
                return Ok(Some((keys::original_key(&key).to_vec(), value)));
            }
            let Some(below) = predecessor(&key).filter(|below| *below >= low) else { break };
            high = below;
        }
        Ok(None)
    }
}

impl<T: MetadataRead + ?Sized> MetadataRead for SnapshotView<'_, T> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let live = self.tables.get(key)?;
        if self.is_live() || !keys::is_versioned(key) {
            return Ok(live);
        }
        let found = match live {
            Some(value) if birth(&value)? <= self.seq => Some(value),
            _ => self.get_from_history(key)?,
        };
        match found {
            Some(value) if keys::is_inode(key) => without_cache_contents(Ino(keys::field(key, 1)), value),
            Some(_) if self.is_entry_of_cache(key)? => Ok(None),
            Some(value)
                if self.may_hide_entry(key)?
                    && is_scratch_entry(&mut ScratchFiles::new(self), key, &value)? =>
            {
                Ok(None)
            }
            found => Ok(found),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], max: usize) -> Result<Vec<Pair>> {
        if self.is_live() || !keys::is_versioned(from) {
            return self.tables.scan(from, to, max);
        }
        // Cache directories appear empty in snapshots. A scan of directory entries never spans two
        // directories, so checking its first key is enough.
        if self.is_entry_of_cache(from)? {
            return Ok(Vec::new());
        }
        let mut out = Vec::new();
        let mut scratch = self.may_hide_entry(from)?.then(|| ScratchFiles::new(self));
        let mut from = from.to_vec();
        while out.len() < max && from.as_slice() < to {
            let page = self.tables.scan(&from, to, SCAN_BATCH)?;
            // The scan above found only current records. The snapshot also contains records that have since
            // been overwritten or deleted. Those are in the history table, so scan that table for the same
            // key range.
            let mut next = to.to_vec();
            if page.len() == SCAN_BATCH
                && let Some((key, _)) = page.last()
            {
                next = key.clone();
                next.push(0);
            }
            let mut found = self.scan_history(&from, &next)?;
            for (key, value) in page {
                if birth(&value)? <= self.seq {
                    found.push((key, value));
                }
            }
            found.sort_unstable();
            // Remove duplicates. A record appears twice if it was overwritten after the scan of live records
            // but before the scan of old versions.
            found.dedup_by(|one, other| one.0 == other.0);
            for (key, value) in found {
                if out.len() < max
                    && !scratch
                        .as_mut()
                        .map_or(Ok(false), |scratch| is_scratch_entry(scratch, &key, &value))?
                {
                    out.push((key, value));
                }
            }
            from = next;
        }
        Ok(out)
    }

    fn last(&self, from: &[u8], last: &[u8]) -> Result<Option<Pair>> {
        if self.is_live() || !keys::is_versioned(from) {
            return self.tables.last(from, last);
        }
        // Search both the live records and the preserved old versions, and take the result with the higher
        // key. There is no tie to resolve, because a snapshot contains only one version of each key.
        Ok(self.last_visible(from, last, false)?.max(self.last_visible(from, last, true)?))
    }
}

impl<T: MetadataRead + ?Sized> SnapshotView<'_, T> {
    /// Returns the snapshot's records with `from <= key < to` from the history table. That table holds the
    /// records that were overwritten or deleted after the snapshot.
    fn scan_history(&self, from: &[u8], to: &[u8]) -> Result<Vec<Pair>> {
        let (mut at, end) = (keys::history(from, Seq(0)), keys::history(to, Seq(0)));
        let mut out = Vec::new();
        loop {
            let page = self.tables.scan(&at, &end, SCAN_BATCH)?;
            let Some((last, _)) = page.last() else { return Ok(out) };
            at = last.clone();
            at.push(0);
            for (key, value) in page {
                if birth(&value)? <= self.seq && keys::death(&key) > self.seq {
                    out.push((keys::original_key(&key).to_vec(), value));
                }
            }
        }
    }
}

/// Whether a record of a directory entry names one of the `scratch` files.
fn is_scratch_entry<T: MetadataRead>(
    scratch: &mut ScratchFiles<'_, T>,
    key: &[u8],
    value: &[u8],
) -> Result<bool> {
    let ino = if key.starts_with(b"D") { Dentry::decode(value)?.ino } else { read::decode_listing(value)?.0 };
    scratch.contains(ino, Some(Ino(keys::field(key, 1))))
}

/// Adjusts an inode record for a snapshot, in which cache directories are empty. An inode below a cache
/// directory does not exist there, and the directory's link count includes no subdirectories.
fn without_cache_contents(ino: Ino, record: Vec<u8>) -> Result<Option<Vec<u8>>> {
    let mut inode = Inode::decode(ino, &record)?;
    if inode.attr.is_cache_root() {
        inode.attr.nlink = inode.attr.nlink.min(2);
        return Ok(Some(inode.encode()));
    }
    Ok((!inode.attr.is_evictable()).then_some(record))
}
