//! File locks of this mount's programs, which the fabric keeps: those of fcntl(2), and of flock(2) where the session tells
//! them apart. A request waits until the fabric grants its lock, or until a signal is pending.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use kos_types::{Error, Fabric, FileLock, Ino, Kind, LockAnswer, Result, lock};

use super::{Awaited, Deliver, Requester, Signals, Waiting};
use crate::arena::{Arena, LockRecords};

/// A lock that somebody wants.
pub(crate) struct Wanted {
    request: u64,
    ino: Ino,
    handle: u64,
    lock: FileLock,
    /// The request waits until the lock is free; else it only asks.
    waits: bool,
}

impl Wanted {
    fn ask<F: Fabric>(&self, fabric: &F) -> Result<LockAnswer> {
        fabric.set_lock(self.ino, &self.lock, self.waits.then_some(self.request))
    }
}

type Waiter = super::Waiter<Wanted, LockAnswer>;

/// Who may hold a lock: file, owner, the open file it came through, and whether it is one of flock(2).
type Owner = (Ino, u64, u64, bool);

/// What a mount knows of its locks: who may hold some, and who waits.
pub(crate) struct Locks {
    signals: Arc<Signals>,
    records: LockRecords,
    owners: Mutex<HashSet<Owner>>,
    /// Open files through which locks were taken that are lost, with their inodes.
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

    /// Take the locks again that programs held when an earlier process was killed, before others can.
    pub(crate) fn recover<F: Fabric>(&self, fabric: &F) {
        for (ino, handle, held) in self.records.left() {
            match fabric.keep_lock(ino, &held) {
                Ok(LockAnswer::Granted) => self.note(ino, handle, &held),
                other => kos_types::log!("kos-fuse: a lock of inode {} is lost: {other:?}", ino.0),
            }
        }
    }

    /// These locks are lost. What their holders read and write now others may change meanwhile.
    pub(crate) fn lose(&self, lost: &[(Ino, FileLock)]) {
        let lost: HashSet<_> = lost.iter().map(|(ino, lock)| (*ino, lock.owner, lock.flock)).collect();
        lost.iter().for_each(|&holder| self.records.lose(holder));
        let mut broken = lock(&self.broken);
        let gone = |own: &Owner| lost.contains(&(own.0, own.1, own.3));
        broken.extend(lock(&self.owners).extract_if(gone).map(|own| (own.2, own.0)));
        self.has_broken.store(!broken.is_empty(), Ordering::Relaxed);
    }

    /// Whether an open file may be used: not once a lock that was taken through it is lost.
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

    /// The file on which a lock may have been taken through an open file.
    pub(crate) fn locked_through(&self, handle: u64) -> Option<Ino> {
        lock(&self.owners).iter().find(|own| own.2 == handle).map(|own| own.0)
    }

    /// Whether any open file has lost a lock.
    pub(crate) fn are_broken(&self) -> bool {
        !lock(&self.broken).is_empty()
    }

    /// Release a range, given as a lock of no kind.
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

    /// Take a lock, and wait for it if `waits`. The answer comes at once, or from another thread.
    pub(crate) fn wait<F: Fabric>(
        &self,
        fabric: &F,
        (ino, handle): (Ino, u64),
        (wanted, waits): (FileLock, bool),
        who: Requester,
        deliver: Deliver<LockAnswer>,
    ) {
        self.note(ino, handle, &wanted);
        // By the kernel's number it keeps its place when the next process is asked for it.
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

    /// Answer a request that does not wait any more.
    fn tell<F: Fabric>(&self, fabric: &F, waiter: Waiter, answer: Result<LockAnswer>) {
        let Wanted { ino, handle, lock, .. } = waiter.what;
        self.records.keep(fabric, (ino, handle), &lock, &answer);
        if answer == Ok(LockAnswer::Granted) {
            // Its process may have closed another descriptor of the file meanwhile, which forgot the owner: then nobody
            // would release this lock.
            self.note(ino, handle, &lock);
        }
        (waiter.deliver)(answer);
    }

    fn note(&self, ino: Ino, handle: u64, wanted: &FileLock) {
        if wanted.kind.is_some() {
            lock(&self.owners).insert((ino, wanted.owner, handle, wanted.flock));
        }
    }

    /// Withdraw a request that waits. Answers `refused`, unless the lock was granted by now.
    fn give_up<F: Fabric>(fabric: &F, wanted: &Wanted, refused: Result<LockAnswer>) -> Result<LockAnswer> {
        fabric.cancel_lock(wanted.request)?;
        match fabric.set_lock(wanted.ino, &wanted.lock, None)? {
            LockAnswer::Granted => Ok(LockAnswer::Granted),
            _ => refused,
        }
    }

    /// A request was interrupted, and gives up waiting.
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

    /// A process closes a file, which releases its locks on it.
    pub(crate) fn closed<F: Fabric>(&self, fabric: &F, ino: Ino, owner: u64) -> Result<()> {
        self.drop_owners(fabric, |own| own.0 == ino && own.1 == owner && !own.3)
    }

    /// An open file is gone, with the locks that were taken through it and its own of flock(2).
    pub(crate) fn released<F: Fabric>(&self, fabric: &F, handle: u64) -> Result<()> {
        if self.has_broken.load(Ordering::Relaxed) {
            lock(&self.broken).remove(&handle);
        }
        self.drop_owners(fabric, |own| own.2 == handle)
    }

    fn drop_owners<F: Fabric>(&self, fabric: &F, gone: impl Fn(&Owner) -> bool) -> Result<()> {
        let gone: Vec<Owner> = lock(&self.owners).extract_if(gone).collect();
        // All are released, also when one fails.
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
