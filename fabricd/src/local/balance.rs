//! The rebalancer: moves shards in the background from fuller disks to emptier ones, such as a newly added or
//! larger disk.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_types::{Result, scaled_timeout};

use super::owner::ShardOwner;
use crate::sync::thread::{Stop, Worker};

/// Interval between checks of how evenly the disks are filled.
const PERIOD: Duration = Duration::from_secs(10);
/// Pause after a pass that failed or could not move any shard.
const IDLE_PAUSE: Duration = Duration::from_mins(10);
/// After each batch, the rebalancer pauses for this many times as long as the batch took. Its rate thus follows the
/// disks, and programs have them to themselves most of the time.
const PAUSE_FACTOR: u32 = 2;

pub(crate) fn start(node: Arc<impl ShardOwner>) -> Result<Worker> {
    Worker::start("balancer", move |stop| {
        let mut pause = PERIOD;
        while stop.sleep(scaled_timeout(pause)) {
            pause = match pass(&*node, stop) {
                Ok(true) => PERIOD,
                Ok(false) => IDLE_PAUSE,
                Err(e) => {
                    kos_types::log!("fabricd: cannot rebalance the disks: {e}; retrying");
                    IDLE_PAUSE
                }
            };
        }
    })
}

/// Scans the shard index and moves shards for as long as the disks are unbalanced. Returns false if they are
/// unbalanced but no shard could be moved.
fn pass(node: &impl ShardOwner, stop: &Stop) -> Result<bool> {
    let (mut moved, mut last) = (0, None);
    while node.may_rebalance() {
        let Some((from, to)) = node.shards().tiers.imbalance(moved > 0)? else { return Ok(true) };
        let begun = Instant::now();
        let progress = node.rebalance((&from, &to), last)?;
        (moved, last) = (moved + progress.bytes, progress.last);
        if last.is_none() || !stop.sleep(begun.elapsed() * PAUSE_FACTOR) {
            return Ok(moved > 0);
        }
    }
    Ok(true)
}
