//! The names of the metadata-related files that several components of a machine access.

/// The directory of the metadata store, inside a data directory or a replica directory.
pub const METADATA_DIR: &str = "meta";
/// The file in the replica directory that stores the cluster state agreed through Raft.
pub const RAFT_STATE_FILE: &str = "raft.json";
/// The file, in the metadata replica's directory, that stores a bundle of the cluster's membership and
/// certificate files, as last received from a leader.
pub const CLUSTER_FILES: &str = "site";
/// A marker file in the replica directory, which indicates that this machine is the leader.
pub const LEADER_MARKER: &str = "leads";
/// A request that this machine take over without the agreement of the other machines. It names the node whose
/// replica is to be used, or is empty after a restore from a backup. `kos recover` locks it while it waits.
pub const FORCE_TAKEOVER_MARKER: &str = "wanted";
/// A marker file that makes a new cluster start at the newest protocol version. It is created in a standalone
/// node's data directory when that node first forms a cluster. Without the marker, a cluster starts at
/// version 1, because some of its machines may run an older kosfs.
pub const NEW_CLUSTER: &str = "new-cluster";
