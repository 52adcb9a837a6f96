//! Compares the samples with what the hardware allows, and formats the report. This module does no I/O.

use super::mailbox::Machine;
use super::plan::{Plan, Scope, Space};
use super::workloads::{Sample, Workload};
use crate::jobs::table;
use serde::Serialize;
use std::collections::BTreeMap;

/// A resource counts as the limit if a workload reaches this share of its speed.
const SATURATED_SHARE: f64 = 0.7;
/// Otherwise, the CPU counts as the limit if the cores were this busy.
const SATURATED_CPU: f64 = 0.85;

pub(super) type Samples = BTreeMap<Workload, Sample>;

/// The field names of this type and its parts are the keys of `--json`.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    pub(super) version: String,
    pub(super) erasure_code: String,
    pub(super) machines: Vec<Machine>,
    pub(super) plan: Plan,
    /// The bytes per second that this machine's disks write without kosfs.
    pub(super) disk_speed: Option<f64>,
    pub(super) sections: Vec<Section>,
    pub(super) transports: Vec<super::transports::TransportSpeed>,
    pub(super) notes: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct Section {
    #[serde(flatten)]
    scope: Scope,
    results: BTreeMap<Workload, Row>,
}

#[derive(Debug, Serialize)]
struct Row {
    #[serde(flatten)]
    sample: Sample,
    unit: &'static str,
    speed: f64,
    /// `None` for a measurement of the hardware itself, and if a needed measurement is missing.
    hardware: Option<Comparison>,
}

#[derive(Debug, Serialize)]
struct Comparison {
    /// The slowest resource that the workload needs.
    resource: &'static str,
    /// The speed that the resource allows.
    speed: f64,
    share: f64,
    limit: &'static str,
}

impl Section {
    pub(super) fn new(scope: Scope, samples: &Samples, disk_speed: Option<f64>, space: &Space) -> Self {
        let row = |(&workload, &sample): (&Workload, &Sample)| {
            let hardware = slowest_resource(workload, samples, disk_speed, space).map(|(resource, speed)| {
                let share = sample.speed() / speed;
                let limit = if share >= SATURATED_SHARE {
                    resource
                } else if sample.cpu >= SATURATED_CPU {
                    "CPU"
                } else {
                    "kosfs"
                };
                Comparison { resource, speed, share, limit }
            });
            let unit = if workload.counts_bytes() { "bytes" } else { "operations" };
            (workload, Row { sample, unit, speed: sample.speed(), hardware })
        };
        Self { scope, results: samples.iter().map(row).collect() }
    }

    fn text(&self) -> String {
        let heading = match self.scope {
            Scope { machines: 1, threads: 1 } => "One thread".to_owned(),
            Scope { machines: 1, threads } => format!("One machine, {threads} threads"),
            Scope { machines, threads } => {
                format!("{machines} machines, {} threads in all", machines * threads)
            }
        };
        let mut rows =
            vec![["WORKLOAD", "SPEED", "CPU", "HARDWARE ALLOWS", "SHARE", "LIMIT"].map(str::to_owned)];
        for (workload, row) in &self.results {
            let speed =
                |speed| if workload.counts_bytes() { megabytes(speed) } else { format!("{speed:.0}/s") };
            let comparison = row.hardware.as_ref().map(|hardware| {
                let allowed = format!("{} ({})", speed(hardware.speed), hardware.resource);
                [allowed, percent(hardware.share), hardware.limit.to_owned()]
            });
            let [allowed, share, limit] = comparison.unwrap_or_default();
            rows.push([
                workload.title().to_owned(),
                speed(row.speed),
                percent(row.sample.cpu),
                allowed,
                share,
                limit,
            ]);
        }
        format!("{heading}\n{}", table::render(&rows, None))
    }
}

