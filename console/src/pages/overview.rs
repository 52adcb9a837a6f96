//! The overview page: cluster health, free capacity, charts of the last hour, waiting jobs and recent events.

use super::jobs::JobRow;
use super::{PageFrame, rebuild, remarks, truncated};
use crate::amount::{Bar, count, counted, size};
use crate::cluster::{ClusterStatus, KeyValues, MachineResources};
use crate::events;
use crate::jobs::{JobCounts, since, waiting};
use crate::load::{self, Ranking};
use crate::metrics::{Chart, MetricSamples, integer};
use crate::service::{self, Service};
use crate::source::MountAccess;
use askama::Template;
use kos_view::status::{StatusFields, format_span};
use std::fmt::Write as _;
use std::io;

const EVENTS_MAX: usize = 8;
const WAITING_MAX: usize = 8;
const SERVICES_MAX: usize = 8;
/// The number of points in the SVG chart that is shown without JavaScript.
const STEPS: usize = 120;
/// The maximum number of nodes shown. Unreachable nodes are listed first.
const NODES_MAX: usize = 64;
const DISKS_NOTE: &str = "excluding parity. These sizes count the space for file data. \
    The Storage page shows whole disks, which also hold parity and other programs' files.";

#[derive(Debug, Template)]
#[template(path = "overview.html")]
pub(crate) struct OverviewPage {
    pub(crate) frame: PageFrame,
    pub(crate) remarks: Vec<String>,
    pub(crate) rebuild: Option<(String, Bar)>,
    pub(crate) amounts: Vec<CapacityGauge>,
    pub(crate) charts: Vec<Chart>,
    pub(crate) load: Vec<Ranking>,
    pub(crate) services: Vec<ServiceRow>,
    pub(crate) counts: Vec<JobGroupCount>,
    pub(crate) waiting: Vec<JobRow>,
    pub(crate) nodes: Vec<NodeCell>,
    pub(crate) events: Vec<EventRow>,
}

/// The free and total capacity of a resource: the memory tier, GPU memory or disks.
#[derive(Debug)]
pub(crate) struct CapacityGauge {
    pub(crate) name: &'static str,
    pub(crate) file: &'static str,
    pub(crate) free: String,
    pub(crate) total: String,
    pub(crate) bar: Bar,
    pub(crate) more: String,
}

impl CapacityGauge {
    fn new(name: &'static str, file: &'static str, (used, total): (u64, u64), more: String) -> Self {
        let free = size(total.saturating_sub(used));
        Self { name, file, free, total: size(total), bar: Bar::used(used, total), more }
    }
}

#[derive(Debug)]
pub(crate) struct JobGroupCount {
    pub(crate) view: &'static str,
    pub(crate) class: &'static str,
    pub(crate) sign: &'static str,
    pub(crate) number: String,
    pub(crate) word: &'static str,
}

#[derive(Debug)]
pub(crate) struct ServiceRow {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) address: String,
    /// A sentence that says how many of the service's instances are healthy.
    pub(crate) how: String,
    pub(crate) is_serving: bool,
}

#[derive(Debug)]
pub(crate) struct NodeCell {
    pub(crate) name: String,
    pub(crate) answers: bool,
    pub(crate) load: String,
    pub(crate) bar: Option<Bar>,
}

#[derive(Debug)]
pub(crate) struct EventRow {
    pub(crate) time: String,
    pub(crate) ago: String,
    pub(crate) kind: String,
    pub(crate) text: String,
}

impl OverviewPage {
    pub(crate) fn of(source: &MountAccess) -> io::Result<Self> {
        let cluster = ClusterStatus::of(source)?;
        let machines = MachineResources::all(source, &cluster.nodes);
        let cells = machines.iter().map(|(node, machine)| NodeCell {
            name: node.name(),
            answers: node.is_reachable(),
            load: machine.load.map(|(load, cores)| format!("{load:.0} / {cores}")).unwrap_or_default(),
            bar: machine.load.map(|(load, cores)| Bar::new(&[("", load.round() as u64)], cores)),
        });
        let mut nodes: Vec<_> = cells.collect();
        nodes.sort_by_key(|cell| cell.answers);
        nodes.truncate(NODES_MAX);
        let (jobs, queued, services) =
            (JobCounts::of(source)?, waiting(source, WAITING_MAX)?, services(source)?);
        let mut frame = PageFrame::new(source, &cluster, "/", "Overview");
        frame.note_omitted("Queued jobs", jobs.queued(), queued.len(), "jobs/queued");
        frame.note_omitted("Nodes", cluster.nodes.len(), NODES_MAX, "nodes");
        let load = load::rankings(source);
        for Ranking { title, total, .. } in &load {
            frame.note_omitted(
                &format!("Load by {}", title.to_lowercase()),
                *total,
                load::ROWS_MAX,
                kos_types::calls::LOAD,
            );
        }
        if services.len() == SERVICES_MAX || jobs.running().max(jobs.queued()) > service::CANDIDATES_MAX {
            frame.notes.push("There may be more services. The Jobs page lists them.".to_owned());
        }
        Ok(Self {
            frame,
            rebuild: rebuild(&MetricSamples::of(source)),
            amounts: amounts(
                &KeyValues::parse(&source.read("sys/usage")?),
                source.rows("sys/memory").last(),
                machines.iter().map(|(_, machine)| machine),
            ),
            charts: Chart::all(source),
            load,
            services,
            counts: counts(&jobs),
            waiting: queued.iter().map(JobRow::new).collect(),
            nodes,
            events: last_events(source)?,
            remarks: remarks(&cluster),
        })
    }
}

