//! A marker file that records how far the database's write-ahead log has been synced. Changes missing before
//! that point indicate corruption, whereas changes missing after it can result from a power cut.
//!
//! The marker itself is never synced. It only names changes that are already durable, so an outdated marker
//! is still correct.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Mutex;

use kos_types::{Error, Result, lock};

/// The marker's file name. It is stored in the database directory, where RocksDB ignores unknown files.
const NAME: &str = "KOSFS-SYNCED";

/// The open marker file that records the last durable sequence number of one database.
#[derive(Debug)]
pub struct SyncedNote {
    file: File,
    upto: Mutex<u64>,
}

impl SyncedNote {
    /// Reads the last sequence number known to be durable. Returns `None` if the marker is torn, or is
    /// missing because an older version wrote the database.
    pub fn read(dir: &Path) -> Result<Option<u64>> {
        let bytes = match fs::read(dir.join(NAME)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other.map_err(|e| Error::io("metadata: access the record of the last sync", &e))?,
        };
        let field = |at: usize| Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
        Ok(field(0).zip(field(8)).filter(|(upto, check)| *check == !upto).map(|(upto, _)| upto))
    }

    /// Creates or resets the marker, recording that all changes up to `upto` are durable.
    pub fn begin(dir: &Path, upto: u64) -> Result<Self> {
        let path = dir.join(NAME);
        let file = File::options().create(true).truncate(false).write(true).open(path);
        let file = file.map_err(|e| Error::io("metadata: access the record of the last sync", &e))?;
        let note = Self { file, upto: Mutex::new(upto) };
        // Preserve the modification time, because it is reported as the time of the last synced change.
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

    /// Records that all changes up to `upto` are durable.
    pub fn reached(&self, upto: u64) {
        let mut noted = lock(&self.upto);
        // A failed write is ignored, because the older value is still a valid lower bound.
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
