//! Inspects a metadata directory at startup without modifying it.

use std::path::{Path, PathBuf};

use kos_core::{keys, record::StateRecord};
use kos_types::state_files::METADATA_DIR;
use kos_types::{Error, HOMES, Ino, Kind, Result};
use rocksdb::{DB, Direction, IteratorMode, ReadOptions};

use super::choose::MirrorCandidate;
use super::epochs::Epochs;
use super::options::options;
use kos_replication::SyncMarker;

/// The file with which release 0.3.0 marked a partly unreadable database, so that its next start used a mirror.
pub(super) const DAMAGED: &str = "KOSFS-DAMAGED";

/// An inspected mirror: its state, and a read-only handle if its database could be opened.
pub(crate) struct InspectedMirror {
    pub(crate) candidate: MirrorCandidate,
    pub(crate) db: Option<DB>,
}

/// Inspects the database in `dir`. Returns `None` if there is no database.
pub(crate) fn inspect(dir: PathBuf) -> Option<InspectedMirror> {
    if !dir.join("CURRENT").exists() && !dir.join("IDENTITY").exists() {
        return None;
    }
    let (epochs, opened) = (Epochs::read(&dir).map(Option::unwrap_or_default), open(&dir));
    let state = opened.as_ref().ok().and_then(|db| db.get(keys::STATE).ok()?);
    let last_commit = state.and_then(|state| Some(StateRecord::decode(&state).ok()?.seq.0));
    let opened = epochs.as_ref().map_err(Clone::clone).and(opened);
    let epochs = epochs.unwrap_or_default();
    let (db, position) = match opened {
        Ok(db) => {
            let position = epochs.position(db.latest_sequence_number());
            (Some(db), Ok(position))
        }
        Err(e) => (None, Err(e)),
    };
    Some(InspectedMirror { candidate: MirrorCandidate { dir, epochs, position, last_commit }, db })
}

/// Fails unless every mirror in the given data directories is readable, and holds only the fixed directories.
pub(crate) fn check_unused(data_dirs: &[PathBuf]) -> Result<()> {
    let in_use = |why: &str| Error::new(Kind::Exists, why);
    for (nth, dir) in data_dirs.iter().enumerate() {
        let db = match inspect(dir.join(METADATA_DIR)) {
            Some(InspectedMirror { db: Some(db), .. }) => db,
            None if nth > 0 && dir.exists() => continue,
            _ => return Err(in_use("its metadata cannot be read")),
        };
        // The fixed directories have the lowest inode numbers. A snapshot matters only if it keeps another inode.
        let live = keys::inode(Ino(HOMES.0 + 1));
        for (first, table_bytes) in [([keys::HISTORY, &live].concat(), 2), (live, 1)] {
            let mut across_prefixes = ReadOptions::default();
            across_prefixes.set_total_order_seek(true);
            let next = db
                .iterator_opt(IteratorMode::From(&first, Direction::Forward), across_prefixes)
                .next()
                .transpose();
            if next
                .map_err(|e| Error::new(Kind::Io, e.to_string()))?
                .is_some_and(|(key, _)| key.starts_with(&first[..table_bytes]))
            {
                return Err(in_use("it holds files or jobs, or snapshots of them"));
            }
        }
    }
    Ok(())
}

/// Opens the database read-only, and verifies that it contains all synced changes.
fn open(dir: &Path) -> Result<DB> {
    let at = dir.display();
    if dir.join(DAMAGED).exists() {
        return Err(Error::new(Kind::Io, format!("metadata: part of {at} could not be read")));
    }
    let db = DB::open_for_read_only(&options(), dir, false)
        .map_err(|e| Error::new(Kind::Io, format!("metadata: {at} is damaged: {e}")))?;
    // Check for a damaged write-ahead log. Each sync records its sequence number in a marker file. If the
    // database's last sequence number is lower, synced changes are missing.
    //
    // RocksDB does not report such damage. It silently stops at the first bad log record, because such a
    // record is normal after a power cut.
    let (last, synced) = (db.latest_sequence_number(), SyncMarker::read(dir)?.unwrap_or(0));
    if last < synced {
        let missing = synced - last;
        let what =
            format!("metadata: the log in {at} is damaged: {missing} changes that were synced are missing");
        return Err(Error::new(Kind::Io, what));
    }
    Ok(db)
}
