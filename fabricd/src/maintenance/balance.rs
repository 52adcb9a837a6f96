//! Fills disks evenly in the background: one that was added late, or is larger, takes shards of those that are fuller.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_types::{Result, patience};

use crate::committer::NodeState;
use crate::sync::thread::{Stop, Worker};

/// Between two looks at how full they are.
const PERIOD: Duration = Duration::from_secs(10);
/// After a pass that found nothing to move.
const REST: Duration = Duration::from_mins(10);
/// Bytes read and written in a second: nobody waits for it.
const BYTES_PER_SEC: u64 = 64 << 20;

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("balancer", move |stop| {
        let mut pause = PERIOD;
        while stop.sleep(patience(pause)) {
            pause = match pass(&node, stop) {
                Ok(true) => PERIOD,
                Ok(false) => REST,
                Err(e) => {
                    kos_types::log!("fabricd: cannot rebalance the disks: {e}; retrying");
                    REST
                }
            };
        }
    })
}

/// Go through all shards while disks are uneven; answers false where none could be moved.
fn pass(node: &NodeState, stop: &Stop) -> Result<bool> {
    let (mut moved, mut last) = (0, None);
    // What lacks shards or lies badly goes first, by the rebuilder.
    // Each of two disks has half of every stripe.
    while node.stripes.defects.counts().is_full() && node.stripes.tiers().live().disk > 2 {
        let Some((from, to)) = node.stripes.tiers().uneven(moved > 0)? else { return Ok(true) };
        let begun = Instant::now();
        let evened = node.stripes.even((&from, &to), last, node)?;
        node.counters.rebuild_bytes.fetch_add(evened.bytes, Ordering::Relaxed);
        (moved, last) = (moved + evened.bytes, evened.last);
        let wait = Duration::from_secs_f64(evened.bytes as f64 / BYTES_PER_SEC as f64);
        if last.is_none() || !stop.sleep(wait.saturating_sub(begun.elapsed())) {
            return Ok(moved > 0);
        }
    }
    Ok(true)
}
