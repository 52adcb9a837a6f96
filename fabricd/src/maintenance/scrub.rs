//! Scrubbing: periodically reads every shard and verifies its hash, so that corruption is found while the
//! stripe's other shards can still repair it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_core::{MetadataRead, clock, keys, record};
use kos_types::map_unordered;
use kos_types::{Result, StripeId};

use super::pace::{Pace, RateLimit};
use crate::committer::{NodeState, now};
use crate::sync::thread::{Stop, Worker};

/// Interval between checks for whether a scrub pass is due.
const PERIOD: Duration = Duration::from_millis(500);
/// Seconds from the start of one scheduled scrub pass to the start of the next.
const PASS_SECS: u64 = 7 * 24 * 3600;
/// Number of stripes that are scrubbed between two checkpoints of the progress.
const STRIPES_MAX: usize = 64;
/// The metadata key of the scrub checkpoint. It cannot collide with the keys of `kos_core`, which start with
/// capital letters.
const CHECKPOINT_KEY: &[u8] = b"p";

/// The progress of the latest scrub pass. It is persisted so that the pass resumes after a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct ScrubPass {
    /// When the pass started, in Unix seconds.
    began: u64,
    /// The next stripe to scrub, or `None` if the pass is complete.
    next: Option<StripeId>,
}

impl ScrubPass {
    fn is_next_due(self, now: u64) -> bool {
        self.next.is_none() && clock::age(self.began, now).is_none_or(|age| age >= PASS_SECS)
    }

    fn encode(self) -> Vec<u8> {
        // `u64::MAX` is never allocated as a stripe id, so it can stand for `None`.
        let next = self.next.map_or(u64::MAX, |id| id.0);
        [self.began, next].iter().flat_map(|v| v.to_le_bytes()).collect()
    }

    /// Decodes a checkpoint. A malformed checkpoint is treated as if no pass had ever run.
    fn decode(bytes: &[u8]) -> Self {
        let (fields, _) = bytes.as_chunks::<8>();
        let &[began, next] = fields else { return Self::default() };
        let next = u64::from_le_bytes(next);
        Self { began: u64::from_le_bytes(began), next: (next != u64::MAX).then_some(StripeId(next)) }
    }
}

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    let mut pass = match node.db.get(CHECKPOINT_KEY)? {
        Some(bytes) => ScrubPass::decode(&bytes),
        // There is no checkpoint, so the node is new and has no old data to scrub. Pretend that a pass has
        // just run, so that the first real pass starts after a full interval.
        None => ScrubPass { began: u64::try_from(now().secs).unwrap_or(0), next: None },
    };
    node.db.write([(CHECKPOINT_KEY.to_vec(), Some(pass.encode()))])?;
    let mut is_manual = false;
    Worker::start("scrubber", move |stop| {
        while stop.sleep(PERIOD) {
            let now = u64::try_from(now().secs).unwrap_or(0);
            let is_requested = node.scrub.swap(false, Ordering::Relaxed);
            if is_requested || pass.is_next_due(now) {
                pass = ScrubPass { began: now, next: Some(StripeId(0)) };
                is_manual = is_requested;
            }
            if let Err(e) = run(&node, stop, &mut pass, is_manual) {
                kos_types::log!("fabricd: scrub failed: {e}; resuming in {PERIOD:?}");
            }
        }
    })
}

/// Continues a pass until it completes, the worker is stopped, or a new pass is requested.
fn run(node: &NodeState, stop: &Stop, pass: &mut ScrubPass, is_manual: bool) -> Result<()> {
    let found = node.counters.scrub_bad.load(Ordering::Relaxed);
    let limit: RateLimit =
        if is_manual { |settings| settings.rate_max } else { |settings| settings.scrub_rate };
    let mut pace = Pace::new(&node.stripes, limit);
    while let Some(next) = pass.next {
        let stripes = node.db.scan(&keys::stripe(next), &keys::prefix_end(keys::STRIPES), STRIPES_MAX)?;
        for group in stripes.chunks(node.stripes.repair_threads()) {
            let start = Instant::now();
            let scrubbed = map_unordered(group, group.len(), |(key, value)| {
                node.stripes
                    .scrub(StripeId(keys::field(key, 1)), record::Stripe::decode(value)?.policy.geometry)
            });
            let bytes = scrubbed.into_iter().sum::<Result<u64>>()?;
            if !pace.rest(&node.stripes, stop, start, bytes) {
                return Ok(());
            }
            pass.next = group.last().map(|(key, _)| StripeId(keys::field(key, 1) + 1));
            if node.scrub.load(Ordering::Relaxed) {
                return Ok(());
            }
        }
        if stripes.is_empty() {
            pass.next = None;
            // Once a week, the comparisons with the nodes start again from the records themselves.
            node.stripes.ranges.invalidate_all();
            node.counters.scrub_passes.fetch_add(1, Ordering::Relaxed);
            let found = node.counters.scrub_bad.load(Ordering::Relaxed) - found;
            node.events.add("scrubbed", &format!("all shards were checked; {found} of them were damaged"));
        }
        node.db.write([(CHECKPOINT_KEY.to_vec(), Some(pass.encode()))])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pass_dated_in_the_future_does_not_postpone_the_next() {
        let pass = ScrubPass { began: 100 * PASS_SECS, next: None };
        let times = [PASS_SECS, pass.began - 1, pass.began + PASS_SECS - 1, pass.began + PASS_SECS];
        assert_eq!(times.map(|now| pass.is_next_due(now)), [true, false, false, true]);
    }

    #[test]
    fn checkpoint_round_trips_and_corruption_resets_it() {
        for next in [None, Some(StripeId(0)), Some(StripeId(0x0001_0000_0007))] {
            let pass = ScrubPass { began: 1_700_000_000, next };
            assert_eq!(ScrubPass::decode(&pass.encode()), pass);
        }
        for bytes in [&b""[..], b"short", &[7; 24]] {
            assert_eq!(ScrubPass::decode(bytes), ScrubPass::default());
        }
    }
}
