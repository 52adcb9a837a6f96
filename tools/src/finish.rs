//! `kos upgrade --finish`: finalizes an upgrade, which enables features that older versions do not support.
//! Any machine can request this through its mount.

use crate::cli::{Exit, Failure, Outcome, say};
use crate::join::Joined;
use crate::state::State;
use crate::status;
use crate::upgrade::not_running;
use kos_types::NodeId;
use serde::Deserialize;
use std::path::Path;
use std::time::{Duration, Instant};

/// The control file that finalizes an upgrade, relative to the mount point.
const FILE: &str = "sys/upgrade";
/// The time allowed for the leader to notice that a machine has just been upgraded.
const SEEN_LIMIT: Duration = Duration::from_secs(8);
/// The time allowed for finalization, which may rewrite the shard index.
const LIMIT: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(200);

/// The leader's report on an unfinalized upgrade: the nodes that run an older version, and the nodes that do
/// not respond.
#[derive(Debug, Deserialize)]
struct Upgrade {
    older: Vec<u16>,
    silent: Vec<u16>,
}

impl Upgrade {
    fn at(mount: &Path) -> Outcome<Option<Self>> {
        let status = status::of_cluster(mount)?;
        let said = status.get("upgrade").map(Self::deserialize).transpose();
        said.map_err(|error| Failure::new(format!("{}/sys/status: {error}", mount.display())))
    }

    /// Returns the reason why the upgrade cannot be finalized yet.
    fn refusal(&self) -> Option<String> {
        if let Some(&node) = self.older.first() {
            return Some(format!(
                "{} runs an older version; run `kos upgrade` on that machine",
                NodeId(node).name()
            ));
        }
        let node = NodeId(*self.silent.first()?).name();
        Some(format!(
            "{node} does not answer, and --without cannot skip it: start it, or remove it with `kos forget {node}`"
        ))
    }
}

pub(crate) fn run(node: &State) -> Outcome {
    let own = || node.run().ok().flatten().map(|run| run.mount);
    let mount = Joined::of(node)?.map(|joined| joined.mount().to_owned()).or_else(own);
    let mount = mount.ok_or_else(|| not_running(node))?;
    let file = mount.join(FILE);
    status::of_cluster(&mount)?;
    if !file.exists() {
        return Err(Failure::new("the leader runs an older version; run `kos upgrade` on that machine"));
    }
    if Upgrade::at(&mount)?.is_none() {
        say("there is no upgrade to finish");
        return Ok(Exit::Done);
    }
    finish_step(&mount)?;
    say("finished the upgrade; you can no longer roll back");
    Ok(Exit::Done)
}

/// Asks the leader to raise the cluster version, and waits until it has.
fn finish_step(mount: &Path) -> Outcome<()> {
    let (file, began) = (mount.join(FILE), Instant::now());
    loop {
        let Some(upgrade) = Upgrade::at(mount)? else { return Ok(()) };
        let why = match upgrade.refusal() {
            Some(why) => why,
            None => match std::fs::write(&file, "finish\n") {
                Ok(()) => break,
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                    std::fs::read_to_string(&file).map_err(|error| Failure::at("read", &file, &error))?
                }
                Err(error) => return Err(Failure::at("write to", &file, &error)),
            },
        };
        if began.elapsed() > SEEN_LIMIT {
            let why = why.trim_end().trim_start_matches("the upgrade is not finished: ");
            return Err(Failure::new(format!("not finished: {why}")));
        }
        std::thread::sleep(POLL);
    }
    // Retry on errors, because the mount may be waiting for a new leader.
    while !matches!(Upgrade::at(mount), Ok(None)) {
        if began.elapsed() > LIMIT {
            let limit = LIMIT.as_secs();
            return Err(Failure::new(format!(
                "not finished within {limit} s; the upgrade continues in the background; see kos status"
            )));
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}
