//! Finds and controls the parts of kosfs that run on this machine. The modules are:
//! - `daemon`: daemons and job agents.
//! - `launch`: starting `fabricd`.
//! - `mounts` and `mount_servers`: mounts and the processes that serve them.
//! - `netns`: network namespaces.
//! - `notify` and `units`: integration with systemd.
//! - `ports`: the TCP ports of storage nodes.
//!
//! Process IDs are reused, so a process is checked against /proc before it gets a signal.

pub(crate) mod daemon;
pub(crate) mod launch;
pub(crate) mod mount_servers;
pub(crate) mod mounts;
pub(crate) mod netns;
pub(crate) mod notify;
pub(crate) mod ports;
pub(crate) mod units;
