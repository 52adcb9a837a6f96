//! Tracks the file locks that a client holds, so that it can get them back in two cases:
//!
//! - After a failover, the client *restores* its locks on the new leader.
//! - After the leader has fenced (ended) its session, the client tries to *reclaim* its locks in a new
//!   session. Until that attempt ends, the locks are *suspended*.

use std::collections::{BTreeMap, BTreeSet};

use kos_types::{FileLock, Ino, Result, SessionId};

use crate::limits::LOCKS_PER_MESSAGE_MAX;

/// The byte ranges that the client has locked, grouped by file and lock owner. Each group lists its oldest
/// lock first. The leader limits the number of ranges.
#[derive(Debug, Default)]
pub(crate) struct LockSet {
    held: BTreeMap<Owner, Vec<FileLock>>,
    /// The unlocks that the leader has not confirmed yet. Each lock owner has a pair of lists: (locks held
    /// before the unlocks, unlocked ranges).
    ///
    /// The earlier locks are kept in case the session turns out to be lost. The session may have ended before
    /// the unlocks, while the owner still relied on those locks. The client therefore includes them when it
    /// asks the leader for its locks back.
    unconfirmed: BTreeMap<Owner, (Vec<FileLock>, Vec<FileLock>)>,
    suspension: Option<Suspension>,
    /// Counts how often the client has sent all of its locks to a leader.
    pub(crate) restorations: u64,
}

/// Identifies a lock owner on one file: (inode, owner ID, true for flock(2) locks).
type Owner = (Ino, u64, bool);

/// Locks, each with its file.
type Locks = Vec<(Ino, FileLock)>;

/// The locks of a lost session. This state is kept until the client has finished trying to reclaim them.
#[derive(Debug, Default)]
struct Suspension {
    /// The ID of the lost session. It is filled in when the mount starts its recovery. The client may notice
    /// the loss earlier, while reconnecting, and the field is `None` in the meantime.
    fenced: Option<SessionId>,
    /// The locks that were held when the session was lost.
    locks: Locks,
    /// Ranges that programs have unlocked since the session was lost. These unlocks are sent to the leader
    /// after it has granted the locks again.
    released: Locks,
    /// True once the leader has decided whether the client gets its locks back. The only remaining step is to
    /// send the unlocks that programs made in the meantime.
    is_decided: bool,
    /// True if the client held any lock when the session was lost. The `locks` list cannot show this, because
    /// it is emptied once the leader has decided whether to give the locks back.
    has_locks: bool,
}

/// The users who do not get the locks of a lost session back.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LockLoss {
    Of(BTreeSet<u32>),
    OfAll,
}

impl LockLoss {
    /// Reclaims the locks of as many `users` as possible. `users` is `None` if the user of a lock is unknown.
    ///
    /// `request` asks the leader for the locks of the selected users, and returns whether it has granted them all. Each
    /// request replaces what the previous one was granted.
    pub(crate) fn find(
        users: Option<BTreeSet<u32>>,
        request: impl Fn(&dyn Fn(Option<u32>) -> bool) -> Result<bool>,
    ) -> Result<Self> {
        if request(&|_| true)? {
            return Ok(Self::Of(BTreeSet::new()));
        }
        let Some(users) = users else { return Ok(Self::OfAll) };
        let mut losers = BTreeSet::new();
        for &uid in &users {
            if users.len() == 1 || !request(&|user| user == Some(uid))? {
                losers.insert(uid);
            }
        }
        let has_rest = losers == users || request(&|user| user.is_some_and(|uid| !losers.contains(&uid)))?;
        Ok(Self::Of(if has_rest { losers } else { users }))
    }

    pub(crate) fn concerns(&self, uid: u32) -> bool {
        match self {
            Self::Of(users) => users.contains(&uid),
            Self::OfAll => true,
        }
    }
}

