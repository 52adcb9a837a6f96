//! The thread that finishes what long commands have left; see [`kos_core::backlog`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_core::{backlog, keys};
use kos_types::{Op, Result};

use crate::committer::NodeState;
use crate::sync::thread::Worker;

const PERIOD: Duration = Duration::from_secs(1);

pub(crate) fn start(node: Arc<NodeState>) -> Result<Worker> {
    Worker::start("backlog", move |stop| {
        let mut pause = PERIOD;
        while stop.sleep(pause) {
            pause = step(&node).unwrap_or_else(|e| {
                kos_types::log!("fabricd: cannot count a quota, finish a truncation or update dependent jobs: {e}; retrying");
                10 * PERIOD
            });
        }
    })
}

/// Does one part of the work. Returns a pause that leaves half of the committer's time to other commands.
fn step(node: &NodeState) -> Result<Duration> {
    let start = Instant::now();
    if !node.db.has_lease() || !backlog::has_work(&*node.db, keys::BACKLOG)? {
        return Ok(PERIOD);
    }
    node.propose(Op::WorkOffBacklog).map(|_| start.elapsed())
}
