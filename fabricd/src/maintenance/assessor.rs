//! Reassesses the redundancy of all stripes whenever the topology differs from that of the last assessment. Missing
//! shards are thereby queued for rebuilding, and badly placed shards for moving.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_rpc::StripeRange;
use kos_types::Result;

use crate::committer::NodeState;
use crate::local::hung_disks;
use crate::storage::stripes::Stripes;
use crate::sync::thread::Worker;

/// The interval between comparisons of the topology.
const PERIOD: Duration = Duration::from_millis(50);
/// The pause after a failed scan.
const RETRY: Duration = Duration::from_secs(1);
/// The least time between two rounds that summarize the changed ranges of stripes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// After each step of the routine work, it pauses for this many times as long as the step took.
const PAUSE_FACTOR: u32 = 20;

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("assessor", move |stop| {
        let stripes = &node.stripes;
        let mut routine =
            Routine { due: Instant::now(), refresh_at: Instant::now(), next: StripeRange::default() };
        while stop.sleep(PERIOD) {
            if stripes.pending_assessment().is_none() {
                routine.run_if_due(stripes);
                continue;
            }
            // A scan would count the shards of a briefly stalled disk as missing, and start their rebuild.
            if hung_disks::is_awaited(&stripes.pool.statuses(), Instant::now()) {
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

/// The work of a cluster's leader between changes of the topology. It keeps the counts of defects exact, and summarizes
/// the ranges that have changed, so that the next event need not read them.
struct Routine {
    due: Instant,
    refresh_at: Instant,
    /// The range at which the summarizing continues.
    next: StripeRange,
}

impl Routine {
    fn run_if_due(&mut self, stripes: &Stripes) {
        let began = Instant::now();
        if began < self.due || stripes.pool.is_local() {
            return;
        }
        let stepped = self.step(stripes, began);
        self.due = Instant::now() + began.elapsed() * PAUSE_FACTOR;
        if let Err(e) = stepped {
            kos_types::log!("fabricd: cannot summarize the stripes: {e}; retrying in {REFRESH_INTERVAL:?}");
            self.due += REFRESH_INTERVAL;
        }
    }

    fn step(&mut self, stripes: &Stripes, now: Instant) -> Result<()> {
        if let Some(range) = stripes.defects.miscounted() {
            stripes.reassess_range(range)?;
        }
        if now < self.refresh_at {
            return Ok(());
        }
        let outdated = stripes.ranges.next_outdated(self.next);
        if let Some(range) = outdated {
            stripes.summary(range, &stripes.pool.nodes().membership())?;
        }
        match outdated.and_then(StripeRange::next) {
            Some(next) => self.next = next,
            None => (self.next, self.refresh_at) = (StripeRange::default(), now + REFRESH_INTERVAL),
        }
        Ok(())
    }
}