impl LockSet {
    /// Records a granted lock or an unlock, replacing the owner's existing locks in the range.
    pub(crate) fn record(&mut self, ino: Ino, lock: FileLock) {
        let own = self.held.entry((ino, lock.owner, lock.flock)).or_default();
        let left = |old: FileLock| {
            [
                FileLock { end: old.end.min(lock.start), ..old },
                FileLock { start: old.start.max(lock.end), ..old },
            ]
        };
        *own = own.drain(..).flat_map(left).filter(|part| part.start < part.end).collect();
        // Merge adjacent ranges of the same type, so that locking consecutive records uses one entry.
        let mut new = lock;
        let touches =
            |old: &mut FileLock| old.kind == lock.kind && (old.end == lock.start || old.start == lock.end);
        for old in own.extract_if(.., touches) {
            (new.start, new.end) = (new.start.min(old.start), new.end.max(old.end));
        }
        own.extend(lock.kind.map(|_| new));
        if own.is_empty() {
            self.held.remove(&(ino, lock.owner, lock.flock));
        }
    }

    /// Returns the locks that one owner holds on a file.
    pub(crate) fn of_owner(&self, ino: Ino, owner: u64, flock: bool) -> Vec<FileLock> {
        self.held.get(&(ino, owner, flock)).cloned().unwrap_or_default()
    }

    /// Returns the locks that `owner` believes it holds on a file. They include the locks of a lost session
    /// that have not been reclaimed yet.
    pub(crate) fn relied_on(&self, ino: Ino, owner: u64, flock: bool) -> Vec<FileLock> {
        let mut suspended = Self::default();
        let changes = self.suspension.iter().flat_map(|lost| lost.locks.iter().chain(&lost.released));
        changes.filter(|(of, _)| *of == ino).for_each(|&(_, lock)| suspended.record(ino, lock));
        [self, &suspended].map(|locks| locks.of_owner(ino, owner, flock)).concat()
    }

    /// Returns all held locks, for restoring them on a new server.
    pub(crate) fn all(&self) -> Vec<(Ino, FileLock)> {
        self.held.iter().flat_map(|((ino, ..), locks)| locks.iter().map(|lock| (*ino, *lock))).collect()
    }

    /// Marks all locks as suspended after their session was lost. The client must not rely on a suspended
    /// lock, because another client may have acquired it.
    ///
    /// The `fenced` argument is the ID of the lost session. If several sessions are lost in a row, only the
    /// first ID is kept, because that session held the locks.
    pub(crate) fn suspend(&mut self, fenced: Option<SessionId>) {
        let mut released = Vec::new();
        for (owner, (before, ranges)) in std::mem::take(&mut self.unconfirmed) {
            self.held.insert(owner, before);
            released.extend(ranges.into_iter().map(|range| (owner.0, range)));
        }
        let locks = self.all();
        self.held.clear();
        let suspension = self.suspension.take().filter(|earlier| !earlier.is_decided);
        let suspension = self.suspension.insert(suspension.unwrap_or_default());
        suspension.locks.extend(locks);
        suspension.released.extend(released);
        suspension.has_locks = !suspension.locks.is_empty();
        suspension.fenced = suspension.fenced.or(fenced);
    }

    /// Whether the client is still trying to get back the locks of a lost session. New lock requests must
    /// wait until that attempt ends.
    pub(crate) const fn is_suspended(&self) -> bool {
        self.suspension.is_some()
    }

