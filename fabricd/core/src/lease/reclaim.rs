//! Decides which file locks a fenced mount may take back (reclaim) when it reconnects.
//!
//! The leader fences (cuts off) a mount that stops responding. It releases that mount's locks at once, so
//! that other mounts do not wait long. The fenced mount remembers its locks. It may reclaim a lock if no
//! other mount has held a conflicting lock in between. To check this, the leader records recent lock grants
//! in [`Reclaims`]. [`crate::fences`] makes the corresponding check for buffered writes.
//!
//! The records are limited in size and exist only in memory. The leader refuses a reclaim if they may be
//! incomplete. That happens in three cases:
//!
//! - There has been a failover.
//! - The mount was fenced more than [`STALE_MAX`] ago.
//! - A relevant record was dropped because of the size limit.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use kos_types::{FileLock, Ino, LockKind, SessionId};

/// How long a session can still reclaim its file locks after it was fenced (cut off for being unresponsive),
/// in microseconds.
const STALE_MAX: u64 = crate::fences::RECLAIM_SECS as u64 * 1_000_000;
/// The maximum number of files whose recent lock grants are remembered.
const LOCKED_MAX: usize = 1 << 16;
/// The maximum number of distinct lock grants that are remembered per file. Beyond the limit, old grants are
/// dropped. To be safe, the leader assumes that a dropped grant conflicted with every lock.
const GRANTS_MAX: usize = 16;
/// The maximum number of sessions that the leader remembers for lock reclaims. The limit applies separately
/// to the maps `Reclaims::fenced` and `Reclaims::released`.
const SESSIONS_MAX: usize = 4096;

/// A logical timestamp. It is a counter that gives the order of the events recorded by this leader.
type Tick = u64;

/// The locks that were granted on one file.
#[derive(Debug, Default)]
struct Grants {
    latest: Tick,
    /// The logical time up to which the list `locks` may be incomplete. The list has a size limit, so grants
    /// made at or before this time may have been dropped.
    forgotten: Tick,
    locks: Vec<(Tick, FileLock)>,
}

/// The leader's record of recently granted file locks. A mount loses its locks when it is fenced (cut off).
/// If the mount returns, the leader uses this record to decide whether it may have them back.
#[derive(Debug, Default)]
pub struct Reclaims {
    tick: Tick,
    /// For each session that was fenced (cut off for being unresponsive), the deadline for reclaiming its
    /// file locks, in microseconds on the caller's clock.
    fenced: BTreeMap<SessionId, u64>,
    /// The logical time at which the leader released each session's locks. For a session without an entry,
    /// time 0 is assumed. Every lock that this leader has granted then counts as a possible conflict.
    released: BTreeMap<SessionId, Tick>,
    locked: BTreeMap<Ino, Grants>,
    /// The logical time up to which the map `locked` may be incomplete. The map has a size limit, so grants
    /// made at or before this time may have been dropped.
    grants_forgotten: Tick,
}

fn conflicts(one: &FileLock, other: &FileLock) -> bool {
    let is_exclusive = one.kind == Some(LockKind::Write) || other.kind == Some(LockKind::Write);
    is_exclusive && one.flock == other.flock && one.start < other.end && other.start < one.end
}

/// Removes the older half of a map's entries. Returns the logical time of the newest removed entry.
fn forget_older_half<V>(map: &mut BTreeMap<Ino, V>, tick_of: impl Fn(&V) -> Tick) -> Tick {
    let mut ticks: Vec<Tick> = map.values().map(&tick_of).collect();
    let half = ticks.len() / 2;
    let middle = *ticks.select_nth_unstable(half).1;
    map.retain(|_, value| tick_of(value) > middle);
    middle
}

impl Reclaims {
    const fn next(&mut self) -> Tick {
        self.tick += 1;
        self.tick
    }

    /// Records that this leader has fenced a session. The session must not have been fenced by an earlier
    /// leader. Call this before granting any of the session's leases to another mount.
    pub fn fenced(&mut self, now: u64, session: SessionId) {
        self.fenced.entry(session).or_insert_with(|| now.saturating_add(STALE_MAX));
        if self.fenced.len() > SESSIONS_MAX {
            self.fenced.pop_first();
        }
    }

    /// Returns true if this leader has fenced (cut off) the session, and the deadline for reclaiming its
    /// locks has not passed.
    #[must_use]
    pub fn is_fenced(&self, session: SessionId) -> bool {
        self.fenced.contains_key(&session)
    }

    /// Forgets the fenced sessions whose deadline for reclaiming locks has passed.
    pub fn expire(&mut self, now: u64) {
        self.fenced.retain(|_, expires| now < *expires);
    }

