//! Recovers the writes that the mount's previous process had buffered when it was killed.

use std::sync::atomic::Ordering;

use kos_types::{Error, Ino, SessionId, lock};
use kos_types::{Fabric, Kind};

use super::FileTable;
use super::OpenFile;
use super::buffered_attrs::BufferedAttrs;
use super::state::FileState;
use crate::arena::Note;

impl OpenFile {
    /// Saves the parts of the file's state that a restarted process cannot derive from the write buffers.
    pub(super) fn save_note(&self, state: &mut FileState) {
        let ino = self.ino().0;
        let lines = [
            state.attrs.map(|attrs| format!("file {ino} attributes {}\n", attrs.to_words())),
            state.suspended.map(|session| format!("file {ino} suspended {}\n", session.0)),
            state.missed_unlock.then(|| format!("file {ino} missed unlock\n")),
        ];
        state.note = Note::new(&self.owner.buffers, &String::from_iter(lines.into_iter().flatten()));
    }
}

impl<F: Fabric> FileTable<F> {
    /// Restores a file's state from one line of text that the mount's previous process saved with
    /// `save_note`. Returns `None` if the line is malformed.
    pub(crate) fn inherit(&self, line: &str) -> Option<()> {
        let (ino, fact) = line.split_once(' ')?;
        // Ignore the saved state if the file has no buffered writes. Its writes were committed or discarded
        // just before the crash, so the state is obsolete.
        let Some(file) = self.find(Ino(ino.parse().ok()?)).filter(|file| !file.state().is_clean()) else {
            return Some(());
        };
        let mut state = file.state();
        match fact.split_once(' ')? {
            ("attributes", words) => state.attrs = Some(BufferedAttrs::from_words(words)?),
            ("suspended", session) => state.suspended = Some(SessionId(session.parse().ok()?)),
            ("missed", "unlock") => state.missed_unlock = true,
            _ => return None,
        }
        file.save_note(&mut state);
        Some(())
    }

    /// Records a loss that the file's buffer does not show, such as one that the previous process had not reported.
    /// The file's next fsync fails, and so does the close of a descriptor that is open now.
    pub(crate) fn inherit_loss(&self, ino: Ino) {
        if let Some(file) = self.find(ino) {
            let mut state = file.state();
            (state.errors, state.has_lost) = (state.errors + 1, true);
            state.error = Some(Error::new(Kind::Io, "buffered writes of the file were discarded"));
        }
        lock(&self.losses).mark_unsynced(ino);
    }

    /// Restores the writes that the mount's previous process had buffered, and returns their size in bytes.
    /// Must run before any new write. If the previous process committed a buffer but did not free it, the
    /// data is committed again.
    pub(crate) fn recover(&self) -> usize {
        let mut inherited = self.buffers.inherited();
        // The sort is stable, so each inode's ranges stay ordered oldest first.
        inherited.sort_by_key(|range| range.ino);
        let mut all = 0;
        while let Some(ino) = inherited.last().map(|range| range.ino) {
            let own = inherited.split_off(inherited.partition_point(|range| range.ino < ino));
            if self.fabric.attr(ino).is_err_and(|e| matches!(e.kind(), Kind::Stale | Kind::NotFound)) {
                continue;
            }
            let bytes = self.get_or_insert(ino).recover(own);
            // Reserve space for the data again. Keep the data even if the reservation fails, because programs
            // were already told that the writes had succeeded.
            if let Err(e) = self.reserve_recovered(ino, bytes as u64) {
                kos_types::log!(
                    "kos-fuse: inode {}: cannot reserve space for {bytes} buffered bytes: {e}",
                    ino.0
                );
                self.get_or_insert(ino).overcommit(e, false);
            }
            self.dirty.fetch_add(bytes, Ordering::Relaxed);
            self.evict_if_idle(ino);
            all += bytes;
        }
        all
    }

