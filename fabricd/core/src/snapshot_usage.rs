//! Measures the space used by data that exists only in snapshots, and no longer in live files.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;
use core::ops::Range;

use kos_types::{Result, Seq, Time};

use crate::MetadataRead;
use crate::auto_snapshots::{self, OldData};

/// The space that one snapshot uses, in bytes of file data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotUsage {
    /// The snapshot's name.
    pub name: Vec<u8>,
    /// The time at which the snapshot was taken.
    pub taken: Time,
    /// True if the snapshot was taken by the schedule rather than by a user.
    pub is_automatic: bool,
    /// The bytes of data that are in this snapshot but not in any live file.
    pub bytes: u64,
    /// The bytes of data that exist only in this snapshot. They are included in `bytes`.
    pub exclusive_bytes: u64,
}

/// Returns the usage of each snapshot, oldest first, and the total for all snapshots. A stripe counts only if
/// no live file references any part of it.
///
/// # Errors
/// `Io` if the metadata cannot be read.
pub fn usage_by_snapshot<T: MetadataRead>(tables: &T) -> Result<(Vec<SnapshotUsage>, u64)> {
    let [automatic, manual] = auto_snapshots::all(tables)?;
    let marked = |records: Vec<_>, is_automatic| records.into_iter().map(move |one| (one, is_automatic));
    let mut all: Vec<_> = marked(automatic, true).chain(marked(manual, false)).collect();
    if all.is_empty() {
        return Ok((Vec::new(), 0));
    }
    all.sort_unstable_by_key(|(record, _)| record.seq);
    // Byte totals, grouped by which snapshots contain the data. The key `(first, end)` stands for the
    // snapshots `all[first..end]`.
    let mut spans = BTreeMap::<(usize, usize), u64>::new();
    // An extent that is in no snapshot, and is only waiting to be deleted, has no span.
    let span = |lifetime: Range<Seq>| {
        let [first, end] =
            [lifetime.start, lifetime.end].map(|seq| all.partition_point(|(one, _)| one.seq < seq));
        (first < end).then_some((first, end))
    };
    let merge = |one: Option<(usize, usize)>, other| {
        one.into_iter().chain(other).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))
    };
    auto_snapshots::for_each_old_data(tables, span, merge, |span, data| {
        let bytes = match data {
            OldData::Inline(bytes) => bytes,
            OldData::Stripe(_, stripe) => stripe.len,
        };
        span.into_iter().for_each(|span| *spans.entry(span).or_default() += bytes);
        Ok(())
    })?;
    let mut shown = vec![0; all.len()];
    for (&(first, end), bytes) in &spans {
        shown[first..end].iter_mut().for_each(|sum| *sum += bytes);
    }
    let mut usages = Vec::new();
    for (at, ((record, is_automatic), bytes)) in all.into_iter().zip(shown).enumerate() {
        let bytes_alone = spans.get(&(at, at + 1)).copied().unwrap_or(0);
        usages.push(SnapshotUsage {
            name: record.name,
            taken: record.taken,
            is_automatic,
            bytes,
            exclusive_bytes: bytes_alone,
        });
    }
    Ok((usages, spans.values().sum()))
}
