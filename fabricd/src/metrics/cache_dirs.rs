//! Renders the usage and the counters of cache directories.

use std::fmt::Write as _;

use kos_core::cache_dir::{self, CacheDir};
use kos_core::{read, visibility};
use kos_types::{Result, Viewer, lock};

use super::help::metric_header;
use super::table::{OptionalCell, TextCell, TsvTable};
use crate::committer::NodeState;
use crate::storage::cache_dirs::CacheCounters;

/// The label of each `EvictionReason`, in the order of its variants.
const REASONS: [&str; 4] = ["limit", "idle", "pool", "lost"];

type MetricValue = fn(&CacheDir, &CacheCounters) -> Option<u64>;

/// The metrics that have one value per cache, as (name, type, value).
const METRICS: [(&str, &str, MetricValue); 8] = [
    ("kos_cache_bytes", "gauge", |cache, _| Some(cache.bytes)),
    ("kos_cache_bytes_max", "gauge", |cache, _| cache.limits.bytes),
    ("kos_cache_inodes", "gauge", |cache, _| Some(cache.inodes)),
    ("kos_cache_inodes_max", "gauge", |cache, _| cache.limits.inodes),
    ("kos_cache_idle_seconds", "gauge", |cache, _| cache.limits.idle_secs),
    ("kos_cache_opens_total", "counter", |_, counters| Some(counters.opens)),
    ("kos_cache_misses_total", "counter", |_, counters| Some(counters.misses)),
    ("kos_cache_evicted_age_seconds", "gauge", |_, counters| counters.evicted_age.map(|age| age.as_secs())),
];

fn caches(node: &NodeState) -> Result<Vec<(CacheDir, CacheCounters)>> {
    let caches = cache_dir::all(&*node.db)?;
    let counters = lock(&node.cache_dirs.counters);
    Ok(caches
        .into_iter()
        .filter(|cache| !cache.is_upstream)
        .map(|cache| (cache, counters.get(&cache.root).copied().unwrap_or_default()))
        .collect())
}

/// Renders `sys/caches`, with one row per cache directory that `viewer` may know.
pub(crate) fn table(node: &NodeState, viewer: &Viewer) -> Result<String> {
    let mut table = TsvTable::new([
        "path",
        "inode",
        "bytes",
        "bytes_max",
        "inodes",
        "inodes_max",
        "idle_seconds",
        "opens",
        "evicted_limit",
        "evicted_idle",
        "evicted_pool",
        "evicted_lost",
        "evicted_age_seconds",
        "misses",
    ]);
    for (CacheDir { root, limits, bytes, inodes, .. }, counters) in caches(node)? {
        if visibility::may_know(&*node.db, viewer, root) != Ok(true) {
            continue;
        }
        let [limit, idle, pool, lost] = counters.evicted;
        table.row([
            &TextCell(&read::path_below_mount(&*node.db, root).unwrap_or_default()),
            &root.0,
            &bytes,
            &OptionalCell(limits.bytes),
            &inodes,
            &OptionalCell(limits.inodes),
            &OptionalCell(limits.idle_secs),
            &counters.opens,
            &limit,
            &idle,
            &pool,
            &lost,
            &OptionalCell(counters.evicted_age.map(|age| age.as_secs())),
            &counters.misses,
        ]);
    }
    Ok(table.text())
}

/// Renders the cache directories' part of `sys/metrics`.
pub(crate) fn prometheus(node: &NodeState) -> Result<String> {
    let (caches, mut text) = (caches(node)?, String::new());
    if caches.is_empty() {
        return Ok(text);
    }
    for (name, kind, value) in METRICS {
        text += &metric_header(name, kind);
        for (cache, counters) in &caches {
            text.extend(
                value(cache, counters).map(|value| format!("{name}{{inode=\"{}\"}} {value}\n", cache.root.0)),
            );
        }
    }
    let name = "kos_cache_evictions_total";
    text += &metric_header(name, "counter");
    for (cache, counters) in &caches {
        for (reason, count) in REASONS.into_iter().zip(counters.evicted) {
            let _ = writeln!(text, "{name}{{inode=\"{}\",reason=\"{reason}\"}} {count}", cache.root.0);
        }
    }
    Ok(text)
}
