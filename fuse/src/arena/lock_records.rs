//! Records the file locks that programs hold in the arena, so that the next process can reacquire them after
//! a crash.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use kos_types::{Fabric, FileLock, Ino, LockAnswer, LockKind, Result, lock};

use super::{Arena, Slot, Slots};

/// Words in a lock record: inode, lock owner, start, end, PID with lock type, and file handle.
const WORDS: usize = 6;
const WRITE: u64 = 1 << 32;
const FLOCK: u64 = 1 << 33;

/// Identifies a set of locks by inode, lock owner, and whether they are flock(2) locks rather than POSIX
/// locks.
pub(crate) type Holder = (Ino, u64, bool);

/// The lock records of one mount.
#[derive(Debug)]
pub(crate) struct LockRecords {
    slots: Slots<WORDS>,
    held: Mutex<HashMap<Holder, Vec<Slot>>>,
}

fn words(ino: Ino, handle: u64, lock: &FileLock) -> [u64; WORDS] {
    let write = if lock.kind == Some(LockKind::Write) { WRITE } else { 0 };
    let flock = if lock.flock { FLOCK } else { 0 };
    [ino.0, lock.owner, lock.start, lock.end, u64::from(lock.pid) | write | flock, handle]
}

fn lock_of([ino, owner, start, end, how, handle]: [u64; WORDS]) -> (Ino, u64, FileLock) {
    let kind = Some(if how & WRITE != 0 { LockKind::Write } else { LockKind::Read });
    // The PID is in the low 32 bits.
    (Ino(ino), handle, FileLock { owner, kind, start, end, pid: how as u32, flock: how & FLOCK != 0 })
}

impl LockRecords {
    pub(crate) fn new(arena: &Arc<Arena>) -> Self {
        let slots = arena.locks();
        let mut held: HashMap<Holder, Vec<Slot>> = HashMap::new();
        for (slot, words) in slots.taken() {
            let (ino, _, lock) = lock_of(words);
            held.entry((ino, lock.owner, lock.flock)).or_default().push(slot);
        }
        Self { slots, held: Mutex::new(held) }
    }

    /// Returns all recorded locks with their inode and file handle. At startup these are the previous
    /// process's locks.
    pub(crate) fn left(&self) -> Vec<(Ino, u64, FileLock)> {
        self.slots.taken().into_iter().map(|(_, words)| lock_of(words)).collect()
    }

    /// Updates the records of a lock owner after the node has answered a lock or unlock request.
    ///
    /// New records are written before the old ones are cleared. If the process is killed in between, the
    /// request is still unanswered and the next process replays it. Locks that do not fit in the table are
    /// lost in a crash.
    pub(crate) fn keep<F: Fabric>(
        &self,
        fabric: &F,
        (ino, handle): (Ino, u64),
        changed: &FileLock,
        answer: &Result<LockAnswer>,
    ) {
        // A refused lock changes nothing. An unlock is recorded even if it failed, so that the lock is not
        // reacquired after a restart.
        if changed.kind.is_some() && !matches!(answer, Ok(LockAnswer::Granted)) {
            return;
        }
        // Hold the mutex throughout, so that concurrent updates for one owner are recorded in the order in
        // which they queried the node.
        let mut held = lock(&self.held);
        let now = fabric.locks_held(ino, changed.owner, changed.flock);
        let holder = (ino, changed.owner, changed.flock);
        let slots: Vec<Slot> =
            now.iter().filter_map(|lock| self.slots.take(words(ino, handle, lock))).collect();
        if slots.len() < now.len() {
            kos_types::log!(
                "kos-fuse: too many locks to track: if this process is killed, some will be lost"
            );
        }
        let before = if slots.is_empty() { held.remove(&holder) } else { held.insert(holder, slots) };
        before.into_iter().flatten().for_each(|slot| self.slots.put_back(slot));
    }

    /// Removes the records of locks that were lost. The next process must not reacquire them, because nothing
    /// would release them.
    pub(crate) fn lose(&self, holder: Holder) {
        lock(&self.held).remove(&holder).into_iter().flatten().for_each(|slot| self.slots.put_back(slot));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_read_as_it_was_written() {
        for (kind, flock) in [(LockKind::Read, false), (LockKind::Write, true)] {
            let lock = FileLock { owner: 5, kind: Some(kind), start: 7, end: u64::MAX, pid: 99, flock };
            assert_eq!(lock_of(words(Ino(3), 11, &lock)), (Ino(3), 11, lock));
        }
    }
}
