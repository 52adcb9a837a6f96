//! Finds the newest metadata in several data directories, and opens it read-only.

use std::fs;

use std::path::{Path, PathBuf};

use kos_core::record::StateRecord;
use kos_core::{MetadataRead, Pair, keys};
use kos_replication::SyncMarker;
use kos_rpc::backups::Backup;
use kos_types::{Error, Kind, Result};
use rocksdb::{DB, Options, ReadOptions, WriteBatch};
use serde_json::Value;

use crate::metadata::branch::{BRANCH, Branch};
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

    /// Returns a sort key that is higher for newer metadata, or `None` if this database is a shard index.
    fn recency(&self) -> Result<Option<(Branch, u64)>> {
        // `Branch` orders metadata across rollbacks. If that record is damaged, use the lowest value instead
        // of failing, because this store may still be the best source of the other records.
        Ok(self.state()?.map(|state| (Branch::read(self).unwrap_or_default(), state.seq.0)))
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
    let (mut best, mut damaged) = (None::<((bool, (Branch, u64)), &Path, OfflineMetadata)>, Vec::new());
    for dir in dirs {
        let opened = OfflineMetadata::open(dir).and_then(|tables| Ok((tables.recency()?, tables)));
        match opened {
            Ok((Some(recency), tables)) => {
                let rank = (!is_unfinished(dir), recency);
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
    backups: Vec<(Backup, PathBuf)>,
    scratch: &Path,
    log: &dyn Fn(&str),
) -> Result<Option<OfflineMetadata>> {
    let last = surviving.as_ref().map(OfflineMetadata::recency).transpose()?.flatten();
    let mut newer = Vec::new();
    for (backup, path) in backups {
        match backup::lookup(&path, BRANCH).map(|value| Branch::decode(value.as_deref())) {
            Ok(branch) if Some((branch, backup.seq)) > last => newer.push((branch, backup, path)),
            Ok(_) => {}
            Err(e) => log(&format!("{}: {e}; skipping it", path.display())),
        }
    }
    newer.sort();
    for (_, backup, path) in newer.iter().rev() {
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
    for dir in [repaired.with_extension(salvage::SCRATCH), repaired, scratch.join(UNPACK_DIR)] {
        if dir.exists()
            && let Err(e) = fs::remove_dir_all(&dir)
        {
            kos_types::log!("fabricd: rescue: cannot remove {}: {e}; you can delete it", dir.display());
        }
    }
}

/// Copies a damaged metadata store to `to`, repairs the copy and opens it.
fn salvage_copy(dir: &Path, to: &Path, log: &dyn Fn(&str)) -> Result<Option<OfflineMetadata>> {
    salvage::repair_copy(dir, to, false, log)?;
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

#[cfg(test)]
mod tests {
    use kos_core::read;
    use kos_types::{Cred, Seq, Time};

    use super::*;
    use crate::storage::abandoned;

    #[test]
    fn recovered_metadata_wins_over_abandoned_metadata_with_more_commits() {
        let root = tempfile::tempdir().expect("a directory");
        let [abandoned, current] = [(90, false), (50, true)].map(|(seq, is_recovered)| {
            let dir = root.path().join(seq.to_string());
            fs::create_dir(&dir).expect("creates");
            let db = crate::metadata::open(std::slice::from_ref(&dir), false, |_| ()).expect("opens");
            db.write(kos_core::initialise_for(Time::default(), Cred { uid: 0, gid: 0 })).expect("writes");
            let state = StateRecord { seq: Seq(seq), ..read::state(&db).expect("a state") };
            db.write([(keys::STATE.to_vec(), Some(state.encode()))]).expect("writes");
            if is_recovered {
                db.write(abandoned::recovery(&db, 1, 7).expect("changes")).expect("writes");
            }
            let path = dir.join("backup");
            backup::write(&db, &[], |bytes, _| fs::write(&path, bytes).map_err(|e| Error::io("write", &e)))
                .expect("a backup");
            db.close();
            (db.dir(), (Backup { seq, taken: 0 }, path))
        });
        for (dirs, backups) in [
            (vec![abandoned.0.clone(), current.0], vec![abandoned.1.clone()]),
            (vec![abandoned.0], vec![abandoned.1, current.1]),
        ] {
            let surviving = newest(&dirs, root.path(), &|_| ()).expect("opens");
            let chosen =
                or_backup(surviving, backups, root.path(), &|_| ()).expect("opens").expect("metadata");
            assert_eq!(read::state(&chosen).expect("a state").seq, Seq(50));
        }
    }
}
