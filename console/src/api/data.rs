//! API response bodies for jobs, nodes, devices and the export of the whole cluster state.

use crate::cluster::{ClusterStatus, KeyValues, MachineResources};
use crate::events::{self, Event};
use crate::job::{address_of, running_rows};
use crate::jobs::{JobFilter, JobListing, find, now};
use crate::response::{HttpError, HttpResponse, HttpResult};
use crate::source::{MountAccess, bytes};
use kos_view::status::StatusFields;
use serde::Serialize;
use serde_json::{Map, Value};
use std::io::{self, Seek, SeekFrom};
use utoipa::ToSchema;

const OUTPUT_BYTES_MAX: u64 = 1 << 20;
const TEXT_BYTES_MAX: u64 = 64 << 10;
/// The maximum number of events in an export.
const EVENTS_MAX: usize = 100;

type Fields = Map<String, Value>;

/// Returns the cluster status in the format of `kos status --json`.
pub(super) fn status(source: &MountAccess) -> io::Result<Fields> {
    Ok(serde_json::from_str(&source.read("sys/status")?)?)
}

fn non_null_fields(row: StatusFields) -> Fields {
    row.0.into_iter().filter(|(_, value)| !value.is_null()).collect()
}

pub(super) fn table(source: &MountAccess, file: &str) -> Vec<Fields> {
    source.rows(file).into_iter().map(non_null_fields).collect()
}

/// Converts `key value` lines to JSON fields. Numeric values become JSON numbers.
fn fields(lines: &KeyValues) -> Fields {
    let value = |text: &str| serde_json::from_str(text).map_or_else(|_text| text.into(), Value::Number);
    lines.all().keys().filter_map(|key| Some((key.clone(), value(lines.get(key)?)))).collect()
}

fn with_user(mut job: StatusFields) -> Fields {
    let user = job.display("uid").parse().ok().and_then(kos_types::accounts::user_name);
    job.0.insert("user".to_owned(), user.into());
    job.0
}

/// One page of jobs, newest first.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Jobs {
    /// Each job has the keys of its `status` file, plus `why` and `user`. Values that are not known yet are null.
    #[schema(value_type = Vec<Object>)]
    jobs: Vec<Fields>,
    /// The value to pass as `after` for the next page, or null on the last page.
    next: Option<u64>,
}

impl Jobs {
    pub(super) fn of(source: &MountAccess, filter: &JobFilter) -> io::Result<Self> {
        let found = find(source, filter)?;
        Ok(Self { jobs: found.jobs.into_iter().map(with_user).collect(), next: found.next })
    }
}

/// A job. It also has `user` and the keys of its `status` file, such as `id`, `name`, `state` and `exit`.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Job {
    #[serde(flatten)]
    #[schema(value_type = Object)]
    status: Fields,
    /// The reason why the job is waiting, or its progress.
    why: String,
    /// The nodes on which the job is running or last ran.
    nodes: Vec<String>,
    /// Resource usage, in seconds and bytes.
    #[schema(value_type = Object)]
    metrics: Fields,
    /// The current usage on each node, as in `sched/running`: `cores_used`, `cpu_seconds`, `memory_bytes` and others.
    /// `gpu_percent`, `gpu_memory_bytes` and `gpu_joules` are present if they are measured. Empty for a private job.
    #[schema(value_type = Vec<Object>)]
    running: Vec<Fields>,
    /// For a service, the address at which it accepts connections on every machine that runs jobs.
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<String>,
}

impl Job {
    pub(super) fn of(source: &MountAccess, id: u64) -> HttpResult<Self> {
        let text = |file: &str| {
            let text = source.read_head(&format!("jobs/{id}/{file}"), TEXT_BYTES_MAX);
            text.map_err(|why| HttpError::for_reading(&format!("job {id}"), why))
        };
        let status = StatusFields::parse(&text("status")?);
        Ok(Self {
            running: running_rows(source, &status).into_iter().map(non_null_fields).collect(),
            status: with_user(status),
            why: text("why")?.trim_end().to_owned(),
            nodes: text("nodes")?.lines().map(str::to_owned).collect(),
            metrics: non_null_fields(StatusFields::parse(&text("metrics")?)),
            address: address_of(source, id),
        })
    }
}

pub(super) fn output(source: &MountAccess, id: u64, file: &str, from: u64) -> HttpResult {
    if !["stdout", "stderr"].contains(&file) {
        return Err(HttpError::not_found("Unknown output stream. Use stdout or stderr."));
    }
    let at = |why| HttpError::for_reading(&format!("the output of job {id}"), why);
    let mut file = source.open(&format!("jobs/{id}/{file}")).map_err(at)?;
    let end = file.seek(SeekFrom::End(0))?;
    file.seek(SeekFrom::Start(from.min(end)))?;
    Ok(HttpResponse::new("application/octet-stream", bytes(&file, OUTPUT_BYTES_MAX)?))
}

