//! `kos doctor`: checks this machine and the cluster for common problems.
//!
//! The `probes` module collects facts with a shell script. It runs the script locally, and as a job on each
//! worker. The `checks` module evaluates the facts without doing I/O. The `finding` module merges and prints
//! the results.

mod checks;
mod finding;
mod probes;
mod setup;
mod swap;
mod updatedb;

use crate::cli::progress::{Progress, Unit};
use crate::cli::{Exit, Failure, Outcome, print_line};
use crate::jobs::MountSelector;
use crate::jobs::tree::JobsDir;
use crate::node::status;
use crate::node::status::reading::read_within;
use crate::process::mounts;
use checks::Probe;
use finding::{Finding, Level};
use kos_fuse::probe::{self, ProbeOutcome};
use probes::Submitted;
use serde_json::{Value, json};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long one request to the mount may take.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exit codes: 0 no problems, 1 failure, 2 usage error, 3 not running, 4 problems were found."
)]
pub(crate) struct Doctor {
    /// Print a JSON array of objects with the fields `result`, `machine`, `check` and `message`
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    place: MountSelector,
}

pub(crate) fn run(args: &Doctor) -> Outcome {
    // Check this machine even if kosfs is not running, because the findings may explain why.
    let mount = find_mount(&args.place);
    let cluster = mount.as_ref().ok().map(|mount| (mount, status::read_cluster(mount).map(Value::Object)));
    let nodes = match &cluster {
        Some((_, Ok(status))) => list(status, "nodes"),
        _ => &[],
    };
    let arguments = probes::arguments(nodes);
    let mut probes = vec![probes::run_locally(&arguments)?];
    let host = probes[0].host().to_owned();
    // Try opening /dev/fuse only if kosfs is not mounted. An existing mount proves that FUSE works, even if
    // this user is not allowed to open the device.
    let open_device = || File::options().read(true).write(true).open("/dev/fuse").map(drop);
    let mut findings = vec![checks::fuse(&host, if mount.is_ok() { Ok(()) } else { open_device() })];
    match &cluster {
        Some((mount, Ok(status))) => {
            findings.push(checks::health(status));
            findings.extend(checks::transports(status));
            probes.extend(probe_workers(mount, status, &arguments, &host, &mut findings));
            findings.extend(nodes.iter().flat_map(|node| check_disks(mount, node)));
            let owners = file_owners(mount);
            let directories = probe_accounts(mount, status, &owners, &mut findings);
            findings.extend(checks::accounts(&Vec::from_iter(probes.iter().chain(&directories))));
            findings.extend(checks::missing_owners(&directories));
            findings.extend(checks::unknown_owners(&owners, &directories));
            findings.extend(setup::check(&host, mount));
        }
        Some((mount, Err(_))) if is_subtree(mount) => {
            let message =
                "not checked: this mount shows only one directory; run `kos doctor` on a member machine";
            findings.push(Finding::new(Level::Warning, "health", checks::CLUSTER, message));
        }
        Some((_, Err(failure))) => {
            findings.push(Finding::new(Level::Problem, "health", checks::CLUSTER, failure.message.as_str()));
        }
        None => {}
    }
    for probe in &probes {
        findings.extend([checks::kernel(probe), checks::gpus(probe)]);
        findings.extend(checks::features(probe).chain(checks::ports(probe)));
    }
    findings.extend(swap::check(&host));
    findings.extend(updatedb::check(&host));
    let findings = finding::merge(findings);
    print_line(if args.json { format!("{:#}", json!(findings)) } else { finding::text(&findings) });
    mount?;
    let has_problems = findings.iter().any(|finding| finding.level == Level::Problem);
    Ok(if has_problems { Exit::Degraded } else { Exit::Done })
}

/// Returns the IDs of the people who own files. Their accounts may come from a directory, which cannot be listed.
fn file_owners(mount: &Path) -> Vec<u32> {
    let usage = read_within(&mount.join("sys/usage"), READ_TIMEOUT).ok().flatten().unwrap_or_default();
    let owner = |line: &str| line.strip_prefix("user ")?.split(' ').next()?.parse().ok();
    String::from_utf8_lossy(&usage)
        .lines()
        .filter_map(owner)
        .filter(|uid| *uid >= 1000 && *uid != 65_534)
        .collect()
}

/// Finds the mount in the kernel's mount table. The mount itself is not accessed, because it may hang.
fn find_mount(place: &MountSelector) -> Outcome<PathBuf> {
    let given = place.dir()?;
    let found = mounts::resolve(&given).and_then(|dir| mounts::at(&dir));
    match found {
        Ok(Some(mount)) if mount.is_kosfs() => Ok(mount.point),
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Failure::io("access", &given, &error))
        }
        _ => Err(Failure::not_mounted(&given)),
    }
}

/// Returns true if the mount shows only one directory of the filesystem. Such a mount responds, but has no
/// control files under `sys/`.
fn is_subtree(mount: &Path) -> bool {
    probe::statfs(mount, READ_TIMEOUT).is_ok_and(|answer| answer == ProbeOutcome::Fuse)
        && matches!(read_within(&mount.join("sys/version"), READ_TIMEOUT), Ok(None))
}

fn list<'a>(status: &'a Value, key: &str) -> &'a [Value] {
    status[key].as_array().map_or(&[], Vec::as_slice)
}

fn node_name(node: &Value) -> String {
    format!("node-{}", node["id"])
}

