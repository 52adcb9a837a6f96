//! Forwards file lock requests to the leader, which manages the locks. This covers fcntl(2) locks, and
//! flock(2) locks if the FUSE backend supports them. A blocking request is parked until it is granted or
//! interrupted by a signal.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use kos_types::{Error, Fabric, FileLock, Ino, Kind, LockAnswer, Result, lock};

use super::{Awaited, Deliver, Requester, Signals, Waiting};
use crate::arena::{Arena, LockRecords};

/// A pending lock request.
pub(crate) struct Wanted {
    request: u64,
    ino: Ino,
    handle: u64,
    lock: FileLock,
    /// Whether the request blocks until the lock is free, instead of failing on a conflict.
    waits: bool,
}

impl Wanted {
    fn ask<F: Fabric>(&self, fabric: &F) -> Result<LockAnswer> {
        fabric.set_lock(self.ino, &self.lock, self.waits.then_some(self.request))
    }
}

type Waiter = super::Waiter<Wanted, LockAnswer>;

/// A possible lock holder: inode, lock owner, file handle, and whether the lock is a flock(2) lock.
type Owner = (Ino, u64, u64, bool);

/// Tracks a mount's lock holders, lost locks and parked lock requests.
pub(crate) struct Locks {
    signals: Arc<Signals>,
    records: LockRecords,
    owners: Mutex<HashSet<Owner>>,
    /// The file handles whose locks were lost, with their inodes.
    broken: Mutex<HashMap<u64, Ino>>,
    has_broken: AtomicBool,
    waiting: Waiting<Wanted, LockAnswer>,
}

impl Locks {
    pub(crate) fn new(signals: Arc<Signals>, arena: &Arc<Arena>) -> Self {
        Self {
            signals,
            records: LockRecords::new(arena),
            owners: Mutex::default(),
            broken: Mutex::default(),
            has_broken: AtomicBool::new(false),
            waiting: Waiting::new(),
        }
    }

    /// Reacquires the locks that programs held when the previous process was killed. Must run before other
    /// mounts can take them.
    pub(crate) fn recover<F: Fabric>(&self, fabric: &F) {
        for (ino, handle, held) in self.records.left() {
            match fabric.keep_lock(ino, &held) {
                Ok(LockAnswer::Granted) => self.note(ino, handle, &held),
                other => kos_types::log!("kos-fuse: a lock of inode {} is lost: {other:?}", ino.0),
            }
        }
    }

    /// Records locks as lost and makes their handles fail, because other mounts may now change the data that
    /// the locks protected.
    pub(crate) fn lose(&self, lost: &[(Ino, FileLock)]) {
        let lost: HashSet<_> = lost.iter().map(|(ino, lock)| (*ino, lock.owner, lock.flock)).collect();
        lost.iter().for_each(|&holder| self.records.lose(holder));
        let mut broken = lock(&self.broken);
        let gone = |own: &Owner| lost.contains(&(own.0, own.1, own.3));
        broken.extend(lock(&self.owners).extract_if(gone).map(|own| (own.2, own.0)));
        self.has_broken.store(!broken.is_empty(), Ordering::Relaxed);
    }

    /// Fails if a lock that was taken through `handle` has been lost.
    pub(crate) fn check(&self, handle: u64) -> Result<()> {
        if self.has_broken.load(Ordering::Relaxed) && lock(&self.broken).contains_key(&handle) {
            return Err(Error::new(Kind::Io, "a lock that was taken through this descriptor is lost"));
        }
        Ok(())
    }

    /// Whether a thread's process may open or change files: not while it has a file open whose lock was lost, because that lock
    /// may protect any other file.
    pub(crate) fn check_process(&self, thread: u32) -> Result<()> {
        if !self.has_broken.load(Ordering::Relaxed) {
            return Ok(());
        }
        let files: HashSet<Ino> = lock(&self.broken).values().copied().collect();
        if !files.is_empty() && super::lock_holders::has_open(thread, |ino| files.contains(&ino)) {
            return Err(Error::new(Kind::Io, "the process has a file open whose lock was lost"));
        }
        Ok(())
    }

    /// Whether a process may hold a POSIX lock on the file.
    pub(crate) fn is_held_by(&self, ino: Ino, owner: u64) -> bool {
        lock(&self.owners).iter().any(|own| own.0 == ino && own.1 == owner && !own.3)
    }

    /// Returns the handle's inode, if a lock may have been taken through the handle.
    pub(crate) fn locked_through(&self, handle: u64) -> Option<Ino> {
        lock(&self.owners).iter().find(|own| own.2 == handle).map(|own| own.0)
    }

    /// Whether any open file has lost a lock.
    pub(crate) fn are_broken(&self) -> bool {
        !lock(&self.broken).is_empty()
    }

    /// Unlocks a range. `what.kind` must be `None`.
    pub(crate) fn give_back<F: Fabric>(
        &self,
        fabric: &F,
        (ino, handle): (Ino, u64),
        what: &FileLock,
    ) -> Result<LockAnswer> {
        let answer = fabric.set_lock(ino, what, None);
        self.records.keep(fabric, (ino, handle), what, &answer);
        answer
    }

