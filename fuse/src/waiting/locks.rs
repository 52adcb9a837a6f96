//! Forwards file lock requests to the leader, which manages the locks. This covers fcntl(2) locks, and
//! flock(2) locks if the FUSE backend supports them. A blocking request waits in a list, without occupying a
//! thread, until it is granted or interrupted by a signal.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use kos_types::limits::SharedLimit;
use kos_types::{Error, Fabric, FileLock, Ino, Kind, LockOutcome, Result, lock};

use super::{Deliver, InterruptTracker, Requester, WaitList, WaitSource};
use crate::arena::{Arena, LockRecords};
use crate::arena::{BufferPool, Note};

/// The number of locks that the leader grants to one mount.
const LOCKS_MAX: usize = 65_536;

/// A pending lock request.
pub(crate) struct PendingLock {
    request: u64,
    ino: Ino,
    handle: u64,
    lock: FileLock,
    /// Whether the request blocks until the lock is free, instead of failing on a conflict.
    waits: bool,
}

impl PendingLock {
    fn try_acquire<F: Fabric>(&self, fabric: &F) -> Result<LockOutcome> {
        fabric.set_lock(self.ino, &self.lock, self.waits.then_some(self.request))
    }
}

type Waiter = super::Waiter<PendingLock, LockOutcome>;

/// Identifies an owner that may hold a file lock. The fields are the inode, the lock owner's ID, the file
/// handle, and whether the lock is a flock(2) lock.
type HandleLockOwner = (Ino, u64, u64, bool);

/// Whether the leader treats two entries as the same owner. It does not know file handles.
fn is_same_owner(a: &HandleLockOwner, b: &HandleLockOwner) -> bool {
    a.0 == b.0 && a.1 == b.1 && a.3 == b.3
}

/// Tracks a mount's file locks: who holds them, which have been lost, and which requests are waiting for one.
pub(crate) struct MountLocks {
    interrupts: Arc<InterruptTracker>,
    records: LockRecords,
    owners: Mutex<HashSet<HandleLockOwner>>,
    /// The user who has last asked for a lock through each handle.
    users: Mutex<HashMap<u64, u32>>,
    /// The owners whose handles are being released. Lock this before `owners`.
    releasing: Mutex<Vec<HandleLockOwner>>,
    release_ended: Condvar,
    /// The file handles whose locks were lost, with their inodes.
    lost: Mutex<HashMap<u64, (Ino, Note)>>,
    /// The file handles whose mappings are revoked because of a lost lock, with their inodes.
    revoked: Mutex<HashMap<u64, (Ino, Note)>>,
    buffers: Arc<BufferPool>,
    has_lost: AtomicBool,
    waiting: WaitList<PendingLock, LockOutcome>,
}

impl MountLocks {
    pub(crate) fn new(signals: Arc<InterruptTracker>, arena: &Arc<Arena>, buffers: Arc<BufferPool>) -> Self {
        Self {
            buffers,
            interrupts: signals,
            records: LockRecords::new(arena),
            owners: Mutex::default(),
            users: Mutex::default(),
            releasing: Mutex::default(),
            release_ended: Condvar::new(),
            lost: Mutex::default(),
            revoked: Mutex::default(),
            has_lost: AtomicBool::new(false),
            waiting: WaitList::new(),
        }
    }

    /// Reacquires the file locks that programs held when the previous mount process was killed. This must run
    /// before other mounts can take those locks. If a lock cannot be reacquired, later operations on its file
    /// handle fail.
    pub(crate) fn recover<F: Fabric>(&self, fabric: &F) {
        let mut lost = Vec::new();
        for (ino, handle, held) in self.records.inherited() {
            self.add_owner(ino, handle, &held);
            let restored = fabric.restore_lock(ino, &held);
            if restored != Ok(LockOutcome::Granted) {
                kos_types::log!("kos-fuse: a lock of inode {} is lost: {restored:?}", ino.0);
                lost.push((handle, ino));
            }
        }
        // Mark these file handles as having lost a lock. Do not remove them from `owners`, the list of lock
        // holders. A handle may have other locks that were restored, and the list is needed to release those
        // when the handle is closed.
        lost.into_iter().for_each(|(handle, ino)| self.mark_handle(handle, ino));
    }

