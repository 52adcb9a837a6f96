//! Checks the health of a cluster member for `kos status`.

use serde::Deserialize;

use super::leaderless;
use crate::cli::{Outcome, shell_quote};
use crate::node::data_dir::DataDir;
use crate::node::member::membership::LocalMembership;
use crate::node::member::{local_metadata, rejoin};
use crate::node::{nodes, status_file};

/// The local health of a cluster member, for `kos status`.
pub(crate) struct MemberHealth {
    pub(crate) health: &'static str,
    /// Whether the machine's mount responds, or `None` if nothing is mounted.
    pub(crate) mounted: Option<bool>,
    pub(crate) remarks: Vec<String>,
}

impl LocalMembership {
    /// Returns this machine's own health for `kos status`. The cluster's health is read separately, through
    /// the mount.
    pub(crate) fn status(&self, data_dir: &DataDir) -> Outcome<MemberHealth> {
        let (mounted, local_nodes) = (self.mount_responds()?, self.nodes(data_dir)?);
        let stopped = nodes::stopped(&local_nodes)?;
        let is_running = stopped.is_empty();
        let mut remarks = Vec::new();
        let leaderless =
            (is_running && mounted != Some(true)).then(|| leaderless::diagnose(data_dir)).flatten();
        if let Some(why) = leaderless {
            remarks.push(why);
        } else if mounted != Some(true) {
            let what = if mounted.is_some() { "does not answer" } else { "is not mounted" };
            remarks.push(format!("{} {what}; run: kos up", self.mount.display()));
        }
        if local_nodes.len() > 1 {
            remarks.extend(
                stopped.iter().map(|id| format!("node {id} on this machine is not running; run: kos up")),
            );
        } else if !is_running {
            remarks.push("the node on this machine is not running; run: kos up".to_owned());
        }
        remarks.extend(self.no_jobs_reason(data_dir)?);
        let set_aside = status_file::read_local(data_dir).and_then(|mut own| own.remove("set_aside"));
        remarks
            .extend(set_aside.and_then(|lines| Vec::<String>::deserialize(lines).ok()).unwrap_or_default());
        remarks.extend(rejoin::old_data_dirs(data_dir)?.iter().map(|old| {
            let word = shell_quote(old.as_os_str());
            format!(
                "this machine still has old data from when it was the leader; once you have checked your \
                 files, delete it with: sudo rm -r {word}"
            )
        }));
        let health = match (mounted, is_running) {
            (Some(true), true) => "ok",
            (None, false) => "down",
            (None, _) if self.node.is_none() => "down",
            _ => "degraded",
        };
        if !local_metadata::uses_raft(data_dir) {
            remarks.push(format!("this machine belongs to the cluster of {}", self.leader_address(data_dir)));
        }
        Ok(MemberHealth { health, mounted, remarks })
    }
}
