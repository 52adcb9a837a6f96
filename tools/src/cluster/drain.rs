//! The commands `kos drain` and `kos undrain`. Draining moves all data off a node and gives the node no new
//! jobs. Both commands send their request by writing to the node's control file, `ctl`. `kos drain` then
//! waits until the node holds no data and runs no jobs.

use crate::cli::progress::{Progress, Unit};
use crate::cli::{Exit, Failure, Outcome, print_line};
use crate::files::cluster_status;
use crate::jobs::MountSelector;
use kos_rpc::WORKER_PREFIX;
use serde_json::Value;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(500);
/// How long a mount may take to show the directory of a node that has just joined.
const NEW_NODE_DELAY: Duration = Duration::from_secs(35);
/// After this time without progress, `kos drain` says what can hold a drain up.
const STALL_TIME: Duration = Duration::from_secs(20);

#[derive(Debug, clap::Args)]
pub(crate) struct Drain {
    #[command(flatten)]
    target: Target,
    /// Start draining and return immediately
    #[arg(long)]
    no_wait: bool,
    /// Stop waiting after this time, such as 90 or 10m, and exit with 1. The node keeps draining
    #[arg(long, value_name = "DURATION", value_parser = kos_types::units::duration, conflicts_with = "no_wait")]
    timeout: Option<Duration>,
    /// Restart the node's running jobs on other machines within this time, such as 90s. The jobs are moved as with `kos
    /// move`
    #[arg(long, value_name = "DURATION", value_parser = kos_types::units::seconds)]
    within: Option<u64>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    /// Node name such as node-3, or the host name of its machine
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    place: MountSelector,
}

/// A storage node or a machine that only runs jobs, and its directory under `nodes/`.
struct Node {
    id: String,
    host: String,
    dir: PathBuf,
}

pub(crate) fn drain(args: &Drain) -> Outcome {
    let mount = args.target.place.dir()?;
    let node = Node::find(&mount, &args.target.node)?;
    node.send("drain")?;
    let name = node.name();
    if let Some(secs) = args.within {
        let cluster = cluster_status(&mount)?;
        let workers: Vec<_> = node.workers(&cluster).filter_map(|worker| worker["name"].as_str()).collect();
        crate::jobs::moving::evacuate(&args.target.place, &workers, secs)?;
    }
    if args.no_wait {
        print_line(format_args!("{name} is draining; run `kos drain {name}` to wait until it is empty"));
        return Ok(Exit::Done);
    }
    await_drained(&mount, &node, args.timeout)?;
    print_line(format_args!("{name} is drained: it holds no data and runs no jobs, so you can stop it"));
    Ok(Exit::Done)
}

pub(crate) fn undrain(args: &Target) -> Outcome {
    let node = Node::find(&args.place.dir()?, &args.node)?;
    node.send("undrain")?;
    print_line(format_args!("{} accepts data and jobs again", node.name()));
    Ok(Exit::Done)
}

fn await_drained(mount: &Path, node: &Node, timeout: Option<Duration>) -> Outcome<()> {
    let (start, name) = (Instant::now(), node.name());
    let mut progress = Progress::new(format!("draining {name}"), Unit::Items("stripes"));
    let (mut stripes_max, mut reported_jobs, mut reported_loss) = (0, false, false);
    let (mut last_change, mut reported_stall) = ((0, start), false);
    loop {
        let (own, cluster) = (read_status(&node.dir)?, cluster_status(mount)?);
        let is_empty = field(&own, "may_go") == Some("yes")
            || node.only_runs_jobs() && field(&own, "state") != Some("up");
        let tasks: u64 = node.workers(&cluster).filter_map(|worker| worker["busy"].as_u64()).sum();
        if is_empty && tasks == 0 {
            return Ok(());
        }
        if field(&own, "state") == Some("up") && field(&own, "may_go").is_none() {
            return Err(Failure::new(format!("{name} is no longer draining; run `kos drain {name}` again")));
        }
        if timeout.is_some_and(|timeout| start.elapsed() >= timeout) {
            let why = if is_empty {
                "it still runs jobs; see `kos ps`"
            } else {
                "it still holds data; see `kos status`"
            };
            return Err(Failure::new(format!("timed out waiting for {name} to drain: {why}")));
        }
        if is_empty && !std::mem::replace(&mut reported_jobs, true) {
            progress.clear();
            print_line(format_args!("{name} holds no data; waiting for its jobs to finish (see `kos ps`)"));
        }
        let count = |key: &str| cluster[key].as_u64().unwrap_or(0);
        if !is_empty && count("lost_stripes") > 0 && !std::mem::replace(&mut reported_loss, true) {
            progress.clear();
            print_line(format_args!(
                "some files are unreadable, which can stall the drain of {name}; `kos check` lists them, \
                 and starting any stopped machines or mounting missing disks may bring them back"
            ));
        }
        let stripes = count("under_spread_stripes") + count("under_replicated_stripes");
        stripes_max = stripes_max.max(stripes);
        if stripes != last_change.0 {
            (last_change, reported_stall) = ((stripes, Instant::now()), false);
        }
        if is_empty || stripes == 0 || last_change.1.elapsed() < STALL_TIME {
            progress.update(stripes_max - stripes, stripes_max);
        } else if !std::mem::replace(&mut reported_stall, true) {
            progress.clear();
            print_line(format_args!(
                "the drain of {name} has not advanced for {} s, with {stripes} stripes left. It waits if the other \
                 machines have no space for them, or if one is down: see `kos status`. Add a machine or a disk, \
                 delete files, or run `kos undrain {name}`",
                STALL_TIME.as_secs()
            ));
        }
        sleep(POLL);
    }
}