    /// Records that the mount has lost these file locks. Later operations on the file handles that held them
    /// will fail, because other mounts may now change the data that the locks protected.
    pub(crate) fn mark_lost(&self, lost: &[(Ino, FileLock)]) {
        let lost: HashSet<_> = lost.iter().map(|(ino, lock)| (*ino, lock.owner, lock.flock)).collect();
        let gone = |own: &HandleLockOwner| lost.contains(&(own.0, own.1, own.3));
        let mut broken = lock(&self.lost);
        broken.extend(lock(&self.owners).extract_if(gone).map(|own| self.lost_entry(own.2, own.0)));
        self.has_lost.fetch_or(!broken.is_empty(), Ordering::Relaxed);
        drop(broken);
        lost.iter().for_each(|&holder| self.records.remove_lost(holder));
    }

    /// Returns the user who took a lock, unless that is unknown or several users share the lock.
    pub(crate) fn user_of(&self, ino: Ino, held: &FileLock) -> Option<u32> {
        let is_owner = |own: &&HandleLockOwner| is_same_owner(own, &(ino, held.owner, 0, held.flock));
        let handles: Vec<u64> = lock(&self.owners).iter().filter(is_owner).map(|own| own.2).collect();
        let users = lock(&self.users);
        let first = users.get(handles.first()?)?;
        handles.iter().all(|handle| users.get(handle) == Some(first)).then_some(*first)
    }

    fn lost_entry(&self, handle: u64, ino: Ino) -> (u64, (Ino, Note)) {
        (handle, (ino, Note::new(&self.buffers, &format!("lost-lock {handle}\n"))))
    }

    /// Records that a file handle has lost a lock, so that later operations on the handle fail.
    pub(crate) fn mark_handle(&self, handle: u64, ino: Ino) {
        lock(&self.lost).extend([self.lost_entry(handle, ino)]);
        self.has_lost.store(true, Ordering::Relaxed);
    }

    /// Returns the files of these locks, and the files that are in use by the processes that have those files open.
    pub(crate) fn files_near(locks: &[(Ino, FileLock)]) -> HashSet<Ino> {
        let locked: HashSet<Ino> = locks.iter().map(|(ino, _)| *ino).collect();
        super::lock_holders::files_of_holders(locked.clone()).into_iter().flatten().chain(locked).collect()
    }

    /// Returns the files that the processes with a lost lock have open or mapped, or `None` if that is unknown.
    pub(crate) fn files_of_former_holders(&self) -> Option<HashSet<Ino>> {
        let locked = lock(&self.lost).values().map(|(ino, _)| *ino).collect();
        super::lock_holders::files_of_holders(locked)
    }

    pub(crate) fn revoke_mapping(&self, handle: u64, ino: Ino) {
        lock(&self.revoked)
            .insert(handle, (ino, Note::new(&self.buffers, &format!("lost-mapping {handle}\n"))));
        self.has_lost.store(true, Ordering::Relaxed);
    }

    /// Whether `matches` accepts the handle and the inode of any revoked mapping.
    pub(crate) fn is_mapping_revoked(&self, matches: impl Fn(u64, Ino) -> bool) -> bool {
        self.has_lost.load(Ordering::Relaxed)
            && lock(&self.revoked).iter().any(|(&handle, (ino, _))| matches(handle, *ino))
    }

    /// Fails if a lock that was taken through `handle` has been lost.
    pub(crate) fn check(&self, handle: u64) -> Result<()> {
        if self.has_lost.load(Ordering::Relaxed) && lock(&self.lost).contains_key(&handle) {
            return Err(Error::new(Kind::Io, "a lock that was taken through this descriptor is lost"));
        }
        Ok(())
    }

    /// Checks that a process has not lost a lock on any of its open files. The argument is the ID of one of
    /// its threads.
    ///
    /// A process that has lost a lock must not open or change any file. It may have used that lock to protect
    /// other files too.
    pub(crate) fn check_process(&self, thread: u32) -> Result<()> {
        if !self.has_lost.load(Ordering::Relaxed) {
            return Ok(());
        }
        let files: HashSet<Ino> = lock(&self.lost).values().map(|(ino, _)| *ino).collect();
        if !files.is_empty() && super::lock_holders::has_open(thread, |ino| files.contains(&ino)) {
            return Err(Error::new(Kind::Io, "the process has a file open whose lock was lost"));
        }
        Ok(())
    }

