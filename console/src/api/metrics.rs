//! The Prometheus endpoint: the contents of `sys/metrics`, followed by gauges derived from other control
//! files.

use crate::cluster::{ClusterStatus, KeyValues};
use crate::metrics::integer;
use crate::source::MountAccess;
use kos_types::JobState;
use kos_view::status::StatusFields;
use std::fmt::Write as _;
use std::io;

const PAGE_STATES: [&str; 7] = ["total", "free", "used", "pinned", "dirty", "shared", "spilled"];

pub(super) fn text(source: &MountAccess) -> io::Result<String> {
    let mut text = source.read("sys/metrics")?.to_string();
    let mut gauge = |name: &str, help: &str, values: Vec<(String, u64)>| {
        // Writing to a `String` cannot fail.
        if !values.is_empty() {
            let _ = write!(text, "# HELP kos_{name} {help}\n# TYPE kos_{name} gauge\n");
        }
        values.iter().for_each(|(labels, value)| _ = writeln!(text, "kos_{name}{labels} {value}"));
    };
    let one = |value: Option<u64>| value.map(|value| (String::new(), value)).into_iter().collect();
    let (cluster, usage) = (ClusterStatus::of(source)?, KeyValues::parse(&source.read("sys/usage")?));
    let reachable = cluster.nodes.iter().filter(|node| node.is_reachable()).count();
    gauge(
        "healthy",
        "1 if the cluster's health is ok, otherwise 0.",
        one(Some((cluster.health == "ok").into())),
    );
    gauge("nodes_up", "Nodes that are reachable.", one(Some(reachable as u64)));
    gauge("nodes_away", "Nodes that are unreachable.", one(Some((cluster.nodes.len() - reachable) as u64)));
    gauge("nodes_may_fail", "Nodes that can fail now without data loss.", one(cluster.nodes_may_fail));
    gauge("space_bytes", "Total space for files, in bytes.", one(usage.number("bytes_total")));
    gauge("space_free_bytes", "Free space for files, in bytes.", one(usage.number("bytes_free")));
    gauge("tier_bytes", "Size of the memory tier, in bytes.", one(usage.number("ram_bytes_total")));
    gauge(
        "tier_used_bytes",
        "Bytes of the memory tier that are in use.",
        one(usage.number("ram_bytes_used")),
    );
    gauge(
        "slots",
        "Task slots on all workers.",
        one(Some(cluster.workers.iter().map(|worker| worker.slots).sum())),
    );
    gauge(
        "slots_busy",
        "Task slots that are occupied.",
        one(Some(cluster.workers.iter().map(|worker| worker.busy).sum())),
    );

    let counts = StatusFields::parse(&source.read_optional("sched/counts").unwrap_or_default());
    let state =
        |state: &JobState| Some((format!("{{state=\"{state}\"}}"), integer(&counts, &state.to_string())?));
    gauge("jobs", "Number of jobs in each state.", JobState::ALL.iter().filter_map(state).collect());
    let why =
        |key: &String| Some((format!("{{why=\"{}\"}}", key.strip_prefix("why_")?), integer(&counts, key)?));
    gauge(
        "jobs_waiting",
        "Number of waiting jobs for each reason.",
        counts.0.keys().filter_map(why).collect(),
    );

    let mut memory = Vec::new();
    for row in source.rows("sys/memory") {
        let of = row.display("type").replace('\\', "\\\\").replace('"', "\\\"");
        let state = |state| Some((format!("{{type=\"{of}\",state=\"{state}\"}}"), integer(&row, state)?));
        memory.extend(PAGE_STATES.into_iter().filter_map(state));
    }
    gauge(
        "memory_bytes",
        "Bytes of the memory tier by memory type and state. The type named all is the total.",
        memory,
    );
    let snapshot_bytes = source.rows("sys/held").last().and_then(|all| integer(all, "bytes"));
    gauge("snapshots_bytes", "Bytes of data that only snapshots still use.", one(snapshot_bytes));
    Ok(text)
}
