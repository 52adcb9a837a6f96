//! The descriptions of the node's Prometheus metrics. `docs/reference/metrics.md` explains the same metrics in more detail.

/// The name and the description of each metric family.
const DESCRIPTIONS: &[(&str, &str)] = &[
    ("kos_bytes_read_total", "Bytes of file data read from stripes."),
    ("kos_bytes_saved_total", "Bytes saved by compression."),
    ("kos_bytes_written_by_mounts_total", "Bytes of file data that mounts sent directly to the nodes."),
    ("kos_bytes_written_total", "Bytes of file data written to stripes."),
    ("kos_cache_bytes", "Bytes of file data in a cache directory."),
    ("kos_cache_bytes_max", "A cache directory's limit on bytes."),
    ("kos_cache_evicted_age_seconds", "How long the most recently evicted file had been unused."),
    ("kos_cache_evictions_total", "Files evicted from a cache directory, by reason."),
    ("kos_cache_idle_seconds", "The time after which a cache directory evicts unused files."),
    ("kos_cache_inodes", "Files and directories in a cache directory, including itself."),
    ("kos_cache_inodes_max", "A cache directory's limit on inodes."),
    ("kos_cache_misses_total", "Files that were added to a cache directory."),
    ("kos_cache_opens_total", "Opens of existing files in a cache directory."),
    ("kos_call_read_bytes_total", "Bytes that filesystem calls read, on all mounts."),
    ("kos_call_seconds", "Latency of filesystem calls on all mounts, in seconds."),
    ("kos_call_written_bytes_total", "Bytes that filesystem calls wrote, on all mounts."),
    ("kos_compact_bytes_total", "Bytes that compaction read and wrote."),
    ("kos_compact_extents_total", "Extents that compaction merged or rewrote."),
    ("kos_compact_failed_total", "Compactions that failed on unreadable data or full pinned memory."),
    ("kos_compact_lost_total", "Compactions abandoned because the file changed. No data is lost."),
    ("kos_compact_passes_total", "Completed compaction passes."),
    ("kos_copies_bytes", "Current size of the cached copies of sealed files, in bytes."),
    ("kos_copies_made_total", "Cached copies of sealed files that were created."),
    ("kos_disk_bytes_read_total", "Bytes of shards read from the nodes' disks."),
    ("kos_disk_failed", "1 for each disk that has failed, is missing or is not responding."),
    ("kos_gpu_busy_percent", "GPU utilization, in percent."),
    ("kos_gpu_bytes_used", "Bytes of GPU memory in use by all programs."),
    ("kos_gpu_errors_corrected", "GPU memory errors that ECC corrected."),
    ("kos_gpu_errors_uncorrected", "GPU memory errors that ECC could not correct."),
    ("kos_gpu_temperature_celsius", "GPU temperature, in degrees Celsius."),
    ("kos_gpu_tier_bytes_total", "Bytes of GPU memory reserved for files."),
    ("kos_gpu_tier_bytes_used", "Bytes of GPU memory that files occupy."),
    ("kos_job_calls_total", "Filesystem calls of a job."),
    ("kos_job_read_bytes_total", "Bytes read by the calls of a job."),
    ("kos_job_written_bytes_total", "Bytes written by the calls of a job."),
    ("kos_machine_calls_total", "Filesystem calls of a machine's mounts."),
    ("kos_machine_read_bytes_total", "Bytes read by the calls of a machine's mounts."),
    ("kos_machine_written_bytes_total", "Bytes written by the calls of a machine's mounts."),
    ("kos_mirror_lag_seconds", "Age of the last snapshot that a mirror's second site has confirmed."),
    ("kos_mirror_missing_files", "Paths that a mirror's copy lacks."),
    ("kos_mount_requests_total", "Requests that client mounts sent to the leader."),
    ("kos_nodes_bytes_read_total", "Bytes of shards read from other nodes."),
    ("kos_packed_files_total", "Small files that were packed into shared stripes."),
    ("kos_place_silences_total", "Times that the disk of a shard directory stopped responding."),
    ("kos_places_failed", "Shard directories that no longer accept writes."),
    ("kos_places_silent", "Shard directories whose disk is not responding."),
    ("kos_quota_bytes", "Bytes that count against the quota of a user or a directory."),
    ("kos_quota_bytes_max", "A quota's limit on bytes."),
    ("kos_quota_inodes", "Files and directories that count against the quota of a user or a directory."),
    ("kos_quota_inodes_max", "A quota's limit on inodes."),
    ("kos_ram_bytes_read_total", "Bytes of shards read from the local memory tier."),
    ("kos_rebuild_bytes_total", "Bytes that rebuilds read and wrote."),
    ("kos_rebuild_seconds_left", "Estimated seconds until the current rebuild finishes."),
    ("kos_rebuild_stripes_done", "Stripes that the current rebuild has finished."),
    ("kos_rebuild_stripes_left", "Stripes that are waiting to be rebuilt."),
    ("kos_rebuilds_failed_total", "Failed attempts to rebuild a stripe."),
    ("kos_recalled_bytes_total", "Bytes moved from disk back to the memory tier."),
    ("kos_scrub_bad_total", "Shards that the scrub found missing or corrupted."),
    ("kos_scrub_bytes_total", "Bytes that the scrub read and found intact."),
    ("kos_scrub_passes_total", "Completed scrubs of all shards."),
    ("kos_scrub_shards_total", "Shards that the scrub read."),
    ("kos_shards_bad_total", "Shards found missing or corrupted."),
    ("kos_shards_moved_total", "Shards moved to spread a stripe evenly."),
    ("kos_shards_repaired_total", "Missing or corrupted shards that were recreated."),
    ("kos_spilled_bytes_total", "Bytes moved from the memory tier to disk."),
    ("kos_stripes_by_spare", "Stripes with missing shards, by how many more shards they can lose."),
    ("kos_stripes_exposed", "Stripes whose erasure code cannot survive the loss of one data directory."),
    ("kos_stripes_freed_total", "Unused stripes whose space was freed."),
    ("kos_stripes_lost", "Stripes that have too few shards to be read."),
    ("kos_stripes_lost_total", "Reads that failed because too few shards were available."),
    ("kos_stripes_under_replicated", "Stripes that are missing at least one shard."),
    ("kos_stripes_under_spread", "Stripes with too many shards on one disk or machine."),
    ("kos_stripes_written_total", "Stripes that were written."),
    ("kos_upstream_bytes", "Size of all files of an upstream directory, at its last listing."),
    ("kos_upstream_bytes_here", "Bytes of an upstream directory that are stored in the cluster."),
    ("kos_upstream_fetched_bytes_total", "Bytes that were downloaded into an upstream directory."),
    ("kos_upstream_misses_total", "Files of an upstream directory for which a reader had to wait."),
    ("kos_upstream_opens_total", "Opens of files in an upstream directory."),
    ("kos_user_calls_total", "Filesystem calls of a user."),
    ("kos_user_read_bytes_total", "Bytes read by the calls of a user."),
    ("kos_user_written_bytes_total", "Bytes written by the calls of a user."),
];

