//! Arbitrates fcntl(2) and flock(2) locks between mounts. The locks exist only in memory, and are released
//! when their mount's session ends.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kos_core::lease::{LockHolder, LockTable, LockWaiter, RangeLock, Reclaims, Span};
use kos_types::{Error, FileLock, Ino, Kind, LockKind, LockOutcome, Result, SessionId, lock};

use crate::sync::change_counter::ChangeCounter;

/// The file locks of all mounts. The lock table identifies each mount by the number in
/// `Session::lock_holder`. That number exists only in memory, and differs from the session id that is stored
/// in the metadata.
#[derive(Debug)]
pub(crate) struct FileLockManager {
    table: Mutex<LockTable>,
    /// Maps a mount's ID in the lock table to its persistent session id. It has an entry for each mount that
    /// has requested a file lock. A thread that also needs the `table` mutex must lock that one first.
    holders: Mutex<HashMap<u64, SessionId>>,
    /// The history of recently granted file locks. When a fenced mount reconnects, this history determines
    /// whether the mount can get its locks back.
    ///
    /// Lock this mutex after `table`, so that grants and releases are recorded in the order in which they
    /// happened.
    reclaims: Mutex<Reclaims>,
    /// The zero point of the timestamps in the lock history (the `reclaims` field).
    started: Instant,
    /// Incremented whenever a waiting lock request may have been granted.
    granted: ChangeCounter,
}

fn lock_of(mount: u64, lock: &FileLock) -> Result<(RangeLock, bool)> {
    if lock.start >= lock.end {
        return Err(Error::new(Kind::Invalid, "lock: an empty range"));
    }
    let owner = LockHolder { session: SessionId(mount), owner: lock.owner, flock: lock.flock };
    let kind = lock.kind.unwrap_or(LockKind::Write);
    let span = Span { start: lock.start, end: lock.end };
    Ok((RangeLock { owner, kind, span, pid: lock.pid }, lock.kind.is_none()))
}

const fn to_file_lock(held: &RangeLock) -> FileLock {
    FileLock {
        owner: held.owner.owner,
        kind: Some(held.kind),
        start: held.span.start,
        end: held.span.end,
        pid: held.pid,
        flock: held.owner.flock,
    }
}

/// Identifies a mount that holds file locks. The first field is the mount's ID in the lock table
/// (`Session::lock_holder`). The second is its persistent session id.
pub(crate) type LockingMount = (u64, SessionId);

impl FileLockManager {
    pub(crate) fn new() -> Self {
        let (table, holders, reclaims, granted) = Default::default();
        Self { table, holders, reclaims, started: Instant::now(), granted }
    }

