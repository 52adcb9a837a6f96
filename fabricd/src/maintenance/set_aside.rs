//! Reports the set-aside data of all machines, and the warnings before it expires, in the cluster's events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kos_types::{Kind, Result};

use crate::committer::NodeState;
use crate::sync::thread::Worker;

/// Shorter than the time between a warning and the deletion that follows it.
const PERIOD: Duration = Duration::from_secs(10);
const ANSWER_LIMIT: Duration = Duration::from_millis(500);

pub(crate) fn start(state: Arc<NodeState>) -> Result<Worker> {
    Worker::start("set-aside-events", move |stop| {
        let mut reported = BTreeMap::<_, String>::new();
        while stop.sleep(PERIOD) {
            for node in
                state.stripes.tiers().nodes.all().iter().filter(|node| node.answers() && !stop.is_set())
            {
                let id = node.client.node();
                match node.client.list_set_aside(ANSWER_LIMIT) {
                    Ok(lines) => {
                        let known = reported.entry(id).or_default();
                        for line in lines.lines().filter(|line| !known.lines().any(|old| old == *line)) {
                            state.events.add("set-aside", &format!("{}: {line}", id.name()));
                        }
                        *known = lines;
                    }
                    // Release 0.1.0 rejects the request. A slow node is asked again.
                    Err(e) if matches!(e.kind(), Kind::Invalid | Kind::TimedOut) => {}
                    Err(e) => {
                        kos_types::log!("fabricd: cannot list the set-aside data of {}: {e}", id.name())
                    }
                }
            }
        }
    })
}
