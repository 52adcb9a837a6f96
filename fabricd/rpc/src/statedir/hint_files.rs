//! The files that hold the last known addresses of the leader and of the other nodes. The module
//! `discovery::leader_hints` keeps them up to date.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use kos_types::NodeId;
use kos_types::atomic_file::write;

/// The file in the data directory that stores the leader's address.
pub(crate) const LEADER_FILE: &str = "first-at";

/// Returns the leader address that was last saved in this data directory.
#[must_use]
pub fn saved_leader_addr(state: &Path) -> Option<SocketAddr> {
    std::fs::read_to_string(state.join(LEADER_FILE)).ok()?.trim().parse().ok()
}

/// The file that stores the cluster's node addresses, one per line. A mount-only machine asks these nodes
/// where the leader is. It needs this file because it has no `nodes.toml`.
pub(super) const NODES_FILE: &str = "nodes-at";

/// Saves the addresses of the cluster's nodes, if they have changed.
///
/// # Errors
/// If the file cannot be written.
pub(crate) fn save_node_addrs(state: &Path, nodes: &[(NodeId, SocketAddr)]) -> io::Result<()> {
    if saved_node_addrs(state) == nodes {
        return Ok(());
    }
    write(
        state,
        NODES_FILE,
        nodes.iter().map(|(node, addr)| format!("{} {addr}\n", node.0)).collect::<String>(),
    )
}

/// Returns the node addresses that were last saved in this data directory.
pub(crate) fn saved_node_addrs(state: &Path) -> Vec<(NodeId, SocketAddr)> {
    let node = |line: &str| {
        let (node, addr) = line.split_once(' ')?;
        Some((NodeId(node.parse().ok()?), addr.parse().ok()?))
    };
    std::fs::read_to_string(state.join(NODES_FILE)).unwrap_or_default().lines().filter_map(node).collect()
}