    /// Returns the lock history that decides whether a fenced mount may reclaim its locks.
    pub(crate) fn reclaims(&self) -> MutexGuard<'_, Reclaims> {
        lock(&self.reclaims)
    }

    /// Converts an instant into a timestamp for the lock history. These timestamps count microseconds since
    /// this lock manager was created.
    pub(crate) fn micros(&self, time: Instant) -> u64 {
        u64::try_from(time.saturating_duration_since(self.started).as_micros()).unwrap_or(u64::MAX)
    }

    /// Restores the file locks that a reconnected mount held before it was fenced. Either all of them are
    /// restored or none. Returns true if they were restored.
    pub(crate) fn reclaim(
        &self,
        fenced: SessionId,
        (mount, session): LockingMount,
        locks: &[(Ino, FileLock)],
    ) -> Result<bool> {
        let wanted = locks.iter().map(|(ino, lock)| Ok((*ino, lock_of(mount, lock)?.0)));
        let wanted = wanted.collect::<Result<Vec<_>>>()?;
        let mut table = self.table();
        if !self.reclaims().is_fenced(fenced) {
            return Ok(false);
        }
        // The fenced session still has its locks if its mount is restarting, or is connected over the Unix socket.
        let mut earlier = self.forget_holders(fenced);
        // A repeated request replaces the locks that the first one has granted.
        earlier.push(SessionId(mount));
        let is_uncontended =
            locks.iter().all(|(ino, lock)| self.reclaims().is_uncontended(fenced, *ino, lock));
        lock(&self.holders).insert(mount, session);
        let (is_granted, woken) =
            table.replace_sessions(&earlier, if is_uncontended { &wanted } else { &[] });
        self.notify_waiters(&woken);
        Ok(is_uncontended && is_granted)
    }

    /// Releases any locks that a fenced session still has.
    pub(crate) fn end_fenced(&self, fenced: SessionId) {
        let mut table = self.table();
        self.notify_waiters(&table.replace_sessions(&self.forget_holders(fenced), &[]).1);
    }

    /// Records that a session is losing its locks. Returns the IDs under which the lock table has them.
    fn forget_holders(&self, session: SessionId) -> Vec<SessionId> {
        let holders: Vec<_> = lock(&self.holders)
            .extract_if(|_, of| *of == session)
            .map(|(mount, _)| SessionId(mount))
            .collect();
        if !holders.is_empty() {
            self.reclaims().released(session);
        }
        holders
    }

    fn release_all(&self, table: &mut LockTable, mount: u64) {
        if let Some(session) = lock(&self.holders).remove(&mount) {
            self.reclaims().released(session);
        }
        self.notify_waiters(&table.end_session(SessionId(mount)));
    }

    fn table(&self) -> MutexGuard<'_, LockTable> {
        lock(&self.table)
    }

    fn notify_waiters(&self, woken: &[LockWaiter]) {
        if !woken.is_empty() {
            self.granted.increase();
        }
    }

    pub(crate) fn test(&self, mount: u64, ino: Ino, lock: &FileLock) -> Result<Option<FileLock>> {
        let (wanted, _) = lock_of(mount, lock)?;
        Ok(self.table().test(ino, &wanted).as_ref().map(to_file_lock))
    }

    pub(crate) fn set(
        &self,
        (mount, session): LockingMount,
        ino: Ino,
        lock: &FileLock,
        wait: Option<u64>,
    ) -> Result<LockOutcome> {
        let (wanted, unlock) = lock_of(mount, lock)?;
        let mut table = self.table();
        if unlock {
            let woken = table.unlock(ino, wanted.owner, wanted.span);
            self.notify_waiters(&woken);
            return Ok(LockOutcome::Granted);
        }
        let waiter = wait.map(|request| LockWaiter { session: SessionId(mount), request });
        // A mount repeats a blocking lock request until it is granted. If the request is already queued,
        // leave it at its place in the queue. If it was granted in the meantime, the code below simply grants
        // it again.
        if waiter.is_some_and(|waiter| table.is_waiting(waiter)) {
            return Ok(LockOutcome::Waiting);
        }
        kos_types::lock(&self.holders).insert(mount, session);
        let (answer, woken) = table.set(ino, wanted, waiter);
        // Record the caller's new lock in the lock history (`reclaims`).
        //
        // The call above may also have granted locks to waiting requests (`woken`). Those locks need not be
        // recorded yet. A waiting mount sends its request again before it lets the application continue, and
        // the lock is recorded then.
        if answer == LockOutcome::Granted {
            self.reclaims().granted(ino, *lock);
        }
        self.notify_waiters(&woken);
        Ok(answer)
    }

    /// Returns the locks that one owner holds on a file.
    pub(crate) fn held(&self, mount: u64, ino: Ino, owner: u64, flock: bool) -> Vec<FileLock> {
        let owner = LockHolder { session: SessionId(mount), owner, flock };
        self.table().of(ino).filter(|lock| lock.owner == owner).map(to_file_lock).collect()
    }

    pub(crate) fn cancel(&self, mount: u64, request: u64) {
        self.table().cancel(LockWaiter { session: SessionId(mount), request });
    }

    pub(crate) fn end(&self, mount: u64) {
        self.release_all(&mut self.table(), mount);
    }

    pub(crate) fn wait_for_change(&self, seen: u64, wait: Duration) -> u64 {
        self.granted.wait(seen, wait)
    }
}