    /// Whether the client held locks in a lost session and has not finished reclaiming them. Changes to files
    /// must wait meanwhile, because they may rely on those locks.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.suspension.as_ref().is_some_and(|suspension| suspension.has_locks)
    }

    /// Marks a lock owner's earlier unlocks as confirmed. Called when the leader grants any request from that
    /// owner. The grant proves that the session was still valid at the time of those unlocks.
    pub(crate) fn confirm(&mut self, ino: Ino, lock: &FileLock) {
        self.unconfirmed.remove(&(ino, lock.owner, lock.flock));
    }

    pub(crate) fn fenced(&self) -> Option<SessionId> {
        self.suspension.as_ref()?.fenced
    }

    pub(crate) fn suspended(&self) -> &[(Ino, FileLock)] {
        self.suspension.as_ref().map_or(&[], |suspension| &suspension.locks)
    }

    /// Records that a program unlocked a range. Returns true if the unlock should be sent to the leader now.
    /// Returns false if it must wait until the locks of a lost session have been reclaimed.
    pub(crate) fn release(&mut self, ino: Ino, range: FileLock) -> bool {
        let Some(suspension) = self.suspension.as_mut().filter(|suspension| !suspension.is_decided) else {
            let before = self.of_owner(ino, range.owner, range.flock);
            if !before.is_empty() && self.unconfirmed.len() < LOCKS_PER_MESSAGE_MAX {
                let unconfirmed = self.unconfirmed.entry((ino, range.owner, range.flock));
                let (_, ranges) = unconfirmed.or_insert_with(|| (before, Vec::new()));
                if !ranges.contains(&range) {
                    ranges.push(range);
                }
            }
            self.record(ino, range);
            return true;
        };
        let is_own =
            |(of, lock): &(Ino, FileLock)| (*of, lock.owner, lock.flock) == (ino, range.owner, range.flock);
        if suspension.locks.iter().any(is_own) && !suspension.released.contains(&(ino, range)) {
            suspension.released.push((ino, range));
        }
        if suspension.released.len() > LOCKS_PER_MESSAGE_MAX {
            // Give up all locks, because too many unlocks are waiting to be sent. Recording an invalid
            // session ID makes the leader refuse to give the locks back.
            (suspension.fenced, suspension.released) = (Some(SessionId(u64::MAX)), Vec::new());
        }
        false
    }

    /// Applies the leader's decision: the client gets back the `granted` locks of its lost session. Returns
    /// the locks that are lost, and the postponed unlocks that must now be sent to the leader.
    pub(crate) fn resume(&mut self, granted: &[(Ino, FileLock)]) -> (Locks, Locks) {
        let Some(Suspension { locks, released, .. }) = self.suspension.take() else {
            return Default::default();
        };
        self.suspension =
            Some(Suspension { is_decided: true, has_locks: !locks.is_empty(), ..Suspension::default() });
        let owner = |(ino, lock): &(Ino, FileLock)| (*ino, lock.owner, lock.flock);
        let granted: BTreeSet<Owner> = granted.iter().map(owner).collect();
        let (kept, lost): (Locks, Locks) = locks.into_iter().partition(|lock| granted.contains(&owner(lock)));
        let released: Locks = released.into_iter().filter(|range| granted.contains(&owner(range))).collect();
        kept.iter().chain(&released).for_each(|&(ino, lock)| self.record(ino, lock));
        (lost, released)
    }

    /// Ends the recovery of a lost session's locks, so that new lock requests can proceed. Call this after
    /// sending the leader the unlocks that [`Self::resume`] returned.
    pub(crate) fn end_suspension(&mut self) {
        self.suspension.take_if(|suspension| suspension.is_decided);
    }
}

#[cfg(test)]
mod tests {
    use kos_types::LockKind;

    use super::*;

    fn lock(owner: u64, kind: Option<LockKind>, start: u64, end: u64) -> FileLock {
        FileLock { owner, kind, start, end, pid: 1, flock: false }
    }

    #[test]
    fn replaced_and_unlocked_ranges_are_dropped() {
        let (ino, write, read) = (Ino(2), Some(LockKind::Write), Some(LockKind::Read));
        let mut held = LockSet::default();
        for nth in 0..10_000 {
            held.record(ino, lock(1, write, 10, 20));
            held.record(ino, lock(1, read, 0, 15));
            held.record(ino, lock(1, None, 10 + nth % 3, 12));
            held.record(ino, lock(2, read, 5, 6));
        }
        assert_eq!(
            held.of_owner(ino, 1, false),
            [lock(1, write, 15, 20), lock(1, read, 0, 10), lock(1, read, 12, 15)]
        );
        (20..5000).for_each(|at| held.record(ino, lock(1, write, at, at + 1)));
        assert_eq!(held.of_owner(ino, 1, false)[2..], [lock(1, write, 15, 5000)]);
        held.record(ino, lock(1, None, 0, u64::MAX));
        assert_eq!(held.all(), [(ino, lock(2, read, 5, 6))]);
        held.suspend(None);
        assert_eq!((held.all(), held.resume(&[]).0), (Vec::new(), vec![(ino, lock(2, read, 5, 6))]));
        assert_eq!(held.resume(&[]).0, []);
    }

