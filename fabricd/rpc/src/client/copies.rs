//! Reads sealed files from the local node's in-memory cache, including entries that are still loading. A
//! cache entry stays open for as long as its file is open.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use kos_types::{Ino, Seal, lock};

use crate::limits::NEAR_FILES_MAX;
use crate::near;

/// How long a cache miss is remembered before the cache directory is checked again.
const LOOK: Duration = Duration::from_millis(20);
/// A read waits for a loading cache entry only if it starts at most this many bytes beyond the loaded part.
const AHEAD_MAX: u64 = 64 << 20;
/// The longest time that a read waits for a loading cache entry. It gives up sooner if loading makes no
/// progress for `STILL_MAX`.
const WAIT_MAX: Duration = Duration::from_secs(5);
const STILL_MAX: Duration = Duration::from_secs(2);
/// After a wait for a loading entry times out, reads fall back to the stripes without waiting for this long.
/// The period is short because such data is transferred twice.
const REST: Duration = Duration::from_secs(1);
/// How often a waiting read polls the loading progress. Loading one megabyte takes about this long.
const PAUSE: Duration = Duration::from_millis(1);

/// An open entry of the local sealed cache.
struct Copy {
    seal: Seal,
    bytes: File,
    /// A file whose length is the number of bytes loaded so far. `None` if the entry was already complete
    /// when opened.
    progress: Option<File>,
    /// Set after a wait has timed out. Until this time, reads do not wait for the entry to load.
    lags: Mutex<Option<Instant>>,
}

/// The remembered result of looking up an open file in the sealed cache.
enum Known {
    Open(Arc<Copy>),
    /// The file had no cache entry at this time.
    Missing(Instant),
}

/// Reads the mount's open sealed files from the local node's cache.
pub(super) struct Copies {
    /// The cache directory, or `None` if the client has no data directory.
    dir: Option<PathBuf>,
    known: Mutex<HashMap<Ino, Known>>,
}

impl Copy {
    fn open(dir: &Path, seal: Seal) -> Option<Self> {
        let new = |bytes, progress| Self { seal, bytes, progress, lags: Mutex::default() };
        let growing = || {
            // Open the progress file first, and then check that it is still linked. The node removes it
            // before reloading an entry, so both files then belong to the same load.
            let progress = File::open(near::progress(dir, seal)).ok()?;
            let bytes = File::open(near::growing(dir, seal)).ok()?;
            let is_there = progress.metadata().is_ok_and(|about| about.nlink() > 0);
            is_there.then(|| new(bytes, Some(progress)))
        };
        // Try the complete file twice, because loading may finish between the checks.
        let whole = || File::open(near::whole(dir, seal)).ok().map(|bytes| new(bytes, None));
        whole().or_else(growing).or_else(whole)
    }

    /// Whether the entry is still in the cache, rather than evicted by the node.
    fn is_kept(&self) -> bool {
        self.bytes.metadata().is_ok_and(|about| about.nlink() > 0)
    }

    /// Returns the length of the loaded prefix, or `u64::MAX` for a complete entry.
    fn there(&self) -> io::Result<u64> {
        self.progress.as_ref().map_or(Ok(u64::MAX), |progress| progress.metadata().map(|about| about.len()))
    }

    /// Waits for the range `off..end` to be loaded, if that is likely to happen soon. Returns whether the
    /// range is available.
    fn arrives(&self, (off, end): (u64, u64)) -> io::Result<bool> {
        let begun = Instant::now();
        let (mut there, mut moved) = (self.there()?, begun);
        while there < end {
            if off > there.saturating_add(AHEAD_MAX)
                || lock(&self.lags).is_some_and(|until| Instant::now() < until)
            {
                return Ok(false);
            }
            if begun.elapsed() > WAIT_MAX || moved.elapsed() > STILL_MAX {
                *lock(&self.lags) = Some(Instant::now() + REST);
                return Ok(false);
            }
            thread::sleep(PAUSE);
            let now = self.there()?;
            if now != there {
                (there, moved) = (now, Instant::now());
            }
        }
        Ok(true)
    }

    fn read(&self, off: u64, out: &mut [u8]) -> io::Result<bool> {
        let end = off + out.len() as u64;
        if !self.arrives((off, end))? {
            return Ok(false);
        }
        self.bytes.read_exact_at(out, off)?;
        // Check the progress again: the node lowers it before discarding data, so this detects an eviction
        // during the read.
        Ok(self.there()? >= end)
    }
}

impl Copies {
    /// Creates a reader for the cache in the data directory `state`. With `None`, every read misses.
    pub(super) fn new(state: Option<&Path>) -> Self {
        Self { dir: state.map(near::dir), known: Mutex::default() }
    }

    /// Whether this machine can have a sealed cache.
    pub(super) const fn may_be(&self) -> bool {
        self.dir.is_some()
    }

    /// Opens the cache entry of a sealed file for direct reads, if the entry is complete.
    pub(super) fn whole(&self, seal: Seal) -> Option<File> {
        File::open(near::whole(self.dir.as_ref()?, seal)).ok()
    }

    /// Fills `out` from offset `off` of an open sealed file. Returns false if the range is not cached and
    /// will not be soon.
    pub(super) fn read(&self, seal: Seal, off: u64, out: &mut [u8]) -> bool {
        let Some(copy) = self.find(seal) else { return false };
        let read = copy.read(off, out).unwrap_or(false);
        if !copy.is_kept() {
            // Close an evicted entry, because its memory is not freed while it is open.
            self.close(seal);
        }
        read
    }

