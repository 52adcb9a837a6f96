//! `kos upgrade --finish`: has the machines of a cluster go on with what earlier programs cannot. Any of them asks, by its mount.

use crate::cli::{Exit, Failure, Outcome, say};
use crate::join::Joined;
use crate::state::State;
use crate::status;
use crate::upgrade::not_running;
use kos_types::NodeId;
use serde::Deserialize;
use std::path::Path;
use std::time::{Duration, Instant};

/// Below a mount.
const FILE: &str = "sys/upgrade";
/// For the leader to see a program that was just upgraded.
const SEEN_LIMIT: Duration = Duration::from_secs(8);
/// For it to do it: the index of its shards is written anew.
const LIMIT: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(200);

/// What the leader says of one that is not finished.
#[derive(Debug, Deserialize)]
struct Upgrade {
    older: Vec<u16>,
    silent: Vec<u16>,
}

impl Upgrade {
    fn at(mount: &Path) -> Outcome<Option<Self>> {
        let said = status::of_cluster(mount)?.get("upgrade").map(Self::deserialize).transpose();
        said.map_err(|error| Failure::new(format!("{}/sys/status: {error}", mount.display())))
    }

    /// What stands in the way, where those are not waited for.
    fn refusal(&self, without: &[String]) -> Option<String> {
        let name = |node: &u16| NodeId(*node).name();
        if let Some(node) = self.older.first() {
            return Some(format!("{} has an older program: type kos upgrade there", name(node)));
        }
        let is_awaited =
            |node: &&u16| !without.iter().any(|one| *one == name(node) || *one == node.to_string());
        let node = name(self.silent.iter().find(is_awaited)?);
        Some(format!(
            "{node} does not say which program it has; start it, or go on without it: kos upgrade --finish --without {node}"
        ))
    }
}

pub(crate) fn run(node: &State, without: &[String]) -> Outcome {
    let own = || node.run().ok().flatten().map(|run| run.mount);
    let mount = Joined::of(node)?.map(|joined| joined.mount().to_owned()).or_else(own);
    let mount = mount.ok_or_else(|| not_running(node))?;
    let (file, began) = (mount.join(FILE), Instant::now());
    status::of_cluster(&mount)?;
    if !file.exists() {
        return Err(Failure::new("the machine that leads has an older program: type kos upgrade there"));
    }
    loop {
        let Some(upgrade) = Upgrade::at(&mount)? else {
            say("there is nothing to finish");
            return Ok(Exit::Done);
        };
        match upgrade.refusal(without) {
            None => break,
            Some(why) if began.elapsed() > SEEN_LIMIT => {
                return Err(Failure::new(format!("not finished: {why}")));
            }
            Some(_) => std::thread::sleep(POLL),
        }
    }
    std::fs::write(&file, "finish\n").map_err(|error| Failure::at("write to", &file, &error))?;
    // Meanwhile the mount may wait for the next leader.
    while !matches!(Upgrade::at(&mount), Ok(None)) {
        if began.elapsed() > LIMIT {
            let limit = LIMIT.as_secs();
            return Err(Failure::new(format!(
                "not finished within {limit} s, and it goes on: see kos status"
            )));
        }
        std::thread::sleep(POLL);
    }
    say("finished: there is no way back to the program before");
    Ok(Exit::Done)
}