/// Escapes `text` for use as the value of a label in the text format of Prometheus.
pub(crate) fn label(text: &str) -> String {
    text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

/// The `HELP` and `TYPE` lines that precede the samples of a metric family. `kind` is a Prometheus type, such as `counter`.
#[must_use]
pub fn metric_header(name: &str, kind: &str) -> String {
    let description = DESCRIPTIONS.iter().find(|(known, _)| *known == name);
    let help = description.map(|(_, help)| format!("# HELP {name} {help}\n")).unwrap_or_default();
    format!("{help}# TYPE {name} {kind}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that every metric in the manual has an entry in `DESCRIPTIONS`.
    ///
    /// The web console's tests run a similar check on the metrics of a real node. They cannot cover every
    /// metric, because some appear only with a GPU or during a rebuild.
    #[test]
    fn every_metric_in_the_manual_has_a_help_line() {
        let manual = include_str!("../../../docs/reference/metrics.md");
        let (of_the_node, _) = manual.split_once("## Gauges that the console adds").expect("the heading");
        let mut documented: Vec<_> = of_the_node.split('`').filter(|word| word.starts_with("kos_")).collect();
        documented.sort_unstable();
        documented.dedup();
        assert_eq!(documented, DESCRIPTIONS.iter().map(|(name, _)| *name).collect::<Vec<_>>());
    }
}