    fn find(&self, seal: Seal) -> Option<Arc<Copy>> {
        let dir = self.dir.as_ref()?;
        let mut known = lock(&self.known);
        match known.get(&seal.ino) {
            Some(Known::Open(copy)) if copy.seal == seal => return Some(Arc::clone(copy)),
            Some(Known::Missing(since)) if since.elapsed() < LOOK => return None,
            _ => {}
        }
        if known.values().filter(|known| matches!(known, Known::Open(_))).count() >= NEAR_FILES_MAX {
            return None;
        }
        let found = Copy::open(dir, seal).map(Arc::new);
        let new = found.clone().map_or_else(|| Known::Missing(Instant::now()), Known::Open);
        known.insert(seal.ino, new);
        found
    }

    /// Closes a file's cache entry, for example after the file's last close.
    pub(super) fn close(&self, seal: Seal) {
        lock(&self.known).remove(&seal.ino);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kos_types::Seq;
    use tempfile::TempDir;

    use super::*;

    const SEAL: Seal = Seal { ino: Ino(7), since: Seq(3) };
    const SIZE: u64 = 3 * AHEAD_MAX;

    /// Creates a cache directory with one entry that has not loaded any data yet.
    fn growing() -> (TempDir, PathBuf, Copies) {
        let state = tempfile::tempdir().expect("temporary directory");
        let (dir, copies) = (near::dir(state.path()), Copies::new(Some(state.path())));
        fs::create_dir_all(&dir).expect("folder");
        File::create(near::growing(&dir, SEAL)).and_then(|file| file.set_len(SIZE)).expect("copy");
        File::create(near::progress(&dir, SEAL)).expect("progress");
        (state, dir, copies)
    }

    /// Simulates loading: fills the 4 KiB before `end` with `value`, and then advances the progress to `end`.
    fn arrive(dir: &Path, value: u8, end: u64) {
        let open = |path: &Path| File::options().write(true).open(path).expect("open");
        open(&near::growing(dir, SEAL)).write_all_at(&[value; 4096], end - 4096).expect("write");
        open(&near::progress(dir, SEAL)).set_len(end).expect("progress");
    }

    fn read(copies: &Copies, off: u64) -> Option<[u8; 4096]> {
        let mut out = [0; 4096];
        copies.read(SEAL, off, &mut out).then_some(out)
    }

    #[test]
    fn what_arrives_soon_is_waited_for() {
        let (_state, dir, copies) = growing();
        thread::scope(|scope| {
            scope.spawn(|| {
                for mib in 1..=20 {
                    thread::sleep(Duration::from_millis(10));
                    arrive(&dir, 9, mib << 20);
                }
            });
            assert_eq!(read(&copies, (20 << 20) - 4096), Some([9; 4096]));
        });
        assert_eq!(read(&copies, 2 * AHEAD_MAX), None, "the range is too far ahead");
        let begun = Instant::now();
        assert_eq!(read(&copies, 20 << 20), None);
        assert!(begun.elapsed() >= STILL_MAX, "the read waits for the stall timeout");
        let begun = Instant::now();
        (0..100).for_each(|_| assert_eq!(read(&copies, 20 << 20), None));
        assert!(begun.elapsed() < 100 * STILL_MAX, "later reads do not wait");
        arrive(&dir, 8, 30 << 20);
        assert_eq!(read(&copies, (30 << 20) - 4096), Some([8; 4096]), "loaded data is readable");
    }

    #[test]
    fn a_copy_that_becomes_whole_is_read_on_and_one_that_is_dropped_is_not() {
        let (_state, dir, copies) = growing();
        arrive(&dir, 5, SIZE);
        assert_eq!(read(&copies, SIZE - 4096), Some([5; 4096]));
        fs::rename(near::growing(&dir, SEAL), near::whole(&dir, SEAL)).expect("rename");
        fs::remove_file(near::progress(&dir, SEAL)).expect("remove");
        assert_eq!(read(&copies, SIZE - 4096), Some([5; 4096]));
        assert!(copies.whole(SEAL).is_some());
        assert!(copies.whole(Seal { since: Seq(4), ..SEAL }).is_none(), "another seal");
        fs::remove_file(near::whole(&dir, SEAL)).expect("remove");
        read(&copies, 0);
        assert!(lock(&copies.known).is_empty(), "the evicted entry is closed");
        assert_eq!(read(&copies, SIZE - 4096), None);
        // The node loads the same file again. The progress of the evicted entry must not apply to the new
        // entry.
        File::create(near::growing(&dir, SEAL)).and_then(|file| file.set_len(SIZE)).expect("copy");
        File::create(near::progress(&dir, SEAL)).expect("progress");
        thread::sleep(LOOK);
        assert_eq!(read(&copies, SIZE - 4096), None);
    }

    #[test]
    fn few_are_open_at_once() {
        let (_state, dir, copies) = growing();
        for ino in 0..2 * NEAR_FILES_MAX as u64 {
            let seal = Seal { ino: Ino(100 + ino), since: Seq(1) };
            fs::write(near::whole(&dir, seal), [1; 10]).expect("copy");
            assert_eq!(copies.read(seal, 0, &mut [0; 10]), ino < NEAR_FILES_MAX as u64);
        }
        copies.close(Seal { ino: Ino(100), since: Seq(1) });
        assert!(copies.read(
            Seal { ino: Ino(99 + 2 * NEAR_FILES_MAX as u64), since: Seq(1) },
            0,
            &mut [0; 10]
        ));
    }
}
