//! Garbage collection: frees the shards of dead stripes, discards stripes that were never committed, finishes
//! deleting large files and prunes old metadata versions.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kos_core::read;
use kos_types::{Op, Origin, Reply, Result, lock};

use crate::committer::{NodeState, now};
use crate::sync::thread::Worker;

/// Interval between collection rounds. A dead stripe is freed in the next round; a read that still refers to
/// it fails with `NotFound` and fetches the file's extents again.
const PERIOD: Duration = Duration::from_secs(1);
/// Upper bound on the seconds that a commit takes to be applied. Each scan for garbage overlaps the previous
/// scan by this much, so that it does not miss a slow commit.
const COMMIT_SECS_MAX: u64 = 120;
/// Maximum number of stripes that one metadata command frees.
const STRIPES_MAX: usize = 1024;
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
            // If the clock is before 1970, nothing is collected until the clock is set.
            let before = u64::try_from(now().secs).unwrap_or(0);
            // Normally, skip the garbage entries dated before `swept`: they are already deleted, and scanning
            // over deleted entries is slow. If the clock was set back, new entries may have such dates, so
            // start again from zero.
            swept = if before < swept { 0 } else { swept };
            match collect(&node, (swept, before)) {
                Ok(()) => swept = before.saturating_sub(COMMIT_SECS_MAX),
                Err(e) => kos_types::log!("fabricd: garbage collection failed: {e}; retrying in {PERIOD:?}"),
            }
        }
    })
}

/// Continues deleting large files. Each takes several commands, so that other metadata changes can run in
/// between.
fn reap(node: &NodeState) -> Result<()> {
    loop {
        let next = lock(&node.partly_deleted).pop();
        let Some(ino) = next else { return Ok(()) };
        // If this command does not finish the file, the file is added to `partly_deleted` again.
        node.propose(Op::Reap { ino })?;
    }
}

/// Deletes old versions of metadata records that no snapshot references. This work is done only once after
/// startup, and again after a snapshot is deleted; other calls do nothing.
pub(crate) fn prune(node: &NodeState) -> Result<()> {
    // Take the lock before checking the flag, so that a concurrent caller waits until pruning has finished.
    let _one_at_a_time = node.gc_lock.acquire(|| node.db.check())?;
    if !node.prune.swap(false, Ordering::Relaxed) {
        return Ok(());
    }
    let mut from = Vec::new();
    loop {
        match node.propose(Op::Prune { from, max: RECORDS_MAX }).and_then(Reply::into_pruned) {
            Ok(Some(next)) => from = next,
            Ok(None) => return Ok(()),
            Err(e) => {
                node.prune.store(true, Ordering::Relaxed);
                return Err(e);
            }
        }
    }
}

/// Frees the stripes that became unreferenced within `when`, a half-open range of Unix seconds.
pub(crate) fn collect(node: &NodeState, when: (u64, u64)) -> Result<()> {
    let _one_at_a_time = node.gc_lock.acquire(|| node.db.check())?;
    loop {
        let dead = read::garbage(&*node.db, when, STRIPES_MAX)?;
        if dead.is_empty() {
            return Ok(());
        }
        // Make the commits that dropped these stripes durable before freeing the shards. Otherwise a power
        // failure could bring back extents whose data is gone.
        node.sync()?;
        let stripes = dead.iter().map(|&(since, id, _)| (since, id)).collect();
        node.stripes.collect(&dead, |index| {
            node.propose_with(Origin::default(), Op::Collected { stripes }, index).map(drop)
        })?;
    }
}
