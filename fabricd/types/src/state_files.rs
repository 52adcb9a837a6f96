//! The names of the files and directories that hold metadata and cluster state. They are defined here because
//! several components access them.

/// The directory of the metadata store, inside a data directory or a replica directory.
pub const METADATA_DIR: &str = "meta";
/// The file in the replica directory that stores the cluster state agreed through Raft.
pub const RAFT_STATE_FILE: &str = "raft.json";
/// The name of a file that bundles the cluster's member list and certificates. It holds the version that was
/// last received from a leader. It is stored in the metadata replica's directory.
pub const CLUSTER_FILES: &str = "site";
/// A marker file in the replica directory, which indicates that this machine is the leader.
pub const LEADER_MARKER: &str = "leads";
/// A marker file that tells this machine to become the leader without the agreement of the other machines.
///
/// The file's contents say which node's metadata replica to use. After a restore from a backup, the file is
/// empty. `kos recover` keeps the file locked while it waits for the takeover.
pub const FORCE_TAKEOVER_MARKER: &str = "wanted";
/// A marker file that makes a new cluster start at the newest protocol version. It is created in a standalone
/// node's data directory when that node first forms a cluster. Without the marker, a cluster starts at
/// version 1, because some of its machines may run an older kosfs.
pub const NEW_CLUSTER: &str = "new-cluster";
