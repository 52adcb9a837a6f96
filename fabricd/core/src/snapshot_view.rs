//! A read-only view of the metadata at the time of a snapshot. Records that have changed since the snapshot
//! are read from the history table.

use alloc::vec::Vec;

use kos_types::{Error, Ino, Kind, Result, Seq, Time, limits};

use crate::keys;
use crate::metadata_store::{MetadataRead, Pair, predecessor};
use crate::record::{SnapshotRecord, birth};

/// The number of records fetched per scan.
const SCAN_BATCH: usize = 256;

/// A view of the metadata as it was after commit `seq`. Records that snapshots do not version show their
/// current values.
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

    /// Returns the view that `ino` belongs to: the snapshot encoded in the inode number, or the live
    /// filesystem.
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

    /// Looks up the version of `key` that the snapshot sees in the history table.
    fn get_from_history(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let from = keys::history(key, Seq(self.seq.0 + 1));
        let found = self.tables.scan(&from, &keys::history(key, Seq(limits::SEQ_MAX)), 1)?;
        match found.into_iter().next() {
            Some((_, value)) if birth(&value)? <= self.seq => Ok(Some(value)),
            _ => Ok(None),
        }
    }

    /// Returns the record with the highest key in `from..=last` that the snapshot sees. Searches the history
    /// table if `old` is true, and the live records otherwise.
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
        match live {
            Some(value) if birth(&value)? <= self.seq => Ok(Some(value)),
            _ => self.get_from_history(key),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], max: usize) -> Result<Vec<Pair>> {
        if self.is_live() || !keys::is_versioned(from) {
            return self.tables.scan(from, to, max);
        }
        let mut out = Vec::new();
        let mut from = from.to_vec();
        while out.len() < max && from.as_slice() < to {
            let page = self.tables.scan(&from, to, SCAN_BATCH)?;
            // Merge in the history records for the key range that this page of live records covers.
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
            // A record that moved to the history between the two scans was returned by both.
            found.dedup_by(|one, other| one.0 == other.0);
            out.extend(found);
            from = next;
        }
        out.truncate(max);
        Ok(out)
    }

    fn last(&self, from: &[u8], last: &[u8]) -> Result<Option<Pair>> {
        if self.is_live() || !keys::is_versioned(from) {
            return self.tables.last(from, last);
        }
        // A snapshot sees only one version of a key, so the live and the historical result have different
        // keys.
        Ok(self.last_visible(from, last, false)?.max(self.last_visible(from, last, true)?))
    }
}

impl<T: MetadataRead + ?Sized> SnapshotView<'_, T> {
    /// Returns the history records with `from <= key < to` that the snapshot sees.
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