    fn reserve_recovered(&self, ino: Ino, bytes: u64) -> kos_types::Result<()> {
        match self.fabric.reserve(ino, bytes, bytes) {
            // The previous process may have committed some of the data already, and the quota must not count that twice.
            Err(e) if e.kind() == Kind::QuotaExceeded => {
                let ranges: Vec<_> = self
                    .get_or_insert(ino)
                    .state()
                    .dirty
                    .iter()
                    .map(|(off, data)| (off, data.len() as u64))
                    .collect();
                let grows: kos_types::Result<u64> =
                    ranges.into_iter().map(|(off, len)| self.unmapped(ino, off, len)).sum();
                self.fabric.reserve(ino, bytes, grows?)
            }
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use kos_types::Ino;

    use crate::arena::{Arena, BufferOwner, BufferPool, kill};
    use crate::file::dirty::DirtyRanges;
    use crate::tests::Rng;

    const BYTES: usize = 9000;

    /// The buffered state of the test file.
    #[derive(Default)]
    struct Buffered {
        dirty: DirtyRanges,
        flushing: DirtyRanges,
    }

    #[derive(Debug, Clone)]
    enum Step {
        Write(usize, Vec<u8>),
        Remove(usize, usize),
        Take,
        Commit,
        Fail,
    }

    impl Step {
        fn random(rng: &mut Rng) -> Self {
            let len_max = if rng.below(3) == 0 { 5000 } else { 300 };
            let (off, len) = (rng.below(BYTES), 1 + rng.below(len_max));
            let end = (off + len).min(BYTES);
            match rng.below(12) {
                // Write only nonzero bytes, so that data can be told from holes.
                0..7 => Self::Write(off, rng.bytes(end - off).into_iter().map(|byte| byte | 1).collect()),
                7 => Self::Remove(off, BYTES),
                8 => Self::Remove(off, end),
                9 => Self::Take,
                10 => Self::Commit,
                _ => Self::Fail,
            }
        }

        /// Returns the byte range that this step modifies.
        fn range(&self) -> std::ops::Range<usize> {
            match self {
                Self::Write(off, data) => *off..off + data.len(),
                Self::Remove(off, end) => *off..*end,
                Self::Take | Self::Commit | Self::Fail => 0..0,
            }
        }

        fn run(&self, file: &mut Buffered, owner: &BufferOwner) {
            match self {
                Self::Write(off, data) => file.dirty.insert(owner, *off as u64, data).expect("room"),
                Self::Remove(off, end) => {
                    file.dirty.split_at(*end as u64).expect("room");
                    file.dirty.remove(*off as u64, *end as u64);
                }
                Self::Take if file.flushing.is_empty() => file.flushing = std::mem::take(&mut file.dirty),
                Self::Take => (),
                Self::Commit => file.flushing = DirtyRanges::default(),
                Self::Fail => {
                    let mut kept = std::mem::take(&mut file.flushing);
                    kept.merge(std::mem::take(&mut file.dirty));
                    file.dirty = kept;
                }
            }
        }
    }

    fn owner(memory: &OwnedFd) -> BufferOwner {
        let arena = Arena::adopt(memory.try_clone().expect("clone")).expect("adopt");
        BufferOwner { buffers: BufferPool::new(arena), ino: Ino(7) }
    }

    fn recover(owner: &BufferOwner) -> Buffered {
        let mut file = Buffered::default();
        owner
            .buffers
            .inherited()
            .into_iter()
            .for_each(|inherited| file.dirty.insert_buffer(inherited.off, inherited.buf));
        file
    }

    fn seen(committed: &[u8], file: &Buffered) -> Vec<u8> {
        let mut seen = committed.to_vec();
        file.flushing.overlay(0, &mut seen);
        file.dirty.overlay(0, &mut seen);
        seen
    }

    #[test]
    fn acknowledged_writes_survive_crash_at_any_point() {
        let mut rng = Rng::seeded(1);
        let (mut cut_off, mut cut_off_again) = (0, 0);
        for _ in 0..150 {
            let memory = Arena::new().expect("arena").memory().try_clone_to_owned().expect("clone");
            let (mut owner_now, mut file, mut committed) =
                (owner(&memory), Buffered::default(), vec![0; BYTES]);
            let mut expected = committed.clone();
            for nth in 0..300 {
                let step = Step::random(&mut rng);
                // Apply the step to the committed data before applying it to the write buffer, as the real
                // mount does.
                match &step {
                    Step::Commit => file.flushing.overlay(0, &mut committed),
                    // Skip a removal during a flush. In the real mount, a removal waits until the flush has
                    // finished.
                    Step::Remove(..) if !file.flushing.is_empty() => continue,
                    Step::Remove(off, end) => committed[*off..*end].fill(0),
                    _ => (),
                }
                let before = expected.clone();
                match &step {
                    Step::Write(off, data) => expected[*off..off + data.len()].copy_from_slice(data),
                    Step::Remove(off, end) => expected[*off..*end].fill(0),
                    _ => (),
                }
                if rng.below(8) > 0 {
                    step.run(&mut file, &owner_now);
                    assert!(seen(&committed, &file) == expected, "step {nth}: {step:?}");
                    continue;
                }
                let mut ended = None;
                let changes = rng.below(24);
                let done = kill::after(changes, || {
                    let (mut file, owner) = (file, owner_now);
                    step.run(&mut file, &owner);
                    ended = Some((file, owner));
                });
                if let Some((same_file, same_owner)) = ended {
                    assert!(done);
                    (file, owner_now) = (same_file, same_owner);
                    continue;
                }
                cut_off += 1;
                // Simulate crashes during recovery too, and retry until one recovery completes.
                while !recover_and_die(&memory, rng.below(40)) {
                    cut_off_again += 1;
                }
                owner_now = owner(&memory);
                file = recover(&owner_now);
                let found = seen(&committed, &file);
                for (at, (&found, (&old, &new))) in found.iter().zip(before.iter().zip(&expected)).enumerate()
                {
                    let may = found == new || step.range().contains(&at) && found == old;
                    assert!(may, "step {nth}: {step:?} after {changes}: {found} at {at}, not {old} or {new}");
                }
                expected = found;
            }
            drop(file);
            assert_eq!(owner_now.buffers.allocated_bytes(), 0);
        }
        assert!(cut_off > 1000 && cut_off_again > 100, "{cut_off} {cut_off_again}");
    }

    /// Recovers the write buffers from shared memory, and simulates a crash during the recovery. `changes` is
    /// the number of writes to shared memory that succeed before the crash. Returns true if the recovery
    /// completed first.
    fn recover_and_die(memory: &OwnedFd, changes: usize) -> bool {
        let mut ended = false;
        kill::after(changes, || {
            let file = recover(&owner(memory));
            ended = true;
            kill::now();
            drop(file);
        });
        ended
    }
}
