//! The locks that a client holds, to be taken again from a server that has forgotten them.

use std::collections::BTreeMap;

use kos_types::{FileLock, Ino};

/// Ranges that are remembered of one owner in one file; more go lost with the daemon.
const RANGES_MAX: usize = 1024;

/// The ranges that each owner has of each file, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct Held {
    held: BTreeMap<(Ino, u64, bool), Vec<FileLock>>,
    /// What went with a session, and the mount has not been told of.
    lost: Vec<(Ino, FileLock)>,
}

impl Held {
    /// A lock was granted or given back.
    pub(crate) fn note(&mut self, ino: Ino, lock: FileLock) {
        let own = self.held.entry((ino, lock.owner, lock.flock)).or_default();
        let left = |old: FileLock| {
            [
                FileLock { end: old.end.min(lock.start), ..old },
                FileLock { start: old.start.max(lock.end), ..old },
            ]
        };
        *own = own.drain(..).flat_map(left).filter(|part| part.start < part.end).collect();
        // Who locks one record after the other has one range.
        let mut new = lock;
        let touches =
            |old: &mut FileLock| old.kind == lock.kind && (old.end == lock.start || old.start == lock.end);
        for old in own.extract_if(.., touches) {
            (new.start, new.end) = (new.start.min(old.start), new.end.max(old.end));
        }
        own.extend(lock.kind.map(|_| new));
        if own.len() > RANGES_MAX {
            own.remove(0);
        }
        if own.is_empty() {
            self.held.remove(&(ino, lock.owner, lock.flock));
        }
    }

    /// What one owner has of a file.
    pub(crate) fn of(&self, ino: Ino, owner: u64, flock: bool) -> Vec<FileLock> {
        self.held.get(&(ino, owner, flock)).cloned().unwrap_or_default()
    }

    /// What to ask for.
    pub(crate) fn all(&self) -> Vec<(Ino, FileLock)> {
        self.held.iter().flat_map(|((ino, ..), locks)| locks.iter().map(|lock| (*ino, *lock))).collect()
    }

    /// The session is lost: others may have had these locks since.
    pub(crate) fn lose(&mut self) {
        let lost = self.all();
        self.lost.extend(lost);
        self.held.clear();
    }

    /// What the mount is to be told of, once.
    pub(crate) fn take_lost(&mut self) -> Vec<(Ino, FileLock)> {
        std::mem::take(&mut self.lost)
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
    fn what_is_undone_is_not_kept() {
        let (ino, write, read) = (Ino(2), Some(LockKind::Write), Some(LockKind::Read));
        let mut held = Held::default();
        for nth in 0..10_000 {
            held.note(ino, lock(1, write, 10, 20));
            held.note(ino, lock(1, read, 0, 15));
            held.note(ino, lock(1, None, 10 + nth % 3, 12));
            held.note(ino, lock(2, read, 5, 6));
        }
        assert_eq!(
            held.of(ino, 1, false),
            [lock(1, write, 15, 20), lock(1, read, 0, 10), lock(1, read, 12, 15)]
        );
        (20..5000).for_each(|at| held.note(ino, lock(1, write, at, at + 1)));
        assert_eq!(held.of(ino, 1, false)[2..], [lock(1, write, 15, 5000)]);
        held.note(ino, lock(1, None, 0, u64::MAX));
        assert_eq!(held.all(), [(ino, lock(2, read, 5, 6))]);
        held.lose();
        assert_eq!((held.all(), held.take_lost()), (Vec::new(), vec![(ino, lock(2, read, 5, 6))]));
        assert_eq!(held.take_lost(), []);
    }
}
