//! A machine's shards and its shard index, the table that records where each of them is stored.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};

use kos_core::{MetadataRead, keys};
use kos_rpc::{ShardName, StripeRange};
use kos_types::{Error, Kind, Result, StripeId};

use super::location::{ShardLocation, TierId, coalesce};
use super::reader::{HeaderCache, MOVES_MAX, ShardReader};
use super::tiers::{Tiers, VolatileStorage};
use crate::events::EventLog;
use crate::metadata::db::MetadataStore;

/// The first byte of every database key in the shard index. The rest of the key is the stripe ID and the
/// shard's number within the stripe.
///
/// The crate `kos_core` uses the same database. Its keys start with capital letters, so this lowercase prefix
/// cannot collide with them.
const TABLE: u8 = b's';
/// The first byte of the database keys that [`mark_absent`] writes. A shard directory's number follows.
pub(crate) const ABSENT_DIRS: u8 = b'a';
/// The number of index entries deleted per database write.
const DELETE_BATCH: usize = 8192;

/// The shards in this machine's memory and disks.
pub(crate) struct Shards {
    pub(crate) tiers: Tiers,
    pub(crate) db: Arc<MetadataStore>,
    headers: HeaderCache,
    /// The shards that the index does not list and that are not freed yet, with one entry per shard.
    pub(crate) strays: Mutex<VecDeque<Stray>>,
}

pub(crate) fn key(id: StripeId, index: u8) -> Vec<u8> {
    let mut key = Vec::with_capacity(10);
    key.push(TABLE);
    key.extend_from_slice(&id.0.to_be_bytes());
    key.push(index);
    key
}

/// Changes to the shard index, to be written atomically with the related metadata change. A value of `None`
/// deletes the key.
pub(crate) type IndexChanges = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// An entry in the table of local shards: (stripe ID, shard number within the stripe, location).
pub(crate) type ShardIndexEntry = (StripeId, u8, ShardLocation);

/// A local copy of a shard that the shard index does not list.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stray {
    pub(crate) name: ShardName,
    pub(crate) location: ShardLocation,
    /// True if the copy was found after a damaged region of its segment file. It may then be user data that
    /// only looks like a shard.
    pub(crate) is_doubtful: bool,
    /// True until the copy has been examined once.
    pub(crate) is_new: bool,
}

impl Stray {
    pub(crate) const fn new(name: ShardName, location: ShardLocation) -> Self {
        Self { name, location, is_doubtful: false, is_new: true }
    }
}

/// Returns a database record that marks a shard directory as missing. If the directory returns, startup then
/// keeps all of its shards, including those that the index does not list.
///
/// The record is permanent, because an empty mount point looks the same as a disk that has returned empty.
pub(crate) fn mark_absent(shard_dir: usize) -> (Vec<u8>, Option<Vec<u8>>) {
    ([&[ABSENT_DIRS][..], &(shard_dir as u64).to_be_bytes()].concat(), Some(Vec::new()))
}

/// Returns the numbers of the shard directories that were once missing. They may hold shards that the index
/// does not list.
pub(crate) fn marked_dirs(db: &MetadataStore) -> Result<Vec<usize>> {
    let mut dirs = Vec::new();
    db.each(&[ABSENT_DIRS], |key, _| {
        dirs.push(keys::field(key, 1) as usize);
        Ok(())
    })?;
    Ok(dirs)
}

/// Returns all entries of the shard index, sorted by stripe id.
pub(crate) fn all(db: &MetadataStore) -> Result<Vec<ShardIndexEntry>> {
    let mut live = Vec::new();
    db.each(&[TABLE], |key, value| {
        live.push(decode_entry(key, value)?);
        Ok(())
    })?;
    Ok(live)
}

/// Returns all index entries of the stripes that have a shard in memory, sorted by stripe ID.
pub(crate) fn partly_in_memory(db: &MetadataStore) -> Result<Vec<ShardIndexEntry>> {
    let mut found: Vec<ShardIndexEntry> = Vec::new();
    let drop_last_if_on_disk = |found: &mut Vec<ShardIndexEntry>| {
        let last = found.chunk_by(|a, b| a.0 == b.0).next_back().unwrap_or_default();
        if last.iter().all(|shard| shard.2.tier != TierId::Memory) {
            found.truncate(found.len() - last.len());
        }
    };
    db.each(&[TABLE], |key, value| {
        let shard = decode_entry(key, value)?;
        if found.last().is_some_and(|last| last.0 != shard.0) {
            drop_last_if_on_disk(&mut found);
        }
        found.push(shard);
        Ok(())
    })?;
    drop_last_if_on_disk(&mut found);
    Ok(found)
}

/// Returns the index entries of one range of stripe IDs.
pub(crate) fn in_range(db: &MetadataStore, range: StripeRange) -> Result<Vec<ShardIndexEntry>> {
    db.decode_all(key(range.first(), 0), key(range.last(), u8::MAX), decode_entry)
}

/// Durably deletes the given entries from the shard index.
pub(crate) fn delete_entries(db: &MetadataStore, index: &[ShardIndexEntry]) -> Result<()> {
    for batch in index.chunks(DELETE_BATCH) {
        db.write(batch.iter().map(|&(id, index, _)| (key(id, index), None)))?;
    }
    db.sync_now()
}

