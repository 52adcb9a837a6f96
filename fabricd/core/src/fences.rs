//! Records which files have changed since a mount was fenced.
//!
//! When a mount stops responding, the leader *fences* it, which means that it rejects the mount's writes. The
//! mount may return later with writes still in its buffer. Any leader can then use these records to decide
//! whether those writes may be committed.
//!
//! Changes are recorded only during a *tracking period*, which lasts for [`RECLAIM_SECS`] after the latest
//! fence. In that period, a command that changes a file's bytes or size also stores its own sequence number.
//! This number is the file's *content version*.
//!
//! A leader that runs release 0.1.0 stores no content versions. That is safe, because later leaders notice
//! the gap. The tracking period is a field of `StateRecord`, and release 0.1.0 drops that field when it
//! rewrites the record.

use kos_types::{Ino, Op, Result, Seq, SessionId};

use crate::clock::ClockStep;
use crate::record::{RecordReader, TrackingPeriod};
use crate::txn::Txn;
use crate::{MetadataRead, Overlay, keys, read};

/// How long a fenced mount has to recover its buffered writes and its locks, in seconds. The time starts when
/// the leader fences the mount (cuts it off).
pub const RECLAIM_SECS: u32 = 3600;
/// The maximum number of expired fence records to delete each time a new one is added. Any value above one
/// deletes records faster than they are added, so the table cannot grow forever.
const REMOVED_MAX: usize = 16;

/// If the operation changes a file's contents or size, returns that file. Compaction does not count, because
/// it only relocates data. Changes to attributes other than the size do not count either, because they cannot
/// conflict with buffered writes.
const fn contents_changed_by(op: &Op) -> Option<Ino> {
    match op {
        Op::Commit { ino, .. } | Op::Punch { ino, .. } | Op::Clone { to: ino, .. } => Some(*ino),
        Op::SetAttr { ino, set } if set.size.is_some() => Some(*ino),
        _ => None,
    }
}

/// Records that the leader has fenced (cut off) a mount's session. Call this only the first time that the
/// session is fenced. For the next `RECLAIM_SECS`, commands then record which files they change.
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

/// Records that the operation changed a file's contents, if it did. The record holds the current command's
/// sequence number.
///
/// Changes are tracked only for a limited period after a mount was fenced (cut off). If that period is over,
/// this function turns tracking off and records nothing.
pub(crate) fn record_change<T: MetadataRead>(txn: &mut Txn<'_, T>, op: &Op) {
    let now = txn.now.secs;
    txn.state.tracking.take_if(|period| period.until <= now);
    if let Some(ino) = contents_changed_by(op).filter(|_| txn.state.tracking.is_some()) {
        let version = txn.seq().0.to_le_bytes().to_vec();
        txn.tables.put(keys::content_version(ino), version);
    }
}

pub(crate) fn move_timers<T: MetadataRead>(tables: &mut Overlay<'_, T>, step: ClockStep) -> Result<()> {
    let moved = |period: TrackingPeriod| TrackingPeriod {
        until: step.convert(period.until, RECLAIM_SECS.into()),
        ..period
    };
    let mut state = read::state(tables)?;
    // Without a tracking period, no fence record is of use any more.
    let Some(period) = state.tracking else { return Ok(()) };
    state.tracking = Some(moved(period));
    tables.put(keys::STATE.to_vec(), state.encode());
    for (key, value) in
        tables.scan(&keys::fence(SessionId(0)), &keys::fence(SessionId(u64::MAX)), usize::MAX)?
    {
        tables.put(key, moved(TrackingPeriod::read(&mut RecordReader(&value))?).encode().to_vec());
    }
    Ok(())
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
    // Check that file changes have been tracked without a gap since the session was fenced. Otherwise
    // `version` could be outdated. Tracking can end at any moment, so do this check after reading `version`.
    let is_tracked = read::state(tables)?.tracking.is_some_and(|period| period.since <= fenced_at);
    Ok(is_tracked && version < fenced_at)
}
