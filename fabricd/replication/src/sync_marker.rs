//! A marker file that records how far the database's write-ahead log has been synced. It distinguishes
//! corruption from a power cut. A power cut can lose only changes after the recorded position, so a missing
//! earlier change means corruption.
//!
//! The marker itself is never synced. An outdated marker is harmless, because all changes up to its position
//! are still durable.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Mutex;

use kos_types::{Error, Result, lock};

/// The marker's file name. It is stored in the database directory, where RocksDB ignores unknown files.
const NAME: &str = "KOSFS-SYNCED";

/// An open handle to a database's marker file. The file records the sequence number up to which the database
/// is synced to disk.
#[derive(Debug)]
pub struct SyncMarker {
    file: File,
    upto: Mutex<u64>,
}

impl SyncMarker {
    /// Reads the marker file in `dir`, and returns the last sequence number known to be durable. Returns
    /// `None` if the file is missing or was only partly written. Older kosfs versions do not create the file.
    pub fn read(dir: &Path) -> Result<Option<u64>> {
        let bytes = match fs::read(dir.join(NAME)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other.map_err(|e| Error::io("metadata: access the record of the last sync", &e))?,
        };
        let field = |at: usize| Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?));
        Ok(field(0).zip(field(8)).filter(|(upto, check)| *check == !upto).map(|(upto, _)| upto))
    }

    /// Creates or resets the marker, recording that all changes up to `upto` are durable.
    pub fn create(dir: &Path, upto: u64) -> Result<Self> {
        let path = dir.join(NAME);
        let file = File::options().create(true).truncate(false).write(true).open(path);
        let file = file.map_err(|e| Error::io("metadata: access the record of the last sync", &e))?;
        let marker = Self { file, upto: Mutex::new(upto) };
        // Write the marker file, but preserve its modification time. Other code reads the modification time
        // to learn when a change was last synced. This write syncs no new change, so it must not advance that
        // time.
        let written = marker.file.metadata().and_then(|metadata| {
            marker.write(upto)?;
            marker.file.set_modified(metadata.modified()?)
        });
        written.map_err(|e| Error::io("metadata: access the record of the last sync", &e))?;
        Ok(marker)
    }

    /// When the replica in `dir` last synced a change, in seconds since 1970.
    pub(crate) fn last_sync_time(dir: &Path) -> Option<u64> {
        let modified = fs::metadata(dir.join(NAME)).and_then(|metadata| metadata.modified()).ok()?;
        Some(modified.duration_since(std::time::UNIX_EPOCH).ok()?.as_secs())
    }

    /// Records that all changes up to `upto` are durable.
    pub fn advance(&self, upto: u64) {
        let mut recorded = lock(&self.upto);
        // A failed write is ignored, because the older value is still a valid lower bound.
        if upto > *recorded && self.write(upto).is_ok() {
            *recorded = upto;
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
    fn marker_only_advances_and_torn_marker_is_ignored() {
        let dir = tempfile::tempdir().expect("directory");
        assert_eq!(SyncMarker::read(dir.path()), Ok(None));
        let marker = SyncMarker::create(dir.path(), 7).expect("note");
        marker.advance(300);
        marker.advance(9);
        assert_eq!(SyncMarker::read(dir.path()), Ok(Some(300)));
        fs::write(dir.path().join(NAME), [1; 16]).expect("write");
        assert_eq!(SyncMarker::read(dir.path()), Ok(None));
    }
}