    #[test]
    fn a_lock_whose_release_was_not_confirmed_is_still_checked() {
        let (ino, write) = (Ino(2), Some(LockKind::Write));
        let mut held = LockSet::default();
        for owner in [1, 2] {
            held.record(ino, lock(owner, write, owner, owner + 1));
            assert!(held.release(ino, lock(owner, None, 0, 9)));
        }
        held.confirm(ino, &lock(1, None, 0, 9));
        held.suspend(None);
        assert!(held.is_in_doubt() && held.suspended() == [(ino, lock(2, write, 2, 3))]);
        let all = held.suspended().to_vec();
        assert_eq!((held.resume(&all).1, held.all()), (vec![(ino, lock(2, None, 0, 9))], Vec::new()));
    }

    #[test]
    fn a_release_during_a_suspension_is_replayed_after_the_reclaim() {
        let (ino, write) = (Ino(2), Some(LockKind::Write));
        let mut held = LockSet::default();
        held.record(ino, lock(1, write, 0, 10));
        held.suspend(None);
        held.suspend(Some(SessionId(7)));
        held.suspend(Some(SessionId(8)));
        assert!(!held.release(ino, lock(1, None, 0, 5)));
        assert_eq!(
            (held.fenced(), held.suspended()),
            (Some(SessionId(7)), &[(ino, lock(1, write, 0, 10))][..])
        );
        let all = held.suspended().to_vec();
        assert_eq!(held.resume(&all), (Vec::new(), vec![(ino, lock(1, None, 0, 5))]));
        assert!(held.is_suspended() && held.all() == [(ino, lock(1, write, 5, 10))]);
        held.end_suspension();
        assert!(!held.is_suspended() && held.release(ino, lock(1, None, 5, 10)));
    }

    #[test]
    fn only_the_granted_owners_get_their_locks_back() {
        let (ino, write) = (Ino(2), Some(LockKind::Write));
        let [first, second] = [1, 2].map(|owner| (ino, lock(owner, write, 10 * owner, 10 * owner + 5)));
        let mut held = LockSet::default();
        [first, second].into_iter().for_each(|(ino, lock)| held.record(ino, lock));
        held.suspend(None);
        assert!(!held.release(ino, lock(1, None, 10, 11)));
        assert_eq!((held.resume(&[second]), held.all()), ((vec![first], Vec::new()), vec![second]));
    }

    /// Returns who loses locks if those of `contended` were taken, and whose locks the leader holds in the end.
    fn reclaim(users: &[u32], contended: &[u32]) -> (LockLoss, Vec<u32>) {
        let granted = std::cell::RefCell::new(Vec::new());
        let loss = LockLoss::find(Some(users.iter().copied().collect()), |is_wanted| {
            let wanted: Vec<u32> = users.iter().copied().filter(|&uid| is_wanted(Some(uid))).collect();
            let is_free = !wanted.iter().any(|uid| contended.contains(uid));
            granted.replace(if is_free { wanted } else { Vec::new() });
            Ok(is_free)
        });
        (loss.expect("every request is answered"), granted.into_inner())
    }

    #[test]
    fn contended_lock_costs_only_its_users_locks() {
        let of = |users: &[u32]| LockLoss::Of(users.iter().copied().collect());
        assert_eq!(reclaim(&[1, 2, 3], &[]), (of(&[]), vec![1, 2, 3]));
        assert_eq!(reclaim(&[1, 2, 3], &[3]), (of(&[3]), vec![1, 2]));
        assert_eq!(reclaim(&[1, 2, 3], &[1, 2]), (of(&[1, 2]), vec![3]));
        assert_eq!(reclaim(&[1, 2], &[1, 2]), (of(&[1, 2]), vec![]));
        assert_eq!(reclaim(&[1], &[1]), (of(&[1]), vec![]));
        assert_eq!(LockLoss::find(None, |_| Ok(false)), Ok(LockLoss::OfAll));
    }

    #[test]
    fn owner_still_relies_on_a_range_that_it_kept_during_an_outage() {
        let range = |kind, start, end| FileLock { owner: 1, kind, start, end, pid: 0, flock: false };
        let (mut locks, write) = (LockSet::default(), Some(LockKind::Write));
        locks.record(Ino(7), range(write, 0, 20));
        locks.suspend(Some(SessionId(1)));
        assert!(!locks.release(Ino(7), range(None, 0, 10)));
        assert_eq!(locks.relied_on(Ino(7), 1, false), [range(write, 10, 20)]);
    }
}