/// Returns the slowest resource that a workload needs, and the speed that it allows.
fn slowest_resource(
    workload: Workload,
    samples: &Samples,
    disk_speed: Option<f64>,
    space: &Space,
) -> Option<(&'static str, f64)> {
    let speed = |reference| samples.get(&reference).map(|sample| sample.speed());
    let expansion = match workload {
        Workload::MemoryCopy | Workload::TcpStream | Workload::TcpRoundTrips => return None,
        Workload::PageFaults | Workload::WriteSmall | Workload::ReadSmall | Workload::DeleteSmall => {
            return Some(("round trips", speed(Workload::TcpRoundTrips)?));
        }
        Workload::WriteMemory | Workload::WriteDisk => space.expansion,
        Workload::Read => 1.0,
    };
    let machines = space.machines as f64;
    let mut resources = vec![("memory", speed(Workload::MemoryCopy)?)];
    if space.machines > 1 {
        // The shards that a machine stores itself do not cross the network.
        resources.push(("network", speed(Workload::TcpStream)? * machines / (machines - 1.0)));
    }
    if workload == Workload::WriteDisk {
        // Assume that all machines have disks like this one's.
        resources.push(("disks", disk_speed? * machines));
    }
    let (resource, speed) = resources.into_iter().min_by(|one, other| one.1.total_cmp(&other.1))?;
    Some((resource, speed / expansion))
}

impl Report {
    pub(super) fn text(&self) -> String {
        let mut header = vec![format!("kosfs {}, erasure code {}", self.version, self.erasure_code)];
        for Machine { host, cores, processor, kernel, .. } in &self.machines {
            header.push(format!("{host}: {cores} x {processor}, Linux {kernel}"));
        }
        header
            .extend(self.disk_speed.map(|speed| format!("This machine's disks write {}.", megabytes(speed))));
        let mut parts = vec![header.join("\n")];
        parts.extend(self.sections.iter().map(Section::text));
        if !self.transports.is_empty() {
            let mut rows = vec![["NODE", "TRANSPORT", "READS OF 1 MiB", "READS OF 4 KiB"].map(str::to_owned)];
            rows.extend(self.transports.iter().map(|speed| {
                [
                    speed.node.to_string(),
                    speed.transport.clone(),
                    megabytes(speed.bytes_per_second),
                    format!("{:.0}/s", speed.round_trips_per_second),
                ]
            }));
            parts.push(format!("One connection from this machine\n{}", table::render(&rows, None)));
        }
        if !self.notes.is_empty() {
            parts.push(self.notes.join("\n"));
        }
        parts.join("\n\n")
    }
}

fn megabytes(bytes_per_second: f64) -> String {
    format!("{:.0} MB/s", bytes_per_second / 1e6)
}

fn percent(share: f64) -> String {
    format!("{:.0}%", share * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section(machines: usize, disk_speed: Option<f64>) -> Section {
        let samples = [
            (Workload::MemoryCopy, 9_000_000_000, 0.1),
            (Workload::TcpStream, 1_000_000_000, 0.1),
            (Workload::TcpRoundTrips, 10_000, 0.1),
            (Workload::WriteMemory, 900_000_000, 0.9),
            (Workload::WriteDisk, 150_000_000, 0.1),
            (Workload::PageFaults, 2500, 0.1),
            (Workload::Read, 600_000_000, 0.9),
        ];
        let samples = samples.map(|(workload, amount, cpu)| (workload, Sample { amount, seconds: 1.0, cpu }));
        let space = Space { nodes: Vec::new(), machines, expansion: 1.5 };
        Section::new(Scope { machines: 1, threads: 8 }, &samples.into(), disk_speed, &space)
    }

    #[test]
    fn shares_account_for_parity_and_local_shards() {
        let expected = "One machine, 8 threads
WORKLOAD               SPEED      CPU  HARDWARE ALLOWS        SHARE  LIMIT
plain memory copy      9000 MB/s  10%
plain TCP streams      1000 MB/s  10%
plain TCP round trips  10000/s    10%
write, class memory    900 MB/s   90%  1000 MB/s (network)    90%    network
write, class disk      150 MB/s   10%  200 MB/s (disks)       75%    disks
page faults            2500/s     10%  10000/s (round trips)  25%    kosfs
read                   600 MB/s   90%  1500 MB/s (network)    40%    CPU";
        assert_eq!(section(3, Some(100e6)).text(), expected);
    }

    #[test]
    fn only_measured_resources_are_compared() {
        let results = section(1, None).results;
        let resource = |workload| results[&workload].hardware.as_ref().map(|hardware| hardware.resource);
        assert_eq!([Workload::Read, Workload::WriteDisk].map(resource), [Some("memory"), None]);
    }
}