    /// Records that a lock was granted.
    pub fn granted(&mut self, ino: Ino, lock: FileLock) {
        let (tick, forgotten) = (self.next(), self.grants_forgotten);
        let grants = self.locked.entry(ino).or_insert_with(|| Grants { forgotten, ..Grants::default() });
        let lock = FileLock { owner: 0, pid: 0, ..lock };
        grants.locks.retain(|(_, earlier)| *earlier != lock);
        if grants.locks.len() == GRANTS_MAX {
            grants.forgotten = grants.locks.remove(0).0;
        }
        grants.locks.push((tick, lock));
        grants.latest = tick;
        if self.locked.len() > LOCKED_MAX {
            self.grants_forgotten = forget_older_half(&mut self.locked, |grants| grants.latest);
        }
    }

    /// Records that the leader has taken away all locks of a session. The programs that held the locks did
    /// not unlock them.
    pub fn released(&mut self, session: SessionId) {
        // Keep the time at which this fenced session first lost its locks. Before the session gets a lock
        // back, the leader checks for conflicting grants since that time. Overwriting it with a later time
        // could hide such a grant.
        if self.is_fenced(session) && self.released.contains_key(&session) {
            return;
        }
        let tick = self.next();
        self.released.insert(session, tick);
        if self.released.len() > SESSIONS_MAX {
            self.released.pop_first();
        }
    }

    /// Returns true if no conflicting lock has been granted since the session lost the given lock. Returns
    /// false if one was granted, or if the records are too incomplete to tell.
    #[must_use]
    pub fn is_uncontended(&self, session: SessionId, ino: Ino, lock: &FileLock) -> bool {
        let since = self.released.get(&session).copied().unwrap_or(0);
        self.is_fenced(session) && self.is_uncontended_since(since, ino, lock)
    }

    /// Returns true if another owner may have taken the given lock from the session. Two things must both be
    /// true:
    ///
    /// - This leader released the session's locks.
    /// - A conflicting lock may have been granted since then.
    #[must_use]
    pub fn was_taken(&self, session: SessionId, ino: Ino, lock: &FileLock) -> bool {
        self.released.get(&session).is_some_and(|&since| !self.is_uncontended_since(since, ino, lock))
    }

    fn is_uncontended_since(&self, since: Tick, ino: Ino, lock: &FileLock) -> bool {
        let is_clear = |grants: &Grants| {
            let mut later = grants.locks.iter().filter(|(tick, _)| *tick > since);
            grants.forgotten <= since && !later.any(|(_, other)| conflicts(lock, other))
        };
        self.locked.get(&ino).map_or(self.grants_forgotten <= since, is_clear)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FENCED: SessionId = SessionId(1);
    const OTHER: SessionId = SessionId(2);
    const FILE: Ino = Ino(9);

    const fn lock(kind: LockKind, start: u64) -> FileLock {
        FileLock { owner: 1, kind: Some(kind), start, end: start + 1, pid: 1, flock: false }
    }

    fn after_fence() -> Reclaims {
        let mut reclaims = Reclaims::default();
        reclaims.granted(FILE, lock(LockKind::Write, 0));
        reclaims.fenced(0, FENCED);
        reclaims.released(FENCED);
        reclaims
    }

    #[test]
    fn only_a_conflicting_lock_takes_a_lock_away() {
        let mut reclaims = after_fence();
        reclaims.granted(FILE, lock(LockKind::Read, 0));
        reclaims.granted(FILE, lock(LockKind::Write, 1));
        reclaims.released(FENCED);
        assert!(reclaims.is_uncontended(FENCED, FILE, &lock(LockKind::Read, 0)));
        assert!(reclaims.is_uncontended(FENCED, FILE, &lock(LockKind::Write, 2)));
        assert!(!reclaims.is_uncontended(FENCED, FILE, &lock(LockKind::Write, 0)));
        assert!(!reclaims.is_uncontended(FENCED, FILE, &lock(LockKind::Read, 1)));
    }

    #[test]
    fn a_session_that_this_leader_did_not_fence_or_has_forgotten_reclaims_nothing() {
        let (mut reclaims, wanted) = (after_fence(), lock(LockKind::Write, 0));
        assert!(!reclaims.is_uncontended(OTHER, Ino(10), &wanted));
        reclaims.expire(STALE_MAX - 1);
        assert!(reclaims.is_uncontended(FENCED, FILE, &wanted));
        reclaims.expire(STALE_MAX);
        assert!(!reclaims.is_uncontended(FENCED, FILE, &wanted));
    }

    #[test]
    fn forgetting_evidence_never_hides_a_conflict() {
        let wanted = lock(LockKind::Write, 0);
        let mut reclaims = after_fence();
        (0..=GRANTS_MAX as u64).for_each(|start| reclaims.granted(FILE, lock(LockKind::Write, start)));
        assert!(!reclaims.is_uncontended(FENCED, FILE, &wanted));

        let mut reclaims = after_fence();
        (0..=LOCKED_MAX as u64).for_each(|nth| reclaims.granted(Ino(FILE.0 + nth), wanted));
        assert!(reclaims.locked.len() <= LOCKED_MAX && !reclaims.is_uncontended(FENCED, FILE, &wanted));
        reclaims.granted(FILE, lock(LockKind::Read, 5));
        assert!(!reclaims.is_uncontended(FENCED, FILE, &wanted));
    }
}
