//! Reassesses the redundancy of all stripes whenever the topology differs from that of the last assessment. Missing
//! shards are thereby queued for rebuilding, and badly placed shards for moving.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_types::Result;

use crate::committer::NodeState;
use crate::local::hung_disks;
use crate::sync::thread::Worker;

/// The interval between comparisons of the topology.
const PERIOD: Duration = Duration::from_millis(50);
/// The pause after a failed scan.
const RETRY: Duration = Duration::from_secs(1);

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("assessor", move |stop| {
        let stripes = &node.stripes;
        while stop.sleep(PERIOD) {
            // A scan would count the shards of a briefly stalled disk as missing, and start their rebuild.
            if stripes.pending_assessment().is_none()
                || hung_disks::is_awaited(&stripes.pool.statuses(), Instant::now())
            {
                continue;
            }
            // A scan continues even if the topology changes again. Otherwise a flapping node could keep the last
            // stripes from ever being assessed.
            if let Err(e) = stripes.record_assessment(|| stripes.reassess_all(|| !stop.is_set())) {
                kos_types::log!(
                    "fabricd: cannot check the redundancy of stripes: {e}; retrying in {RETRY:?}"
                );
                stop.sleep(RETRY);
            }
        }
    })
}
