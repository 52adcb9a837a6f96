//! Records which files changed after a session was fenced, that is, after the leader began to reject the
//! writes of an unresponsive mount. If the mount returns, any leader can use these records to decide whether
//! the mount may still commit its buffered writes.
//!
//! A fence starts a *tracking period* of [`RECLAIM_SECS`], or extends the current one. During that period,
//! each command that changes a file's bytes or size stores its sequence number as the file's *content
//! version*. Outside the period, commands store nothing extra.
//!
//! The period is stored in the `StateRecord`. A leader that runs release 0.1.0 stores no content versions,
//! but it also drops the period when it rewrites that record. Later leaders therefore never rely on
//! incomplete content versions.

use kos_types::{Ino, Op, Result, Seq, SessionId};

use crate::record::{RecordReader, TrackingPeriod};
use crate::txn::Txn;
use crate::{MetadataRead, keys, read};

/// Seconds for which a fenced session can reclaim its buffered writes and locks.
pub const RECLAIM_SECS: u32 = 3600;
/// The maximum number of expired fence records that each new fence deletes. Any number above one keeps the
/// table bounded.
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

/// Records this command's sequence number for the file whose contents `op` has changed. This happens only
/// during the tracking period that a fence starts. If that period has expired, ends it instead.
pub(crate) fn record_change<T: MetadataRead>(txn: &mut Txn<'_, T>, op: &Op) {
    let now = txn.now.secs;
    txn.state.tracking.take_if(|period| period.until <= now);
    if let Some(ino) = contents_changed_by(op).filter(|_| txn.state.tracking.is_some()) {
        let version = txn.seq().0.to_le_bytes().to_vec();
        txn.tables.put(keys::content_version(ino), version);
    }
}

/// Whether the file's contents are certain to be the same as when the session was fenced.
///
/// # Errors
/// `Io` when the tables cannot be read.
pub fn is_unchanged_since<T: MetadataRead>(tables: &T, fenced: SessionId, ino: Ino) -> Result<bool> {
    let Some(fence) = tables.get(&keys::fence(fenced))? else { return Ok(false) };
    let fenced_at = TrackingPeriod::read(&mut RecordReader(&fence))?.since;
    let version = tables.get(&keys::content_version(ino))?;
    let version = version.map_or(Ok(0), |bytes| RecordReader(&bytes).u64()).map(Seq)?;
    // Check that changes are still being tracked only after reading `version`. If tracking ended before that
    // read, `version` may be missing a change.
    let is_tracked = read::state(tables)?.tracking.is_some_and(|period| period.since <= fenced_at);
    Ok(is_tracked && version < fenced_at)
}
