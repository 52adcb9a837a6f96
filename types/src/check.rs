//! The JSON messages that `kos check` exchanges with the leader through a control file.

use serde::{Deserialize, Serialize};

/// What a check examines.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckOptions {
    /// The inode of the file or directory to check. `None` selects all files, the metadata and its replicas.
    pub below: Option<u64>,
    /// Whether to read and verify every shard.
    pub deep: bool,
    /// Whether to queue repairs.
    pub repair: bool,
    /// Whether a deep check skips reading the stripes that an interrupted one has found intact.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub resume: bool,
}

/// A write to the control file. The client chooses the `id`. Repeating a request is harmless.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum CheckRequest {
    /// Starts a check. Fails with `EBUSY` while another client's check runs.
    Start { id: u64, options: CheckOptions },
    /// Confirms the receipt of the first `findings` findings, and keeps the check running.
    Continue { id: u64, findings: u64 },
    /// Discards the check.
    End { id: u64 },
}

/// The kinds of findings. The kinds that concern a file's data come first, the most serious at the top.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FindingKind {
    /// Part of the file cannot be read.
    Lost,
    /// The file would survive fewer failures of machines or disks than its policy promises.
    Exposed,
    /// The file would not survive a power failure, although its class promises that.
    Volatile,
    /// The file has less parity than it should.
    Degraded,
    /// The metadata contradicts itself.
    Metadata,
    /// A metadata replica differs or cannot be read.
    Replica,
    /// A node did not list its shards, or all files depend on each of its disks.
    Node,
}

/// One problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    pub kind: FindingKind,
    /// One path of the affected file, starting at the mount's root.
    pub path: Option<String>,
    pub inode: Option<u64>,
    pub detail: String,
}

/// What a check has examined.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct CheckSummary {
    pub inodes: u64,
    pub stripes: u64,
    pub shards: u64,
    pub bytes_verified: u64,
    /// The number of equal metadata replicas, including the active one.
    pub metadata_replicas: u64,
    /// The parts that could not be checked, each with the reason.
    pub skipped: Vec<String>,
}

/// The contents of the control file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct CheckStatus {
    pub id: u64,
    pub phase: String,
    /// The number of finished and of all items in this phase. The total is 0 if it is unknown.
    pub progress: (u64, u64),
    /// The findings that the client has not confirmed yet.
    pub findings: Vec<Finding>,
    /// Set when the check has ended.
    pub outcome: Option<Result<CheckSummary, String>>,
}

impl CheckStatus {
    /// The path of the control file.
    pub const FILE: &str = "sys/check";
}
