//! The files in a data directory that both the daemon and the `kos` command use: the lists of disks and
//! members, the rack, the metadata backups and the files that pass from one leader to the next. Later
//! releases must be able to read these files, so their names and formats are stable.

pub mod backups;
pub mod cluster_files;
pub mod disks;
pub(crate) mod joined;
pub(crate) mod members;
pub(crate) mod rack;
pub mod sealed_cache_paths;
