//! The leader's table of `fcntl` and `flock` locks across all mounts. Locks exist only in memory and end with
//! their session.
//!
//! A lock is granted if no held lock conflicts with it. Waiters are retried in arrival order, as Linux does
//! for local filesystems.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use kos_types::{Ino, SessionId};
pub use kos_types::{LockKind, LockOutcome as Answer};

use super::Span;

/// The maximum number of locks per session. Further requests fail with `ENOLCK`.
const SESSION_LOCKS_MAX: usize = 65_536;
/// The maximum number of waiting lock requests across all sessions.
const WAITERS_MAX: usize = 4096;
/// The maximum number of lock owners that deadlock detection visits. A deadlock among more owners goes
/// undetected, and its requests block until a signal interrupts one of them.
const SEARCH_MAX: usize = 256;

/// The owner of a file lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockHolder {
    /// The session of the mount through which the lock was taken.
    pub session: SessionId,
    /// The Linux kernel's lock owner ID, which identifies a process or an open file.
    pub owner: u64,
    /// True for an `flock` lock. `flock` and `fcntl` locks never conflict with each other.
    pub flock: bool,
}

/// A lock on a range of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeLock {
    pub owner: LockHolder,
    /// Whether this is a read or a write lock.
    pub kind: LockKind,
    /// The locked byte range.
    pub span: Span,
    /// The process ID that `F_GETLK` reports.
    pub pid: u32,
}

impl RangeLock {
    fn conflicts(&self, other: &Self) -> bool {
        let is_independent = self.owner == other.owner || self.owner.flock != other.owner.flock;
        let exclusive = self.kind == LockKind::Write || other.kind == LockKind::Write;
        !is_independent && exclusive && self.span.overlaps(other.span)
    }
}

/// Identifies a blocking lock request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LockWaiter {
    /// The session that made the request.
    pub session: SessionId,
    /// The request's ID, unique within its session.
    pub request: u64,
}

#[derive(Debug)]
struct QueuedLock {
    waiter: LockWaiter,
    ino: Ino,
    lock: RangeLock,
}

/// The held locks and waiting lock requests of all files.
#[derive(Debug, Default)]
pub struct LockTable {
    held: BTreeMap<Ino, Vec<RangeLock>>,
    /// The waiting requests, in arrival order.
    waiting: Vec<QueuedLock>,
    counts: BTreeMap<SessionId, usize>,
}

impl LockTable {
    /// Returns the conflicting lock with the lowest offset, if there is one.
    #[must_use]
    pub fn test(&self, ino: Ino, lock: &RangeLock) -> Option<RangeLock> {
        self.of(ino).filter(|held| held.conflicts(lock)).min_by_key(|held| held.span).copied()
    }

    /// Takes a lock. The new lock replaces any locks that the same owner has in that range. If another
    /// owner's lock conflicts and `wait` is set, the request is queued.
    ///
    /// Returns the outcome of this request, and a list of other requests that were granted as a side effect.
    /// Waiting requests can be granted when the new lock downgrades a write lock to a read lock.
    pub fn set(&mut self, ino: Ino, lock: RangeLock, wait: Option<LockWaiter>) -> (Answer, Vec<LockWaiter>) {
        // Check that the session has room for two more locks. That is the worst case: a new lock in the
        // middle of an existing lock turns one entry into three.
        let full = self.counts.get(&lock.owner.session).is_some_and(|held| held + 2 > SESSION_LOCKS_MAX);
        if self.test(ino, &lock).is_none() {
            if full {
                return (Answer::Full, Vec::new());
            }
            self.put(ino, lock);
            return (Answer::Granted, self.wake());
        }
        let Some(waiter) = wait else { return (Answer::Denied, Vec::new()) };
        if !lock.owner.flock && self.would_deadlock(ino, &lock) {
            return (Answer::Deadlock, Vec::new());
        }
        if full || self.waiting.len() >= WAITERS_MAX {
            return (Answer::Full, Vec::new());
        }
        self.waiting.push(QueuedLock { waiter, ino, lock });
        (Answer::Waiting, Vec::new())
    }

    /// Unlocks a range. Returns the waiters that were granted their locks as a result.
    pub fn unlock(&mut self, ino: Ino, owner: LockHolder, span: Span) -> Vec<LockWaiter> {
        self.remove_range(ino, owner, span);
        self.wake()
    }

    /// Returns true if the request is still in the wait queue.
    #[must_use]
    pub fn is_waiting(&self, waiter: LockWaiter) -> bool {
        self.waiting.iter().any(|wait| wait.waiter == waiter)
    }

    /// Removes a request from the wait queue. Returns true if it was still waiting.
    pub fn cancel(&mut self, waiter: LockWaiter) -> bool {
        let before = self.waiting.len();
        self.waiting.retain(|wait| wait.waiter != waiter);
        self.waiting.len() < before
    }