/// A node. Values that its machine does not report are omitted.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Node {
    /// The name of the node's directory in `/kos/nodes`.
    name: String,
    id: u64,
    host: String,
    state: String,
    leads: bool,
    /// The one-minute load average.
    #[serde(skip_serializing_if = "Option::is_none")]
    load: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cores: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    memory_bytes_total: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    memory_bytes_used: Option<u64>,
    /// The size of the memory tier.
    #[serde(skip_serializing_if = "Option::is_none")]
    tier_bytes_total: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tier_bytes_used: Option<u64>,
    /// The number of task slots.
    #[serde(skip_serializing_if = "Option::is_none")]
    slots: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    busy: Option<u64>,
    #[schema(value_type = Vec<Object>)]
    gpus: Vec<Fields>,
}

impl Node {
    pub(super) fn all(source: &MountAccess) -> io::Result<Vec<Self>> {
        let cluster = ClusterStatus::of(source)?;
        let node = |(node, machine): (&crate::cluster::NodeSummary, MachineResources)| {
            let ((load, cores), (busy, slots)) = (machine.load.unzip(), cluster.slots(node).unzip());
            let (memory_bytes_used, memory_bytes_total) = machine.memory.unzip();
            let (tier_bytes_used, tier_bytes_total) = machine.tier.unzip();
            Self {
                name: node.name(),
                id: node.id,
                host: node.host.clone(),
                state: node.state.clone(),
                leads: node.id == cluster.leader,
                load,
                cores,
                memory_bytes_total,
                memory_bytes_used,
                tier_bytes_total,
                tier_bytes_used,
                slots,
                busy,
                gpus: machine.gpus.iter().map(fields).collect(),
            }
        };
        Ok(MachineResources::all(source, &cluster.nodes).into_iter().map(node).collect())
    }
}

/// A device. It also has the keys of its entry in `/kos/nodes/NODE/{cpu,memory,disks,gpus}`.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Device {
    node: String,
    /// `cpu`, `memory`, `disk` or `gpu`.
    kind: &'static str,
    #[serde(flatten)]
    #[schema(value_type = Object)]
    fields: Fields,
}

impl Device {
    pub(super) fn all(source: &MountAccess) -> io::Result<Vec<Self>> {
        let mut all = Vec::new();
        for node in
            ClusterStatus::of(source)?.nodes.iter().filter(|node| node.is_reachable()).map(|node| node.name())
        {
            for (kind, file) in [("cpu", "cpu"), ("memory", "memory"), ("disk", "disks"), ("gpu", "gpus")] {
                for lines in KeyValues::parse_paragraphs(&source.read_node_file(&node, file)) {
                    let mut fields = fields(&lines);
                    // Leave out these keys:
                    // - `cache`, `numa`, `share` and `file` can occur several times. The parser keeps only
                    //   the last value, which would be misleading.
                    // - `node` and `kind` would clash with the fields of `Device`.
                    fields.retain(|key, _| {
                        !["cache", "numa", "share", "file", "node", "kind"].contains(&&**key)
                    });
                    all.push(Self { node: node.clone(), kind, fields });
                }
            }
        }
        Ok(all)
    }
}

/// The whole cluster state. Its parts are read one after another, not atomically.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Export {
    /// The time of the export, in Unix seconds.
    time: u64,
    #[schema(value_type = Object)]
    status: Fields,
    nodes: Vec<Node>,
    devices: Vec<Device>,
    /// The newest world-readable jobs, up to 10,000.
    jobs: Jobs,
    /// The latest 100 events.
    events: Vec<Event>,
    /// The number of older events that `/api/events` can still deliver.
    events_omitted: usize,
    /// The contents of control files, keyed by path: `sched/usage`, `sched/running`, `sys/memory` and others.
    #[schema(value_type = Object)]
    files: Fields,
}

impl Export {
    pub(super) fn of(source: &MountAccess) -> io::Result<Self> {
        let tables = [
            "sched/usage",
            "sched/running",
            "sys/history",
            "sys/slow",
            "sys/memory",
            "sys/held",
            "sys/copies",
            "sys/caches",
            "sys/upstreams",
        ];
        let mut files = Fields::new();
        for file in tables.into_iter().filter(|file| source.read_optional(file).is_some()) {
            files.insert(file.to_owned(), table(source, file).into());
        }
        for file in ["sched/counts", "sched/metrics"] {
            files.extend(
                source
                    .read_optional(file)
                    .map(|text| (file.to_owned(), non_null_fields(StatusFields::parse(&text)).into())),
            );
        }
        let JobListing { jobs, is_truncated: is_cut } = JobListing::of(source)?;
        let next = jobs.last().filter(|_| is_cut).map(|job| job.count("id"));
        let mut events = events::all(source)?;
        let events_omitted = events.len().saturating_sub(EVENTS_MAX);
        events.drain(..events_omitted);
        Ok(Self {
            time: now(),
            status: status(source)?,
            nodes: Node::all(source)?,
            devices: Device::all(source)?,
            jobs: Jobs { jobs: jobs.into_iter().map(with_user).collect(), next },
            events,
            events_omitted,
            files,
        })
    }
}
