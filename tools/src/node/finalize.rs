//! `kos upgrade --finish`: finalizes an upgrade, which enables features that older versions do not support.
//! Any machine can request this through its mount.

use crate::cli::{Exit, Failure, Outcome, print_line};
use crate::node::data_dir::DataDir;
use crate::node::member::membership::LocalMembership;
use crate::node::status;
use crate::node::upgrade::not_running;
use kos_types::NodeId;
use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The control file that finalizes an upgrade, relative to the mount point.
const FILE: &str = "sys/upgrade";
/// The time allowed for the leader to notice that a machine has just been upgraded.
const VERSION_REPORT_TIMEOUT: Duration = Duration::from_secs(8);
/// The time allowed for finalizing an upgrade. It is long because finalizing may rewrite the index of all
/// shard locations.
const FINALIZE_TIMEOUT: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(200);

/// The leader's report on an upgrade that is not finalized yet. It lists the nodes that still run an older
/// version and the nodes that do not respond.
#[derive(Debug, Deserialize)]
struct PendingUpgrade {
    older: Vec<u16>,
    silent: Vec<u16>,
}

impl PendingUpgrade {
    fn read(mount: &Path) -> Outcome<Option<Self>> {
        let status = status::read_cluster(mount)?;
        let reported = status.get("upgrade").map(Self::deserialize).transpose();
        reported.map_err(|error| Failure::new(format!("{}/sys/status: {error}", mount.display())))
    }

    /// Returns the reason why the upgrade cannot be finalized yet.
    fn blocker(&self) -> Option<String> {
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

/// Returns the mount point of a member or of a running standalone node.
pub(crate) fn mount_of(node: &DataDir) -> Outcome<Option<PathBuf>> {
    let own = || node.run_file().ok().flatten().map(|run| run.mount);
    Ok(LocalMembership::load(node)?.map(|joined| joined.mount().to_owned()).or_else(own))
}

pub(crate) fn run(node: &DataDir) -> Outcome {
    let mount = mount_of(node)?.ok_or_else(|| not_running(node))?;
    if PendingUpgrade::read(&mount)?.is_none() {
        print_line("there is no upgrade to finish");
        return Ok(Exit::Done);
    }
    finalize_step(&mount)?;
    print_line("finished the upgrade; you can no longer roll back");
    Ok(Exit::Done)
}

/// Asks the leader to finalize the upgrade, and waits until it has done so. Finalizing raises the protocol
/// version that the cluster uses.
fn finalize_step(mount: &Path) -> Outcome<()> {
    let (file, started) = (mount.join(FILE), Instant::now());
    loop {
        let Some(upgrade) = PendingUpgrade::read(mount)? else { return Ok(()) };
        let why = match upgrade.blocker() {
            Some(why) => why,
            None => match std::fs::write(&file, "finish\n") {
                Ok(()) => break,
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                    std::fs::read_to_string(&file).map_err(|error| Failure::io("read", &file, &error))?
                }
                Err(error) => return Err(Failure::io("write to", &file, &error)),
            },
        };
        if started.elapsed() > VERSION_REPORT_TIMEOUT {
            let why = why.trim_end().trim_start_matches("the upgrade is not finished: ");
            return Err(Failure::new(format!("not finished: {why}")));
        }
        std::thread::sleep(POLL);
    }
    // Retry on errors, because the mount may be waiting for a new leader.
    while !matches!(PendingUpgrade::read(mount), Ok(None)) {
        if started.elapsed() > FINALIZE_TIMEOUT {
            let limit = FINALIZE_TIMEOUT.as_secs();
            return Err(Failure::new(format!(
                "not finished within {limit} s; the upgrade continues in the background; see kos status"
            )));
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}
