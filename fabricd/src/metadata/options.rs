//! The RocksDB options for the metadata store, its mirrors and its replicas.

use std::path::Path;

use kos_types::sizing::Sizing;
use rocksdb::{BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, Options};
use rustix::process::{Resource, getrlimit};

/// The block cache may grow to the machine's memory divided by this number, within the bounds below. A
/// cluster member has two such caches, for its metadata replica and for its shard index.
const CACHE_DIVISOR: u64 = 64;
const CACHE_BYTES_MIN: u64 = 64 << 20;
const CACHE_BYTES_MAX: u64 = 16 << 30;
/// The size of a mirror's block cache. It is small because a mirror serves no reads.
const MIRROR_CACHE_BYTES: usize = 4 << 20;
/// The size of one memtable.
const WRITE_BUFFER_BYTES: usize = 32 << 20;
/// The size of a memtable's Bloom filter, as a fraction of the memtable's size. With 200,000 keys in the
/// memtable, this gives about ten bits per key.
const FILTER_RATIO: f64 = 0.01;
/// The maximum total size of the write-ahead logs, which bounds the replay at startup.
const WAL_BYTES_MAX: u64 = 256 << 20;
/// How long a mirror keeps write-ahead logs that it no longer needs itself. A power cut can lose the end of
/// the primary database's log. The primary then recovers those changes from the mirror's logs.
const MIRROR_LOG_SECONDS: u64 = 60;
/// The age and size limits for the old write-ahead logs that a replica keeps. A lagging follower catches up
/// from these logs. If they do not reach back far enough, the follower needs a full resync.
const REPLICA_LOG_SECONDS: u64 = 2 * 3600;
const REPLICA_LOG_MIB_MIN: u64 = 512;
const REPLICA_LOG_MIB_MAX: u64 = 32 << 10;
/// Within those bounds, the logs may take the size of their disk divided by this number. A larger filesystem takes
/// longer to resync, and the logs must cover that time.
const REPLICA_LOG_DIVISOR: u64 = 1000;
/// A database may keep the process's limit of open files, divided by this number, open as SST files, within
/// the bounds below. The upper bound is enough for 1 TiB of metadata.
const FILES_DIVISOR: u64 = 32;
const FILES_MIN: u64 = 256;
const FILES_MAX: u64 = 16 << 10;
/// RocksDB compacts an SST file if it finds a stretch of entries of which at least half are tombstones. This
/// is the length of that stretch.
///
/// These compactions matter for key ranges that serve as queues. Without them, a seek would scan every entry
/// that was ever deleted from the queue.
const DELETIONS_WINDOW: usize = 1024;

/// Returns the options for a primary database.
pub(super) fn options() -> Options {
    options_with(cache_bytes(kos_types::usable_memory()))
}

fn cache_bytes(usable: u64) -> usize {
    (usable / CACHE_DIVISOR).clamp(CACHE_BYTES_MIN, CACHE_BYTES_MAX) as usize
}

/// Returns the options for a mirror: a small cache, and briefly retained logs.
pub(super) fn mirror_options() -> Options {
    let mut options = options_with(MIRROR_CACHE_BYTES);
    options.set_wal_ttl_seconds(MIRROR_LOG_SECONDS);
    options
}

/// Returns the options for a cluster replica, which retains logs so that a follower can catch up after an
/// outage. `data_dir` is on the replica's disk.
pub(super) fn replica_options(data_dir: &Path) -> Options {
    // If the disk cannot be measured, opening the replica reports why.
    let disk_bytes =
        rustix::fs::statvfs(data_dir).map_or(0, |disk| disk.f_blocks.saturating_mul(disk.f_frsize));
    let mut options = options();
    options.set_wal_ttl_seconds(REPLICA_LOG_SECONDS);
    options.set_wal_size_limit_mb(replica_log_mib(disk_bytes));
    options
}

fn replica_log_mib(disk_bytes: u64) -> u64 {
    ((disk_bytes / REPLICA_LOG_DIVISOR) >> 20).clamp(REPLICA_LOG_MIB_MIN, REPLICA_LOG_MIB_MAX)
}

fn options_with(cache_bytes: usize) -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    // RocksDB's default depends on the libraries that it was built with. Release 0.2.0 and builds from source have
    // no compression library, and could not open compressed files.
    options.set_compression_type(DBCompressionType::None);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    // Most commands look up names and attributes that do not exist. A Bloom filter answers those lookups
    // without searching the memtable.
    options.set_memtable_whole_key_filtering(true);
    options.set_memtable_prefix_bloom_ratio(FILTER_RATIO);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / FILES_DIVISOR;
    options.set_max_open_files(files.clamp(FILES_MIN, FILES_MAX) as i32);
    options.set_keep_log_file_num(4);
    options.set_max_background_jobs(Sizing::local().database_jobs as i32);
    options.add_compact_on_deletion_collector_factory(DELETIONS_WINDOW, DELETIONS_WINDOW / 2, 0.5);
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(&Cache::new_lru_cache(cache_bytes));
    blocks.set_bloom_filter(10.0, false);
    // Split each SST file's index and Bloom filter into partitions. For an SST file with half a million
    // directory entries, the whole filter would not fit in one shard of the block cache. It would then be
    // read again for every lookup.
    blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    blocks.set_partition_filters(true);
    blocks.set_metadata_block_size(4096);
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_pin_top_level_index_and_filter(true);
    options.set_block_based_table_factory(&blocks);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_files_are_not_compressed() {
        let value = [b'x'; 2000];
        for options in [options(), mirror_options(), replica_options(Path::new("/"))] {
            let dir = tempfile::tempdir().expect("a directory");
            let db = rocksdb::DB::open(&options, dir.path()).expect("opens");
            let assert_plain = || {
                let files = db.live_files().expect("lists");
                assert!(!files.is_empty());
                for file in files {
                    let bytes =
                        std::fs::read(dir.path().join(file.name.trim_start_matches('/'))).expect("reads");
                    assert!(
                        bytes.windows(value.len()).any(|window| window == value),
                        "{file:?} is compressed"
                    );
                }
            };
            // Two files with the same key make the compaction write a new file.
            for _ in 0..2 {
                db.put(b"key", value).and_then(|()| db.flush()).expect("writes");
            }
            assert_plain();
            db.compact_range::<&[u8], &[u8]>(None, None);
            assert_plain();
        }
    }

    #[test]
    fn retained_logs_follow_the_size_of_the_disk() {
        assert_eq!([1, 8000, 1 << 20].map(|gib| replica_log_mib(gib << 30)), [512, 8192, 32 << 10]);
    }

    #[test]
    fn block_cache_follows_the_usable_memory() {
        assert_eq!([1, 64, 4096].map(|gib| cache_bytes(gib << 30) >> 20), [64, 1024, 16384]);
    }
}
