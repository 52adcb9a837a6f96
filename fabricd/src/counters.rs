//! The counters that a node exports as metrics.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counts of storage events since the node started.
#[derive(Debug, Default)]
pub struct Counters {
    /// Stripes written.
    pub stripes_written: AtomicU64,
    /// User bytes written in stripes.
    pub bytes_written: AtomicU64,
    /// The part of `bytes_written` that remote mounts encoded and sent directly to the nodes.
    pub bytes_by_mounts: AtomicU64,
    /// Requests from client mounts, not counting session renewals and acknowledgements of recalls.
    pub mount_requests: AtomicU64,
    /// User bytes saved by compression, measured before erasure coding.
    pub bytes_saved: AtomicU64,
    /// User bytes read from stripes.
    pub bytes_read: AtomicU64,
    /// Unreferenced stripes whose space was freed.
    pub stripes_freed: AtomicU64,
    /// Shards found missing or damaged.
    pub shards_bad: AtomicU64,
    /// Shards that were reconstructed and rewritten.
    pub shards_repaired: AtomicU64,
    /// Reads that failed because too few shards of the stripe were available.
    pub stripes_lost: AtomicU64,
    /// Shards moved so that the shards of a stripe are spread evenly over disks or nodes.
    pub shards_moved: AtomicU64,
    /// Bytes of shards that rebuilding has read and written.
    pub rebuild_bytes: AtomicU64,
    /// Shards that scrub has read.
    pub scrub_shards: AtomicU64,
    /// Bytes of shards that scrub found intact.
    pub scrub_bytes: AtomicU64,
    /// Shards that scrub found damaged or missing.
    pub scrub_bad: AtomicU64,
    /// The number of times that the scrubber has verified all shards.
    pub scrub_passes: AtomicU64,
    /// Extents that compaction has merged or rewritten.
    pub compact_extents: AtomicU64,
    /// Small files that were packed into shared stripes.
    pub packed_files: AtomicU64,
    /// Bytes that compaction has read and written.
    pub compact_bytes: AtomicU64,
    /// Compaction attempts abandoned because the file changed concurrently.
    pub compact_conflicts: AtomicU64,
    /// The number of failed compaction attempts. There are two causes:
    ///
    /// - The data to compact is lost.
    /// - The data must stay in memory, but the memory tier is full.
    pub compact_failed: AtomicU64,
    /// Compaction passes over all extents.
    pub compact_passes: AtomicU64,
    /// Bytes of shards moved from memory to disk to make room.
    pub spilled_bytes: AtomicU64,
    /// Bytes of shards moved back to memory.
    pub recalled_bytes: AtomicU64,
    /// Cached copies of sealed files that were created.
    pub cache_entries_created: AtomicU64,
    /// Failed attempts to rebuild a stripe.
    pub rebuilds_failed: AtomicU64,
    /// The number of times that a shard directory's disk stalled.
    pub shard_dir_stalls: AtomicU64,
}

impl Counters {
    /// Names and values, in the order of the metrics file.
    #[must_use]
    pub fn list(&self) -> [(&'static str, u64); 27] {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        [
            ("kos_stripes_written_total", get(&self.stripes_written)),
            ("kos_bytes_written_total", get(&self.bytes_written)),
            ("kos_bytes_written_by_mounts_total", get(&self.bytes_by_mounts)),
            ("kos_mount_requests_total", get(&self.mount_requests)),
            ("kos_bytes_saved_total", get(&self.bytes_saved)),
            ("kos_bytes_read_total", get(&self.bytes_read)),
            ("kos_spilled_bytes_total", get(&self.spilled_bytes)),
            ("kos_recalled_bytes_total", get(&self.recalled_bytes)),
            ("kos_copies_made_total", get(&self.cache_entries_created)),
            ("kos_stripes_freed_total", get(&self.stripes_freed)),
            ("kos_shards_bad_total", get(&self.shards_bad)),
            ("kos_shards_repaired_total", get(&self.shards_repaired)),
            ("kos_stripes_lost_total", get(&self.stripes_lost)),
            ("kos_shards_moved_total", get(&self.shards_moved)),
            ("kos_scrub_shards_total", get(&self.scrub_shards)),
            ("kos_scrub_bytes_total", get(&self.scrub_bytes)),
            ("kos_scrub_bad_total", get(&self.scrub_bad)),
            ("kos_scrub_passes_total", get(&self.scrub_passes)),
            ("kos_compact_extents_total", get(&self.compact_extents)),
            ("kos_packed_files_total", get(&self.packed_files)),
            ("kos_compact_bytes_total", get(&self.compact_bytes)),
            ("kos_compact_lost_total", get(&self.compact_conflicts)),
            ("kos_compact_failed_total", get(&self.compact_failed)),
            ("kos_compact_passes_total", get(&self.compact_passes)),
            ("kos_rebuild_bytes_total", get(&self.rebuild_bytes)),
            ("kos_rebuilds_failed_total", get(&self.rebuilds_failed)),
            ("kos_place_silences_total", get(&self.shard_dir_stalls)),
        ]
    }
}
