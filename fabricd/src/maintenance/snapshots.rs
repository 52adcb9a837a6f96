//! Takes automatic snapshots, and limits what snapshots cost.
//!
//! When a write needs more space than is free, automatic snapshots are deleted to make room, oldest first. Their space
//! is therefore reported as free. The newest one always stays, so that a deletion can be undone on a full disk too.
//! Data that only snapshots hold never stays in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kos_core::auto_snapshots::OldData;
use kos_core::promises::StripedExtent;
use kos_core::record::Stripe;
use kos_core::{SnapshotNeeds, auto_snapshots, keys, read};
use kos_types::{Class, Kind, Op, Reply, Result, StripeId, lock};

use crate::committer::{NodeState, now};
use crate::local::shards;
use crate::maintenance::{destage, garbage, recode};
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
/// The maximum number of stripes that one round takes out of memory.
const MEMORY_STRIPES_MAX: usize = 65_536;
/// The rate at which the worker moves data from memory to disk.
const MOVED_BYTES_PER_SEC: f64 = 128e6;
/// How much data a write that lacks memory moves to disk at least. The worker moves the rest.
const MEMORY_FOR_WRITE_BYTES: u64 = 64 << 20;
/// The pause after a round that has failed, for example because the disks have no room for data from memory.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// The minimum interval between two events about the same lack of space.
const ADVICE_INTERVAL: Duration = Duration::from_mins(10);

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
                let measured = HeldData::measure(&node);
                let mut pause = MEASURE_INTERVAL.max(begun.elapsed() * MEASURE_DIVISOR);
                // A stripe that is written during an outage would lack shards.
                let wanted = |moved| {
                    let due = Duration::from_secs_f64(moved as f64 / MOVED_BYTES_PER_SEC);
                    Instant::now() < next_check
                        && node.db.has_lease()
                        && !node.stripes.pool.is_capacity_reduced()
                        && stop.sleep(due.saturating_sub(begun.elapsed()))
                };
                if let Err(e) = measured.and_then(|held| release_memory(&node, &held, wanted)) {
                    pause = pause.max(RETRY_DELAY);
                    kos_types::log!(
                        "fabricd: cannot manage the space that snapshots use: {e}; retrying in {pause:?}"
                    );
                }
                measure = Instant::now() + pause;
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

/// The data that only snapshots hold.
#[derive(Default)]
struct HeldData {
    /// Key `n` maps to the bytes that deleting the `n`th oldest automatic snapshot frees, after the older ones.
    reclaimable: BTreeMap<usize, u64>,
    /// The bytes that the manual snapshots and the newest automatic one hold.
    protected_bytes: u64,
    /// Some of the stripes whose class is `memory` or `scratch`.
    in_memory: BTreeSet<StripeId>,
}

impl HeldData {
    /// Scans the history, and updates the space that counts as free.
    fn measure(node: &NodeState) -> Result<Self> {
        let mut held = Self::default();
        auto_snapshots::for_each_held(&*node.db, |deletions, data| {
            let bytes = match data {
                OldData::Inline(bytes) => bytes,
                OldData::Stripe(id, stripe) => {
                    if stripe.policy.class != Class::Disk && held.in_memory.len() < MEMORY_STRIPES_MAX {
                        held.in_memory.insert(id);
                    }
                    stored_bytes(node, id, &stripe)?
                }
            };
            *deletions
                .map_or(&mut held.protected_bytes, |count| held.reclaimable.entry(count).or_default()) +=
                bytes;
            Ok(())
        })?;
        node.snapshots.reclaimable_bytes.store(held.reclaimable.values().sum(), Ordering::Relaxed);
        Ok(held)
    }
}

/// Takes the stripes `held.in_memory` out of memory. The data of omitted `scratch` files is left to pruning, and the
/// rest moves to disk while `wanted` returns true for the number of bytes moved so far.
fn release_memory(node: &NodeState, held: &HeldData, wanted: impl Fn(u64) -> bool) -> Result<()> {
    if held.in_memory.is_empty() {
        return Ok(());
    }
    let (db, mut moved, mut outcome) = (&*node.db, 0, Ok(()));
    let needs = SnapshotNeeds::load(db)?;
    for record in read::records(db, &[keys::HISTORY, keys::EXTENTS].concat()) {
        let (key, value) = record?;
        let extent = StripedExtent::decode(&key, &value)?;
        let Some(extent) = extent.filter(|extent| held.in_memory.contains(&extent.stripe)) else { continue };
        if !needs.includes(&key, &value)? {
            node.prune.store(true, Ordering::Relaxed);
        } else if wanted(moved) && !node.stripes.defects.is_lost(extent.stripe) {
            // One stripe that cannot be moved must not keep the others in memory.
            match recode::move_to_disk(node, &extent) {
                Ok(()) => moved += extent.len,
                Err(e) => outcome = Err(e),
            }
        }
    }
    outcome
}

