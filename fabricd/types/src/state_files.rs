//! Names of the files by which the parts of one machine know of its metadata.

/// The tables, in a state directory or in that of a copy.
pub const TABLES: &str = "meta";
/// What all machines agree on, in the directory of a copy.
pub const RECORD: &str = "raft.json";
/// There: what a leader needs beside the tables, as the last one said it.
pub const SITE: &str = "site";
/// Says there that this machine leads.
pub const LEADS: &str = "leads";
/// Has it go on without the others at its next start, whatever those say.
pub const WANTED: &str = "wanted";
/// In the state directory of a standalone node at its first join: the cluster starts at the newest version. Any other cluster
/// may have older machines, and starts at version 1.
pub const NEW_CLUSTER: &str = "new-cluster";
