//! The description of a client mount that appears in status reports.

use std::net::SocketAddr;

use kos_types::NodeId;

/// Describes a connected mount, for status output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountDescription {
    /// The mount's process id, if it is on this machine.
    pub pid: u32,
    /// The mount's network address, if it is on another machine.
    pub addr: Option<SocketAddr>,
    /// The node on the mount's machine, if there is one.
    pub node: Option<NodeId>,
    /// The mount point.
    pub dir: String,
    /// The source argument with which the filesystem was mounted.
    pub source: String,
}
