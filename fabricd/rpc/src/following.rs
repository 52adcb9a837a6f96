//! Where the leader is now: it tells the nodes, and each notes it in its state directory for the programs of its machine.
//! One that only mounts notes whom it may ask.

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use kos_types::NodeId;
use kos_types::whole_file::write;

use crate::roster;

/// The note's file.
const FILE: &str = "first-at";

/// Note where the leader is.
///
/// # Errors
/// When it cannot be written.
pub fn follow(state: &Path, first: SocketAddr) -> io::Result<()> {
    if followed(state) != Some(first) {
        write(state, FILE, format!("{first}\n"))?;
    }
    // It says so when that has changed, too.
    roster::ask_again(state);
    Ok(())
}

/// Where it was said to be last.
#[must_use]
pub fn followed(state: &Path) -> Option<SocketAddr> {
    std::fs::read_to_string(state.join(FILE)).ok()?.trim().parse().ok()
}

/// Nodes that know where the first one is, a line each: a machine that only mounts has no copy of `nodes.toml`.
const OTHERS: &str = "nodes-at";

/// Note them.
///
/// # Errors
/// When they cannot be written.
pub(crate) fn note(state: &Path, nodes: &[(NodeId, SocketAddr)]) -> io::Result<()> {
    if noted(state) == nodes {
        return Ok(());
    }
    write(state, OTHERS, nodes.iter().map(|(node, addr)| format!("{} {addr}\n", node.0)).collect::<String>())
}

/// Those that were noted last.
pub(crate) fn noted(state: &Path) -> Vec<(NodeId, SocketAddr)> {
    let node = |line: &str| {
        let (node, addr) = line.split_once(' ')?;
        Some((NodeId(node.parse().ok()?), addr.parse().ok()?))
    };
    std::fs::read_to_string(state.join(OTHERS)).unwrap_or_default().lines().filter_map(node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_read_as_they_were_noted() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(noted(dir.path()), []);
        let nodes = [(NodeId(2), "10.0.0.2:7660"), (NodeId(31), "[fe80::1]:9")];
        let nodes = nodes.map(|(node, addr)| (node, addr.parse().expect("an address")));
        note(dir.path(), &nodes).expect("writes");
        assert_eq!(noted(dir.path()), nodes);
    }
}
