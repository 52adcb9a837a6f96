//! The names of the metadata-related files that several components of a machine access.

/// The directory of the metadata store, inside a data directory or a replica directory.
pub const METADATA_DIR: &str = "meta";
/// The file in the replica directory that stores the cluster state agreed through Raft.
pub const RAFT_STATE_FILE: &str = "raft.json";
/// The file in the replica directory that stores the packed cluster files (membership and certificates), as
/// last received from a leader.
pub const CLUSTER_FILES: &str = "site";
/// A marker file in the replica directory, which indicates that this machine is the leader.
pub const LEADER_MARKER: &str = "leads";
/// A request that this machine take over without the agreement of the other machines. It names the node whose
/// replica is to be used, or is empty after a restore from a backup. `kos recover` locks it while it waits.
pub const FORCE_TAKEOVER_MARKER: &str = "wanted";
/// A marker file, created in a standalone node's data directory when it first forms a cluster, that makes the
/// cluster start at the newest protocol version. Without it the cluster starts at version 1, because it may
/// include older machines.
pub const NEW_CLUSTER: &str = "new-cluster";
