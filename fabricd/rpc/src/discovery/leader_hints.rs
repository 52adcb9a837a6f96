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

use kos_types::atomic_file::write;
use kos_types::{NodeId, lock};

use crate::auth::allowlist;
use crate::statedir::hint_files::{LEADER_FILE, save_node_addrs, saved_leader_addr};

/// Saves the leader's address. Also triggers a refresh of the allowlist, which says which machines may
/// connect.
///
/// # Errors
/// If the address cannot be written.
pub fn save_leader_addr(state: &Path, leader: SocketAddr) -> io::Result<()> {
    let first = &crate::first_dir::current(state);
    if saved_leader_addr(first) != Some(leader) {
        write(first, LEADER_FILE, format!("{leader}\n"))?;
    }
    // Refresh the list of machines that may connect, even if the address is unchanged. The leader signals a
    // change to that list by announcing its address again.
    allowlist::request_refresh(state);
    Ok(())
}

/// How long a mount waits for an address to be saved. The addresses are only hints for later mounts, so a
/// stalled disk must not block this mount.
const WRITE_TIMEOUT: Duration = Duration::from_millis(200);

/// Saves the addresses of the leader and the nodes on a background thread. If an address changes again before
/// it is written, only the newest value is saved.
pub(crate) struct HintWriter {
    state: PathBuf,
    unwritten: Mutex<PendingHints>,
    written: Condvar,
}

#[derive(Default)]
struct PendingHints {
    leader: Option<SocketAddr>,
    nodes: Option<Vec<(NodeId, SocketAddr)>>,
    has_writer: bool,
}

impl HintWriter {
    pub(crate) fn new(state: &Path) -> Arc<Self> {
        Arc::new(Self { state: state.to_owned(), unwritten: Mutex::default(), written: Condvar::new() })
    }

    /// Queues the leader's address for saving.
    pub(crate) fn save_leader(self: &Arc<Self>, addr: SocketAddr) {
        self.add(|unwritten| unwritten.leader = Some(addr));
    }

    /// Queues the addresses of the cluster's nodes for saving.
    pub(crate) fn save_nodes(self: &Arc<Self>, nodes: Vec<(NodeId, SocketAddr)>) {
        self.add(|unwritten| unwritten.nodes = Some(nodes));
    }

    fn add(self: &Arc<Self>, add: impl FnOnce(&mut PendingHints)) {
        let mut unwritten = lock(&self.unwritten);
        add(&mut unwritten);
        if !mem::replace(&mut unwritten.has_writer, true) {
            let own = Arc::clone(self);
            let writer = thread::Builder::new().name("notes".into()).spawn(move || own.write_all());
            unwritten.has_writer = writer.inspect_err(failed).is_ok();
        }
        drop(self.written.wait_timeout_while(unwritten, WRITE_TIMEOUT, |unwritten| unwritten.has_writer));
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
            let written = [
                leader.map(|addr| save_leader_addr(&self.state, addr)),
                nodes.map(|all| save_node_addrs(&crate::first_dir::current(&self.state), &all)),
            ];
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
    use crate::statedir::hint_files::saved_node_addrs;

    #[test]
    fn latest_hint_is_saved_after_disk_stall() {
        let dir = tempfile::tempdir().expect("a directory");
        // A FIFO simulates a stalled disk: reading the saved address blocks until the test writes to it.
        let fifo = dir.path().join(LEADER_FILE);
        mknodat(CWD, &fifo, FileType::Fifo, Mode::RWXU, 0).expect("a pipe");
        let (hints, at) = (HintWriter::new(dir.path()), |port| SocketAddr::from(([10, 0, 0, 1], port)));
        (1..=3).for_each(|port| hints.save_leader(at(port)));
        fs::write(&fifo, "").expect("unblocks the reader");
        let limit = Duration::from_secs(60);
        drop(hints.written.wait_timeout_while(lock(&hints.unwritten), limit, |left| left.has_writer));
        assert_eq!(saved_leader_addr(dir.path()), Some(at(3)));
    }

    #[test]
    fn node_addresses_round_trip() {
        let dir = tempfile::tempdir().expect("a directory");
        assert_eq!(saved_node_addrs(dir.path()), []);
        let nodes = [(NodeId(2), "10.0.0.2:7660"), (NodeId(31), "[fe80::1]:9")];
        let nodes = nodes.map(|(node, addr)| (node, addr.parse().expect("an address")));
        save_node_addrs(dir.path(), &nodes).expect("writes");
        assert_eq!(saved_node_addrs(dir.path()), nodes);
    }
}
