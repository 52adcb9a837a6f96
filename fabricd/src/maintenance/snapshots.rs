//! Takes automatic snapshots. When a write needs more space than is free, automatic snapshots are deleted to
//! make room, oldest first. Space that is used only by automatic snapshots is therefore reported as free.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_core::auto_snapshots::OldData;
use kos_core::record::Stripe;
use kos_core::{auto_snapshots, read};
use kos_types::{Kind, Op, Pin, Reply, Result, StripeId, lock};

use crate::committer::{NodeState, now};
use crate::local::shards;
use crate::maintenance::{destage, garbage};
use crate::storage::reservations::coded;
use crate::sync::thread::Worker;

/// Interval at which the snapshot worker wakes up.
const PERIOD: Duration = Duration::from_secs(1);
/// Interval between checks for whether a snapshot is due.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);
const FIRST_CHECK_DELAY: Duration = Duration::from_mins(5);
/// The minimum interval between measurements of the space that automatic snapshots use. If measuring is slow,
/// the interval is longer: the duration of the last measurement multiplied by `MEASURE_DIVISOR`.
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);
const MEASURE_DIVISOR: u32 = 100;
/// Automatic snapshots are deleted to make room when both of these are true:
/// - Less than 1/`LOW_SPACE_DIVISOR` of the storage pool is free.
/// - Deleting all of them would free at least 1/`MIN_GAIN_DIVISOR` of the pool.
const LOW_SPACE_DIVISOR: u64 = 10;
const MIN_GAIN_DIVISOR: u64 = 100;

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("snapshots", move |stop| {
        let (mut next_check, mut taken) = (Instant::now() + FIRST_CHECK_DELAY, None::<Instant>);
        let mut measure = Instant::now();
        while stop.sleep(PERIOD) {
            let rules_changed = node.snapshots.rules_changed.swap(false, Ordering::Relaxed);
            // If the retention rules have just changed, delay the next snapshot. The user may still be
            // appending more rules with `>>`. Taking a snapshot also deletes all snapshots that the rules do
            // not retain, so incomplete rules could delete too many.
            if rules_changed && !auto_snapshots::names(&*node.db).is_ok_and(|names| names.is_empty()) {
                next_check = Instant::now() + FIRST_CHECK_DELAY;
            } else if rules_changed || Instant::now() >= next_check {
                next_check = Instant::now() + CHECK_INTERVAL;
                match take_if_due(&node, taken.filter(|_| !rules_changed)) {
                    Ok(true) => taken = Some(Instant::now()),
                    Ok(false) => {}
                    Err(e) => kos_types::log!(
                        "fabricd: cannot take the scheduled snapshot: {e}; retrying in {CHECK_INTERVAL:?}"
                    ),
                }
            }
            if Instant::now() >= measure {
                let begun = Instant::now();
                if let Err(e) = maintain_free_space(&node) {
                    kos_types::log!(
                        "fabricd: cannot check the space that snapshots use: {e}; retrying in {MEASURE_INTERVAL:?}"
                    );
                }
                measure = Instant::now() + MEASURE_INTERVAL.max(begun.elapsed() * MEASURE_DIVISOR);
            }
        }
    })
}

/// Takes an automatic snapshot if one is due, and returns whether it did. `last` is when the previous one was
/// taken.
fn take_if_due(node: &NodeState, last: Option<Instant>) -> Result<bool> {
    let since = last.map(|last| last.elapsed());
    if !node.db.has_lease() || !auto_snapshots::is_due(&*node.db, now(), since)? {
        return Ok(false);
    }
    // Flush the mounts first, but continue if that fails. A snapshot without the buffered writes of an
    // unresponsive mount is better than no snapshot.
    if let Some(Err(e)) = node.snapshots.flush.get().map(|flush| flush()) {
        kos_types::log!(
            "fabricd: the snapshot omits the buffered writes of a mount that could not flush: {e}"
        );
    }
    destage::destage(node, true);
    if node.snapshots.rules_changed.load(Ordering::Relaxed) {
        // Skip this snapshot, because the retention rules changed during the flush and may still be
        // incomplete.
        return Ok(false);
    }
    let Reply::Snapshot(taken) = node.propose(Op::TakeDueSnapshot)? else { return Ok(false) };
    node.events.add("snapshot", &format!("{} was taken", String::from_utf8_lossy(&taken.name)));
    Ok(true)
}

