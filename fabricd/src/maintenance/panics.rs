//! Collects the panics of background threads from all nodes, so that the health can report them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kos_rpc::MachinePart;
use kos_types::{Kind, NodeId, Result, lock};

use crate::committer::NodeState;
use crate::sync::thread::{Worker, panicked_workers};

const PERIOD: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// The latest answer of each other node to [`MachinePart::Panics`].
#[derive(Default)]
pub(crate) struct PanicReports(Mutex<BTreeMap<NodeId, String>>);

/// Returns this process's answer to [`MachinePart::Panics`].
pub(crate) fn describe() -> String {
    panicked_workers().join(", ")
}

impl PanicReports {
    /// Starts polling the nodes. `own` is the node that runs in this process, if any.
    pub(crate) fn start(self: &Arc<Self>, state: Arc<NodeState>, own: Option<NodeId>) -> Result<Worker> {
        let reports = Arc::clone(self);
        Worker::start("panic-poll", move |stop| {
            while stop.sleep(PERIOD) {
                let nodes = state.stripes.pool.nodes().all();
                let others =
                    || nodes.iter().filter(|node| node.is_reachable() && Some(node.client.node()) != own);
                lock(&reports.0).retain(|&id, _| others().any(|node| node.client.node() == id));
                for node in others().take_while(|_| !stop.is_set()) {
                    match node.client.describe(MachinePart::Panics, REQUEST_TIMEOUT) {
                        Err(e) if e.kind() == Kind::TimedOut => {}
                        answer => _ = lock(&reports.0).insert(node.client.node(), answer.unwrap_or_default()),
                    }
                }
            }
        })
    }

    /// Returns a reason for the health `degraded` for each node with a recent panic.
    pub(crate) fn problems(&self, own: NodeId) -> Vec<String> {
        let mut reports = lock(&self.0).clone();
        reports.insert(own, describe());
        let problem = |(node, names): (NodeId, String)| {
            let advice = "report this bug with that node's log";
            format!(
                "a background thread of node {} panicked and is being restarted: {names} ({advice})",
                node.0
            )
        };
        reports.into_iter().filter(|(_, names)| !names.is_empty()).map(problem).collect()
    }
}
