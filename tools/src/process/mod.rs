//! Finds and controls what runs on this machine: daemons and agents (`daemon`), mounts and their processes
//! (`mounts`, `mount_servers`), network namespaces (`netns`) and systemd (`notify`, `units`). Process IDs are
//! reused, so a process is checked against /proc before it gets a signal.

pub(crate) mod daemon;
pub(crate) mod mount_servers;
pub(crate) mod mounts;
pub(crate) mod netns;
pub(crate) mod notify;
pub(crate) mod units;
