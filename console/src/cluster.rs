//! Reads the cluster's health from `sys/status`, and each machine's resources from `nodes/`.

use crate::amount::{count, counted};
use crate::source::MountAccess;
use kos_view::status::StatusFields;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::{io, thread};

/// The maximum number of unreachable nodes that the health summary lists by name.
const LISTED_NODES_MAX: usize = 4;
/// Machines are queried by several threads in parallel. This is the minimum number of machines per thread.
const MACHINES_PER_THREAD_MIN: usize = 8;
const THREADS_MAX: usize = 16;
const NO_REDUNDANCY: &str =
    "Some data has no redundancy left. Another node failure would make that data unreadable.";

/// The fields of `sys/status` that the console displays.
#[derive(Debug, Deserialize)]
pub(crate) struct ClusterStatus {
    pub(crate) health: String,
    pub(crate) nodes: Vec<NodeSummary>,
    pub(crate) nodes_may_fail: Option<u64>,
    #[serde(default)]
    leader_may_fail: bool,
    pub(crate) workers: Vec<WorkerSlots>,
    pub(crate) leader: u64,
    pub(crate) under_replicated_stripes: u64,
    #[serde(default)]
    pub(crate) lost_stripes: u64,
    pub(crate) under_spread_stripes: u64,
    #[serde(default)]
    pub(crate) remarks: Vec<String>,
    #[serde(default)]
    pub(crate) maintenance: Vec<Maintenance>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Maintenance {
    pub(crate) machine: String,
    pub(crate) reason: String,
}

#[derive(Debug, Deserialize)]
pub(crate) struct NodeSummary {
    pub(crate) id: u64,
    pub(crate) addr: String,
    pub(crate) host: String,
    pub(crate) state: String,
    pub(crate) rack: Option<String>,
    /// The state of the node's metadata replica, if it has one.
    pub(crate) copy: Option<String>,
    pub(crate) bytes_total: Option<u64>,
    pub(crate) bytes_free: Option<u64>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct WorkerSlots {
    pub(crate) name: String,
    pub(crate) slots: u64,
    pub(crate) busy: u64,
}

impl NodeSummary {
    /// Returns the name of the node's directory in `nodes/`.
    pub(crate) fn name(&self) -> String {
        if self.addr.is_empty() { self.host.clone() } else { format!("node-{}", self.id) }
    }

    pub(crate) fn is_reachable(&self) -> bool {
        ["up", "draining"].contains(&&*self.state)
    }
}

/// The summary of the cluster's health at the top of a page.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HealthSummary {
    pub(crate) sign: &'static str,
    /// The CSS class that sets the colour: empty, `bad` or `worse`.
    pub(crate) class: &'static str,
    /// The health in one word, shown in the header of every page.
    pub(crate) word: &'static str,
    pub(crate) text: String,
    /// A second sentence about the remaining risk, such as how many nodes can fail without data loss.
    pub(crate) more: String,
}

impl ClusterStatus {
    pub(crate) fn of(source: &MountAccess) -> io::Result<Self> {
        serde_json::from_str(&source.read("sys/status")?).map_err(io::Error::from)
    }

    /// Summarizes the cluster's health, reporting only the most severe problem.
    pub(crate) fn health_summary(&self) -> HealthSummary {
        let bad = |text: String, more: &str| HealthSummary {
            sign: "▲",
            class: "bad",
            word: "degraded",
            text,
            more: more.to_owned(),
        };
        let unreachable: Vec<_> =
            self.nodes.iter().filter(|node| !node.is_reachable()).map(NodeSummary::name).collect();
        if self.lost_stripes > 0 {
            let text = format!(
                "Some file data is unreadable: too many shards are missing from {}.",
                counted(self.lost_stripes, "stripe")
            );
            return HealthSummary { sign: "■", class: "worse", word: "critical", ..bad(text, "") };
        }
        if !unreachable.is_empty() {
            let verb = if unreachable.len() == 1 { "is" } else { "are" };
            let subject = if unreachable.len() > LISTED_NODES_MAX {
                counted(unreachable.len() as u64, "node")
            } else {
                unreachable.join(", ")
            };
            let more = if self.nodes_may_fail == Some(0) { NO_REDUNDANCY } else { "" };
            return bad(format!("{subject} {verb} unreachable. No data loss has been detected."), more);
        }
        if self.under_replicated_stripes > 0 {
            let lack = counted(self.under_replicated_stripes, "stripe");
            return bad(
                "Redundancy is being restored. No data loss has been detected.".into(),
                &format!("{lack} left to rebuild."),
            );
        }
        if self.health != "ok" {
            return bad("The cluster is degraded.".to_owned(), "");
        }
        let text = match self.nodes.len() {
            1 => "The node is up, and all data is intact.".to_owned(),
            nodes => format!("All {} nodes are up, and all data is intact.", count(nodes as u64)),
        };
        HealthSummary { sign: "✓", class: "", word: "healthy", text, more: self.fault_tolerance_text() }
    }

