//! Stores the leader's last known address in the data directory.
//!
//! The leader announces its address to each node, which saves it for the other processes on its machine. A
//! mount-only machine also saves the addresses of nodes that it can ask for the leader.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;
use std::{mem, thread};

use kos_types::whole_file::write;
use kos_types::{NodeId, lock};

use crate::roster;

/// The file in the data directory that stores the leader's address.
const FILE: &str = "first-at";

/// Saves the leader's address, and triggers a refresh of the allowlist.
///
/// # Errors
/// If the address cannot be written.
pub fn follow(state: &Path, first: SocketAddr) -> io::Result<()> {
    if followed(state) != Some(first) {
        write(state, FILE, format!("{first}\n"))?;
    }
    // The leader also announces its address to signal that the allowlist has changed.
    roster::ask_again(state);
    Ok(())
}

/// Returns the leader address that was last saved in this data directory.
#[must_use]
pub fn followed(state: &Path) -> Option<SocketAddr> {
    std::fs::read_to_string(state.join(FILE)).ok()?.trim().parse().ok()
}

/// The file that lists the nodes that can be asked for the leader's address, one per line. Mount-only
/// machines need it because they have no `nodes.toml`.
const OTHERS: &str = "nodes-at";

/// Saves the addresses of the cluster's nodes, if they have changed.
///
/// # Errors
/// If the file cannot be written.
fn note(state: &Path, nodes: &[(NodeId, SocketAddr)]) -> io::Result<()> {
    if noted(state) == nodes {
        return Ok(());
    }
    write(state, OTHERS, nodes.iter().map(|(node, addr)| format!("{} {addr}\n", node.0)).collect::<String>())
}

/// Returns the node addresses that were last saved in this data directory.
pub(crate) fn noted(state: &Path) -> Vec<(NodeId, SocketAddr)> {
    let node = |line: &str| {
        let (node, addr) = line.split_once(' ')?;
        Some((NodeId(node.parse().ok()?), addr.parse().ok()?))
    };
    std::fs::read_to_string(state.join(OTHERS)).unwrap_or_default().lines().filter_map(node).collect()
}

/// How long a mount waits for an address to be saved. The addresses are only hints for later mounts, so a
/// stalled disk must not block this mount.
const WRITE_LIMIT: Duration = Duration::from_millis(200);

/// Saves the leader and node addresses on a background thread. A newer value replaces a value that has not
/// been written yet.
pub(crate) struct Notes {
    state: PathBuf,
    unwritten: Mutex<Unwritten>,
    written: Condvar,
}

#[derive(Default)]
struct Unwritten {
    leader: Option<SocketAddr>,
    nodes: Option<Vec<(NodeId, SocketAddr)>>,
    has_writer: bool,
}

impl Notes {
    pub(crate) fn new(state: &Path) -> Arc<Self> {
        Arc::new(Self { state: state.to_owned(), unwritten: Mutex::default(), written: Condvar::new() })
    }

    /// Queues the leader's address for saving.
    pub(crate) fn leader(self: &Arc<Self>, addr: SocketAddr) {
        self.add(|unwritten| unwritten.leader = Some(addr));
    }

    /// Queues the addresses of the cluster's nodes for saving.
    pub(crate) fn nodes(self: &Arc<Self>, nodes: Vec<(NodeId, SocketAddr)>) {
        self.add(|unwritten| unwritten.nodes = Some(nodes));
    }

    fn add(self: &Arc<Self>, add: impl FnOnce(&mut Unwritten)) {
        let mut unwritten = lock(&self.unwritten);
        add(&mut unwritten);
        if !mem::replace(&mut unwritten.has_writer, true) {
            let own = Arc::clone(self);
            let writer = thread::Builder::new().name("notes".into()).spawn(move || own.write_all());
            unwritten.has_writer = writer.inspect_err(failed).is_ok();
        }
        drop(self.written.wait_timeout_while(unwritten, WRITE_LIMIT, |unwritten| unwritten.has_writer));
    }

    fn write_all(&self) {
        loop {
            let mut unwritten = lock(&self.unwritten);
            let (leader, nodes) = (unwritten.leader.take(), unwritten.nodes.take());
            if leader.is_none() && nodes.is_none() {
                unwritten.has_writer = false;
                return self.written.notify_all();
            }
            drop(unwritten);
            let written =
                [leader.map(|addr| follow(&self.state, addr)), nodes.map(|all| note(&self.state, &all))];
            written.iter().flatten().filter_map(|written| written.as_ref().err()).for_each(failed);
        }
    }
}

fn failed(e: &io::Error) {
    kos_types::log!("kos-rpc: cannot access the saved address of the leader: {e}");
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    #[test]
    fn of_notes_that_a_disk_holds_up_the_last_one_stays() {
        let dir = tempfile::tempdir().expect("a directory");
        // A FIFO simulates a stalled disk: reading the saved address blocks until the test writes to it.
        let hangs = dir.path().join(FILE);
        mknodat(CWD, &hangs, FileType::Fifo, Mode::RWXU, 0).expect("a pipe");
        let (notes, at) = (Notes::new(dir.path()), |port| SocketAddr::from(([10, 0, 0, 1], port)));
        (1..=3).for_each(|port| notes.leader(at(port)));
        fs::write(&hangs, "").expect("unblocks the reader");
        let limit = Duration::from_secs(60);
        drop(notes.written.wait_timeout_while(lock(&notes.unwritten), limit, |left| left.has_writer));
        assert_eq!(followed(dir.path()), Some(at(3)));
    }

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