    /// Whether the user `uid` may take another lock through `handle`, and still leaves some for other users.
    pub(crate) fn has_share(&self, handle: u64, uid: u32) -> bool {
        let (mut users, used) = (lock(&self.users), self.records.count());
        users.insert(handle, uid);
        if uid == 0 || used < SharedLimit::free_for_all(LOCKS_MAX) {
            return true;
        }
        let held =
            self.records.inherited().iter().filter(|(_, handle, _)| users.get(handle) == Some(&uid)).count();
        SharedLimit { max: LOCKS_MAX, used }.admit(uid, held, "locks").is_ok()
    }

    /// Whether the lock owner (a process) possibly holds a POSIX lock on the file.
    pub(crate) fn is_held_by(&self, ino: Ino, owner: u64) -> bool {
        lock(&self.owners).iter().any(|own| own.0 == ino && own.1 == owner && !own.3)
    }

    /// Checks whether a file lock may have been taken through this file handle. If so, returns the file's
    /// inode.
    pub(crate) fn locked_through(&self, handle: u64) -> Option<Ino> {
        lock(&self.owners).iter().find(|own| own.2 == handle).map(|own| own.0)
    }

    /// Whether any open file has lost a lock.
    pub(crate) fn any_lost(&self) -> bool {
        !lock(&self.lost).is_empty() || self.is_mapping_revoked(|_, _| true)
    }

    /// Unlocks a byte range of a file. The argument `what` describes the range. Its `kind` must be `None`,
    /// which means "unlock".
    pub(crate) fn unlock<F: Fabric>(
        &self,
        fabric: &F,
        (ino, handle): (Ino, u64),
        what: &FileLock,
    ) -> Result<LockOutcome> {
        let answer = fabric.set_lock(ino, what, None);
        self.records.record(fabric, (ino, handle), what, &answer);
        answer
    }

    /// Acquires a file lock. If another lock conflicts and the `waits` argument is true, the request waits
    /// until the lock is free. The callback `deliver` receives the outcome, either immediately or later on
    /// another thread.
    pub(crate) fn acquire<F: Fabric>(
        &self,
        fabric: &F,
        (ino, handle): (Ino, u64),
        (wanted, waits): (FileLock, bool),
        requester: Requester,
        deliver: Deliver<LockOutcome>,
    ) {
        let new = (ino, wanted.owner, handle, wanted.flock);
        let is_reused = |old: &mut Vec<_>| old.iter().any(|old| is_same_owner(old, &new));
        let releasing = self
            .release_ended
            .wait_while(lock(&self.releasing), is_reused)
            .unwrap_or_else(PoisonError::into_inner);
        self.add_owner(ino, handle, &wanted);
        drop(releasing);
        // Send the kernel's request ID to the leader as the ID of this lock request. If the mount restarts,
        // the request is replayed with the same ID. It therefore keeps its place in the leader's queue.
        let request = requester.request;
        let waiter =
            Waiter { target: PendingLock { request, ino, handle, lock: wanted, waits }, requester, deliver };
        match waiter.target.try_acquire(fabric) {
            Ok(LockOutcome::Waiting) => {}
            other => return self.complete(fabric, waiter, other),
        }
        if let Some(waiter) = self.waiting.add(waiter) {
            let cancelled = Self::cancel(fabric, &waiter.target, Ok(LockOutcome::Full));
            self.complete(fabric, waiter, cancelled);
        }
    }

    /// Records the outcome of a lock request and replies.
    fn complete<F: Fabric>(&self, fabric: &F, waiter: Waiter, answer: Result<LockOutcome>) {
        let PendingLock { ino, handle, lock, .. } = waiter.target;
        self.records.record(fabric, (ino, handle), &lock, &answer);
        if answer == Ok(LockOutcome::Granted) {
            // Add the owner to the list of lock holders again, so that closing the file will release this
            // lock. The earlier entry may be gone. It is removed when the owner closes any descriptor of the
            // file, and that may have happened while this request waited.
            self.add_owner(ino, handle, &lock);
        }
        (waiter.deliver)(answer);
    }

    fn add_owner(&self, ino: Ino, handle: u64, wanted: &FileLock) {
        if wanted.kind.is_some() {
            lock(&self.owners).insert((ino, wanted.owner, handle, wanted.flock));
        }
    }

    /// Cancels a waiting lock request, and then tries once more to get the lock without waiting. Returns
    /// `Granted` if that succeeds. Otherwise returns the result that the caller passed in `refused`.
    fn cancel<F: Fabric>(
        fabric: &F,
        wanted: &PendingLock,
        refused: Result<LockOutcome>,
    ) -> Result<LockOutcome> {
        fabric.cancel_lock(wanted.request)?;
        match fabric.set_lock(wanted.ino, &wanted.lock, None)? {
            LockOutcome::Granted => Ok(LockOutcome::Granted),
            _ => refused,
        }
    }

