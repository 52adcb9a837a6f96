//! The files in a data directory that both the daemon and the `kos` command use:
//!
//! - The lists of disks and of cluster members.
//! - The machine's rack name.
//! - The metadata backups.
//! - The machine's credentials, and the last known addresses of other machines.
//! - The files that a machine needs in order to take over as leader.
//!
//! Later releases must be able to read these files, so their names and formats are stable.

pub mod access_records;
pub(crate) mod agent_command;
pub mod backups;
pub mod cluster_files;
pub mod disks;
pub mod first_dir;
pub(crate) mod hint_files;
pub(crate) mod joined;
pub mod local_nodes;
pub(crate) mod members;
pub(crate) mod rack;
pub mod sealed_cache_paths;
pub(crate) mod tls_files;
pub(crate) mod transport_setting;
