//! Records which file locks programs hold. The records are in shared memory that survives a crash of the
//! mount process, so the restarted process can reacquire the locks.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use kos_types::{Fabric, FileLock, Ino, LockKind, LockOutcome, Result, lock};

use super::{Arena, ArenaSlot, SlotTable};

/// Words in a lock record: inode, lock owner, start, end, PID with lock type, and file handle.
const WORDS: usize = 6;
const WRITE: u64 = 1 << 32;
const FLOCK: u64 = 1 << 33;

/// Identifies one owner's locks on one file, as (inode, lock owner, kind). The kind is true for flock(2)
/// locks and false for POSIX locks.
pub(crate) type LockRecordKey = (Ino, u64, bool);

/// The lock records of one mount.
#[derive(Debug)]
pub(crate) struct LockRecords {
    slots: SlotTable<WORDS>,
    held: Mutex<HashMap<LockRecordKey, Vec<ArenaSlot>>>,
    /// The number of records.
    count: AtomicUsize,
}

fn encode(ino: Ino, handle: u64, lock: &FileLock) -> [u64; WORDS] {
    let write = if lock.kind == Some(LockKind::Write) { WRITE } else { 0 };
    let flock = if lock.flock { FLOCK } else { 0 };
    [ino.0, lock.owner, lock.start, lock.end, u64::from(lock.pid) | write | flock, handle]
}

fn decode([ino, owner, start, end, how, handle]: [u64; WORDS]) -> (Ino, u64, FileLock) {
    let kind = Some(if how & WRITE != 0 { LockKind::Write } else { LockKind::Read });
    // The PID is in the low 32 bits.
    (Ino(ino), handle, FileLock { owner, kind, start, end, pid: how as u32, flock: how & FLOCK != 0 })
}

impl LockRecords {
    pub(crate) fn new(arena: &Arc<Arena>) -> Self {
        let slots = arena.locks();
        let mut held: HashMap<LockRecordKey, Vec<ArenaSlot>> = HashMap::new();
        for (slot, words) in slots.occupied() {
            let (ino, _, lock) = decode(words);
            held.entry((ino, lock.owner, lock.flock)).or_default().push(slot);
        }
        Self { slots, count: AtomicUsize::new(held.values().map(Vec::len).sum()), held: Mutex::new(held) }
    }

    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    fn remove(&self, slots: Option<Vec<ArenaSlot>>) {
        self.count.fetch_sub(slots.as_ref().map_or(0, Vec::len), Ordering::Relaxed);
        slots.into_iter().flatten().for_each(|slot| self.slots.remove(slot));
    }

    /// Returns all recorded locks with their inode and file handle. At startup these are the previous
    /// process's locks.
    pub(crate) fn inherited(&self) -> Vec<(Ino, u64, FileLock)> {
        self.slots.occupied().into_iter().map(|(_, words)| decode(words)).collect()
    }

    /// Saves a lock owner's current locks in shared memory, so that they survive a crash. Called after the
    /// node has answered a lock or unlock request.
    ///
    /// New records are written before the old ones are cleared. A crash between these steps is safe: the
    /// kernel has no reply yet, so the next process replays the request. If the table is full, the remaining
    /// locks are not saved, and a crash loses them.
    pub(crate) fn record<F: Fabric>(
        &self,
        fabric: &F,
        (ino, handle): (Ino, u64),
        changed: &FileLock,
        answer: &Result<LockOutcome>,
    ) {
        // Return if a lock was requested but not granted, because there is nothing to record. Never skip an
        // unlock, even a failed one. A restarted process would otherwise reacquire the lock.
        if changed.kind.is_some() && !matches!(answer, Ok(LockOutcome::Granted)) {
            return;
        }
        // Hold the mutex across both the query and the update. Otherwise a concurrent call could overwrite
        // the owner's records with the result of an older query.
        let mut held = lock(&self.held);
        let now = fabric.locks_held(ino, changed.owner, changed.flock);
        let holder = (ino, changed.owner, changed.flock);
        let slots: Vec<ArenaSlot> =
            now.iter().filter_map(|lock| self.slots.insert(encode(ino, handle, lock))).collect();
        if slots.len() < now.len() {
            kos_types::log!(
                "kos-fuse: too many locks to track: if this process is killed, some will be lost"
            );
        }
        self.count.fetch_add(slots.len(), Ordering::Relaxed);
        let before = if slots.is_empty() { held.remove(&holder) } else { held.insert(holder, slots) };
        self.remove(before);
    }

    /// Removes the records of locks that the mount has lost. Otherwise a restarted process would reacquire
    /// those locks, and nothing would ever release them.
    pub(crate) fn remove_lost(&self, holder: LockRecordKey) {
        self.remove(lock(&self.held).remove(&holder));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_record_round_trips() {
        for (kind, flock) in [(LockKind::Read, false), (LockKind::Write, true)] {
            let lock = FileLock { owner: 5, kind: Some(kind), start: 7, end: u64::MAX, pid: 99, flock };
            assert_eq!(decode(encode(Ino(3), 11, &lock)), (Ino(3), 11, lock));
        }
    }
}
