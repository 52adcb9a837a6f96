//! How far the tables' log was synced, noted beside it: what is missing before that point is damage, and what is missing
//! behind it a power cut.
//!
//! The note itself is never synced. It says only what is stable already, so an old one is true, too.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Mutex;

use kos_types::{Error, Result, lock};

/// In the directory of the tables, which leave alone what is not theirs.
const NAME: &str = "KOSFS-SYNCED";

/// The note of one copy.
#[derive(Debug)]
pub struct SyncedNote {
    file: File,
    upto: Mutex<u64>,
}

impl SyncedNote {
    /// The last change that is known to be stable; none in a state of a program that noted nothing, and in a torn note.
    pub fn read(dir: &Path) -> Result<Option<u64>> {
        let bytes = match fs::read(dir.join(NAME)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other.map_err(|e| Error::io("metadata: access the record of the last sync", &e))?,
        };
        let field = |at: usize| Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
        Ok(field(0).zip(field(8)).filter(|(upto, check)| *check == !upto).map(|(upto, _)| upto))
    }

    /// Begin anew: all changes up to this one are stable.
    pub fn begin(dir: &Path, upto: u64) -> Result<Self> {
        let path = dir.join(NAME);
        let file = File::options().create(true).truncate(false).write(true).open(path);
        let file = file.map_err(|e| Error::io("metadata: access the record of the last sync", &e))?;
        let note = Self { file, upto: Mutex::new(upto) };
        // A restart is no change, so the file keeps its modification time.
        let written = note.file.metadata().and_then(|about| {
            note.write(upto)?;
            note.file.set_modified(about.modified()?)
        });
        written.map_err(|e| Error::io("metadata: access the record of the last sync", &e))?;
        Ok(note)
    }

    /// When the replica in `dir` last synced a change, in seconds since 1970.
    pub(crate) fn changed(dir: &Path) -> Option<u64> {
        let modified = fs::metadata(dir.join(NAME)).and_then(|about| about.modified()).ok()?;
        Some(modified.duration_since(std::time::UNIX_EPOCH).ok()?.as_secs())
    }

    /// All changes up to this one are stable.
    pub fn reached(&self, upto: u64) {
        let mut noted = lock(&self.upto);
        // One that cannot be written stays behind, and is true all the same.
        if upto > *noted && self.write(upto).is_ok() {
            *noted = upto;
        }
    }

    fn write(&self, upto: u64) -> io::Result<()> {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&upto.to_le_bytes());
        bytes[8..].copy_from_slice(&(!upto).to_le_bytes());
        self.file.write_all_at(&bytes, 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_note_is_the_newest_and_a_torn_one_is_none() {
        let dir = tempfile::tempdir().expect("directory");
        assert_eq!(SyncedNote::read(dir.path()), Ok(None));
        let note = SyncedNote::begin(dir.path(), 7).expect("note");
        note.reached(300);
        note.reached(9);
        assert_eq!(SyncedNote::read(dir.path()), Ok(Some(300)));
        fs::write(dir.path().join(NAME), [1; 16]).expect("write");
        assert_eq!(SyncedNote::read(dir.path()), Ok(None));
    }
}
