//! Tells the nodes which sealed (immutable) files to cache. One thread for each remote node sends the node its
//! list of files, and receives the node's progress. The planner thread does the work that concerns all nodes, and
//! polls a standalone node's own cache.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_types::Result;

use super::sealed_copier::memory_usage;
use crate::committer::NodeState;
use crate::storage::cache_coordinator::SentAssignments;
use crate::storage::nodes::RemoteNode;
use crate::sync::thread::Worker;

/// The shortest interval between polls of a node, which combines changes to the list of files that it should cache.
const PERIOD: Duration = Duration::from_millis(20);
/// Interval between rounds of the planner.
const PLANNER_PERIOD: Duration = Duration::from_millis(50);
/// Interval between polls of a standalone node's own cache while the memory tier's usage is changing.
const BUSY_STATUS_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between status requests to a node, while its list of files to cache stays the same.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for a slow node in a fetch chain. In a fetch chain, each node copies a file from
/// the previous node.
///
/// The interval is long for two reasons. One lost packet can make a node look slow for a second. Also, moving
/// a slow node to another place in the chain restarts its transfer.
const SLOW_NODE_CHECK_INTERVAL: Duration = Duration::from_secs(3);
const HOUR: Duration = Duration::from_hours(1);

/// Polls the cache of a standalone node.
#[derive(Default)]
struct LocalPoller {
    sent: SentAssignments,
    /// The time of the last poll, and the memory tier's usage at that time.
    last: Option<(Instant, (u64, u64))>,
}

impl LocalPoller {
    fn poll_if_due(&mut self, state: &NodeState) -> Result<()> {
        if state.sealed_caches.local.is_none() {
            return Ok(());
        }
        let usage = memory_usage(state)?;
        let is_due = self.last.is_none_or(|(at, before)| {
            at.elapsed() >= if usage == before { STATUS_INTERVAL } else { BUSY_STATUS_INTERVAL }
        });
        if !is_due && !state.sealed_caches.needs_poll(&self.sent) {
            return Ok(());
        }
        self.last = Some((Instant::now(), usage));
        state.sealed_caches.poll_local(
            &*state.db,
            usage,
            &mut self.sent,
            &state.counters.cache_entries_created,
        )
    }
}

pub(crate) fn start_planner(state: Arc<NodeState>) -> Result<Worker> {
    // Poll before any mount is served, because no file is assigned to a cache of unknown capacity.
    let mut local = LocalPoller::default();
    local.poll_if_due(&state)?;
    Worker::start("cache-planner", move |stop| {
        let (caches, nodes) = (&state.sealed_caches, state.stripes.pool.nodes());
        let (mut checked_at, mut halved) = (Instant::now(), Instant::now());
        // This also runs during the scan of a tree, which can take long.
        let mut poll_and_continue = || {
            if let Err(e) = local.poll_if_due(&state) {
                kos_types::log!("fabricd: cannot update the cached copies: {e}; retrying");
                stop.sleep(STATUS_INTERVAL);
            }
            !stop.is_set()
        };
        while stop.sleep(PLANNER_PERIOD) && poll_and_continue() {
            if checked_at.elapsed() >= SLOW_NODE_CHECK_INTERVAL {
                caches.check_slow_nodes();
                checked_at = Instant::now();
            }
            while let Some(ino) = caches.next_prefetch() {
                if let Err(e) = caches.prefetch_tree(&*state.db, nodes, ino, &mut poll_and_continue) {
                    kos_types::log!("fabricd: cannot cache the files under inode {}: {e}", ino.0);
                }
            }
            if halved.elapsed() >= HOUR {
                caches.decay_usage();
                halved = Instant::now();
            }
        }
    })
}

/// Starts the worker that tells one remote node which sealed (immutable) files to cache.
pub(super) fn start_poller(state: Arc<NodeState>, node: Arc<RemoteNode>) -> Result<Worker> {
    Worker::start("near", move |stop| {
        let nodes = state.stripes.pool.nodes();
        let (caches, mut sent, mut failed) = (&state.sealed_caches, SentAssignments::default(), false);
        while stop.sleep(PERIOD) && stop.wait(&caches.pollers, STATUS_INTERVAL, || caches.needs_poll(&sent)) {
            // Do not tell the node what to cache if it is unreachable, or if another machine may have
            // become the leader.
            if !node.is_reachable() || !state.db.has_lease() {
                sent = SentAssignments::default();
                state.sealed_caches.remove_node(node.client.node());
                continue;
            }
            let exchanged = state.sealed_caches.poll_node(
                &*state.db,
                (nodes, &node),
                &mut sent,
                &state.counters.cache_entries_created,
            );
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
        state.sealed_caches.remove_node(node.client.node());
    })
}
