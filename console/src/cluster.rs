//! Reads the cluster's health from `sys/status`, and each machine's resources from `nodes/`.

use crate::amount::{count, counted};
use crate::source::Source;
use kos_view::status::Status;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::{io, thread};

/// The maximum number of unreachable nodes that the health summary lists by name.
const NAMED_MAX: usize = 4;
/// The minimum number of machines that each thread queries, one after another.
const ASKED_IN_A_ROW: usize = 8;
const THREADS_MAX: usize = 16;
const NO_REDUNDANCY: &str =
    "Some data has no redundancy left. Another node failure would make that data unreadable.";

/// The fields of `sys/status` that the console displays.
#[derive(Debug, Deserialize)]
pub(crate) struct Cluster {
    pub(crate) health: String,
    pub(crate) nodes: Vec<Node>,
    pub(crate) nodes_may_fail: Option<u64>,
    #[serde(default)]
    leader_may_fail: bool,
    pub(crate) workers: Vec<Worker>,
    pub(crate) leader: u64,
    pub(crate) under_replicated_stripes: u64,
    #[serde(default)]
    pub(crate) lost_stripes: u64,
    pub(crate) under_spread_stripes: u64,
    #[serde(default)]
    pub(crate) remarks: Vec<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) addr: String,
    pub(crate) host: String,
    pub(crate) state: String,
    pub(crate) rack: Option<String>,
    /// The state of the node's metadata replica, if it has one.
    pub(crate) copy: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Worker {
    pub(crate) name: String,
    pub(crate) slots: u64,
    pub(crate) busy: u64,
}

impl Node {
    /// Returns the name of the node's directory in `nodes/`.
    pub(crate) fn name(&self) -> String {
        if self.addr.is_empty() { self.host.clone() } else { format!("node-{}", self.id) }
    }

    pub(crate) fn answers(&self) -> bool {
        ["up", "draining"].contains(&&*self.state)
    }
}

/// The summary of the cluster's health at the top of a page.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Sentence {
    pub(crate) sign: &'static str,
    /// The CSS class that sets the colour: empty, `bad` or `worse`.
    pub(crate) class: &'static str,
    /// The health in one word, shown in the header of every page.
    pub(crate) word: &'static str,
    pub(crate) text: String,
    /// A second sentence about the remaining risk, such as how many nodes can fail without data loss.
    pub(crate) more: String,
}

impl Cluster {
    pub(crate) fn of(source: &Source) -> io::Result<Self> {
        serde_json::from_str(&source.read("sys/status")?).map_err(io::Error::from)
    }

    /// Summarizes the cluster's health, reporting only the most severe problem.
    pub(crate) fn sentence(&self) -> Sentence {
        let bad = |text: String, more: &str| Sentence {
            sign: "▲",
            class: "bad",
            word: "degraded",
            text,
            more: more.to_owned(),
        };
        let away: Vec<_> = self.nodes.iter().filter(|node| !node.answers()).map(Node::name).collect();
        if self.lost_stripes > 0 {
            let text = format!(
                "Some file data is unreadable: too many shards are missing from {}.",
                counted(self.lost_stripes, "stripe")
            );
            return Sentence { sign: "■", class: "worse", word: "critical", ..bad(text, "") };
        }
        if !away.is_empty() {
            let verb = if away.len() == 1 { "is" } else { "are" };
            let who =
                if away.len() > NAMED_MAX { counted(away.len() as u64, "node") } else { away.join(", ") };
            let more = if self.nodes_may_fail == Some(0) { NO_REDUNDANCY } else { "" };
            return bad(format!("{who} {verb} unreachable. No data loss has been detected."), more);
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
        Sentence { sign: "✓", class: "", word: "healthy", text, more: self.may_fail() }
    }

    fn may_fail(&self) -> String {
        let leader =
            self.nodes.iter().find(|node| node.id == self.leader).map(Node::name).unwrap_or_default();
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
    pub(crate) fn slots(&self, node: &Node) -> Option<(u64, u64)> {
        let name = node.name();
        let own = self.workers.iter().filter(|worker| is_on(&worker.name, &name));
        own.map(|worker| (worker.busy, worker.slots)).reduce(|(busy, slots), (b, s)| (busy + b, slots + s))
    }
}

/// Returns whether a worker belongs to a node. A worker that has the whole machine is named after the node;
/// other workers are named `NODE-NUMBER`.
pub(crate) fn is_on(worker: &str, node: &str) -> bool {
    let rest = worker.strip_prefix(node);
    rest.is_some_and(|rest| {
        rest.is_empty() || rest.strip_prefix('-').is_some_and(|number| number.parse::<u32>().is_ok())
    })
}

/// One paragraph of `key value` lines from a control file.
#[derive(Debug, Default, Clone)]
pub(crate) struct Lines(BTreeMap<String, String>);

impl Lines {
    pub(crate) fn of(text: &str) -> Self {
        let pair = |line: &str| line.split_once(' ').map(|(key, value)| (key.to_owned(), value.to_owned()));
        Self(text.lines().filter_map(pair).collect())
    }

    /// Parses each paragraph of `text` separately.
    pub(crate) fn all_of(text: &str) -> Vec<Self> {
        text.split("\n\n").map(Self::of).filter(|lines| !lines.0.is_empty()).collect()
    }

    /// Returns the value of `key`, or `None` if it is absent, empty or `unknown`.
    pub(crate) fn word(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str).filter(|word| *word != "unknown" && !word.is_empty())
    }

    pub(crate) fn number(&self, key: &str) -> Option<u64> {
        self.word(key)?.parse().ok()
    }

    pub(crate) const fn all(&self) -> &BTreeMap<String, String> {
        &self.0
    }
}

/// Used bytes and total bytes, if known.
pub(crate) type Usage = Option<(u64, u64)>;

/// A machine's resources and their usage. Values that the machine does not report are `None` or empty.
#[derive(Debug, Default)]
pub(crate) struct Machine {
    /// The one-minute load average and the number of cores.
    pub(crate) load: Option<(f64, u64)>,
    pub(crate) memory: Usage,
    /// The usage of the memory tier, the part of RAM that stores file data.
    pub(crate) tier: Usage,
    pub(crate) gpus: Vec<Lines>,
}

impl Machine {
    /// Reads the resources of all `nodes`, in parallel if there are many. The spawned threads inherit the
    /// calling thread's credentials.
    pub(crate) fn all<'a>(source: &Source, nodes: &'a [Node]) -> Vec<(&'a Node, Self)> {
        let ask =
            |nodes: &'a [Node]| nodes.iter().map(|node| (node, Self::of(source, node))).collect::<Vec<_>>();
        if nodes.len() <= ASKED_IN_A_ROW {
            return ask(nodes);
        }
        thread::scope(|scope| {
            let parts = nodes.chunks(ASKED_IN_A_ROW.max(nodes.len().div_ceil(THREADS_MAX)));
            let asked: Vec<_> = parts.map(|nodes| scope.spawn(move || ask(nodes))).collect();
            let told =
                asked.into_iter().map(|asked| asked.join().unwrap_or_else(|e| std::panic::resume_unwind(e)));
            told.flatten().collect()
        })
    }

