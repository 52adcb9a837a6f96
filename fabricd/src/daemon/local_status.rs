//! Writes a cluster node's local status to a file for `kos`. The status lists the node's disks, and the
//! machines that hold metadata replicas or vote in elections. It is available even without a leader.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use kos_replication::Replica;
use serde::Serialize;

use super::published::publish;
use crate::{DiskStatus, ShardNode};

/// The interval between checks for a change of status.
const PERIOD: Duration = Duration::from_millis(500);

/// The contents of `status.json` in a cluster node's data directory.
#[derive(PartialEq, Serialize)]
struct LocalStatus {
    disks: Vec<DiskStatus>,
    copies: Vec<ReplicaStatusEntry>,
    /// One line for each directory of old metadata or shards that kosfs no longer uses. kosfs renames such a
    /// directory ("sets it aside") instead of deleting it.
    set_aside: Vec<String>,
}

/// The status of a machine that is a voter or holds a metadata replica.
#[derive(PartialEq, Serialize)]
struct ReplicaStatusEntry {
    id: u16,
    host: String,
    addr: Option<SocketAddr>,
    votes: bool,
    in_sync: bool,
}

fn status(state: &Path, store: &ShardNode, replica: &Replica) -> LocalStatus {
    let (cluster_state, voters) = (replica.cluster_state(), replica.voters());
    let replicas = cluster_state.iter().flat_map(|cluster_state| {
        let replicas = cluster_state
            .current_machines()
            .filter(|(node, _)| cluster_state.copies.contains(node) || voters.contains(node));
        replicas.map(|(node, machine)| ReplicaStatusEntry {
            id: node.0,
            host: machine.about.host.clone(),
            addr: store.address(node),
            votes: voters.contains(&node),
            in_sync: cluster_state.in_sync.contains(&node),
        })
    });
    LocalStatus {
        disks: store.disks(),
        copies: replicas.collect(),
        set_aside: kos_replication::set_aside::describe_all(state, kos_rpc::cluster_files::REPLICA_DIR),
    }
}

/// Runs the given closure, and meanwhile keeps the data directory's `status.json` up to date. A separate
/// thread writes the file, because the disk may hang.
pub(super) fn publish_while<T>(
    state: &Path,
    store: &ShardNode,
    replica: &Replica,
    run: impl FnOnce() -> T,
) -> T {
    let (runs, ended) = mpsc::channel::<()>();
    let update_loop = move || {
        let (mut published, mut pause) = (None, Duration::ZERO);
        while ended.recv_timeout(std::mem::replace(&mut pause, PERIOD)) == Err(RecvTimeoutError::Timeout) {
            let now = status(state, store, replica);
            if published.as_ref() != Some(&now) {
                let written = publish(&state.join("status.json"), &now);
                published =
                    written.inspect_err(|e| kos_types::log!("fabricd: {e}; retrying")).ok().map(|()| now);
            }
        }
    };
    thread::scope(|scope| {
        scope.spawn(update_loop);
        let _runs = runs;
        run()
    })
}
