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
    /// True in a Raft cluster, where every machine must respond before the cluster version can be raised.
    #[serde(skip)]
    is_raft: bool,
}

impl Upgrade {
    fn at(mount: &Path) -> Outcome<Option<Self>> {
        let status = status::of_cluster(mount)?;
        let is_raft = status.get("leader_may_fail").is_some();
        let said = status.get("upgrade").map(Self::deserialize).transpose();
        let said = said.map(|said| said.map(|upgrade| Self { is_raft, ..upgrade }));
        said.map_err(|error| Failure::new(format!("{}/sys/status: {error}", mount.display())))
    }

    /// Returns the reason why the upgrade cannot be finalized yet, if any. `without` lists the unresponsive
    /// nodes that the user wants to skip.
    fn refusal(&self, without: &[String]) -> Option<String> {
        let name = |node: &u16| NodeId(*node).name();
        if let Some(node) = self.older.first() {
            return Some(format!("{} runs an older version; run `kos upgrade` on that machine", name(node)));
        }
        if self.is_raft {
            let node = name(self.silent.first()?);
            return Some(format!(
                "{node} does not answer, and --without cannot skip it: start it, or remove it with `kos forget {node}`"
            ));
        }
        let is_awaited =
            |node: &&u16| !without.iter().any(|one| *one == name(node) || *one == node.to_string());
        let node = name(self.silent.iter().find(is_awaited)?);
        Some(format!(
            "{node} does not report its version; start it, or skip it with: kos upgrade --finish --without {node}"
        ))
    }
}

pub(crate) fn run(node: &State, without: &[String]) -> Outcome {
    let own = || node.run().ok().flatten().map(|run| run.mount);
    let mount = Joined::of(node)?.map(|joined| joined.mount().to_owned()).or_else(own);
    let mount = mount.ok_or_else(|| not_running(node))?;
    let file = mount.join(FILE);
    status::of_cluster(&mount)?;
    if !file.exists() {
        return Err(Failure::new("the leader runs an older version; run `kos upgrade` on that machine"));
    }
    let Some(upgrade) = Upgrade::at(&mount)? else {
        say("there is no upgrade to finish");
        return Ok(Exit::Done);
    };
    // A cluster of the older protocol first changes to Raft, and then raises its version.
    if !upgrade.is_raft {
        finish_step(&mount, without, false)?;
        if Upgrade::at(&mount)?.is_some() && !without.is_empty() {
            say("finished the first step, and you can no longer roll back; run this command again when \
                 all machines respond");
            return Ok(Exit::Done);
        }
    }
    finish_step(&mount, without, true)?;
    say("finished the upgrade; you can no longer roll back");
    Ok(Exit::Done)
}

/// Finalizes one step: the migration to Raft or, if `is_raft`, the increase of the cluster version.
fn finish_step(mount: &Path, without: &[String], is_raft: bool) -> Outcome<()> {
    let (file, began) = (mount.join(FILE), Instant::now());
    let pending = || Upgrade::at(mount).map(|upgrade| upgrade.filter(|upgrade| upgrade.is_raft == is_raft));
    loop {
        let Some(upgrade) = pending()? else { return Ok(()) };
        let why = match upgrade.refusal(without) {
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
    while !matches!(pending(), Ok(None)) {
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
