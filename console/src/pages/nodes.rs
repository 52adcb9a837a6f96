//! The nodes page, which shows each node's load, memory, running jobs and GPUs.

use super::{PageFrame, truncated};
use crate::amount::{Bar, count, size};
use crate::cluster::{
    ByteUsage, ClusterStatus, KeyValues, MachineResources, running_jobs_by_worker, worker_is_on_node,
};
use crate::jobs::running;
use crate::source::MountAccess;
use askama::Template;
use std::collections::BTreeMap;
use std::io;

/// The maximum number of job names listed per node.
const JOBS_PER_NODE_MAX: usize = 3;
/// The number of nodes per page.
const NODES_MAX: usize = 32;
const GPUS_MAX: usize = 48;
/// The maximum number of running jobs whose names are looked up.
const JOBS_MAX: usize = 1000;

#[derive(Debug, Template)]
#[template(path = "nodes.html")]
pub(crate) struct NodesPage {
    pub(crate) frame: PageFrame,
    pub(crate) sentence: String,
    pub(crate) nodes: Vec<NodeRow>,
    /// The offset in the node list at which the next page starts.
    pub(crate) next: Option<usize>,
    pub(crate) gpus: Vec<GpuRow>,
    pub(crate) gpus_more: usize,
}

#[derive(Debug)]
pub(crate) struct NodeRow {
    pub(crate) name: String,
    /// The node's host name, rack, role (leader or metadata replica) and any abnormal state.
    pub(crate) details: String,
    pub(crate) state: String,
    pub(crate) answers: bool,
    pub(crate) load: Option<(Bar, String)>,
    pub(crate) memory: Option<(Bar, String)>,
    pub(crate) tier: Option<(Bar, String)>,
    pub(crate) disks: Option<(Bar, String)>,
    /// If the node is in maintenance, the reason and whether the node may be stopped.
    pub(crate) maintenance: Option<String>,
    /// The name and ID of jobs that are running on the node.
    pub(crate) runs: Vec<(String, u64)>,
    pub(crate) more: usize,
    pub(crate) busy: String,
}

#[derive(Debug)]
pub(crate) struct GpuRow {
    pub(crate) node: String,
    pub(crate) number: String,
    pub(crate) model: String,
    pub(crate) memory: Option<(Bar, String)>,
    pub(crate) busy: String,
    pub(crate) heat: String,
    pub(crate) free: Option<u64>,
}

fn of(usage: ByteUsage) -> Option<(Bar, String)> {
    usage.map(|(used, total)| (Bar::used(used, total), format!("{} of {}", size(used), size(total))))
}

impl NodesPage {
    pub(crate) fn of(source: &MountAccess, from: usize) -> io::Result<Self> {
        let mut cluster = ClusterStatus::of(source)?;
        cluster.nodes.sort_by_key(crate::cluster::NodeSummary::is_reachable);
        let running = running_jobs_by_worker(source, &running(source, JOBS_MAX)?);
        let rest = cluster.nodes.get(from..).unwrap_or_default();
        let (mut nodes, mut gpus) = (Vec::new(), Vec::new());
        for (node, machine) in MachineResources::all(source, &rest[..rest.len().min(NODES_MAX)]) {
            let name = node.name();
            let mut own: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
            for (job, &(tasks, id)) in running
                .iter()
                .filter(|(worker, _)| worker_is_on_node(worker, &name))
                .flat_map(|(_, jobs)| jobs)
            {
                own.entry(job).or_insert((0, id)).0 += tasks;
            }
            let mut jobs: Vec<_> = own
                .iter()
                .map(|(job, &(tasks, id))| {
                    let times = if tasks > 1 { format!(" ×{tasks}") } else { String::new() };
                    (truncated(job, 24) + &times, id)
                })
                .collect();
            let more = jobs.len().saturating_sub(JOBS_PER_NODE_MAX);
            jobs.truncate(JOBS_PER_NODE_MAX);
            gpus.extend(machine.gpus.iter().map(|lines| gpu(&name, lines)));
            nodes.push(NodeRow {
                details: node_details(node, &cluster),
                state: node.state.clone(),
                answers: node.is_reachable(),
                load: machine.load.map(|(load, cores)| {
                    (Bar::new(&[("", load.round() as u64)], cores), format!("{load:.1} / {cores}"))
                }),
                memory: of(machine.memory),
                tier: of(machine.tier),
                disks: of(disk_usage(source, node)),
                maintenance: maintenance(source, node, &cluster)?,
                runs: jobs,
                more,
                busy: cluster
                    .slots(node)
                    .map(|(busy, slots)| format!("{busy} / {slots}"))
                    .unwrap_or_default(),
                name,
            });
        }
        let gpus_more = gpus.len().saturating_sub(GPUS_MAX);
        // If not all GPUs fit on the page, show the GPUs with the most free memory.
        if gpus_more > 0 {
            gpus.sort_by_key(|gpu| std::cmp::Reverse(gpu.free));
            gpus.truncate(GPUS_MAX);
        }
        Ok(Self {
            frame: PageFrame::new(source, &cluster, "/nodes", "Nodes"),
            sentence: sentence(&cluster),
            nodes,
            next: (rest.len() > NODES_MAX).then(|| from + NODES_MAX),
            gpus,
            gpus_more,
        })
    }
}

