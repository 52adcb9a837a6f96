//! Drives the sealed-file caches of the other nodes. One thread per node sends the list of files to cache and
//! receives the node's progress.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_types::Result;

use crate::committer::NodeState;
use crate::storage::near::Told;
use crate::sync::thread::Worker;

/// Interval between checks for changes to the cache assignments.
const PERIOD: Duration = Duration::from_millis(20);
/// Interval between status requests to a node whose assignments have not changed.
const REPORTS: Duration = Duration::from_secs(1);
/// Interval between checks for a slow node in a chain of nodes that fetch a file from each other. It is long
/// because a single lost packet can cost a second, and moving a node in the chain restarts its transfer.
const LOOKS: Duration = Duration::from_secs(3);
const HOUR: Duration = Duration::from_hours(1);

/// Starts one worker per remote node. Starts none if the cluster cannot have other machines.
pub(crate) fn start(state: &Arc<NodeState>) -> Result<Vec<Worker>> {
    if !state.near.is_used {
        return Ok(Vec::new());
    }
    let tell = |nth: usize| {
        let state = Arc::clone(state);
        Worker::start("near", move |stop| {
            let nodes = &state.stripes.tiers().nodes;
            let node = &nodes.all()[nth];
            let (mut told, mut asked) = (Told::default(), None::<Instant>);
            let (mut judged, mut halved) = (Instant::now(), Instant::now());
            let mut failed = false;
            while stop.sleep(PERIOD) {
                let is_due = asked.is_none_or(|asked| asked.elapsed() >= REPORTS);
                if !is_due && !state.near.has_news(&told) {
                    continue;
                }
                if nth == 0 && is_due {
                    state.near.note_first(|ino| state.copies.has(ino));
                }
                if nth == 0 && judged.elapsed() >= LOOKS {
                    state.near.judge();
                    judged = Instant::now();
                }
                while nth == 0
                    && let Some(ino) = state.near.next_spread()
                {
                    if let Err(e) = state.near.spread(&*state.db, nodes, ino, || !stop.is_set()) {
                        kos_types::log!("fabricd: cannot cache the files under inode {}: {e}", ino.0);
                    }
                }
                if nth == 0 && halved.elapsed() >= HOUR {
                    state.near.halve();
                    halved = Instant::now();
                }
                asked = Some(Instant::now());
                // Send no assignments if the node is unreachable, or if another machine may have become the
                // leader.
                if !node.answers() || !state.db.leads() {
                    told = Told::default();
                    state.near.lost(node.client.node());
                    continue;
                }
                let exchanged = state.near.exchange(&*state.db, (nodes, node), &mut told);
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
        })
    };
    (0..state.stripes.tiers().nodes.all().len()).map(tell).collect()
}
