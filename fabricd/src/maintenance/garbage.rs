//! Garbage collection: frees the shards of dead stripes, discards stripes that were never committed, finishes
//! deleting large files and prunes old metadata versions.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kos_core::{clock, read};
use kos_types::{Op, Origin, Reply, Result, lock};

use crate::committer::{NodeState, now};
use crate::sync::thread::Worker;

/// Interval between garbage collection rounds. A stripe that loses its last reference is freed in the next
/// round. If a reader still uses the stripe, it gets `NotFound` and fetches the file's extents again.
const PERIOD: Duration = Duration::from_secs(1);
/// The number of seconds by which each garbage scan overlaps the previous scan.
///
/// Garbage entries are scanned in timestamp order. A slow commit can add an entry with a timestamp that the
/// scan has already passed. The overlap finds such entries, assuming that no commit takes longer than this.
const COMMIT_SECS_MAX: u64 = 120;
/// Maximum number of stripes that one metadata command frees.
const STRIPES_MAX: usize = 1024;
/// The number of stripes that a write to a full pool frees before it continues. That is at least 200 MB.
const STRIPES_FOR_WRITE: u64 = 4096;
/// Maximum number of old record versions that one `Op::Prune` examines.
const RECORDS_MAX: u32 = 1024;

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("collector", move |stop| {
        let mut swept = 0;
        while stop.sleep(PERIOD) {
            node.stripes.expire();
            if let Err(e) = reap(&node) {
                kos_types::log!("fabricd: cannot free a large deleted file: {e}; the next start frees it");
            }
            if let Err(e) = prune(&node) {
                kos_types::log!("fabricd: cannot delete old metadata versions: {e}; retrying in {PERIOD:?}");
            }
            let before = u64::try_from(now().secs).unwrap_or(0);
            // Choose the timestamp at which the garbage scan starts. Normally the scan resumes at the
            // timestamp saved by the previous round. All older entries are already deleted, and scanning over
            // deleted entries is slow.
            //
            // If the clock was set back, start at zero instead, because new garbage entries may have old
            // timestamps.
            swept = if before < swept { 0 } else { swept };
            match collect_due(&node, swept, before) {
                Ok(()) => swept = before.saturating_sub(COMMIT_SECS_MAX),
                Err(e) => kos_types::log!("fabricd: garbage collection failed: {e}; retrying in {PERIOD:?}"),
            }
        }
    })
}

/// Continues deleting large files that are only partly deleted. Such a deletion is split into several
/// metadata commands, so that other changes can run in between.
fn reap(node: &NodeState) -> Result<()> {
    loop {
        let next = lock(&node.partly_deleted).pop();
        let Some(ino) = next else { return Ok(()) };
        // Delete the next part of the file. If more remains, the file is put back on the `partly_deleted`
        // list.
        node.propose(Op::Reap { ino })?;
    }
}

/// Deletes old versions of metadata records that no snapshot references.
pub(crate) fn prune(node: &NodeState) -> Result<()> {
    while prune_page(node)? {}
    Ok(())
}

/// Prunes one page of the history, and returns false if no pass is running or due. A pass is due while `node.prune` is
/// set, which happens at startup and whenever a snapshot is deleted.
fn prune_page(node: &NodeState) -> Result<bool> {
    let _one_at_a_time = node.gc_lock.acquire(|| node.db.check())?;
    let mut cursor = lock(&node.prune_cursor);
    if cursor.is_none() && node.prune.swap(false, Ordering::Relaxed) {
        *cursor = Some(Vec::new());
    }
    let Some(from) = cursor.clone() else { return Ok(false) };
    // Most pages have nothing to delete, and must not hold up the committer.
    let page = kos_core::history_page(&*node.db, &from, RECORDS_MAX)?;
    *cursor = if page.unneeded.is_empty() {
        page.next
    } else {
        node.propose(Op::Prune { from, max: RECORDS_MAX }).and_then(Reply::into_pruned)?
    };
    Ok(true)
}

/// Frees the stripes that lost their last reference from `swept` until `now`, and those that a wrong clock has dated in
/// the future.
pub(crate) fn collect_due(node: &NodeState, swept: u64, now: u64) -> Result<()> {
    // The future comes first, because it would no longer be the future after a long collection.
    collect(node, (clock::future_from(now), u64::MAX))?;
    collect(node, (swept, now))
}

/// Frees the stripes that lost their last reference during a period. `when` gives the period's start
/// (inclusive) and end (exclusive) in Unix seconds.
pub(crate) fn collect(node: &NodeState, mut when: (u64, u64)) -> Result<()> {
    while collect_batch(node, &mut when)? {}
    Ok(())
}

/// Frees one batch of stripes, and advances the start of the period. Returns false if there were none.
fn collect_batch(node: &NodeState, when: &mut (u64, u64)) -> Result<bool> {
    let _one_at_a_time = node.gc_lock.acquire(|| node.db.check())?;
    let dead = read::garbage(&*node.db, *when, STRIPES_MAX)?;
    let Some(&(newest, ..)) = dead.last() else { return Ok(false) };
    // Make the commits that dropped these stripes durable before freeing the shards. Otherwise a power
    // failure could bring back extents whose data is gone.
    node.sync()?;
    let stripes = dead.iter().map(|&(since, id, _)| (since, id)).collect();
    node.stripes.collect(&dead, |index| {
        node.propose_with(Origin::default(), Op::Collected { stripes }, index).map(drop)
    })?;
    when.0 = newest;
    Ok(true)
}

/// Prunes and collects for a write that waits for space. Returns true if it has stopped early, because that write has
/// enough. The collector's thread then frees the rest.
pub(crate) fn free_for_write(node: &NodeState) -> Result<bool> {
    let freed = || node.counters.stripes_freed.load(Ordering::Relaxed);
    let enough = freed() + STRIPES_FOR_WRITE;
    while collect_batch(node, &mut (0, u64::MAX))? || prune_page(node)? {
        if freed() >= enough {
            return Ok(true);
        }
    }
    // The collector's thread may have pruned the last page meanwhile.
    collect(node, (0, u64::MAX)).map(|()| false)
}
