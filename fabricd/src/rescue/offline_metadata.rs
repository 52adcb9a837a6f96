//! Finds the newest metadata in several data directories, and opens it read-only.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use kos_core::record::StateRecord;
use kos_core::{MetadataRead, Pair, keys};
use kos_replication::SyncMarker;
use kos_rpc::backups::Backup;
use kos_types::{Error, Kind, Result};
use rocksdb::{DB, Options, ReadOptions, WriteBatch};
use serde_json::Value;

use crate::metadata::record_cache::Change;
use crate::metadata::{backup, salvage};

/// The file that records, among other things, whether a metadata mirror or replica is complete.
const EPOCHS: &str = "KOSFS-EPOCHS";
/// The scratch directory, inside the rescue destination, in which a damaged metadata store is repaired.
const REPAIR_DIR: &str = ".kos-rescue-meta";
/// The scratch directory, inside the rescue destination, into which a backup is unpacked.
const UNPACK_DIR: &str = ".kos-rescue-backup";
const FILES_MAX: i32 = 256;

/// A metadata store that is opened without a running node.
pub(crate) struct OfflineMetadata(DB);

fn failed(e: rocksdb::Error) -> Error {
    Error::new(Kind::Io, format!("metadata: {e}"))
}

impl OfflineMetadata {
    fn open(dir: &Path) -> Result<Self> {
        let mut options = Options::default();
        options.set_max_open_files(FILES_MAX);
        DB::open_for_read_only(&options, dir, false).map(Self).map_err(failed)
    }

    /// Wraps a writable database that was just unpacked from a backup.
    pub(crate) const fn from_db(tables: DB) -> Self {
        Self(tables)
    }

    /// Applies changes atomically. Only a store that was unpacked from a backup is writable.
    pub(crate) fn write(&self, changes: impl IntoIterator<Item = Change>) -> Result<()> {
        let mut batch = WriteBatch::default();
        for (key, value) in changes {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        self.0.write(batch).map_err(failed)
    }

    /// Flushes all changes to disk and closes the store.
    pub(crate) fn close(self) -> Result<()> {
        self.0.flush().map_err(failed)
    }

    /// Returns the record that holds the filesystem's global state. Returns `None` if this database is a
    /// shard index, which contains no filesystem metadata.
    fn state(&self) -> Result<Option<StateRecord>> {
        self.get(keys::STATE)?.map(|bytes| StateRecord::decode(&bytes)).transpose()
    }
}

/// Whether the mirror or replica in `dir` was still being created, and may therefore lack records.
fn is_unfinished(dir: &Path) -> bool {
    let epochs = fs::read(dir.join(EPOCHS)).ok();
    epochs
        .and_then(|text| serde_json::from_slice::<Value>(&text).ok())
        .is_some_and(|all| all["unfinished"] == true)
}

/// Opens the newest metadata store among `dirs`, preferring complete stores. If none can be opened, copies a
/// damaged store to the `scratch` directory and repairs the copy.
pub(super) fn newest(
    dirs: &[PathBuf],
    scratch: &Path,
    log: &dyn Fn(&str),
) -> Result<Option<OfflineMetadata>> {
    let (mut best, mut damaged) = (None::<((bool, u64), &Path, OfflineMetadata)>, Vec::new());
    for dir in dirs {
        let opened = OfflineMetadata::open(dir).and_then(|tables| Ok((tables.state()?, tables)));
        match opened {
            Ok((Some(state), tables)) => {
                let rank = (!is_unfinished(dir), state.seq.0);
                if best.as_ref().is_none_or(|(before, ..)| rank > *before) {
                    best = Some((rank, dir, tables));
                }
            }
            Ok((None, _)) => {}
            Err(e) => {
                log(&format!("{}: {e}", dir.display()));
                damaged.push(dir);
            }
        }
    }
    if let Some((_, dir, tables)) = best {
        let (last, synced) = (tables.0.latest_sequence_number(), SyncMarker::read(dir)?.unwrap_or(0));
        if last < synced {
            log(&format!("{}: its last {} changes are lost", dir.display(), synced - last));
        }
        log(&format!("using the metadata in {}", dir.display()));
        return Ok(Some(tables));
    }
    for dir in damaged {
        match salvage_copy(dir, &scratch.join(REPAIR_DIR), log) {
            Ok(Some(tables)) => return Ok(Some(tables)),
            Ok(None) => {}
            Err(e) => log(&format!("{}: {e}", dir.display())),
        }
    }
    Ok(None)
}

/// Chooses between the surviving metadata and the backups. If the newest intact backup is more recent,
/// unpacks it in the `scratch` directory and returns it. Otherwise returns the surviving metadata.
pub(super) fn or_backup(
    surviving: Option<OfflineMetadata>,
    mut backups: Vec<(Backup, PathBuf)>,
    scratch: &Path,
    log: &dyn Fn(&str),
) -> Result<Option<OfflineMetadata>> {
    let last = surviving.as_ref().map(OfflineMetadata::state).transpose()?.flatten().map(|state| state.seq.0);
    backups.retain(|(backup, _)| Some(backup.seq) > last);
    backups.sort();
    for (backup, path) in backups.iter().rev() {
        match backup::unpack(path, &scratch.join(UNPACK_DIR)) {
            Ok((tables, _)) => {
                log(&format!("restoring files as of {} from the backup {}", backup.time(), path.display()));
                return Ok(Some(OfflineMetadata(tables)));
            }
            Err(e) => log(&format!("{e}; skipping it")),
        }
    }
    Ok(surviving)
}

/// Deletes the temporary metadata stores that this rescue created in `scratch`.
pub(super) fn remove_scratch_dirs(scratch: &Path) {
    let repaired = scratch.join(REPAIR_DIR);
    for dir in [repaired.with_extension("damaged"), repaired, scratch.join(UNPACK_DIR)] {
        if dir.exists()
            && let Err(e) = fs::remove_dir_all(&dir)
        {
            kos_types::log!("fabricd: rescue: cannot remove {}: {e}; you can delete it", dir.display());
        }
    }
}

/// Copies a damaged metadata store to `to`, repairs the copy and opens it.
fn salvage_copy(dir: &Path, to: &Path, log: &dyn Fn(&str)) -> Result<Option<OfflineMetadata>> {
    let copy = || {
        match fs::remove_dir_all(to) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => fs::create_dir_all(to)?,
        }
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                fs::copy(entry.path(), to.join(entry.file_name()))?;
            }
        }
        Ok(())
    };
    copy().map_err(|e: io::Error| Error::io("metadata: copy", &e))?;
    salvage::salvage(to, log)?;
    let tables = OfflineMetadata::open(to)?;
    Ok(tables.state()?.map(|_| tables))
}

impl MetadataRead for OfflineMetadata {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.0.get(key).map_err(failed)
    }

    fn scan(&self, from: &[u8], to: &[u8], max: usize) -> Result<Vec<Pair>> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(to.to_vec());
        let mut iter = self.0.raw_iterator_opt(options);
        iter.seek(from);
        let mut found = Vec::new();
        while found.len() < max {
            let Some((key, value)) = iter.item() else { break };
            found.push((key.to_vec(), value.to_vec()));
            iter.next();
        }
        iter.status().map(|()| found).map_err(failed)
    }

    fn last(&self, from: &[u8], last: &[u8]) -> Result<Option<Pair>> {
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(from.to_vec());
        let mut iter = self.0.raw_iterator_opt(options);
        iter.seek_for_prev(last);
        let found = iter.item().map(|(key, value)| (key.to_vec(), value.to_vec()));
        iter.status().map(|()| found).map_err(failed)
    }
}