    fn fault_tolerance_text(&self) -> String {
        let leader =
            self.nodes.iter().find(|node| node.id == self.leader).map(NodeSummary::name).unwrap_or_default();
        match self.nodes_may_fail {
            _ if self.nodes.len() < 2 => String::new(),
            None => String::new(),
            Some(1) if self.leader_may_fail => "Any one node can fail without data loss.".to_owned(),
            Some(nodes @ 2..) if self.leader_may_fail => {
                format!("Any {nodes} nodes can fail without data loss.")
            }
            Some(0) => "The failure of a single node could cause data loss.".to_owned(),
            Some(1) => format!("Any one node except {leader} can fail without data loss."),
            Some(nodes) => format!("Any {nodes} nodes except {leader} can fail without data loss."),
        }
    }

    /// Returns the busy and total task slots of a node's workers, or `None` if the node runs no jobs.
    pub(crate) fn slots(&self, node: &NodeSummary) -> Option<(u64, u64)> {
        let name = node.name();
        let own = self.workers.iter().filter(|worker| worker_is_on_node(&worker.name, &name));
        own.map(|worker| (worker.busy, worker.slots)).reduce(|(busy, slots), (b, s)| (busy + b, slots + s))
    }
}

/// Returns whether a worker belongs to a node, judging by their names. A worker is an agent process that runs
/// jobs. A worker that manages the whole machine has the same name as the node. Other workers are named
/// `NODE-NUMBER`.
pub(crate) fn worker_is_on_node(worker: &str, node: &str) -> bool {
    let rest = worker.strip_prefix(node);
    rest.is_some_and(|rest| {
        rest.is_empty() || rest.strip_prefix('-').is_some_and(|number| number.parse::<u32>().is_ok())
    })
}

/// One paragraph of `key value` lines from a control file.
#[derive(Debug, Default, Clone)]
pub(crate) struct KeyValues(BTreeMap<String, String>);

impl KeyValues {
    pub(crate) fn parse(text: &str) -> Self {
        let pair = |line: &str| line.split_once(' ').map(|(key, value)| (key.to_owned(), value.to_owned()));
        Self(text.lines().filter_map(pair).collect())
    }

    /// Parses each paragraph of `text` separately.
    pub(crate) fn parse_paragraphs(text: &str) -> Vec<Self> {
        text.split("\n\n").map(Self::parse).filter(|lines| !lines.0.is_empty()).collect()
    }

    /// Returns the value of `key`, or `None` if it is absent, empty or `unknown`.
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str).filter(|word| *word != "unknown" && !word.is_empty())
    }

    pub(crate) fn number(&self, key: &str) -> Option<u64> {
        self.get(key)?.parse().ok()
    }

    pub(crate) const fn all(&self) -> &BTreeMap<String, String> {
        &self.0
    }
}

/// Used bytes and total bytes, if known.
pub(crate) type ByteUsage = Option<(u64, u64)>;

/// A machine's resources and their usage. Values that the machine does not report are `None` or empty.
#[derive(Debug, Default)]
pub(crate) struct MachineResources {
    /// The one-minute load average and the number of cores.
    pub(crate) load: Option<(f64, u64)>,
    pub(crate) memory: ByteUsage,
    /// The usage of the memory tier, the part of RAM that stores file data.
    pub(crate) tier: ByteUsage,
    pub(crate) gpus: Vec<KeyValues>,
}

impl MachineResources {
    /// Reads the resources of all `nodes`, in parallel if there are many. The spawned threads inherit the
    /// calling thread's credentials.
    pub(crate) fn all<'a>(source: &MountAccess, nodes: &'a [NodeSummary]) -> Vec<(&'a NodeSummary, Self)> {
        let query = |nodes: &'a [NodeSummary]| {
            nodes.iter().map(|node| (node, Self::of(source, node))).collect::<Vec<_>>()
        };
        if nodes.len() <= MACHINES_PER_THREAD_MIN {
            return query(nodes);
        }
        thread::scope(|scope| {
            let parts = nodes.chunks(MACHINES_PER_THREAD_MIN.max(nodes.len().div_ceil(THREADS_MAX)));
            let spawned: Vec<_> = parts.map(|nodes| scope.spawn(move || query(nodes))).collect();
            let results = spawned
                .into_iter()
                .map(|spawned| spawned.join().unwrap_or_else(|e| std::panic::resume_unwind(e)));
            results.flatten().collect()
        })
    }

    fn of(source: &MountAccess, node: &NodeSummary) -> Self {
        if !node.is_reachable() {
            return Self::default();
        }
        let name = node.name();
        let [cpu, memory] =
            ["cpu", "memory"].map(|file| KeyValues::parse(&source.read_node_file(&name, file)));
        let load = cpu.get("load").and_then(|load| load.split(' ').next()?.parse().ok());
        let total = memory.number("bytes_total");
        let used =
            memory.number("bytes_available").zip(total).map(|(free, total)| total.saturating_sub(free));
        Self {
            load: load.zip(cpu.number("cores_usable").or_else(|| cpu.number("cores"))),
            memory: used.zip(total),
            tier: memory
                .number("tier_bytes_used")
                .zip(memory.number("tier_bytes_total").filter(|&all| all > 0)),
            gpus: KeyValues::parse_paragraphs(&source.read_node_file(&name, "gpus")),
        }
    }
}