    /// Cancels a waiting lock request because its caller received a signal.
    pub(crate) fn interrupt<F: Fabric>(&self, fabric: &F, request: u64) {
        if let Some(waiter) = self.waiting.interrupt(request) {
            self.cancel_interrupted(fabric, waiter);
        }
    }

    fn cancel_interrupted<F: Fabric>(&self, fabric: &F, waiter: Waiter) {
        let signal = Err(Error::new(Kind::Interrupted, "lock: interrupted by a signal"));
        let cancelled = Self::cancel(fabric, &waiter.target, signal);
        self.complete(fabric, waiter, cancelled);
    }

    /// Releases a process's POSIX locks on a file when it closes any descriptor of that file.
    pub(crate) fn closed<F: Fabric>(&self, fabric: &F, ino: Ino, owner: u64) -> Result<()> {
        self.unlock_owners(fabric, |own| own.0 == ino && own.1 == owner && !own.3)
    }

    /// Releases all locks, including flock(2) locks, that were taken through a handle that is now closed. The
    /// callback runs before the unlock, and receives the file's inode if there may be such locks.
    ///
    /// The kernel derives the owner ID of a flock(2) or OFD lock from the address of the open file. It reuses that
    /// address without waiting for this release, so a file that is opened next may have the same ID. The unlock must
    /// not remove that file's lock:
    /// - A lock request that arrives during the release waits for it.
    /// - If the request has arrived first, the new handle takes over the old locks, and nothing is unlocked.
    pub(crate) fn release<F: Fabric>(
        &self,
        fabric: &F,
        handle: u64,
        before_unlock: impl FnOnce(Option<Ino>),
    ) -> Result<()> {
        let locked = self.begin_release(handle);
        before_unlock(locked);
        lock(&self.users).remove(&handle);
        if self.has_lost.load(Ordering::Relaxed) {
            lock(&self.lost).remove(&handle);
            lock(&self.revoked).remove(&handle);
        }
        if locked.is_none() {
            return Ok(());
        }
        let unlocked = self.unlock_owners(fabric, |own| own.2 == handle);
        lock(&self.releasing).retain(|own| own.2 != handle);
        self.release_ended.notify_all();
        unlocked
    }

    /// Marks the handle's owners as being released, except those that another handle uses by now. Returns the
    /// file's inode if any owner was marked.
    fn begin_release(&self, handle: u64) -> Option<Ino> {
        let mut releasing = lock(&self.releasing);
        let mut owners = lock(&self.owners);
        let mut closed: Vec<_> = owners.extract_if(|own| own.2 == handle).collect();
        closed.retain(|closed| !owners.iter().any(|other| is_same_owner(other, closed)));
        owners.extend(&closed);
        releasing.extend(&closed);
        closed.first().map(|own| own.0)
    }

    fn unlock_owners<F: Fabric>(&self, fabric: &F, gone: impl Fn(&HandleLockOwner) -> bool) -> Result<()> {
        let gone: Vec<HandleLockOwner> = lock(&self.owners).extract_if(gone).collect();
        // Try every unlock even if one fails, and return the first error.
        let mut done = Ok(());
        for (ino, owner, handle, flock) in gone {
            let all = FileLock { owner, kind: None, start: 0, end: u64::MAX, pid: 0, flock };
            let unlocked = self.unlock(fabric, (ino, handle), &all).map(drop);
            done = done.and(unlocked);
        }
        done
    }
}

impl WaitSource for MountLocks {
    const NAME: &str = "locks";
    type Target = PendingLock;
    type Answer = LockOutcome;

    fn waiting(&self) -> &WaitList<PendingLock, LockOutcome> {
        &self.waiting
    }

    fn answer_ready<F: Fabric>(&self, fabric: &F) {
        self.waiting.recheck(|waiter| {
            match waiter.target.try_acquire(fabric) {
                Ok(LockOutcome::Waiting) if !self.interrupts.is_interrupted(waiter.requester) => {
                    return Some(waiter);
                }
                Ok(LockOutcome::Waiting) => self.cancel_interrupted(fabric, waiter),
                other => self.complete(fabric, waiter, other),
            }
            None
        });
    }
}