/// Returns the used and total bytes of a node's disks. `sys/status` has these only for a member of a cluster.
fn disk_usage(source: &MountAccess, node: &crate::cluster::NodeSummary) -> ByteUsage {
    let of_devices = || {
        let dirs = KeyValues::parse_paragraphs(&source.read_node_file(&node.name(), "disks"));
        // Several directories may share a device.
        let devices: BTreeMap<_, _> = dirs
            .iter()
            .filter_map(|dir| {
                Some((dir.get("device"), dir.number("bytes_total").zip(dir.number("bytes_free"))?))
            })
            .collect();
        devices.into_values().reduce(|one, other| (one.0 + other.0, one.1 + other.1))
    };
    let (total, free) =
        node.bytes_total.zip(node.bytes_free).or_else(|| node.is_reachable().then(of_devices)?)?;
    Some((total.saturating_sub(free), total))
}

fn node_details(node: &crate::cluster::NodeSummary, cluster: &ClusterStatus) -> String {
    let leads = node.id == cluster.leader && cluster.nodes.len() > 1;
    let words = [
        Some(node.host.clone()).filter(|host| *host != node.name() && !host.is_empty()),
        node.rack.as_ref().map(|rack| format!("rack {rack}")),
        if leads {
            Some("leader".to_owned())
        } else {
            node.copy.as_ref().map(|how| format!("metadata replica: {how}"))
        },
        Some(node.state.clone()).filter(|state| state != "up"),
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn maintenance(
    source: &MountAccess,
    node: &crate::cluster::NodeSummary,
    cluster: &ClusterStatus,
) -> io::Result<Option<String>> {
    let machine = format!("node-{}", node.id);
    let Some(window) = cluster.maintenance.iter().find(|window| window.machine == machine) else {
        return Ok(None);
    };
    let reason = if window.reason.is_empty() {
        String::new()
    } else {
        format!(" ({})", truncated(&window.reason, 80))
    };
    let verdict =
        match kos_view::stop::risks(&serde_json::from_str(&source.read("sys/status")?)?, &machine).first() {
            _ if !node.is_reachable() => String::new(),
            Some(risk) => format!(" Do not stop it yet: {risk}."),
            None => " It may be stopped now.".to_owned(),
        };
    Ok(Some(format!("{machine} is in maintenance{reason}.{verdict}")))
}

fn sentence(cluster: &ClusterStatus) -> String {
    let reachable = cluster.nodes.iter().filter(|node| node.is_reachable()).count();
    let slots = cluster.workers.iter().map(|worker| (worker.busy, worker.slots));
    let (busy, slots) = slots.fold((0, 0), |(busy, slots), (b, s)| (busy + b, slots + s));
    let nodes = match (reachable, cluster.nodes.len()) {
        (1, 1) => "The node is up".to_owned(),
        (some, all) if some == all => format!("All {} nodes are up", count(all as u64)),
        (some, all) => format!("{some} of {all} nodes are up"),
    };
    // Show two separate counts instead of "N of M". Services occupy no task slots, so there may be more tasks
    // than slots.
    format!("{nodes}. Running tasks: {}. Task slots: {}.", count(busy), count(slots))
}

fn gpu(node: &str, lines: &KeyValues) -> GpuRow {
    let word = |key, unit| lines.get(key).map(|word| format!("{word} {unit}")).unwrap_or_default();
    let total = lines.number("bytes_total").filter(|&bytes| bytes > 0);
    GpuRow {
        node: node.to_owned(),
        number: lines.get("gpu").unwrap_or_default().to_owned(),
        model: lines.get("model").unwrap_or_default().to_owned(),
        memory: of(lines.number("bytes_used").zip(total)),
        free: total.zip(lines.number("bytes_used")).map(|(total, used)| total.saturating_sub(used)),
        busy: word("busy_percent", "%"),
        heat: word("temperature_celsius", "°C"),
    }
}
