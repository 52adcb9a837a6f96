//! Sizes the threads, connections and buffers of the data path from the machine's cores and memory.

use std::num::NonZero;
use std::sync::LazyLock;
use std::thread;

use crate::lease::READ_LEASES_MAX;
use crate::limits::{DIRTY_BYTES_BASE, STRIPE_BYTES_MAX};

const MIB: usize = 1 << 20;

/// The largest value of [`Sizing::request_threads`].
pub const REQUEST_THREADS_MAX: usize = 32;

/// The limits of one process's data path. docs/reference/limits.md lists them for users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sizing {
    /// The threads with which a network mount serves the kernel. Each may have a connection to the leader.
    pub request_threads: usize,
    /// The stripes that one flush encodes and sends in parallel.
    pub flush_threads: usize,
    /// A file is flushed as soon as it has this many buffered bytes.
    pub flush_bytes: usize,
    /// Writes wait for a flush while a mount buffers more than this.
    pub dirty_bytes: usize,
    pub read_ahead_threads: usize,
    /// The data that a mount may hold for all sequential readers together.
    pub read_ahead_bytes: usize,
    /// How far the kernel reads ahead in the page cache, which serves memory mappings.
    pub kernel_read_ahead_bytes: usize,
    /// The small reads that may be in flight to one node before further ones are batched.
    pub unbatched_reads: usize,
    /// The unused connections that are kept open to each node.
    pub idle_connections: usize,
    /// A mount remembers the locations and checksums of one to two times this many stripes, in 8 KiB each.
    pub located_stripes: usize,
    /// The inodes whose metadata a mount caches. It stays below the leader's limit, because releases take time.
    pub read_leases: usize,
    /// The leases that a leader grants to one mount. A mount must be able to list them in one message.
    pub session_leases: usize,
    /// The threads with which a mount flushes batches of small files.
    pub batch_flushers: usize,
    /// The concurrent reads of one shard directory. An NVMe drive needs dozens to reach its rate.
    pub disk_readers: usize,
    /// The concurrent appends and frees of one shard directory. Appends only copy into the page cache.
    pub disk_writers: usize,
    /// The concurrent flushes and compactions of one metadata database.
    pub database_jobs: usize,
    /// The threads that write the memory tier to disk when a node stops.
    pub evacuation_threads: usize,
}

impl Sizing {
    /// Returns the limits for the machine on which this process runs.
    #[must_use]
    pub fn local() -> &'static Self {
        static LOCAL: LazyLock<Sizing> = LazyLock::new(|| {
            let memory = crate::usable_memory() as usize;
            Sizing::of(thread::available_parallelism().map_or(1, NonZero::get), memory)
        });
        &LOCAL
    }

    fn of(cores: usize, memory_bytes: usize) -> Self {
        let dirty_bytes = (memory_bytes / 128).clamp(DIRTY_BYTES_BASE, 3 * DIRTY_BYTES_BASE);
        // A flush gives each thread two stripes. Three flushes must fit into the buffers, so that writing
        // continues during a flush.
        let flush_threads = (cores / 2).clamp(4, dirty_bytes / 3 / (2 * STRIPE_BYTES_MAX));
        let read_ahead_bytes = (memory_bytes / 256).clamp(128 * MIB, 1024 * MIB);
        Self {
            request_threads: cores.clamp(8, REQUEST_THREADS_MAX),
            flush_threads,
            flush_bytes: 2 * flush_threads * STRIPE_BYTES_MAX,
            dirty_bytes,
            read_ahead_threads: cores.clamp(2, read_ahead_bytes / 4 / STRIPE_BYTES_MAX),
            read_ahead_bytes,
            kernel_read_ahead_bytes: (cores / 2).clamp(4, 16) * MIB,
            unbatched_reads: (cores / 2).clamp(1, REQUEST_THREADS_MAX),
            idle_connections: (4 * cores).clamp(32, 256),
            read_leases: (memory_bytes / (2 * MIB)).clamp(16_384, READ_LEASES_MAX) - 1024,
            session_leases: (memory_bytes / (MIB / 2)).clamp(65_536, 130_000),
            located_stripes: (memory_bytes / (4 * MIB)).clamp(8 << 10, 256 << 10),
            batch_flushers: (cores / 4).clamp(4, 16),
            disk_readers: (cores / 2).clamp(4, 64),
            disk_writers: (cores / 8).clamp(2, 8),
            database_jobs: (cores / 8).clamp(2, 16),
            evacuation_threads: (cores / 2).clamp(2, 16),
        }
    }

    /// Returns how many segment files a store keeps open for reading, given the process's limit of open files. The
    /// upper bound covers 16 TiB of shards.
    #[must_use]
    pub fn segment_descriptors(open_files_max: u64) -> usize {
        (open_files_max / 8).clamp(256, 64 << 10) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_and_databases_get_more_threads_on_a_large_machine() {
        let threads = |cores| {
            let of = Sizing::of(cores, 512 << 30);
            [of.batch_flushers, of.disk_readers, of.disk_writers, of.database_jobs, of.evacuation_threads]
        };
        assert_eq!([1, 32, 128].map(threads), [[4, 4, 2, 2, 2], [8, 16, 4, 4, 16], [16, 64, 8, 16, 16]]);
        assert_eq!(threads(4096), threads(128));
        assert_eq!([1024, 65_536, u64::MAX].map(Sizing::segment_descriptors), [256, 8192, 65_536]);
    }

    #[test]
    fn parallelism_grows_with_the_machine_and_fits_its_buffers() {
        let (small, large) = (Sizing::of(2, 4 << 30), Sizing::of(64, 512 << 30));
        assert_eq!((small.flush_threads, small.flush_bytes, small.dirty_bytes), (4, 32 * MIB, 256 * MIB));
        assert_eq!((large.flush_threads, large.read_ahead_threads, large.dirty_bytes), (32, 64, 768 * MIB));
        for cores in [1, 7, 64, 4096] {
            for memory in [0, 1 << 30, 48 << 30, usize::MAX] {
                let sizing = Sizing::of(cores, memory);
                assert!(3 * sizing.flush_bytes <= sizing.dirty_bytes, "{sizing:?}");
                assert!(
                    4 * sizing.read_ahead_threads * STRIPE_BYTES_MAX <= sizing.read_ahead_bytes,
                    "{sizing:?}"
                );
            }
        }
    }
}
