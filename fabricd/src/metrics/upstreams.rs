//! Renders the state and the counters of upstream and export directories.

use std::fmt::Write as _;

use kos_core::upstream::LinkRecord;
use kos_core::{read, visibility};
use kos_types::upstream::{LinkDirection, LinkStatus, SyncSummary};
use kos_types::{Kind, Result, Viewer, lock};

use super::help::metric_header;
use super::table::{OptionalCell, TextCell, TsvTable};
use crate::committer::NodeState;

struct LinkRow {
    status: LinkStatus,
    owner: u32,
    totals: SyncSummary,
    opens: u64,
    misses: u64,
    bytes_fetched: u64,
    is_fetching: bool,
}

type MetricValue = fn(&LinkRow) -> u64;

/// The metrics of each upstream directory, as (name, type, value).
const METRICS: [(&str, &str, MetricValue); 5] = [
    ("kos_upstream_bytes", "gauge", |row| row.totals.bytes),
    ("kos_upstream_bytes_here", "gauge", |row| row.status.bytes_here),
    ("kos_upstream_opens_total", "counter", |row| row.opens),
    ("kos_upstream_misses_total", "counter", |row| row.misses),
    ("kos_upstream_fetched_bytes_total", "counter", |row| row.bytes_fetched),
];

fn rows(node: &NodeState) -> Result<Vec<LinkRow>> {
    let mut rows = Vec::new();
    for link in LinkRecord::all(&*node.db)? {
        let status = match node.upstreams.status(&node.db, &link) {
            // Skip a directory that has just been removed, or is no longer an upstream or export directory.
            Err(e) if e.kind() == Kind::Stale => continue,
            status => status?,
        };
        let opens = lock(&node.cache_dirs.counters).get(&link.root).map_or(0, |counters| counters.opens);
        let (misses, bytes_fetched, is_fetching) = node
            .upstreams
            .with(&link, |state| (state.queue.misses, state.bytes_fetched, state.queue.is_fetching()));
        rows.push(LinkRow {
            totals: status.synced.unwrap_or_default().1,
            status,
            owner: link.owner.uid,
            opens,
            misses,
            bytes_fetched,
            is_fetching,
        });
    }
    Ok(rows)
}

/// Renders `sys/upstreams`, with one row per directory that `viewer` may list.
pub(crate) fn table(node: &NodeState, viewer: &Viewer) -> Result<String> {
    let mut table = TsvTable::new([
        "path",
        "inode",
        "kind",
        "address",
        "files",
        "bytes",
        "bytes_here",
        "skipped",
        "pending",
        "opens",
        "misses",
        "bytes_fetched",
        "synced",
        "state",
        "error",
    ]);
    for LinkRow { status, owner, totals, opens, misses, bytes_fetched, is_fetching } in rows(node)? {
        if visibility::may_list(&*node.db, viewer, status.root) != Ok(true) {
            continue;
        }
        // The error of an export can name a file in a closed subdirectory.
        let hides_error = status.direction == LinkDirection::Export && ![0, owner].contains(&viewer.uid);
        let error = if hides_error && !status.error.is_empty() {
            "only the owner sees the cause"
        } else {
            &status.error
        };
        let states =
            [(status.is_syncing, "syncing"), (is_fetching, "fetching"), (!status.error.is_empty(), "failed")];
        let address = match status.remote.strip_prefix('"') {
            Some(quoted) => quoted.split('"').next(),
            None => status.remote.split_ascii_whitespace().next(),
        };
        table.row([
            &TextCell(&read::path_below_mount(&*node.db, status.root).unwrap_or_default()),
            &status.root.0,
            &TextCell(if status.direction == LinkDirection::Upstream { "upstream" } else { "export" }),
            &TextCell(address.unwrap_or_default()),
            &totals.files,
            &totals.bytes,
            &status.bytes_here,
            &totals.skipped,
            &totals.pending,
            &opens,
            &misses,
            &bytes_fetched,
            &OptionalCell(status.synced.map(|(time, _)| time.secs)),
            &TextCell(states.iter().find(|(holds, _)| *holds).map_or("idle", |(_, word)| word)),
            &TextCell(error),
        ]);
    }
    Ok(table.text())
}

/// Renders the upstream directories' part of `sys/metrics`.
pub(crate) fn prometheus(node: &NodeState) -> Result<String> {
    let (mut rows, mut text) = (rows(node)?, String::new());
    rows.retain(|row| row.status.direction == LinkDirection::Upstream);
    for (name, kind, value) in METRICS.into_iter().filter(|_| !rows.is_empty()) {
        text += &metric_header(name, kind);
        for row in &rows {
            let _ = writeln!(text, "{name}{{inode=\"{}\"}} {}", row.status.root.0, value(row));
        }
    }
    Ok(text)
}
