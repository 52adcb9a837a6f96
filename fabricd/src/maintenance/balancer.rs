//! Keeps the machines of a cluster equally full, for example after a machine has joined.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_core::placement::{BALANCE_START, BALANCE_STOP};
use kos_types::{Result, StripeId, lock};

use super::pace::Pace;
use crate::committer::NodeState;
use crate::sync::thread::{Stop, Worker};

/// The interval between comparisons of the machines' fullness.
const PERIOD: Duration = Duration::from_secs(5);
/// After a pass that has moved nothing, the next one waits for this many times as long as it took. The failure domains
/// can keep unequal machines from ever becoming equally full.
const IDLE_FACTOR: u32 = 100;
const SETTLING_TIME: Duration = Duration::from_millis(600);

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("machine-balancer", move |stop| {
        let (mut pause, mut threshold, mut next) = (PERIOD, BALANCE_START, StripeId(0));
        while stop.sleep(std::mem::replace(&mut pause, PERIOD)) {
            if imbalance(&node).is_none_or(|found| found < threshold) {
                continue;
            }
            let began = Instant::now();
            let moved = pass(&node, stop, &mut next);
            *lock(&node.balancing) = None;
            match moved {
                Ok(0) => (pause, threshold) = (PERIOD.max(began.elapsed() * IDLE_FACTOR), BALANCE_START),
                Ok(bytes) => {
                    threshold = if imbalance(&node).is_some_and(|left| left < BALANCE_STOP) {
                        BALANCE_START
                    } else {
                        BALANCE_STOP
                    };
                    node.events.add(
                        "balanced",
                        &format!("moved {} MiB to emptier machines", (bytes / 2).div_ceil(1 << 20)),
                    );
                }
                Err(e) => kos_types::log!("fabricd: cannot balance the machines: {e}; retrying"),
            }
        }
    })
}

/// Returns the difference in fullness between the machines, or `None` while balancing must wait. It waits for repairs,
/// and for any machine or disk that is missing, because the fullness is then misleading.
fn imbalance(node: &NodeState) -> Option<u64> {
    let (stripes, nodes) = (&node.stripes, node.stripes.pool.nodes());
    let (_, queued_repairs) = stripes.defects.backlog();
    let is_calm = queued_repairs == 0
        && !stripes.has_pending_checks()
        && !stripes.pool.is_capacity_reduced()
        && node.db.check_writable().is_ok();
    is_calm.then(|| nodes.disk_pool(&nodes.domains()).imbalance())
}

/// Moves shards of the stripes from `next` on, while that is useful. Returns the bytes that were read and written.
fn pass(node: &NodeState, stop: &Stop, next: &mut StripeId) -> Result<u64> {
    let (stripes, mut bytes) = (&node.stripes, 0);
    let mut pace = Pace::new(stripes, |settings| settings.rate_max);
    while let Some(found) = imbalance(node).filter(|found| *found >= BALANCE_STOP) {
        *lock(&node.balancing) = (bytes > 0).then_some((bytes / 2, found));
        let began = Instant::now();
        let step = stripes.balance_machines(*next, node)?;
        node.counters.rebuild_bytes.fetch_add(step.bytes, Ordering::Relaxed);
        (bytes, *next) = (bytes + step.bytes, step.next.unwrap_or(StripeId(0)));
        // The next step must see the space that this one has freed, which the nodes report twice a second.
        let settled = Instant::now() + if step.bytes > 0 { SETTLING_TIME } else { Duration::ZERO };
        if step.next.is_none()
            || !pace.rest(stripes, stop, began, step.bytes)
            || !stop.sleep(settled.saturating_duration_since(Instant::now()))
        {
            break;
        }
    }
    Ok(bytes)
}