/// Groups the running jobs by worker and then by job name. Each value holds the number of running tasks and
/// the ID of one job with that name.
pub(crate) fn running_jobs_by_worker(
    source: &MountAccess,
    jobs: &[StatusFields],
) -> BTreeMap<String, BTreeMap<String, (u64, u64)>> {
    let names: BTreeMap<_, _> = jobs.iter().map(|job| (job.count("id"), job.display("name"))).collect();
    let placements = source.rows("sched/running");
    // If the leader runs an older kosfs version, `sched/running` does not exist. Fall back to the job list,
    // which names only one node per job.
    let (placements, tasks) =
        if placements.is_empty() { (jobs, "tasks_running") } else { (&placements[..], "tasks") };
    let mut runs: BTreeMap<String, BTreeMap<String, (u64, u64)>> = BTreeMap::new();
    for placement in placements {
        let id = placement.count("id");
        let name = names.get(&id).cloned().unwrap_or_else(|| format!("job {id}"));
        let known = runs.entry(placement.display("node")).or_default().entry(name).or_insert((0, id));
        *known = (known.0 + placement.count(tasks), id);
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(fields: &str) -> ClusterStatus {
        let text = r#"{"health":"ok","nodes":[{"id":1,"addr":"","host":"box","state":"up"},
            {"id":2,"addr":"10.0.0.2:7660","host":"b","state":"up"}],"workers":[],"leader":1,
            "under_replicated_stripes":0,"under_spread_stripes":0,"nodes_may_fail":1}"#;
        let mut body: serde_json::Value = serde_json::from_str(text).expect("json");
        let more: serde_json::Value = serde_json::from_str(fields).expect("json");
        let (Some(body_fields), Some(more)) = (body.as_object_mut(), more.as_object()) else {
            panic!("objects")
        };
        body_fields.extend(more.clone());
        serde_json::from_value(body).expect("a status")
    }

    #[test]
    fn health_summary_reports_most_severe_problem() {
        let summary = |fields: &str| {
            let HealthSummary { class, text, .. } = cluster(fields).health_summary();
            format!("{class}: {text}")
        };
        let unreachable = r#""nodes":[{"id":3,"addr":"a","host":"c","state":"down"}],"health":"degraded""#;
        assert_eq!(summary("{}"), ": All 2 nodes are up, and all data is intact.");
        assert_eq!(
            summary(&format!("{{{unreachable}}}")),
            "bad: node-3 is unreachable. No data loss has been detected."
        );
        assert_eq!(
            summary(&format!(r#"{{{unreachable},"lost_stripes":1}}"#)),
            "worse: Some file data is unreadable: too many shards are missing from 1 stripe."
        );
        assert_eq!(
            summary(r#"{"health":"degraded","under_replicated_stripes":3}"#),
            "bad: Redundancy is being restored. No data loss has been detected."
        );
        assert_eq!(summary(r#"{"health":"degraded"}"#), "bad: The cluster is degraded.");
        assert_eq!(
            cluster("{}").health_summary().more,
            "Any one node except box can fail without data loss."
        );
    }

    #[test]
    fn workers_belong_to_their_nodes() {
        assert!(
            worker_is_on_node("box", "box")
                && worker_is_on_node("box-12", "box")
                && worker_is_on_node("node-1", "node-1")
        );
        assert!(
            !worker_is_on_node("box-a", "box")
                && !worker_is_on_node("node-12", "node-1")
                && !worker_is_on_node("boxer", "box")
        );
    }

    #[test]
    fn unknown_values_parse_as_none() {
        let lines = KeyValues::parse_paragraphs(
            "gpu 0\nmodel A 100\nbytes_total unknown\n\ngpu 1\nbytes_total 5\n\n",
        );
        assert_eq!(lines.len(), 2);
        assert_eq!((lines[0].get("model"), lines[0].number("bytes_total")), (Some("A 100"), None));
        assert_eq!(lines[1].number("bytes_total"), Some(5));
    }
}
