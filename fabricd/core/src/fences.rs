//! Records which files have changed since a mount was fenced.
//!
//! The leader fences an unresponsive mount by rejecting the writes of that mount's session. The mount may
//! return later with writes still in its buffer. Any leader can then use these records to decide whether
//! those writes may be committed.
//!
//! A fence starts a *tracking period* of [`RECLAIM_SECS`], or extends the current one. During that period,
//! each command that changes a file's bytes or size stores the command's sequence number. This number is the
//! file's *content version*. Outside the period, commands store nothing extra.
//!
//! The period is stored in the `StateRecord`. A leader that runs release 0.1.0 stores no content versions.
//! This is safe, because such a leader also drops the period when it rewrites the record. Later leaders then
//! see that changes were not tracked.

use kos_types::{Ino, Op, Result, Seq, SessionId};

use crate::record::{RecordReader, TrackingPeriod};
use crate::txn::Txn;
use crate::{MetadataRead, keys, read};

/// Seconds for which a fenced session can reclaim its buffered writes and locks.
pub const RECLAIM_SECS: u32 = 3600;
/// Each time a fence record is added, up to this many expired fence records are deleted. Any value above one
/// keeps the table bounded, because records can then be deleted faster than they are added.
const REMOVED_MAX: usize = 16;

/// Returns the file whose bytes or size `op` changes, if any. Compaction does not count, because it only
/// moves bytes. Changes to other attributes do not count either, because they cannot conflict with buffered
/// writes.
const fn contents_changed_by(op: &Op) -> Option<Ino> {
    match op {
        Op::Commit { ino, .. } | Op::Punch { ino, .. } | Op::Clone { to: ino, .. } => Some(*ino),
        Op::SetAttr { ino, set } if set.size.is_some() => Some(*ino),
        _ => None,
    }
}

/// Records that a session is fenced for the first time. Also starts or extends the tracking period, during
/// which commands record which files they change.
pub(crate) fn record_fence<T: MetadataRead>(txn: &mut Txn<'_, T>, session: SessionId) -> Result<()> {
    let (first, end) = (keys::fence(SessionId(0)), keys::fence(SessionId(u64::MAX)));
    for (key, value) in txn.tables.scan(&first, &end, REMOVED_MAX)? {
        if TrackingPeriod::read(&mut RecordReader(&value))?.until <= txn.now.secs {
            txn.tables.delete(key);
        }
    }
    let fence = TrackingPeriod { since: txn.seq(), until: txn.now.secs.saturating_add(RECLAIM_SECS.into()) };
    txn.tables.put(keys::fence(session), fence.encode().to_vec());
    let period = txn.state.tracking.get_or_insert(fence);
    period.until = period.until.max(fence.until);
    Ok(())
}

/// If `op` changed a file's contents, stores this command's sequence number as the file's content version.
/// Changes are tracked only for a limited period after a mount was fenced. Once that period has expired, this
/// function turns tracking off and stores no version.
pub(crate) fn record_change<T: MetadataRead>(txn: &mut Txn<'_, T>, op: &Op) {
    let now = txn.now.secs;
    txn.state.tracking.take_if(|period| period.until <= now);
    if let Some(ino) = contents_changed_by(op).filter(|_| txn.state.tracking.is_some()) {
        let version = txn.seq().0.to_le_bytes().to_vec();
        txn.tables.put(keys::content_version(ino), version);
    }
}

/// Returns true if the file's contents have not changed since the given session was fenced. Returns false if
/// they have changed, or if that is unknown.
///
/// # Errors
/// `Io` when the tables cannot be read.
pub fn is_unchanged_since<T: MetadataRead>(tables: &T, fenced: SessionId, ino: Ino) -> Result<bool> {
    let Some(fence) = tables.get(&keys::fence(fenced))? else { return Ok(false) };
    let fenced_at = TrackingPeriod::read(&mut RecordReader(&fence))?.since;
    let version = tables.get(&keys::content_version(ino))?;
    let version = version.map_or(Ok(0), |bytes| RecordReader(&bytes).u64()).map(Seq)?;
    // `version` is reliable only if changes were tracked from the fence until it was read. Tracking can end
    // at any time, so this check must come after that read.
    let is_tracked = read::state(tables)?.tracking.is_some_and(|period| period.since <= fenced_at);
    Ok(is_tracked && version < fenced_at)
}
