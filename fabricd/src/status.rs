//! What a node tells of itself.

use serde::Serialize;

use crate::jobs::workers::WorkerStatus;

/// `kos status --json`.
#[derive(Debug, Serialize)]
pub struct Status {
    /// `ok`, `degraded` or `down`.
    pub health: &'static str,
    /// Mounts of this node.
    pub mounts: Vec<MountStatus>,
    /// Those on other machines that did not answer and have not come back.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub silent_mounts: Vec<MountStatus>,
    /// What mount(8) shows as the source.
    pub mount_source: String,
    /// Nodes of the cluster.
    pub nodes: Vec<NodeStatus>,
    /// How many are up.
    pub nodes_up: usize,
    /// How many of those beside the leader may fail now before data is lost; absent where it is alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes_may_fail: Option<usize>,
    /// Whether the leader is one of those; absent where it is not alike the others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader_may_fail: Option<bool>,
    /// While machines may go back to a program from before the cluster's record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<Upgrade>,
    /// The state directories of the leading node, where it is not alike the others.
    pub disks: Vec<DiskStatus>,
    /// Who runs jobs.
    pub workers: Vec<WorkerStatus>,
    /// The leading node.
    pub leader: u64,
    /// Its process.
    pub leader_pid: u32,
    /// Stripes with fewer good shards than their geometry says, as far as is known.
    pub under_replicated_stripes: u64,
    /// Of these, stripes that cannot be read now.
    pub lost_stripes: u64,
    /// Stripes with more shards on one place than an even spread puts there.
    pub under_spread_stripes: u64,
    /// What the pool holds; absent while its disks do not say.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<Space>,
    /// What a healthy node has its users know.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remarks: Vec<String>,
}

/// An upgrade that is not finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Upgrade {
    /// Nodes that have an older program.
    pub older: Vec<u16>,
    /// Those that do not say which they have.
    pub silent: Vec<u16>,
    /// Seconds until it is finished without being told to.
    pub seconds_left: Option<u64>,
    /// It is being finished.
    pub finishes: bool,
}

/// Of a node that does not answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Away {
    /// When the leader missed it first, in seconds since 1970.
    pub since: u64,
    /// What comes of asking it.
    pub why: String,
}

/// Bytes, as `sys/usage` has them.
#[derive(Debug, Serialize)]
pub struct Space {
    /// Of files that there is room for on disks, in all.
    pub bytes_total: u64,
    /// Of these now.
    pub bytes_free: u64,
    /// Of the memory tier.
    pub ram_bytes_total: u64,
    /// Of these taken.
    pub ram_bytes_used: u64,
}

/// One state directory.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct DiskStatus {
    /// Its path.
    pub dir: String,
    /// `up`, `draining` while what it has goes to others, `silent` or `failed`.
    pub state: &'static str,
    /// Bytes of the shards there.
    pub bytes_shards: u64,
    /// Why it takes no shards, or does not go.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

/// One mount.
#[derive(Debug, Serialize)]
pub struct MountStatus {
    /// Its directory.
    pub dir: String,
    /// Its source.
    pub source: String,
    /// The process that serves it, on this machine.
    pub pid: Option<u32>,
    /// The address of its machine, where that is another one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// `mounted`, or `silent`.
    pub state: &'static str,
}

/// One node.
#[derive(Debug, Serialize)]
pub struct NodeStatus {
    /// Its number.
    pub id: u64,
    /// Where it listens; empty without a network.
    pub addr: String,
    /// What its machine is called; empty while that is not known.
    pub host: String,
    /// The rack that it is in, if somebody has said.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// Its process.
    pub pid: u32,
    /// `up`, `suspect`, `down` or `draining`.
    pub state: &'static str,
    /// Nothing is lost without it now.
    pub spare: bool,
    /// Its copy of the metadata: `in sync` or `behind`; absent where it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy: Option<&'static str>,
    /// Absent while it answers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub away: Option<Away>,
}