impl Node {
    fn find(mount: &Path, name: &str) -> Outcome<Self> {
        let (mut nodes, start) = (Self::all(mount)?, Instant::now());
        let cluster = cluster_status(mount)?;
        let workers =
            cluster["workers"].as_array().into_iter().flatten().filter_map(|worker| worker["name"].as_str());
        let ids = cluster["nodes"].as_array().into_iter().flatten().map(|node| node["id"].to_string());
        let members: Vec<_> =
            ids.chain(workers.filter(|name| name.starts_with(WORKER_PREFIX)).map(str::to_owned)).collect();
        while members.iter().any(|id| nodes.iter().all(|node| node.id != *id))
            && start.elapsed() < NEW_NODE_DELAY
            && nodes.iter().all(|node| node.name() != name)
        {
            sleep(POLL);
            nodes = Self::all(mount)?;
        }
        let known: Vec<String> = nodes.iter().map(Self::name).collect();
        nodes.retain(|node| node.name() == name || node.id == name || node.host == name);
        let matching: Vec<String> = nodes.iter().map(Self::name).collect();
        match nodes.pop() {
            Some(node) if nodes.is_empty() => Ok(node),
            Some(_) => Err(Failure::new(format!(
                "{name} matches several nodes; use one of: {}",
                matching.join(", ")
            ))),
            None => {
                Err(Failure::new(format!("there is no node {name:?}; the nodes are: {}", known.join(", "))))
            }
        }
    }

    fn all(mount: &Path) -> Outcome<Vec<Self>> {
        let parent = mount.join("nodes");
        let failed = |error: std::io::Error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotConnected => Failure::not_mounted(mount),
            _ => Failure::io("list", &parent, &error),
        };
        let mut nodes = Vec::new();
        for entry in fs::read_dir(&parent).map_err(failed)? {
            let dir = entry.map_err(failed)?.path();
            let status = read_status(&dir)?;
            // A directory whose status has no `id` describes a job agent.
            if let Some(id) = field(&status, "id") {
                let host = field(&status, "host").unwrap_or_default().to_owned();
                nodes.push(Self { id: id.to_owned(), host, dir });
            } else if let Some(name) =
                dir.file_name().and_then(|name| name.to_str()).filter(|name| name.starts_with(WORKER_PREFIX))
            {
                let host = status
                    .lines()
                    .find_map(|line| line.strip_prefix("label host="))
                    .unwrap_or_default()
                    .to_owned();
                nodes.push(Self { id: name.to_owned(), host, dir });
            }
        }
        // A node can appear twice, as `node-N` and under its host name. Keep only the `node-N` directory.
        nodes.sort_by_key(|node| (node.id.len(), node.id.clone(), !node.dir.ends_with(node.name())));
        nodes.dedup_by(|later, earlier| later.id == earlier.id);
        Ok(nodes)
    }

    fn name(&self) -> String {
        if self.only_runs_jobs() { self.id.clone() } else { format!("node-{}", self.id) }
    }

    fn only_runs_jobs(&self) -> bool {
        self.id.starts_with(WORKER_PREFIX)
    }

    fn send(&self, command: &str) -> Outcome<()> {
        let ctl = File::options().write(true).open(self.dir.join("ctl"));
        ctl.and_then(|mut ctl| ctl.write_all(command.as_bytes())).map_err(|error| match error.kind() {
            ErrorKind::Unsupported => Failure::new(format!(
                "cannot {command} {}: no other machine can take over its metadata; add one with `kos init`",
                self.name()
            )),
            _ => Failure::io(command, Path::new(&self.name()), &error),
        })
    }

    /// Returns this node's workers (the processes that run jobs).
    ///
    /// The workers are found by name. A worker is normally named after its node. The exception is node 1,
    /// which ran standalone before the cluster was formed. Its workers may still be named after the host.
    fn workers<'a>(&self, cluster: &'a Value) -> impl Iterator<Item = &'a Value> {
        let is_own = |worker: &&Value| {
            let name = worker["name"].as_str().unwrap_or_default();
            name == self.name()
                || name.starts_with(&(self.name() + "-"))
                || (self.id == "1" && worker["state"] == "draining" && name.starts_with(&self.host))
        };
        let workers = cluster["workers"].as_array().into_iter().flatten();
        workers.filter(is_own)
    }
}

fn read_status(dir: &Path) -> Outcome<String> {
    let path = dir.join("status");
    match fs::read_to_string(&path) {
        // The directory of a job-only machine disappears when the machine leaves.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        text => text.map_err(|error| Failure::io("read", &path, &error)),
    }
}

/// Returns the value of a `key value` line.
fn field<'a>(status: &'a str, key: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))
}
