//! Lists the problems that make the health `degraded`, for `sys/health` and the status report.

use kos_types::{Fabric, NodeId, limits};

use super::view::DaemonView;
use crate::StorageNodeInfo;

/// The content of `sys/health` when nothing is wrong.
const OK: &str = "ok\n";
/// The pool is reported as full below this many free bytes, because a maximum-size stripe may no longer fit.
const FULL_BYTES: u64 = limits::STRIPE_BYTES_MAX as u64;

const DISK_ADVICE: &str = "mount the disk and restart the node, or run `kos disk replace DIR` for a new disk";

/// Summarizes a list of problems as `ok` or `degraded`.
pub(super) const fn health(problems: &[String]) -> &'static str {
    if problems.is_empty() { "ok" } else { "degraded" }
}

/// Formats node IDs as a comma-separated list, or returns `None` if there are none.
pub(super) fn format_node_ids(nodes: impl Iterator<Item = NodeId>) -> Option<String> {
    let found: Vec<_> = nodes.map(|id| id.0.to_string()).collect();
    (!found.is_empty()).then(|| found.join(", "))
}

impl DaemonView {
    /// Lists the nodes that hold a metadata replica but must not vote yet, if there are any.
    pub(super) fn learners(&self) -> Option<String> {
        let cluster = self.cluster_state()?;
        let learners = self.node.storage_nodes().into_iter().filter(|node| node.is_learner);
        format_node_ids(learners.map(|node| node.id).filter(|id| cluster.copies.contains(id)))
    }

    fn full_metadata_disk_remark(&self) -> Option<String> {
        self.node.lacks_metadata_space().then(|| {
            let machine = self.leader_id.map(|id| format!(" of node {}", id.0)).unwrap_or_default();
            format!("the metadata disk{machine} is full, so creating files can fail: free space on the disk of the first data directory")
        })
    }

    /// Returns a message that names the unreachable nodes and says what to do, if there are any.
    fn unreachable_nodes_remark(&self) -> Option<String> {
        let others = self.node.storage_nodes();
        let away = format_node_ids(
            others
                .iter()
                .filter(|one| !one.is_reachable && !one.is_removable && !one.is_rival)
                .map(|one| one.id),
        )?;
        let what = "reads and writes use the other nodes (run `kos up` there to restart stopped processes)";
        Some(format!("no answer from node {away}: {what}"))
    }

    /// Returns a warning that names the nodes, if any, on which `kos recover` was run separately from this
    /// cluster. Their changes have diverged from this cluster's.
    fn rival_nodes_remark(&self) -> Option<String> {
        let rivals =
            format_node_ids(self.node.storage_nodes().iter().filter(|one| one.is_rival).map(|one| one.id))?;
        Some(format!(
            "node {rivals} and this cluster were recovered separately and hold different changes: on the \
             side that you give up, copy out the files that you need, run `kos down --wipe` and join again"
        ))
    }

    /// Returns a message that names the nodes with a stalled disk, if there are any.
    fn stalled_disks_remark(&self) -> Option<String> {
        let hung =
            format_node_ids(self.node.storage_nodes().iter().filter(|one| one.is_stalled).map(|one| one.id))?;
        Some(format!(
            "the disk of node {hung} does not answer, so writes use the other \
             nodes (check dmesg on that machine)"
        ))
    }

    /// Returns a message for each node that has a missing or failed disk.
    fn failed_disks_remarks(&self) -> impl Iterator<Item = String> {
        self.nodes_with_failed_disks().filter(|one| !one.is_stalled).map(|one| {
            let dirs = Vec::from_iter(one.failed_disks).join(", ");
            let (id, host) = (one.id.0, one.host);
            format!("a disk of node {id} is missing or has failed ({host}:{dirs}; run `kos disk` there); {DISK_ADVICE}")
        })
    }

