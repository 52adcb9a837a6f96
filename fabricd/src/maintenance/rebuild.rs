//! The rebuilder: recreates missing shards in the background, starting with the stripes that are closest to
//! being lost.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_types::{Result, lock};

use super::pace::Pace;
use crate::committer::NodeState;
use crate::storage::deleted_data;
use crate::storage::redundancy::Redundancy;
use crate::sync::thread::{Stop, Worker};

/// Interval between checks of the repair queue.
const PERIOD: Duration = Duration::from_millis(500);
/// Delay before failed repairs are retried. A full disk may have free space again by then.
const RETRY: Duration = Duration::from_secs(10);
/// Maximum number of stripes that are repaired between two syncs, for each machine.
const STRIPES_MAX: usize = 64;

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("rebuilder", move |stop| {
        let mut tried = Instant::now();
        let mut reported = Redundancy::default();
        while stop.sleep(PERIOD) {
            if tried.elapsed() >= RETRY {
                node.stripes.defects.unpark();
                if let Err(e) = recount_lost(&node) {
                    kos_types::log!(
                        "fabricd: cannot list the stripes of deleted data: {e}; retrying in {RETRY:?}"
                    );
                }
                tried = Instant::now();
            }
            round(&node, stop, &mut reported);
            *lock(&node.rebuilding) = None;
        }
    })
}

/// Updates the reported number of lost stripes. The count leaves out the stripes that hold only deleted data.
fn recount_lost(node: &NodeState) -> Result<()> {
    let defects = &node.stripes.defects;
    if defects.has_lost() {
        defects.set_uncounted(
            deleted_data::lost_stripes(&node.db.pin().frozen(), |id| defects.is_lost(id))?.into_iter(),
        );
    }
    Ok(())
}

/// Repairs the queued stripes. Returns when the queue is empty, or when none of the remaining stripes can be
/// repaired at the moment.
fn round(node: &NodeState, stop: &Stop, reported: &mut Redundancy) {
    let defects = &node.stripes.defects;
    let mut failure = None;
    let mut before = None;
    let mut pace = Pace::new(&node.stripes, |settings| settings.rate_max);
    loop {
        // Do not repair while the metadata store rejects writes. The rebuilt shards could not be recorded, so
        // every attempt would leak them.
        if node.db.check_writable().is_err() {
            return;
        }
        let machines = node.stripes.repair_machines();
        let ids = defects.next(STRIPES_MAX * machines);
        if ids.is_empty() {
            break;
        }
        if before.is_none() {
            let counts = defects.counts();
            if counts != *reported {
                node.events.add("rebuilding", &counts.to_string());
            }
            before = Some(counts);
        }
        let start = Instant::now();
        let healed = node.stripes.repair_batch(&ids, node);
        node.counters.rebuild_bytes.fetch_add(healed.bytes, Ordering::Relaxed);
        node.counters.rebuilds_failed.fetch_add(healed.failed.len() as u64, Ordering::Relaxed);
        failure = failure.or_else(|| healed.failed.into_iter().next());
        lock(&node.rebuilding).get_or_insert((start, 0)).1 += healed.stripes;
        if !pace.rest(&node.stripes, stop, start, healed.bytes) {
            return;
        }
    }
    let now = defects.counts();
    if before.is_some_and(|before| should_report(*reported, before, now)) {
        match failure {
            Some((id, e)) => {
                let what = format!("{now}; stripe {:#x}: {e}; retrying every {RETRY:?}", id.0);
                node.events.add("unrepaired", &what);
            }
            None => node.events.add("rebuilt", &now.to_string()),
        }
        *reported = now;
    }
}

/// Whether to log an event for a repair round. True if the redundancy counts changed during the round, or
/// differ from the last report. A failure that repeats is thus reported only once.
fn should_report(reported: Redundancy, before: Redundancy, now: Redundancy) -> bool {
    now != reported || now != before
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_is_reported_once_and_progress_always() {
        let (whole, lacking) =
            (Redundancy::default(), Redundancy { under_replicated: 3, ..Redundancy::default() });
        assert!(should_report(whole, lacking, lacking), "the first failure is reported");
        assert!(!should_report(lacking, lacking, lacking), "the same again");
        assert!(should_report(whole, lacking, whole) && should_report(lacking, lacking, whole), "repaired");
    }
}
