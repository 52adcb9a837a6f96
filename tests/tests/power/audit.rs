//! An offline consistency check of a stopped node. It verifies that the metadata has no dangling references
//! and that all counters are correct. It also verifies that the segments (the files that store shards) occupy
//! exactly as much space as the shards that are in use.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use kos_core::record::Stripe;
use kos_core::{Changes, InMemoryMetadata, keys};
use kos_store::Location;
use kos_types::StripeId;

use crate::invariants;

/// Key prefix of the shard index, which records the location of each shard.
const SHARDS: u8 = b's';

/// The totals from a successful consistency check.
#[derive(Debug)]
pub(crate) struct Audit {
    /// Number of records in each metadata table, by key prefix.
    pub(crate) records: BTreeMap<char, usize>,
    /// Total size of the shards in use. The check has verified that the segment files occupy exactly this
    /// much disk space.
    pub(crate) bytes: u64,
}

impl Audit {
    /// Checks the data directory `state`, and panics on any inconsistency.
    pub(crate) fn of(state: &Path) -> Self {
        let db = rocksdb::DB::open_for_read_only(&rocksdb::Options::default(), state.join("meta"), false)
            .expect("metadata");
        let (mut tables, mut shards) = (InMemoryMetadata::default(), BTreeMap::new());
        let mut records = BTreeMap::<char, usize>::new();
        for pair in db.iterator(rocksdb::IteratorMode::Start) {
            let (key, value) = pair.expect("metadata");
            if key[0].is_ascii_lowercase() && key[0] != SHARDS {
                // Skip keys with a lowercase prefix, except for the shard index. They hold the node's private
                // bookkeeping, which this check does not cover.
                continue;
            }
            *records.entry(char::from(key[0])).or_default() += 1;
            if key[0] == SHARDS {
                let location = Location::from_bytes(&value[1..]).expect("a location");
                shards.insert((StripeId(keys::field(&key, 1)), key[9]), (value[0], location));
            } else {
                tables.write(Changes::from([(key.into(), Some(value.into()))]));
            }
        }
        invariants::check(&tables);
        invariants::check_pruned(&tables);
        check_stripes(&tables, &shards);
        let mut shard_dirs = BTreeMap::<u8, BTreeMap<(u64, u64), u64>>::new();
        for (shard_dir, at) in shards.values() {
            let old = shard_dirs.entry(*shard_dir).or_default().insert((at.segment, at.offset), at.len);
            assert_eq!(old, None, "two shards at {at:?} of place {shard_dir}");
        }
        let mut bytes = 0;
        for shard_dir in fs::read_dir(state.join("shards")).expect("shard directories") {
            let dir = shard_dir.expect("shard directory").path();
            let number = dir.file_name().and_then(|n| n.to_str()?.parse().ok()).expect("a number");
            bytes += check_shard_dir(&dir, &shard_dirs.remove(&number).unwrap_or_default());
        }
        assert!(shard_dirs.is_empty(), "shards in places that are not there: {shard_dirs:?}");
        Self { records, bytes }
    }
}

/// Asserts that every stripe has all its shards, and that every shard belongs to a stripe.
fn check_stripes(tables: &InMemoryMetadata, shards: &BTreeMap<(StripeId, u8), (u8, Location)>) {
    let mut wanted = Vec::new();
    for (key, value) in tables.iter() {
        let id = match key[0] {
            b'S' => StripeId(keys::field(key, 1)),
            b'G' => StripeId(keys::field(key, 9)),
            _ => continue,
        };
        let geometry = Stripe::decode(value).expect("stripe").policy.geometry;
        wanted.extend((0..).take(geometry.n()).map(|index| (id, index)));
    }
    wanted.sort_unstable();
    assert!(shards.keys().eq(&wanted), "shards {:?}, stripes want {wanted:?}", shards.keys());
}

/// Asserts that the shards in a shard directory do not overlap and account for all allocated space. Returns
/// their total size.
fn check_shard_dir(dir: &Path, shards: &BTreeMap<(u64, u64), u64>) -> u64 {
    let mut free = (0, 0);
    for (&(segment, offset), len) in shards {
        assert!((segment, offset) >= free, "{}: shards overlap at {segment}, {offset}", dir.display());
        free = (segment, offset + len);
    }
    let segment = |file: std::io::Result<fs::DirEntry>| {
        let file = file.expect("file");
        let is_segment = file.path().extension().is_some_and(|e| e == "kos");
        is_segment.then(|| file.metadata().expect("segment").blocks() * 512)
    };
    let allocated: u64 = fs::read_dir(dir).expect("shard directory").filter_map(segment).sum();
    let live: u64 = shards.values().sum();
    assert_eq!(allocated, live, "{}: allocated, and taken by live shards", dir.display());
    live
}
