//! Publishes a cluster node's local status for `kos`: its disks, and the replicas and voters that it knows.
//! This status is available even without a leader.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use fabricd::{DiskStatus, ShardStore};
use kos_copies::Member;
use serde::Serialize;

use super::published::publish;

/// The interval between checks for a change of status.
const PERIOD: Duration = Duration::from_millis(500);

/// The contents of `status.json` in a cluster node's data directory.
#[derive(PartialEq, Serialize)]
struct Status {
    disks: Vec<DiskStatus>,
    copies: Vec<Copy>,
    /// One line for each set-aside replica or directory of shards.
    set_aside: Vec<String>,
}

/// The status of a machine that is a voter or holds a metadata replica.
#[derive(PartialEq, Serialize)]
struct Copy {
    id: u16,
    host: String,
    addr: Option<SocketAddr>,
    votes: bool,
    in_sync: bool,
}

fn status(state: &Path, store: &ShardStore, member: &Member) -> Status {
    let (record, voters) = (member.record(), member.voters());
    let copies = record.iter().flat_map(|record| {
        let copies = record.there().filter(|(node, _)| record.copies.contains(node) || voters.contains(node));
        copies.map(|(node, machine)| Copy {
            id: node.0,
            host: machine.about.host.clone(),
            addr: store.address(node),
            votes: voters.contains(&node),
            in_sync: record.in_sync.contains(&node),
        })
    });
    Status {
        disks: store.disks(),
        copies: copies.collect(),
        set_aside: kos_copies::set_aside::describe_all(state, kos_rpc::site::COPY),
    }
}

/// Calls `run`, and keeps `status.json` in `state` up to date until it returns. A separate thread writes the
/// file, because the disk may hang.
pub(super) fn tell<T>(state: &Path, store: &ShardStore, member: &Member, run: impl FnOnce() -> T) -> T {
    let (runs, ended) = mpsc::channel::<()>();
    let keep = move || {
        let (mut told, mut pause) = (None, Duration::ZERO);
        while ended.recv_timeout(std::mem::replace(&mut pause, PERIOD)) == Err(RecvTimeoutError::Timeout) {
            let now = status(state, store, member);
            if told.as_ref() != Some(&now) {
                let written = publish(&state.join("status.json"), &now);
                told = written.inspect_err(|e| kos_types::log!("fabricd: {e}; retrying")).ok().map(|()| now);
            }
        }
    };
    thread::scope(|scope| {
        scope.spawn(keep);
        let _runs = runs;
        run()
    })
}