    /// Returns the nodes in service that have reported a disk which accepts no shards.
    pub(super) fn nodes_with_failed_disks(&self) -> impl Iterator<Item = StorageNodeInfo> {
        let nodes = self.node.storage_nodes().into_iter();
        nodes.filter(|one| one.is_reachable && !one.is_removable && one.status.failed_dirs > 0)
    }

    /// Returns a warning that names the nearly full machines, if there are any.
    pub(super) fn nearly_full_remark(&self) -> Option<String> {
        let nodes = self.node.storage_nodes();
        let describe = |(id, percent): (NodeId, u64)| {
            let host = nodes.iter().find(|node| node.id == id).map_or("", |node| &node.host);
            format!("node {} ({host}, {percent}%)", id.0)
        };
        let full: Vec<_> = self.node.nearly_full_machines().into_iter().map(describe).collect();
        (!full.is_empty()).then(|| {
            let risk = "without space there, data is spread less safely or cannot be written";
            format!("the disks of {} are nearly full: {risk}; add a disk or delete files", full.join(", "))
        })
    }

    pub(crate) fn health_text(&self) -> String {
        let why = self.problems();
        if why.is_empty() { OK.to_owned() } else { format!("degraded: {}\n", why.join("; ")) }
    }

    /// Lists the problems that make the health `degraded`.
    pub(super) fn problems(&self) -> Vec<String> {
        // A check that ends meanwhile must show either here or in its findings.
        let pending = self.node.pending_check().map(str::to_owned);
        let (unresponsive, redundancy) = (self.node.stalled_shard_dirs(), self.node.redundancy());
        let failed = self.node.failed_shard_dirs().saturating_sub(unresponsive);
        let mut why = Vec::new();
        if self.node.log_failed() {
            why.push(
                "the metadata log could not be synced, so every fsync fails until the node restarts"
                    .to_owned(),
            );
        }
        let is_copying = || {
            self.node
                .lacks_mirror()
                .then(|| "kosfs is copying the metadata to a new or returned disk".to_owned())
        };
        why.extend(self.node.metadata_health().problem().or_else(is_copying));
        if self.node.is_metadata_disk_stalled() {
            let what =
                "the metadata disk does not answer, so changes and fsync fail until it does (check dmesg)";
            why.push(what.to_owned());
        }
        if failed > 0 {
            let dirs = self.node.shard_dirs().into_iter().filter(|place| place.failed.is_some());
            let dirs: Vec<_> = dirs.map(|place| place.dir.display().to_string()).collect();
            why.push(format!(
                "{failed} data directories accept no writes: {} (see the daemon's log); {DISK_ADVICE}",
                dirs.join(", ")
            ));
        }
        if unresponsive > 0 {
            why.push(format!("{unresponsive} data directories do not answer (see the daemon's log)"));
        }
        why.extend(self.rival_nodes_remark());
        why.extend(self.unreachable_nodes_remark());
        why.extend(self.stalled_disks_remark());
        why.extend(self.failed_disks_remarks());
        why.extend(self.leader_handle.as_ref().and_then(|leader| leader.redundancy_problem()));
        why.extend(
            self.learners().map(|which| {
                format!("node {which} has lost its first data directory, and does not vote yet")
            }),
        );
        why.extend(self.node.protection_problem());
        why.extend(self.node.lone_member_problem());
        why.extend(self.workers.gpu_remarks(|out| out.fault.is_some()));
        why.extend(self.node.export_problem());
        why.extend(self.node.mirror_problems());
        why.extend(self.node.panic_problems());
        why.extend(pending);
        if !redundancy.is_full() {
            why.push(format!("{redundancy}; kosfs repairs them while enough nodes are up and have space"));
            why.extend(self.nearly_full_remark());
        }
        match self.node.bytes_free() {
            Ok(free) if free >= FULL_BYTES => why.extend(self.full_metadata_disk_remark()),
            Ok(_) => why
                .push("the data directories are full: delete files or free space on their disks".to_owned()),
            Err(e) => why.push(e.to_string()),
        }
        why
    }
}
