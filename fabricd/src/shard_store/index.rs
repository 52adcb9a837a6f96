//! Opens a node's shard index. If the index is damaged, missing or outdated, it is rebuilt from the shard
//! headers in the segment files.
//!
//! Starting with an empty index instead would be unsafe. The store deletes every shard that the index does
//! not list, which could destroy the last good shards.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use kos_core::MetadataRead as _;
use kos_rpc::Disks;
use kos_store::Location;
use kos_types::state_files::METADATA_DIR;
use kos_types::{Error, Kind, Result, disk_probe, ignore_not_found};
use rustix::fs::{FlockOperation, flock};

use super::generation::DiskGenerations;
use crate::events::EventLog;
use crate::local::location::{ShardLocation, TierId};
use crate::metadata::{self, db::MetadataStore};
use crate::options::NodeOptions;
use crate::rescue::shards::{ScannedShards, segment_number};

/// The key that marks a database as a shard index. It cannot collide with the keys of `kos_core`, which start
/// with capital letters.
pub(super) const MARK: &[u8] = b"n";
/// Identifies the format of the shard index, and is stored under the key `MARK`. Increment the number in this
/// string whenever the format changes.
pub(super) const FORMAT: &[u8] = b"kosfs shards, format 1";
use crate::local::shards::{self, ShardIndexEntry};

/// The directory in which a new shard index is built before it is renamed into place.
const DRAFT: &str = "index.new";
/// The directory that keeps the most recent damaged index.
const DAMAGED: &str = "index.damaged";
/// The number of records per database write while the index is rebuilt.
const BATCH: usize = 8192;

/// Opens the shard index, rebuilding it if necessary, and returns it with all its entries. `first` is the
/// first data directory.
pub(super) fn open(
    options: &NodeOptions,
    first: &Path,
    events: &EventLog,
) -> Result<(MetadataStore, Vec<ShardIndexEntry>)> {
    let log = |what: &str| events.add("index", what);
    let generations = DiskGenerations::read(&disk_list(options)?)?;
    let read = || -> Result<_> {
        let db = metadata::open(&options.data_dirs, options.accepts_loss, log)?;
        check_mark(&db, options)?;
        if generations.is_ahead_of(&db)? {
            return Err(Error::new(Kind::Io, "the shard index is older than the shards"));
        }
        let index = shards::all(&db)?;
        Ok((db, index))
    };
    match read() {
        Err(e) if e.kind() == Kind::Io => {
            let count = rebuild(options, first, &generations, &log).map_err(|failed| {
                Error::new(
                    failed.kind(),
                    format!("cannot rebuild the shard index: {failed}; it failed with: {e}"),
                )
            })?;
            log(&format!(
                "the shard index was unreadable or outdated and was rebuilt from {count} shard headers"
            ));
            read()
        }
        opened => opened,
    }
}

fn path_error(path: &Path) -> impl Fn(io::Error) -> Error {
    move |e| Error::io(&path.display().to_string(), &e)
}