    /// Drops all locks and waiting requests of a session. Returns the waiters that were granted their locks
    /// as a result.
    pub fn end_session(&mut self, session: SessionId) -> Vec<LockWaiter> {
        self.remove_session(session);
        self.wake()
    }

    /// Replaces the locks of the `earlier` sessions with `locks`, before any waiter can take them. Returns whether `locks`
    /// were granted, and the waiters that got a lock. If any of `locks` conflicts with a remaining lock, none is granted.
    pub fn replace_sessions(
        &mut self,
        earlier: &[SessionId],
        locks: &[(Ino, RangeLock)],
    ) -> (bool, Vec<LockWaiter>) {
        earlier.iter().for_each(|&session| self.remove_session(session));
        let is_available = |(ino, lock): &(Ino, RangeLock)| {
            let count = self.counts.get(&lock.owner.session).copied().unwrap_or(0);
            count + locks.len() < SESSION_LOCKS_MAX && self.test(*ino, lock).is_none()
        };
        let is_granted = locks.iter().all(is_available);
        if is_granted {
            locks.iter().for_each(|&(ino, lock)| self.put(ino, lock));
        }
        (is_granted, self.wake())
    }

    fn remove_session(&mut self, session: SessionId) {
        self.waiting.retain(|wait| wait.waiter.session != session);
        self.held.retain(|_, locks| {
            locks.retain(|lock| lock.owner.session != session);
            !locks.is_empty()
        });
        self.counts.remove(&session);
    }

    /// Returns the held locks of a file, in no particular order.
    pub fn of(&self, ino: Ino) -> impl Iterator<Item = &RangeLock> {
        self.held.get(&ino).into_iter().flatten()
    }

    /// Returns true if waiting for `lock` would deadlock. That is the case if the holder of a conflicting
    /// lock is itself waiting for the requester, directly or through other waiters.
    fn would_deadlock(&self, ino: Ino, lock: &RangeLock) -> bool {
        let holders = |ino, lock: RangeLock| {
            self.of(ino).filter(move |held| held.conflicts(&lock)).map(|held| held.owner)
        };
        let mut seen = BTreeSet::new();
        let mut next: Vec<LockHolder> = holders(ino, *lock).collect();
        while let Some(owner) = next.pop() {
            if owner == lock.owner {
                return true;
            }
            if seen.len() < SEARCH_MAX && seen.insert(owner) {
                let waits = self.waiting.iter().filter(|wait| wait.lock.owner == owner);
                next.extend(waits.flat_map(|wait| holders(wait.ino, wait.lock)));
            }
        }
        false
    }

    /// Grants all waiting requests that no longer conflict, in arrival order, and returns them.
    fn wake(&mut self) -> Vec<LockWaiter> {
        let mut woken = Vec::new();
        let mut at = 0;
        while let Some(wait) = self.waiting.get(at) {
            if self.test(wait.ino, &wait.lock).is_some() {
                at += 1;
                continue;
            }
            let wait = self.waiting.remove(at);
            self.put(wait.ino, wait.lock);
            woken.push(wait.waiter);
            // Scan the queue again from the start. The lock just granted may have turned its owner's write
            // lock into a read lock. An earlier waiter may then no longer be blocked.
            at = 0;
        }
        woken
    }

    fn put(&mut self, ino: Ino, mut lock: RangeLock) {
        self.remove_range(ino, lock.owner, lock.span);
        let locks = self.held.entry(ino).or_default();
        let before = locks.len();
        locks.retain(|held| {
            let is_same_kind = (held.owner, held.kind) == (lock.owner, lock.kind);
            let joins =
                is_same_kind && (held.span.end == lock.span.start || lock.span.end == held.span.start);
            if joins {
                lock.span.start = lock.span.start.min(held.span.start);
                lock.span.end = lock.span.end.max(held.span.end);
            }
            !joins
        });
        locks.push(lock);
        let joined = before + 1 - locks.len();
        let count = self.counts.entry(lock.owner.session).or_default();
        *count = *count + 1 - joined;
    }

    /// Removes `span` from the owner's locks on a file, splitting locks where necessary.
    fn remove_range(&mut self, ino: Ino, owner: LockHolder, span: Span) {
        let Some(locks) = self.held.get_mut(&ino) else { return };
        let before = locks.len();
        let mut left = Vec::with_capacity(before + 1);
        for lock in locks.drain(..) {
            if lock.owner == owner && lock.span.overlaps(span) {
                left.extend(lock.span.minus(span).map(|span| RangeLock { span, ..lock }));
            } else {
                left.push(lock);
            }
        }
        let after = left.len();
        *locks = left;
        if after == 0 {
            self.held.remove(&ino);
        }
        let count = self.counts.entry(owner.session).or_default();
        *count = *count + after - before;
        if *count == 0 {
            self.counts.remove(&owner.session);
        }
    }
}