    /// Acquires a lock, and parks the request on a conflict if `waits` is set. `deliver` is called
    /// immediately or later from another thread.
    pub(crate) fn wait<F: Fabric>(
        &self,
        fabric: &F,
        (ino, handle): (Ino, u64),
        (wanted, waits): (FileLock, bool),
        who: Requester,
        deliver: Deliver<LockAnswer>,
    ) {
        self.note(ino, handle, &wanted);
        // Use the kernel's request ID, so that the request keeps its queue position if the next process
        // replays it.
        let request = who.request;
        let waiter = Waiter { what: Wanted { request, ino, handle, lock: wanted, waits }, who, deliver };
        match waiter.what.ask(fabric) {
            Ok(LockAnswer::Waiting) => {}
            other => return self.tell(fabric, waiter, other),
        }
        if let Some(waiter) = self.waiting.add(waiter) {
            let given_up = Self::give_up(fabric, &waiter.what, Ok(LockAnswer::Full));
            self.tell(fabric, waiter, given_up);
        }
    }

    /// Records the outcome of a lock request and replies.
    fn tell<F: Fabric>(&self, fabric: &F, waiter: Waiter, answer: Result<LockAnswer>) {
        let Wanted { ino, handle, lock, .. } = waiter.what;
        self.records.keep(fabric, (ino, handle), &lock, &answer);
        if answer == Ok(LockAnswer::Granted) {
            // Register the owner again. Closing another descriptor during the wait may have removed it, and
            // the lock would then never be released.
            self.note(ino, handle, &lock);
        }
        (waiter.deliver)(answer);
    }

    fn note(&self, ino: Ino, handle: u64, wanted: &FileLock) {
        if wanted.kind.is_some() {
            lock(&self.owners).insert((ino, wanted.owner, handle, wanted.flock));
        }
    }

    /// Cancels a waiting request. Returns `refused`, unless a final non-blocking attempt gets the lock.
    fn give_up<F: Fabric>(fabric: &F, wanted: &Wanted, refused: Result<LockAnswer>) -> Result<LockAnswer> {
        fabric.cancel_lock(wanted.request)?;
        match fabric.set_lock(wanted.ino, &wanted.lock, None)? {
            LockAnswer::Granted => Ok(LockAnswer::Granted),
            _ => refused,
        }
    }

    /// Cancels a parked lock request because its caller received a signal.
    pub(crate) fn interrupt<F: Fabric>(&self, fabric: &F, request: u64) {
        if let Some(waiter) = self.waiting.interrupt(request) {
            self.end(fabric, waiter);
        }
    }

    fn end<F: Fabric>(&self, fabric: &F, waiter: Waiter) {
        let signal = Err(Error::new(Kind::Interrupted, "lock: interrupted by a signal"));
        let given_up = Self::give_up(fabric, &waiter.what, signal);
        self.tell(fabric, waiter, given_up);
    }

    /// Releases a process's POSIX locks on a file when it closes any descriptor of that file.
    pub(crate) fn closed<F: Fabric>(&self, fabric: &F, ino: Ino, owner: u64) -> Result<()> {
        self.drop_owners(fabric, |own| own.0 == ino && own.1 == owner && !own.3)
    }

    /// Releases all locks, including flock(2) locks, that were taken through a handle that is now closed.
    pub(crate) fn released<F: Fabric>(&self, fabric: &F, handle: u64) -> Result<()> {
        if self.has_broken.load(Ordering::Relaxed) {
            lock(&self.broken).remove(&handle);
        }
        self.drop_owners(fabric, |own| own.2 == handle)
    }

    fn drop_owners<F: Fabric>(&self, fabric: &F, gone: impl Fn(&Owner) -> bool) -> Result<()> {
        let gone: Vec<Owner> = lock(&self.owners).extract_if(gone).collect();
        // Try every unlock even if one fails, and return the first error.
        let mut done = Ok(());
        for (ino, owner, handle, flock) in gone {
            let all = FileLock { owner, kind: None, start: 0, end: u64::MAX, pid: 0, flock };
            let given_back = self.give_back(fabric, (ino, handle), &all).map(drop);
            done = done.and(given_back);
        }
        done
    }
}

impl Awaited for Locks {
    const NAME: &str = "locks";
    type What = Wanted;
    type Answer = LockAnswer;

    fn waiting(&self) -> &Waiting<Wanted, LockAnswer> {
        &self.waiting
    }

    fn answer_ready<F: Fabric>(&self, fabric: &F) {
        self.waiting.recheck(|waiter| {
            match waiter.what.ask(fabric) {
                Ok(LockAnswer::Waiting) if !self.signals.interrupts(waiter.who) => return Some(waiter),
                Ok(LockAnswer::Waiting) => self.end(fabric, waiter),
                other => self.tell(fabric, waiter, other),
            }
            None
        });
    }
}
