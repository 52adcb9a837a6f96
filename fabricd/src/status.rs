//! The status report that the daemon publishes as JSON, in `sys/status` and `status.json`.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::jobs::workers::WorkerStatus;

/// The status of the cluster or standalone node, as `kos status --json` prints it.
#[derive(Debug, Serialize)]
pub struct ClusterStatus {
    /// The overall health: `ok`, `degraded` or `down`.
    pub health: &'static str,
    /// The connected mounts.
    pub mounts: Vec<MountStatus>,
    /// Mounts on other machines that stopped responding and have not reconnected.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub silent_mounts: Vec<MountStatus>,
    /// What mount(8) shows as the source.
    pub mount_source: String,
    /// Nodes of the cluster.
    pub nodes: Vec<NodeStatus>,
    /// The number of nodes that are up.
    pub nodes_up: usize,
    /// How many more storage nodes can fail without data loss. Absent on a standalone node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes_may_fail: Option<usize>,
    /// Whether the cluster would survive the failure of its leader. Absent unless the leader is elected
    /// through Raft.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader_may_fail: Option<bool>,
    /// The state of the upgrade in progress, if there is one. A downgrade is possible until the upgrade is
    /// finalized.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<UpgradeStatus>,
    /// The node's data directories. Empty in a Raft cluster, where each machine reports its own.
    pub disks: Vec<DiskStatus>,
    /// The workers that run jobs.
    pub workers: Vec<WorkerStatus>,
    /// The machines that are in maintenance, in the order in which it began.
    pub maintenance: Vec<MaintenanceStatus>,
    /// Whether the leader has just started, so that `workers` may be incomplete.
    pub workers_reconnecting: bool,
    /// The leader's node ID.
    pub leader: u64,
    /// The process ID of the leader's daemon.
    pub leader_pid: u32,
    /// The number of stripes that are known to have missing or damaged shards.
    pub under_replicated_stripes: u64,
    /// The number of stripes that cannot be read now, because too few of their shards are available. They are
    /// also counted in `under_replicated_stripes`.
    pub lost_stripes: u64,
    /// The number of stripes whose shards are spread unevenly. Such a stripe has more shards than necessary
    /// on one disk or machine.
    pub under_spread_stripes: u64,
    /// The pool's capacity and usage. Absent if they cannot be determined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<PoolSpace>,
    /// Messages for the administrator, about both problems and ongoing work such as a drain.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remarks: Vec<String>,
}

/// A machine's maintenance. Times are seconds since 1970.
#[derive(Debug, Serialize)]
pub struct MaintenanceStatus {
    /// The name of the node, or of the machine if it only runs jobs.
    pub machine: String,
    pub since: i64,
    /// When the maintenance ends by itself, if it does.
    pub until: Option<i64>,
    pub reason: String,
}

/// The state of an upgrade that is not finalized yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct UpgradeStatus {
    /// The cluster version that is still in use.
    pub version: u32,
    /// Nodes that still run an older version.
    pub older: Vec<u16>,
    /// Nodes whose version is unknown because they are unreachable.
    pub silent: Vec<u16>,
    /// Seconds until the upgrade is finalized automatically.
    pub seconds_left: Option<u64>,
    /// True while the upgrade is being finalized.
    pub finishes: bool,
}

/// Details of a node that is down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NodeOutage {
    /// When the leader first failed to reach the node, in seconds since 1970.
    pub since: u64,
    /// The error that the leader gets when it tries to contact the node.
    pub why: String,
}

/// The pool's capacity and usage, as also shown in `sys/usage`.
#[derive(Debug, Serialize)]
pub struct PoolSpace {
    /// The total disk capacity, in bytes of file data.
    pub bytes_total: u64,
    /// The free disk capacity, in bytes of file data.
    pub bytes_free: u64,
    /// The total size of the memory tiers in bytes.
    pub ram_bytes_total: u64,
    /// The bytes in use in the memory tiers.
    pub ram_bytes_used: u64,
}

/// The status of one data directory.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct DiskStatus {
    /// The path of the data directory.
    pub dir: String,
    /// `up`, `draining` (its data is moving to other disks), `silent` (its disk is stalled) or `failed`.
    pub state: &'static str,
    /// The bytes of shards stored in the directory.
    pub bytes_shards: u64,
    /// Why the directory accepts no shards, or why its drain cannot finish.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

/// The status of one mount.
#[derive(Debug, Serialize)]
pub struct MountStatus {
    /// The mount point.
    pub dir: String,
    /// The source that mount(8) shows.
    pub source: String,
    /// The ID of the process that serves the mount, if it runs on this machine.
    pub pid: Option<u32>,
    /// The IP address of the mount's machine, if it is remote.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// `mounted`, or `silent` if the mount does not respond.
    pub state: &'static str,
}

/// The status of one node.
#[derive(Debug, Serialize)]
pub struct NodeStatus {
    /// The node's ID.
    pub id: u64,
    /// The address on which the node listens. Empty for a standalone node.
    pub addr: String,
    /// The host name of the node's machine. Empty if it is not known yet.
    pub host: String,
    /// The node's rack, if one is configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// The kosfs version and commit that the node last reported. Absent if the leader does not know them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The process ID of the node's daemon.
    pub pid: u32,
    /// `up`, `suspect`, `down` or `draining`.
    pub state: &'static str,
    /// The size of the node's disks. Absent on a standalone node, and until the node has answered this leader.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_total: Option<u64>,
    /// The space on those disks that is still available for shards.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_free: Option<u64>,
    /// True if this node could fail without causing data loss.
    pub spare: bool,
    /// The state of the node's metadata replica: `in sync` or `behind`. Absent if it has no replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy: Option<&'static str>,
    /// True while the node's replica must not vote, after the loss of its first data directory. Otherwise absent.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub learner: bool,
    /// Since when and why the node is down. Absent while it is up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub away: Option<NodeOutage>,
    /// The transport that each machine last used to reach the node, by address. Absent unless the node has RDMA enabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transports: Option<BTreeMap<String, String>>,
}

/// A node's answer to [`kos_rpc::MachinePart::Replica`].
#[derive(Debug, Clone, Copy, Default, Serialize, serde::Deserialize)]
pub(crate) struct ReplicaCondition {
    /// Whether the disk is so full that the node would refuse new files if it led.
    pub(crate) lacks_space: bool,
    /// Whether the node has lost its Raft state and must not vote yet.
    pub(crate) is_learner: bool,
}
