//! The names of the files and directories that hold metadata and cluster state. They are defined here because
//! several components access them.

/// The directory of the metadata store, inside a data directory or a replica directory.
pub const METADATA_DIR: &str = "meta";
/// The file in the replica directory that stores the cluster state agreed through Raft.
pub const RAFT_STATE_FILE: &str = "raft.json";
/// The file to which a new Raft state is written first. If it is complete, it is at least as new as the state file.
pub const RAFT_STATE_DRAFT: &str = "raft.json.next";
/// The name of the file that holds this machine's copy of the cluster's member list and certificates. The
/// contents are those that a leader sent most recently. The file is in the metadata replica's directory.
pub const CLUSTER_FILES: &str = "site";
/// A marker file in the replica directory, which indicates that this machine is the leader.
pub const LEADER_MARKER: &str = "leads";
/// A marker file that forces this machine to become the leader. The other machines do not have to agree.
///
/// The file names the node whose metadata replica should be used. It is empty if the metadata was restored
/// from a backup. The command `kos recover` keeps the file locked while it waits for the takeover.
pub const FORCE_TAKEOVER_MARKER: &str = "wanted";
/// A marker file that makes a new cluster start at the newest protocol version. It is created in a standalone
/// node's data directory when that node first forms a cluster. Without the marker, a cluster starts at
/// version 1, because some of its machines may run an older kosfs.
pub const NEW_CLUSTER: &str = "new-cluster";
/// A marker file in the replica directory, which says that the Raft state may lack this machine's latest vote. The
/// machine does not vote while the file exists.
pub const LEARNER_MARKER: &str = "learner";
/// The prefix of a directory inside the replica directory. It holds the replica directory of a former first data
/// directory whose disk has returned, until the next start has examined it.
pub const RETURNED_PREFIX: &str = "returned-";
/// The name of such a directory while it is copied or deleted.
pub const RETURNED_DRAFT: &str = "returned-draft";
