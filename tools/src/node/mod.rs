//! The commands that manage this machine's node, such as `kos up`, `kos down`, `kos status` and `kos
//! upgrade`. The module `machine` lists the processes that they control. `standalone` has what only a standalone
//! node needs, and `member` what only a cluster member needs.
//!
//! The module `data_dir` manages the data directory and its lock. The lock keeps two commands from changing
//! the node at once.

pub(crate) mod backup;
pub(crate) mod console;
pub(crate) mod csi;
pub(crate) mod data_dir;
pub(crate) mod disk;
pub(crate) mod doctor;
pub(crate) mod down;
pub(crate) mod encryption;
mod finalize;
pub(crate) mod flush;
pub(crate) mod fstab;
pub(crate) mod gpu_memory;
pub(crate) mod hardware;
pub(crate) mod known_dirs;
mod leftovers;
mod machine;
pub(crate) mod member;
pub(crate) mod memory_tier;
pub(crate) mod mount_point;
pub(crate) mod mount_probe;
pub(crate) mod network;
pub(crate) mod nodes;
pub(crate) mod rack;
mod relocation;
mod replace_disk;
pub(crate) mod rescue;
pub(crate) mod serve;
mod smartd;
pub(crate) mod standalone;
pub(crate) mod status;
pub(crate) mod status_file;
pub(crate) mod sync;
pub(crate) mod up;
pub(crate) mod upgrade;