/// Returns the index entries of the stripe's local shards.
pub(crate) fn of_stripe(db: &MetadataStore, id: StripeId) -> Result<Vec<ShardIndexEntry>> {
    let pairs = db.scan(&key(id, 0), &key(id, u8::MAX), usize::from(u8::MAX))?;
    pairs.iter().map(|(key, value)| decode_entry(key, value)).collect()
}

/// Returns the stripes that have unpinned shards in memory, which may be spilled to disk.
pub(crate) fn spillable_stripes(db: &MetadataStore) -> Result<BTreeSet<StripeId>> {
    let mut ids = BTreeSet::new();
    db.each(&[TABLE], |key, value| {
        if ShardLocation::decode(value)?.tier == TierId::Memory && !ShardLocation::is_pinned(value) {
            ids.insert(StripeId(keys::field(key, 1)));
        }
        Ok(())
    })?;
    Ok(ids)
}

/// Whether any of the given disk directories still holds a shard, according to the shard index.
pub(crate) fn any_in(db: &MetadataStore, shard_dirs: &[usize]) -> Result<bool> {
    let mut found = false;
    db.each(&[TABLE], |_, value| {
        let location = ShardLocation::decode(value)?;
        found |= location.tier == TierId::Disk && shard_dirs.contains(&location.shard_dir);
        Ok(())
    })?;
    Ok(found)
}

/// Returns one page of the shard index, with up to `max` entries. The page starts just past the given shard,
/// or at the beginning if none is given.
pub(crate) fn after(
    db: &MetadataStore,
    after: Option<ShardName>,
    max: usize,
) -> Result<Vec<ShardIndexEntry>> {
    let from = after.map_or_else(|| vec![TABLE], |(id, index)| [key(id, index).as_slice(), &[0]].concat());
    let pairs = db.scan(&from, &[TABLE + 1], max)?;
    pairs.iter().map(|(key, value)| decode_entry(key, value)).collect()
}

/// Deletes the index entries of shards that were in memory and did not survive a reboot. Returns the
/// remaining entries.
pub(crate) fn without_lost(
    db: &MetadataStore,
    mut index: Vec<ShardIndexEntry>,
    volatile: &VolatileStorage,
    events: &EventLog,
) -> Result<Vec<ShardIndexEntry>> {
    let lost: Vec<_> = index
        .extract_if(.., |shard| volatile.lost(&shard.2))
        .map(|(id, index, _)| (key(id, index), None))
        .collect();
    if !lost.is_empty() {
        events.add("lost", &format!("{} shards in memory did not survive a reboot", lost.len()));
        db.write(lost)?;
        db.sync_now()?;
    }
    Ok(index)
}

fn decode_entry(key: &[u8], value: &[u8]) -> Result<ShardIndexEntry> {
    let index = *key.get(9).ok_or_else(|| Error::new(Kind::Io, "shard record: key too short"))?;
    Ok((StripeId(keys::field(key, 1)), index, ShardLocation::decode(value)?))
}

impl ShardReader for Shards {
    fn locate(&self, id: StripeId, index: u8) -> Result<Option<ShardLocation>> {
        self.db.get(&key(id, index))?.map(|value| ShardLocation::decode(&value)).transpose()
    }

    fn read_raw(&self, shard: &ShardLocation, at: u64, out: &mut [u8]) -> Result<()> {
        self.tiers.read(shard, at, out)
    }

    fn headers(&self) -> &HeaderCache {
        &self.headers
    }
}

impl Shards {
    pub(super) fn new(tiers: Tiers, db: Arc<MetadataStore>) -> Self {
        Self { tiers, db, headers: HeaderCache::default(), strays: Mutex::default() }
    }

    /// Fills `out` with the raw bytes of a local shard, without verifying them. The offset `at` counts from
    /// the start of the header. The callback receives the shard's location.
    pub(crate) fn read_stored(
        &self,
        name: ShardName,
        at: u64,
        out: &mut [u8],
        on_location: impl Fn(&ShardLocation),
    ) -> Result<()> {
        let location = || self.locate(name.0, name.1);
        for _ in 0..=MOVES_MAX {
            let found = location()?.ok_or_else(|| Error::new(Kind::NotFound, "read: no such shard"))?;
            on_location(&found);
            let read = self.tiers.read(&found, at, out);
            // If the shard moved during the read, the data may be wrong, so read it again.
            if location()? == Some(found) {
                return read;
            }
        }
        Err(Error::new(Kind::TimedOut, "read: the shard keeps moving between disks"))
    }

    /// Frees shards, and logs any failure.
    pub(crate) fn free_local(&self, locations: &[ShardLocation]) {
        for location in &coalesce(locations.to_vec()) {
            if let Err(e) = self.tiers.free(location) {
                kos_types::log!("fabricd: cannot free a shard: {e}; the next start reclaims its space");
            }
        }
    }

    /// Returns a [`mark_absent`] record for the directory of `old` if its disk is missing or stalled. `old`
    /// is the previous location of a shard that is being replaced.
    pub(crate) fn mark_if_absent(&self, old: Option<ShardLocation>) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
        old.filter(|old| old.tier == TierId::Disk && !self.tiers.holds(old) && !self.tiers.has_lost(old))
            .map(|old| mark_absent(old.shard_dir))
    }

    pub(crate) fn sync_dirs(&self, shard_dirs: &BTreeSet<usize>) -> Result<()> {
        self.tiers.sync(shard_dirs).into_iter().try_for_each(|(_, synced)| synced)
    }
}