    fn of(source: &Source, node: &Node) -> Self {
        if !node.answers() {
            return Self::default();
        }
        let name = node.name();
        let [cpu, memory] = ["cpu", "memory"].map(|file| Lines::of(&source.machine(&name, file)));
        let load = cpu.word("load").and_then(|load| load.split(' ').next()?.parse().ok());
        let total = memory.number("bytes_total");
        let used =
            memory.number("bytes_available").zip(total).map(|(free, total)| total.saturating_sub(free));
        Self {
            load: load.zip(cpu.number("cores_usable").or_else(|| cpu.number("cores"))),
            memory: used.zip(total),
            tier: memory
                .number("tier_bytes_used")
                .zip(memory.number("tier_bytes_total").filter(|&all| all > 0)),
            gpus: Lines::all_of(&source.machine(&name, "gpus")),
        }
    }
}

/// Groups the running jobs by worker and then by job name. Each value holds the number of running tasks and
/// the ID of one job with that name.
pub(crate) fn runs(source: &Source, jobs: &[Status]) -> BTreeMap<String, BTreeMap<String, (u64, u64)>> {
    let names: BTreeMap<_, _> = jobs.iter().map(|job| (job.count("id"), job.word("name"))).collect();
    let places = source.rows("sched/running");
    // A leader of an older version has no `sched/running`. Fall back to the job list, which names one node
    // per job.
    let (places, tasks) = if places.is_empty() { (jobs, "tasks_running") } else { (&places[..], "tasks") };
    let mut runs: BTreeMap<String, BTreeMap<String, (u64, u64)>> = BTreeMap::new();
    for place in places {
        let id = place.count("id");
        let name = names.get(&id).cloned().unwrap_or_else(|| format!("job {id}"));
        let known = runs.entry(place.word("node")).or_default().entry(name).or_insert((0, id));
        *known = (known.0 + place.count(tasks), id);
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(fields: &str) -> Cluster {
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
    fn the_worst_is_said_first() {
        let says = |fields: &str| {
            let Sentence { class, text, .. } = cluster(fields).sentence();
            format!("{class}: {text}")
        };
        let away = r#""nodes":[{"id":3,"addr":"a","host":"c","state":"down"}],"health":"degraded""#;
        assert_eq!(says("{}"), ": All 2 nodes are up, and all data is intact.");
        assert_eq!(
            says(&format!("{{{away}}}")),
            "bad: node-3 is unreachable. No data loss has been detected."
        );
        assert_eq!(
            says(&format!(r#"{{{away},"lost_stripes":1}}"#)),
            "worse: Some file data is unreadable: too many shards are missing from 1 stripe."
        );
        assert_eq!(
            says(r#"{"health":"degraded","under_replicated_stripes":3}"#),
            "bad: Redundancy is being restored. No data loss has been detected."
        );
        assert_eq!(says(r#"{"health":"degraded"}"#), "bad: The cluster is degraded.");
        assert_eq!(cluster("{}").sentence().more, "Any one node except box can fail without data loss.");
    }

    #[test]
    fn workers_belong_to_their_nodes() {
        assert!(is_on("box", "box") && is_on("box-12", "box") && is_on("node-1", "node-1"));
        assert!(!is_on("box-a", "box") && !is_on("node-12", "node-1") && !is_on("boxer", "box"));
    }

    #[test]
    fn what_is_unknown_is_not_there() {
        let lines = Lines::all_of("gpu 0\nmodel A 100\nbytes_total unknown\n\ngpu 1\nbytes_total 5\n\n");
        assert_eq!(lines.len(), 2);
        assert_eq!((lines[0].word("model"), lines[0].number("bytes_total")), (Some("A 100"), None));
        assert_eq!(lines[1].number("bytes_total"), Some(5));
    }
}
