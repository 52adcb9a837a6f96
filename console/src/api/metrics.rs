//! `sys/metrics`, and behind it what other files say, in Prometheus' form.

use crate::cluster::{Cluster, Lines};
use crate::figures::whole;
use crate::source::Source;
use kos_types::JobState;
use kos_view::status::Status;
use std::fmt::Write as _;
use std::io;

const PAGE_STATES: [&str; 7] = ["total", "free", "used", "pinned", "dirty", "shared", "spilled"];

pub(super) fn text(source: &Source) -> io::Result<String> {
    let mut text = source.read("sys/metrics")?.to_string();
    let mut gauge = |name: &str, help: &str, values: Vec<(String, u64)>| {
        // Text takes all that is written.
        if !values.is_empty() {
            let _ = write!(text, "# HELP kos_{name} {help}\n# TYPE kos_{name} gauge\n");
        }
        values.iter().for_each(|(labels, value)| _ = writeln!(text, "kos_{name}{labels} {value}"));
    };
    let one = |value: Option<u64>| value.map(|value| (String::new(), value)).into_iter().collect();
    let (cluster, usage) = (Cluster::of(source)?, Lines::of(&source.read("sys/usage")?));
    let answer = cluster.nodes.iter().filter(|node| node.answers()).count();
    gauge("healthy", "1 where sys/health says ok.", one(Some((cluster.health == "ok").into())));
    gauge("nodes_up", "Nodes that answer.", one(Some(answer as u64)));
    gauge("nodes_away", "Nodes that do not.", one(Some((cluster.nodes.len() - answer) as u64)));
    gauge("nodes_may_fail", "Nodes that may fail now without a loss.", one(cluster.nodes_may_fail));
    gauge("space_bytes", "Room for files.", one(usage.number("bytes_total")));
    gauge("space_free_bytes", "What is free of it.", one(usage.number("bytes_free")));
    gauge("tier_bytes", "Memory for files.", one(usage.number("ram_bytes_total")));
    gauge("tier_used_bytes", "What is used of it.", one(usage.number("ram_bytes_used")));
    gauge("slots", "Places for tasks.", one(Some(cluster.workers.iter().map(|worker| worker.slots).sum())));
    gauge(
        "slots_busy",
        "Those that are taken.",
        one(Some(cluster.workers.iter().map(|worker| worker.busy).sum())),
    );

    let counts = Status::parse(&source.newer("sched/counts").unwrap_or_default());
    let state =
        |state: &JobState| Some((format!("{{state=\"{state}\"}}"), whole(&counts, &state.to_string())?));
    gauge("jobs", "Jobs by their state.", JobState::ALL.iter().filter_map(state).collect());
    let why =
        |key: &String| Some((format!("{{why=\"{}\"}}", key.strip_prefix("why_")?), whole(&counts, key)?));
    gauge("jobs_waiting", "Jobs by why they do not run.", counts.0.keys().filter_map(why).collect());

    let mut memory = Vec::new();
    for row in source.rows("sys/memory") {
        let of = row.word("type").replace('\\', "\\\\").replace('"', "\\\"");
        let state = |state| Some((format!("{{type=\"{of}\",state=\"{state}\"}}"), whole(&row, state)?));
        memory.extend(PAGE_STATES.into_iter().filter_map(state));
    }
    gauge("memory_bytes", "What sys/memory says; the type all is the sum.", memory);
    let held = source.rows("sys/held").last().and_then(|all| whole(all, "bytes"));
    gauge("snapshots_bytes", "What only snapshots hold.", one(held));
    Ok(text)
}
