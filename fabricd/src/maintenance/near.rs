//! Has the other nodes make copies of sealed files near who reads them: a thread for each node tells it what it is to have,
//! and hears what it has.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kos_types::Result;

use crate::committer::NodeState;
use crate::storage::near::Told;
use crate::sync::thread::Worker;

/// Between looks whether there is something to tell.
const PERIOD: Duration = Duration::from_millis(20);
/// Between two questions to a node.
const REPORTS: Duration = Duration::from_secs(1);
/// Between two looks who holds others up: a lost packet alone may cost a second, and who is moved begins anew.
const LOOKS: Duration = Duration::from_secs(3);
const HOUR: Duration = Duration::from_hours(1);

/// A worker for each node, where other machines may read.
pub(crate) fn start(state: &Arc<NodeState>) -> Result<Vec<Worker>> {
    if !state.near.is_used {
        return Ok(Vec::new());
    }
    let tell = |nth: usize| {
        let state = Arc::clone(state);
        Worker::start("near", move |stop| {
            let nodes = &state.stripes.tiers().nodes;
            let node = &nodes.all()[nth];
            let (mut told, mut asked) = (Told::default(), None::<Instant>);
            let (mut judged, mut halved) = (Instant::now(), Instant::now());
            let mut failed = false;
            while stop.sleep(PERIOD) {
                let is_due = asked.is_none_or(|asked| asked.elapsed() >= REPORTS);
                if !is_due && !state.near.has_news(&told) {
                    continue;
                }
                if nth == 0 && is_due {
                    state.near.note_first(|ino| state.copies.has(ino));
                }
                if nth == 0 && judged.elapsed() >= LOOKS {
                    state.near.judge();
                    judged = Instant::now();
                }
                while nth == 0
                    && let Some(ino) = state.near.next_spread()
                {
                    if let Err(e) = state.near.spread(&*state.db, nodes, ino, || !stop.is_set()) {
                        kos_types::log!("fabricd: cannot cache the files under inode {}: {e}", ino.0);
                    }
                }
                if nth == 0 && halved.elapsed() >= HOUR {
                    state.near.halve();
                    halved = Instant::now();
                }
                asked = Some(Instant::now());
                // Where another machine may lead nobody here says what nodes are to have.
                if !node.answers() || !state.db.leads() {
                    told = Told::default();
                    state.near.lost(node.client.node());
                    continue;
                }
                let exchanged = state.near.exchange(&*state.db, (nodes, node), &mut told);
                if let Err(e) = &exchanged
                    && !failed
                {
                    kos_types::log!(
                        "fabricd: cannot update the cached copies on node {}: {e}; retrying",
                        node.client.node().0
                    );
                }
                failed = exchanged.is_err();
            }
        })
    };
    (0..state.stripes.tiers().nodes.all().len()).map(tell).collect()
}
