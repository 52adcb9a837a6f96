//! Tells the other nodes which sealed (immutable) files to cache. There is one thread for each node. It sends
//! the node its list of files, and receives the node's progress.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_types::Result;

use crate::committer::NodeState;
use crate::storage::cache_coordinator::SentAssignments;
use crate::storage::nodes::RemoteNode;
use crate::sync::thread::Worker;

/// Interval between checks for changes to the list of files that a node should cache.
const PERIOD: Duration = Duration::from_millis(20);
/// Interval between status requests to a node, while its list of files to cache stays the same.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for a slow node in a fetch chain. In a fetch chain, each node copies a file from
/// the previous node.
///
/// The interval is long for two reasons. One lost packet can make a node look slow for a second. Also, moving
/// a slow node to another place in the chain restarts its transfer.
const SLOW_NODE_CHECK_INTERVAL: Duration = Duration::from_secs(3);
const HOUR: Duration = Duration::from_hours(1);

/// Starts the worker that tells one remote node which sealed (immutable) files to cache.
pub(super) fn start(state: Arc<NodeState>, node: Arc<RemoteNode>) -> Result<Worker> {
    Worker::start("near", move |stop| {
        let nodes = &state.stripes.tiers().nodes;
        let (mut sent, mut polled_at) = (SentAssignments::default(), None::<Instant>);
        let (mut checked_at, mut halved) = (Instant::now(), Instant::now());
        let mut failed = false;
        while stop.sleep(PERIOD) {
            let is_due = polled_at.is_none_or(|polled_at| polled_at.elapsed() >= STATUS_INTERVAL);
            if !is_due && !state.remote_sealed_caches.needs_poll(&sent) {
                continue;
            }
            // The worker of the lowest-numbered node also does the work that concerns all nodes.
            let is_first = nodes.all().first().is_some_and(|first| Arc::ptr_eq(first, &node));
            if is_first && is_due {
                state.remote_sealed_caches.record_leader_entries(|ino| state.sealed_cache.contains(ino));
            }
            if is_first && checked_at.elapsed() >= SLOW_NODE_CHECK_INTERVAL {
                state.remote_sealed_caches.check_slow_nodes();
                checked_at = Instant::now();
            }
            while is_first && let Some(ino) = state.remote_sealed_caches.next_prefetch() {
                if let Err(e) =
                    state.remote_sealed_caches.prefetch_tree(&*state.db, nodes, ino, || !stop.is_set())
                {
                    kos_types::log!("fabricd: cannot cache the files under inode {}: {e}", ino.0);
                }
            }
            if is_first && halved.elapsed() >= HOUR {
                state.remote_sealed_caches.decay_usage();
                halved = Instant::now();
            }
            polled_at = Some(Instant::now());
            // Do not tell the node what to cache if it is unreachable, or if another machine may have
            // become the leader.
            if !node.is_reachable() || !state.db.has_lease() {
                sent = SentAssignments::default();
                state.remote_sealed_caches.remove_node(node.client.node());
                continue;
            }
            let exchanged = state.remote_sealed_caches.poll_node(&*state.db, (nodes, &node), &mut sent);
            if let Err(e) = &exchanged
                && !failed
            {
                kos_types::log!(
                    "fabricd: cannot update the cached copies on node {}: {e}; retrying",
                    node.client.node().0
                );
            }
            failed = exchanged.is_err();
        }
        state.remote_sealed_caches.remove_node(node.client.node());
    })
}