/// Measures how much space deleting the automatic snapshots would free. If the storage pool is nearly full,
/// deletes the oldest automatic snapshots.
fn maintain_free_space(node: &NodeState) -> Result<()> {
    let held: u64 = reclaimable_bytes(node, Pin::None)?.values().sum();
    node.snapshots.reclaimable_bytes.store(held, Ordering::Relaxed);
    // Delete no snapshots here while a disk is stalled or a node is unreachable, because the pool then looks
    // fuller than it is. A write that does not fit can still trigger a deletion.
    if node.stripes.pool.is_capacity_reduced() {
        return Ok(());
    }
    let pool = node.stripes.pool.usage()?;
    // Count the space of cache directories as free, so that a growing cache does not displace snapshots.
    let cached = node.cache_dirs.disk_bytes.load(Ordering::Relaxed);
    let low = (pool.bytes_total / LOW_SPACE_DIVISOR).saturating_sub(cached);
    if pool.bytes_free < low && held >= (pool.bytes_total / MIN_GAIN_DIVISOR).max(1) {
        reclaim_space(node, Pin::None, low - pool.bytes_free)?;
    }
    Ok(())
}

/// Computes how much space would be freed by deleting the automatic snapshots one by one, oldest first. In
/// the result, key `n` maps to the bytes that the `n`th deletion frees. With `Pin::Ram`, only data that is
/// pinned in memory counts.
fn reclaimable_bytes(node: &NodeState, pin: Pin) -> Result<BTreeMap<usize, u64>> {
    let mut freed = BTreeMap::new();
    auto_snapshots::for_each_reclaimable(&*node.db, |after, data| {
        let bytes = match data {
            OldData::Inline(bytes) if pin == Pin::None => bytes,
            OldData::Stripe(id, stripe) if [Pin::None, stripe.policy.pin].contains(&pin) => {
                stored_bytes(node, id, &stripe)?
            }
            _ => return Ok(()),
        };
        *freed.entry(after).or_default() += bytes;
        Ok(())
    })?;
    Ok(freed)
}

/// Returns the total size of a stripe's shards. In a cluster, this is an estimate that ignores compression.
fn stored_bytes(node: &NodeState, id: StripeId, stripe: &Stripe) -> Result<u64> {
    let local = if node.stripes.pool.is_local() { shards::of_stripe(&node.db, id)? } else { Vec::new() };
    let bytes: u64 = local.iter().map(|(.., location)| location.location.len).sum();
    let each = bytes.checked_div(local.len() as u64);
    Ok(each.map_or_else(|| coded(stripe.policy, stripe.len), |each| each * stripe.policy.geometry.n() as u64))
}

/// Deletes automatic snapshots, oldest first, to free the given number of bytes. Stops early if nothing more
/// can be freed. With `Pin::Ram`, only data that is pinned in memory counts as freed. Returns whether any
/// space could be freed.
pub(crate) fn reclaim_space(node: &NodeState, pin: Pin, bytes: u64) -> Result<bool> {
    let seq = read::state(&*node.db)?.seq;
    let mut nothing_at = lock(&node.snapshots.reclaim_lock);
    if *nothing_at == Some(seq) {
        return Ok(false);
    }
    // Free the data that is already deleted before giving up a snapshot. That may be enough for the write.
    let freed = || node.counters.stripes_freed.load(Ordering::Relaxed);
    let before = freed();
    if garbage::free_for_write(node)? && pin == Pin::None {
        return Ok(true);
    }
    let (mut sum, mut count) = (0, 0);
    for (after, held) in reclaimable_bytes(node, pin)? {
        if sum >= bytes {
            break;
        }
        (sum, count) = (sum + held, after);
    }
    if sum == 0 {
        // Remember that nothing can be freed at this commit, so that later calls return early. Do not do so
        // if only pinned data was counted, because the snapshots may still hold disk space.
        *nothing_at = (pin == Pin::None).then_some(seq);
        return Ok(freed() > before);
    }
    for name in auto_snapshots::names(&*node.db)?.into_iter().take(count) {
        let message = format!("{} was deleted to free space", String::from_utf8_lossy(&name));
        match node.propose(Op::DropSnapshot { name }) {
            // The snapshot was deleted concurrently.
            Err(e) if e.kind() == Kind::NotFound => {}
            dropped => dropped.map(|_| node.events.add("snapshot", &message))?,
        }
    }
    if !garbage::free_for_write(node)? {
        let left = reclaimable_bytes(node, Pin::None)?.values().sum();
        node.snapshots.reclaimable_bytes.store(left, Ordering::Relaxed);
    }
    Ok(true)
}
