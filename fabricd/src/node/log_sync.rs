//! Syncs a standalone node's metadata log in the background, so that a power cut loses at most the last half second of
//! changes. In a cluster, the leader asks the replicas for such syncs.

use std::sync::Arc;
use std::time::Duration;

use kos_types::Result;

use crate::committer::NodeState;
use crate::sync::thread::Worker;

/// A change waits for one to two periods, in which a program's `fsync` may make the sync unnecessary.
const PERIOD: Duration = Duration::from_millis(200);

pub(super) fn start(state: Arc<NodeState>) -> Result<Worker> {
    Worker::start("log-sync", move |stop| {
        let (mut awaited, mut is_failing) = (0, false);
        while stop.sleep(PERIOD) {
            let (durable, latest) = state.db.durable_and_latest();
            if std::mem::replace(&mut awaited, latest) <= durable {
                continue;
            }
            let synced = state.sync();
            if let (Err(e), false) = (&synced, is_failing) {
                kos_types::log!("fabricd: cannot sync the metadata log: {e}; retrying");
            }
            is_failing = synced.is_err();
        }
    })
}