/// Frees the memory that snapshots hold, for a write of `bytes` to a pinned file. Returns whether they held any.
pub(crate) fn reclaim_memory(node: &NodeState, bytes: u64) -> Result<bool> {
    let _one_at_a_time = lock(&node.snapshots.reclaim_lock);
    let held = HeldData::measure(node)?;
    if let Err(e) = release_memory(node, &held, |moved| moved < bytes.max(MEMORY_FOR_WRITE_BYTES)) {
        kos_types::log!("fabricd: cannot move the data of snapshots to disk: {e}");
    }
    garbage::free_for_write(node)?;
    Ok(!held.in_memory.is_empty())
}

/// Returns the total size of a stripe's shards. In a cluster, this is an estimate that ignores compression.
fn stored_bytes(node: &NodeState, id: StripeId, stripe: &Stripe) -> Result<u64> {
    let local = if node.stripes.pool.is_local() { shards::of_stripe(&node.db, id)? } else { Vec::new() };
    let bytes: u64 = local.iter().map(|(.., location)| location.location.len).sum();
    let each = bytes.checked_div(local.len() as u64);
    Ok(each.map_or_else(|| coded(stripe.policy, stripe.len), |each| each * stripe.policy.geometry.n() as u64))
}

/// Deletes automatic snapshots other than the newest, oldest first, to free the given number of bytes. Stops early if
/// nothing more can be freed. Returns whether any space could be freed.
pub(crate) fn reclaim_space(node: &NodeState, bytes: u64) -> Result<bool> {
    let seq = read::state(&*node.db)?.seq;
    let mut nothing_at = lock(&node.snapshots.reclaim_lock);
    if *nothing_at == Some(seq) {
        return Ok(false);
    }
    // Free the data that is already deleted before giving up a snapshot. That may be enough for the write.
    let freed = || node.counters.stripes_freed.load(Ordering::Relaxed);
    let before = freed();
    if garbage::free_for_write(node)? {
        return Ok(true);
    }
    let (mut sum, mut count) = (0, 0);
    for (after, held) in HeldData::measure(node)?.reclaimable {
        if sum >= bytes {
            break;
        }
        (sum, count) = (sum + held, after);
    }
    if sum == 0 {
        // Remember that nothing can be freed at this commit, so that later calls return early.
        *nothing_at = Some(seq);
        return Ok(freed() > before);
    }
    // The newest snapshot may have changed since the scan.
    let mut names = auto_snapshots::names(&*node.db)?;
    names.pop();
    for name in names.into_iter().take(count) {
        let message = format!("{} was deleted to free space", String::from_utf8_lossy(&name));
        match node.propose(Op::DropSnapshot { name }) {
            // The snapshot was deleted concurrently.
            Err(e) if e.kind() == Kind::NotFound => {}
            dropped => dropped.map(|_| node.events.add("snapshot", &message))?,
        }
    }
    if !garbage::free_for_write(node)? {
        HeldData::measure(node)?;
    }
    Ok(true)
}

/// Logs an event that says how to make room, after a write has been refused for lack of disk space.
pub(crate) fn advise_on_full_pool(node: &NodeState) -> Result<()> {
    let mut advised = lock(&node.snapshots.advised_at);
    if advised.is_some_and(|at| at.elapsed() < ADVICE_INTERVAL) {
        return Ok(());
    }
    *advised = Some(Instant::now());
    drop(advised);
    let remedy = match node.stripes.user_bytes(HeldData::measure(node)?.protected_bytes) {
        0 => "delete files, or add a disk".to_owned(),
        bytes => format!(
            "snapshots hold {} MiB of deleted or overwritten data; find them in sys/held and run `kos snap rm NAME`, \
             or add a disk",
            bytes.div_ceil(1 << 20)
        ),
    };
    node.events.add("space", &format!("the disks have no room for a write: {remedy}"));
    Ok(())
}