/// Runs `probe.sh` as a job on each worker, and returns the output of each run.
///
/// Also adds three kinds of results to `findings`: whether FUSE works, whether the clocks agree, and which
/// workers could not run the job.
fn probe_workers(
    mount: &Path,
    status: &Value,
    arguments: &[String],
    local_host: &str,
    findings: &mut Vec<Finding>,
) -> Vec<Probe> {
    let tree = JobsDir { dir: mount.join("jobs") };
    let submit = |worker: &Value| {
        let name = worker["name"].as_str().unwrap_or_default().to_owned();
        let job = match worker["state"].as_str().unwrap_or_default() {
            "up" => label(mount, &name)
                .and_then(|label| Submitted::new(&tree, &name, &label, (arguments, "full"))),
            "draining" => Err(Failure::new("the worker is drained and runs no jobs")),
            _ => Err(Failure::new("the worker is down; run `kos up` on its machine")),
        };
        (name, job)
    };
    let jobs: Vec<_> = list(status, "workers").iter().map(submit).collect();
    let (deadline, total) = (Instant::now() + probes::TIMEOUT, jobs.len() as u64);
    let (mut progress, mut probes) = (Progress::new("checking", Unit::Items("workers")), Vec::new());
    for (done, (name, job)) in (0..).zip(jobs) {
        match job.and_then(|job| job.finish(deadline, || progress.update(done, total))) {
            Ok(job) => {
                // The job's success proves that FUSE works on its machine, because a job's working directory
                // is on the kosfs mount.
                findings.push(checks::fuse(job.probe.host(), Ok(())));
                findings.push(checks::clock(job.probe.host(), job.probe.time(), job.run));
                if probes.is_empty() {
                    findings.push(checks::clock(local_host, job.submitted, Some(job.submission)));
                }
                probes.push(job.probe);
            }
            Err(failure) => {
                let node = list(status, "nodes").iter().find(|node| node_name(node) == name);
                let host = node.and_then(|node| node["host"].as_str()).filter(|host| !host.is_empty());
                let message =
                    format!("kernel, clock, ports, users and GPUs not checked: {}", failure.message);
                let level =
                    if matches!(failure.exit, Exit::Degraded) { Level::Problem } else { Level::Warning };
                findings.push(Finding::new(level, "jobs", host.unwrap_or(&name), message));
            }
        }
    }
    probes
}

/// Looks up the owners of files on each worker that is up. The full sandbox would hide the name service.
fn probe_accounts(mount: &Path, status: &Value, owners: &[u32], findings: &mut Vec<Finding>) -> Vec<Probe> {
    let tree = JobsDir { dir: mount.join("jobs") };
    // A worker that could not run the first probe has already been reported.
    if owners.is_empty()
        || findings.iter().any(|finding| finding.check == "jobs" && finding.level == Level::Problem)
    {
        return Vec::new();
    }
    let arguments = probes::account_arguments(owners);
    let up = list(status, "workers")
        .iter()
        .filter(|worker| worker["state"] == "up")
        .filter_map(|worker| worker["name"].as_str());
    let submit = |name| {
        (
            name,
            label(mount, name).and_then(|label| Submitted::new(&tree, name, &label, (&arguments, "light"))),
        )
    };
    let (jobs, deadline) = (Vec::from_iter(up.map(submit)), Instant::now() + probes::TIMEOUT);
    let mut probes = Vec::new();
    for (name, job) in jobs {
        match job.and_then(|job| job.finish(deadline, || ())) {
            Ok(job) => probes.push(job.probe),
            Err(failure) => findings.push(Finding::new(
                Level::Warning,
                "users",
                name,
                format!("not checked: {}", failure.message),
            )),
        }
    }
    probes
}

/// Returns a scheduler label that restricts a job to this worker's machine. It is the worker's `node=` label
/// if it has one, and otherwise its `host=` label. The `node=` label can be missing when several workers
/// share a machine.
fn label(mount: &Path, worker: &str) -> Outcome<String> {
    let path = mount.join("nodes").join(worker).join("status");
    let status = read_within(&path, READ_TIMEOUT).map_err(|error| Failure::io("read", &path, &error))?;
    let status = String::from_utf8_lossy(status.as_deref().unwrap_or_default());
    let find = |key| {
        status.lines().filter_map(|line| line.strip_prefix("label ")).find(|label| label.starts_with(key))
    };
    Ok(find("node=").or_else(|| find("host=")).map_or_else(|| format!("node={worker}"), str::to_owned))
}

fn check_disks(mount: &Path, node: &Value) -> Vec<Finding> {
    let name = node_name(node);
    let host = node["host"].as_str().filter(|host| !host.is_empty()).unwrap_or(&name);
    let read = |dir: &str| read_within(&mount.join("nodes").join(dir).join("disks"), READ_TIMEOUT);
    // Look for the node under `nodes/node-N` first, and then under `nodes/HOST`. A standalone node appears
    // only under its host name.
    match read(&name).and_then(|bytes| if bytes.is_some() { Ok(bytes) } else { read(host) }) {
        Ok(bytes) => checks::disks(host, &String::from_utf8_lossy(&bytes.unwrap_or_default())),
        Err(error) => {
            let message = format!("not checked: cannot read the disks of {name}: {error}; see `kos status`");
            vec![Finding::new(Level::Warning, "disks", host, message)]
        }
    }
}