/// Builds a new shard index from the segment files, and replaces the old index with it. Returns the number of
/// shards in the new index. The segment files are only read.
fn rebuild(
    options: &NodeOptions,
    first: &Path,
    generations: &DiskGenerations,
    log: &dyn Fn(&str),
) -> Result<usize> {
    let (mut locks, mut segments, mut absent) = (Vec::new(), BTreeMap::new(), Vec::new());
    for (tier, place, dir) in shard_dirs(options, first)? {
        // The new index lacks the shards of a missing or failed disk. The mark keeps them from being deleted as
        // garbage if the disk returns.
        let path = dir.join("lock");
        if tier == TierId::Disk && (!path.exists() || disk_probe::check(&dir).is_err()) {
            absent.push(shards::mark_absent(place));
            continue;
        }
        let lock = File::open(&path).map_err(path_error(&path))?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive)
            .map_err(|e| Error::new(Kind::Busy, format!("{} is in use: {e}", dir.display())))?;
        locks.push(lock);
        for entry in fs::read_dir(&dir).map_err(path_error(&dir))? {
            let entry = entry.map_err(path_error(&dir))?;
            if let Some(segment) = segment_number(&entry.file_name()) {
                segments.insert(entry.path(), (tier, place, segment));
            }
        }
    }
    let found = ScannedShards::scan(segments.keys().cloned().collect(), log);
    let records = found.locations().filter_map(|((id, index), (path, offset, len))| {
        let &(tier, place, segment) = segments.get(path)?;
        let location = ShardLocation { tier, shard_dir: place, location: Location { segment, offset, len } };
        Some((shards::key(id, index), location.encode()))
    });
    let records: Vec<_> = records.collect();
    found.ensure_complete()?;

    let (draft, damaged, own) = (first.join(DRAFT), first.join(DAMAGED), first.join(METADATA_DIR));
    ignore_not_found(fs::remove_dir_all(&draft))
        .and_then(|()| fs::create_dir(&draft))
        .map_err(path_error(&draft))?;
    let db = metadata::open(std::slice::from_ref(&draft), false, log)?;
    records.chunks(BATCH).try_for_each(|batch| db.write(batch.iter().cloned()))?;
    db.write(generations.records().chain(absent).chain([(MARK.to_vec(), Some(FORMAT.to_vec()))]))?;
    db.sync_now()?;
    db.close();
    drop(db);
    ignore_not_found(fs::remove_dir_all(&damaged))
        .and_then(|()| ignore_not_found(fs::rename(&own, &damaged)))
        .map_err(path_error(&damaged))?;
    fs::rename(draft.join(METADATA_DIR), &own)
        .and_then(|()| File::open(first)?.sync_all())
        .map_err(path_error(&own))?;
    fs::remove_dir_all(&draft).map_err(path_error(&draft))?;
    Ok(records.len())
}

/// The shard directories on all disks, and in the memory tier if it is still mounted.
fn shard_dirs(options: &NodeOptions, first: &Path) -> Result<Vec<(TierId, usize, PathBuf)>> {
    let disks = disk_list(options)?;
    let on_disk = disks.all().iter().flat_map(kos_rpc::disks::Disk::shard_dirs);
    let in_memory =
        (0..).map(|place: usize| (TierId::Memory, place, first.join("ram").join(place.to_string())));
    let in_memory = in_memory.take_while(|(.., dir)| dir.exists());
    Ok(on_disk.map(|(place, dir)| (TierId::Disk, place, dir)).chain(in_memory).collect())
}

/// Checks that the database is a shard index in the supported format. If the database is new and empty,
/// writes the marker that identifies it as a shard index.
fn check_mark(db: &MetadataStore, options: &NodeOptions) -> Result<()> {
    let refused = |what: &str| Err(Error::new(Kind::Invalid, format!("open: {what}")));
    match db.get(MARK)? {
        Some(mark) if mark == FORMAT => Ok(()),
        Some(_) => refused("the shards were written by another version of kosfs; use that version"),
        None if db.get(kos_core::keys::STATE)?.is_some() => {
            refused("this data directory holds a filesystem; start it with `kos up`")
        }
        // Do not start with an empty index if the shard directories have been used before. The store would
        // delete all their shards as garbage.
        None if options.shard_dirs().iter().any(|place| place.join("lock").exists()) => {
            Err(Error::new(Kind::Io, "open: the data directory has shards but no shard index"))
        }
        None => {
            db.write([(MARK.to_vec(), Some(FORMAT.to_vec()))])?;
            db.sync_now()
        }
    }
}

/// Returns the disk list that is stored in the first data directory. If there is none, returns the disks
/// given in `options`.
pub(super) fn disk_list(options: &NodeOptions) -> Result<Disks> {
    let Some(first) = options.data_dirs.first() else { return Ok(Disks::default()) };
    let listed = Disks::read(first).map_err(|e| Error::io("cannot read the list of disks", &e))?;
    Ok(listed.map_or_else(|| Disks::initial(&options.data_dirs), |list| list.with_primary(first)))
}
