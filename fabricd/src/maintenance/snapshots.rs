//! Takes automatic snapshots. Space that only these snapshots use is reported as free: they are deleted,
//! oldest first, before a write would fail for lack of space.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_core::record::Stripe;
use kos_core::{automatic, read};
use kos_types::{Kind, Op, Pin, Reply, Result, StripeId, lock};

use crate::committer::{NodeState, now};
use crate::maintenance::{destage, garbage};
use crate::storage::reservations::coded;
use crate::storage::shards;
use crate::sync::thread::Worker;

/// Interval at which the snapshot worker wakes up.
const PERIOD: Duration = Duration::from_secs(1);
/// Interval between checks for whether a snapshot is due.
const LOOK: Duration = Duration::from_mins(1);
const FIRST_LOOK: Duration = Duration::from_mins(5);
/// Minimum interval between measurements of the space that automatic snapshots use. Measuring also takes at
/// most 1/`MEASURE_PART` of the time.
const MEASURE: Duration = Duration::from_secs(2);
const MEASURE_PART: u32 = 100;
/// Automatic snapshots are deleted when less than 1/`LOW_PART` of the pool is free, provided that they use at
/// least 1/`WORTH_PART` of it.
const LOW_PART: u64 = 10;
const WORTH_PART: u64 = 100;

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("snapshots", move |stop| {
        let (mut look, mut taken) = (Instant::now() + FIRST_LOOK, None::<Instant>);
        let mut measure = Instant::now();
        while stop.sleep(PERIOD) {
            let asked = node.snapshots.asked.swap(false, Ordering::Relaxed);
            // Delay the next snapshot after the retention rules change. Taking it deletes the snapshots that
            // the rules do not retain, and the user may still be appending rules with `>>`.
            if asked && !automatic::names(&*node.db).is_ok_and(|names| names.is_empty()) {
                look = Instant::now() + FIRST_LOOK;
            } else if asked || Instant::now() >= look {
                look = Instant::now() + LOOK;
                match take(&node, taken.filter(|_| !asked)) {
                    Ok(true) => taken = Some(Instant::now()),
                    Ok(false) => {}
                    Err(e) => kos_types::log!(
                        "fabricd: cannot take the scheduled snapshot: {e}; retrying in {LOOK:?}"
                    ),
                }
            }
            if Instant::now() >= measure {
                let begun = Instant::now();
                if let Err(e) = keep_room(&node) {
                    kos_types::log!(
                        "fabricd: cannot check the space that snapshots use: {e}; retrying in {MEASURE:?}"
                    );
                }
                measure = Instant::now() + MEASURE.max(begun.elapsed() * MEASURE_PART);
            }
        }
    })
}

/// Takes an automatic snapshot if one is due, and returns whether it did. `last` is when the previous one was
/// taken.
fn take(node: &NodeState, last: Option<Instant>) -> Result<bool> {
    let since = last.map(|last| last.elapsed());
    if !node.db.leads() || !automatic::is_due(&*node.db, now(), since)? {
        return Ok(false);
    }
    // A snapshot without the buffered writes of an unresponsive mount is better than no snapshot.
    if let Some(Err(e)) = node.snapshots.flush.get().map(|flush| flush()) {
        kos_types::log!(
            "fabricd: the snapshot omits the buffered writes of a mount that could not flush: {e}"
        );
    }
    destage::destage(node, true);
    if node.snapshots.asked.load(Ordering::Relaxed) {
        // The retention rules changed during the flush.
        return Ok(false);
    }
    let Reply::Snapshot(taken) = node.propose(Op::TakeDueSnapshot)? else { return Ok(false) };
    node.events.add("snapshot", &format!("{} was taken", String::from_utf8_lossy(&taken.name)));
    Ok(true)
}

/// Measures the space that only automatic snapshots use, and deletes the oldest of them if the pool is nearly
/// full.
fn keep_room(node: &NodeState) -> Result<()> {
    let held: u64 = freed(node, Pin::None)?.values().sum();
    node.snapshots.held.store(held, Ordering::Relaxed);
    let pool = node.stripes.tiers().usage()?;
    let low = pool.bytes_total / LOW_PART;
    if pool.bytes_free < low && held >= (pool.bytes_total / WORTH_PART).max(1) {
        give_back(node, Pin::None, low - pool.bytes_free)?;
    }
    Ok(())
}

/// Maps each `n` to the additional bytes that become free when the `n`th oldest automatic snapshot is deleted
/// after all older ones. With `Pin::Ram`, counts only pinned data.
fn freed(node: &NodeState, pin: Pin) -> Result<BTreeMap<usize, u64>> {
    let held = automatic::held(&*node.db)?;
    let inline = held.inline.into_iter().filter(|_| pin == Pin::None);
    let mut freed: BTreeMap<usize, u64> = inline.collect();
    for (after, id, stripe) in held.stripes {
        if pin == Pin::None || stripe.policy.pin == pin {
            *freed.entry(after).or_default() += stored(node, id, &stripe)?;
        }
    }
    Ok(freed)
}

/// Estimates the total size of a stripe's shards, assuming that remote shards are as large as the local ones.
fn stored(node: &NodeState, id: StripeId, stripe: &Stripe) -> Result<u64> {
    let here = shards::of_stripe(&node.db, id)?;
    let bytes: u64 = here.iter().map(|(.., spot)| spot.location.len).sum();
    let each = bytes.checked_div(here.len() as u64);
    Ok(each.map_or_else(|| coded(stripe.policy, stripe.len), |each| each * stripe.policy.geometry.n() as u64))
}

/// Deletes the oldest automatic snapshots until `bytes` are freed or nothing more can be freed. With
/// `Pin::Ram`, counts only pinned data. Returns whether any space could be freed.
pub(crate) fn give_back(node: &NodeState, pin: Pin, bytes: u64) -> Result<bool> {
    let seq = read::state(&*node.db)?.seq;
    let mut nothing_at = lock(&node.snapshots.dropping);
    if *nothing_at == Some(seq) {
        return Ok(false);
    }
    let (mut sum, mut count) = (0, 0);
    for (after, held) in freed(node, pin)? {
        if sum >= bytes {
            break;
        }
        (sum, count) = (sum + held, after);
    }
    if sum == 0 {
        *nothing_at = Some(seq);
        return Ok(false);
    }
    for name in automatic::names(&*node.db)?.into_iter().take(count) {
        let said = format!("{} was deleted to free space", String::from_utf8_lossy(&name));
        match node.propose(Op::DropSnapshot { name }) {
            // The snapshot was deleted concurrently.
            Err(e) if e.kind() == Kind::NotFound => {}
            dropped => dropped.map(|_| node.events.add("snapshot", &said))?,
        }
    }
    garbage::prune(node)?;
    garbage::collect(node, (0, u64::MAX))?;
    let left = freed(node, Pin::None)?.values().sum();
    node.snapshots.held.store(left, Ordering::Relaxed);
    Ok(true)
}
