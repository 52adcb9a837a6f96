//! Inspects a metadata directory at startup without modifying it.

use std::path::{Path, PathBuf};

use kos_types::{Error, Kind, Result, gone};
use rocksdb::DB;

use super::choose::Copy;
use super::epochs::Epochs;
use super::options::options;
use kos_copies::SyncedNote;

/// The marker file of a database that is partly unreadable. It is written only if another mirror can be used
/// instead.
const DAMAGED: &str = "KOSFS-DAMAGED";

/// An inspected mirror: its state, and a read-only handle if its database could be opened.
pub(crate) struct Found {
    pub(crate) copy: Copy,
    pub(crate) tables: Option<DB>,
}

/// Inspects the database in `dir`. Returns `None` if there is no database.
pub(crate) fn look(dir: PathBuf) -> Option<Found> {
    if !dir.join("CURRENT").exists() && !dir.join("IDENTITY").exists() {
        return None;
    }
    // If the epoch file is unreadable, the mirror's age is unknown, so it counts as older than any other.
    let epochs = Epochs::read(&dir).map(Option::unwrap_or_default);
    let opened = epochs.as_ref().map_err(Clone::clone).and_then(|_| open(&dir));
    let epochs = epochs.unwrap_or_default();
    let (tables, position) = match opened {
        Ok(tables) => {
            let position = epochs.position(tables.latest_sequence_number());
            (Some(tables), Ok(position))
        }
        Err(e) => (None, Err(e)),
    };
    Some(Found { copy: Copy { dir, epochs, position }, tables })
}

/// Opens the database read-only, and verifies that it contains all synced changes.
fn open(dir: &Path) -> Result<DB> {
    let at = dir.display();
    if dir.join(DAMAGED).exists() {
        return Err(Error::new(Kind::Io, format!("metadata: part of {at} could not be read")));
    }
    let tables = DB::open_for_read_only(&options(), dir, false)
        .map_err(|e| Error::new(Kind::Io, format!("metadata: {at} is damaged: {e}")))?;
    // RocksDB silently stops at the first damaged log record, because a power cut also leaves such a record.
    // Only the sync marker reveals real damage.
    let (last, synced) = (tables.latest_sequence_number(), SyncedNote::read(dir)?.unwrap_or(0));
    if last < synced {
        let missing = synced - last;
        let what =
            format!("metadata: the log in {at} is damaged: {missing} changes that were synced are missing");
        return Err(Error::new(Kind::Io, what));
    }
    Ok(tables)
}

/// Marks the database in `dir` as damaged, so that the next start uses another mirror.
pub(crate) fn mark_damaged(dir: &Path) -> Result<()> {
    std::fs::write(dir.join(DAMAGED), []).map_err(|e| Error::io("metadata: mark as damaged", &e))
}

/// Removes the damage marker, before a salvage that reads the database itself.
pub(super) fn unmark(dir: &Path) -> Result<()> {
    gone(std::fs::remove_file(dir.join(DAMAGED))).map_err(|e| Error::io("metadata: mark as damaged", &e))
}
