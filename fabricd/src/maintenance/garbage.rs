//! The background work of a node: dead stripes are freed, stripes nobody commits are dropped.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kos_core::read;
use kos_types::{Op, Origin, Reply, Result, lock};

use crate::committer::{NodeState, now};
use crate::sync::thread::Worker;

/// Time between rounds. A dead stripe's bytes go in the next one: a read that still had it finds
/// it gone and asks for the extents again.
const PERIOD: Duration = Duration::from_secs(1);
/// A commit is in force within this time, or not at all.
const COMMIT_SECS_MAX: u64 = 120;
/// Stripes freed in one command.
const STRIPES_MAX: usize = 1024;
/// Old records looked at in one command.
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
            // A clock before 1970 collects nothing until it is set.
            let before = u64::try_from(now().secs).unwrap_or(0);
            // To look again where nothing is left costs more the more there was. A clock set back may have left something.
            swept = if before < swept { 0 } else { swept };
            match collect(&node, (swept, before)) {
                Ok(()) => swept = before.saturating_sub(COMMIT_SECS_MAX),
                Err(e) => kos_types::log!("fabricd: garbage collection failed: {e}; retrying in {PERIOD:?}"),
            }
        }
    })
}

/// Large files go in several commands, so that others come in between.
fn reap(node: &NodeState) -> Result<()> {
    loop {
        let next = lock(&node.partly_deleted).pop();
        let Some(ino) = next else { return Ok(()) };
        // Where it is still not all, it is among them again.
        node.propose(Op::Reap { ino })?;
    }
}

/// Old versions that no snapshot holds go, after one was dropped and after a start.
pub(crate) fn prune(node: &NodeState) -> Result<()> {
    // Whoever asks meanwhile waits for the end.
    let _one_at_a_time = node.collecting.take(|| node.db.check())?;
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

/// Free what died from one second on and before another.
pub(crate) fn collect(node: &NodeState, when: (u64, u64)) -> Result<()> {
    let _one_at_a_time = node.collecting.take(|| node.db.check())?;
    loop {
        let dead = read::garbage(&*node.db, when, STRIPES_MAX)?;
        if dead.is_empty() {
            return Ok(());
        }
        // A power cut must not bring back a commit whose stripes are gone: what killed them
        // is on stable storage before their bytes go.
        node.sync()?;
        let stripes = dead.iter().map(|&(since, id, _)| (since, id)).collect();
        node.stripes.collect(&dead, |index| {
            node.propose_with(Origin::default(), Op::Collected { stripes }, index).map(drop)
        })?;
    }
}