/// Returns the SVG path of a chart, with gaps where there are no samples.
pub(super) fn path(chart: &Chart) -> String {
    let (mut path, mut is_drawing) = (String::new(), false);
    let steps = chart.steps(STEPS);
    for (nth, value) in steps.iter().enumerate() {
        let x = nth * STEPS / steps.len();
        if let Some(value) = value {
            // Writing to a `String` cannot fail.
            let _ = write!(path, "{}{x} {:.0}h1", if is_drawing { 'L' } else { 'M' }, 39.0 - value * 38.0);
        }
        is_drawing = value.is_some();
    }
    path
}

fn services(source: &MountAccess) -> io::Result<Vec<ServiceRow>> {
    let row = |(job, service): (StatusFields, Service)| ServiceRow {
        id: job.count("id"),
        name: truncated(&job.display("name"), 40),
        how: truncated(&service.health, 80),
        is_serving: service.is_serving,
        address: service.address,
    };
    Ok(service::all(source)?.into_iter().take(SERVICES_MAX).map(row).collect())
}

/// Describes how many bytes of the memory tier (the RAM that stores file data) are pinned, and how many were
/// spilled to disk. The argument is the totals row of `sys/memory`.
fn states(all: Option<&StatusFields>) -> String {
    let state = |(key, word)| {
        integer(all?, key).filter(|&bytes| bytes > 0).map(|bytes| format!("; {} {word}", size(bytes)))
    };
    [("pinned", "pinned"), ("spilled", "spilled to disk")].into_iter().filter_map(state).collect()
}

fn amounts<'a>(
    usage: &KeyValues,
    all: Option<&StatusFields>,
    machines: impl Iterator<Item = &'a MachineResources>,
) -> Vec<CapacityGauge> {
    let pair = |used: &str, total: &str| usage.number(used).zip(usage.number(total).filter(|&all| all > 0));
    let gpus: Vec<_> = machines.flat_map(|machine| &machine.gpus).collect();
    let sum = |key| gpus.iter().map(|gpu| gpu.number(key)).sum::<Option<u64>>();
    let memory = pair("ram_bytes_used", "ram_bytes_total");
    let disks = pair("bytes_used", "bytes_total");
    let gpu = sum("bytes_used").zip(sum("bytes_total").filter(|&all| all > 0));
    [
        memory.map(|of| {
            CapacityGauge::new(
                "Memory tier",
                "sys/usage",
                of,
                format!("{} used by files{}", size(of.0), states(all)),
            )
        }),
        gpu.map(|of| CapacityGauge::new("GPU memory", "nodes/*/gpus", of, counted(gpus.len() as u64, "GPU"))),
        disks.map(|of| {
            CapacityGauge::new("Disks", "sys/usage", of, format!("{} used, {DISKS_NOTE}", size(of.0)))
        }),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Returns the job counts in the same groups that the job list page uses.
fn counts(all: &JobCounts) -> Vec<JobGroupCount> {
    let words = [
        ("running", "on", "●", "running"),
        ("queued", "", "○", "queued"),
        ("failed", "act", "✕", "failed"),
        ("cancelled", "", "–", "cancelled"),
        ("done", "", "✓", "done"),
    ];
    let more = if all.is_truncated { "+" } else { "" };
    let count = |((view, class, sign, word), number)| {
        let class = if number == 0 { "" } else { class };
        JobGroupCount { view, class, sign, number: count(number) + more, word }
    };
    words.into_iter().zip(all.views).map(count).collect()
}

/// Returns the latest events, newest first.
fn last_events(source: &MountAccess) -> io::Result<Vec<EventRow>> {
    let event = |event: events::Event| EventRow {
        ago: format_span(since(event.seconds())),
        text: truncated(&event.text, 240),
        time: event.time,
        kind: event.kind,
    };
    Ok(events::last(source, EVENTS_MAX)?.into_iter().rev().map(event).collect())
}
