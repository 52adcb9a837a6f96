//! What lies in a directory of tables, found out without changing it.

use std::path::{Path, PathBuf};

use kos_types::{Error, Kind, Result, gone};
use rocksdb::DB;

use super::choose::Copy;
use super::epochs::Epochs;
use super::options::options;
use kos_copies::SyncedNote;

/// Says that the tables cannot all be read, where there is another copy to go on with.
const DAMAGED: &str = "KOSFS-DAMAGED";

/// A copy, and its tables as they can be read now.
pub(crate) struct Found {
    pub(crate) copy: Copy,
    pub(crate) tables: Option<DB>,
}

/// None where nothing is.
pub(crate) fn look(dir: PathBuf) -> Option<Found> {
    if !dir.join("CURRENT").exists() && !dir.join("IDENTITY").exists() {
        return None;
    }
    // Of one that cannot be read nobody knows whether it is the newest: any other one is.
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

/// Open the tables for reading; nothing that was synced is missing in them.
fn open(dir: &Path) -> Result<DB> {
    let at = dir.display();
    if dir.join(DAMAGED).exists() {
        return Err(Error::new(Kind::Io, format!("metadata: part of {at} could not be read")));
    }
    let tables = DB::open_for_read_only(&options(), dir, false)
        .map_err(|e| Error::new(Kind::Io, format!("metadata: {at} is damaged: {e}")))?;
    // A log is read up to its first damaged record, and that alone is no error: a power cut leaves one, too.
    let (last, synced) = (tables.latest_sequence_number(), SyncedNote::read(dir)?.unwrap_or(0));
    if last < synced {
        let missing = synced - last;
        let what =
            format!("metadata: the log in {at} is damaged: {missing} changes that were synced are missing");
        return Err(Error::new(Kind::Io, what));
    }
    Ok(tables)
}

/// The next start goes on with another copy.
pub(crate) fn mark_damaged(dir: &Path) -> Result<()> {
    std::fs::write(dir.join(DAMAGED), []).map_err(|e| Error::io("metadata: mark as damaged", &e))
}

/// Whoever accepts the loss looks for himself.
pub(super) fn unmark(dir: &Path) -> Result<()> {
    gone(std::fs::remove_file(dir.join(DAMAGED))).map_err(|e| Error::io("metadata: mark as damaged", &e))
}
