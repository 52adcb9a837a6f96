//! Follows changes of the cluster's members: starts and stops each node's workers.

use std::sync::Arc;
use std::time::Duration;

use kos_types::Result;

use super::{node_monitor, sealed_cache};
use crate::committer::NodeState;
use crate::storage::nodes::{NodeSet, RemoteNode};
use crate::sync::thread::{Stop, Worker};

/// The longest pause between two rounds.
const PERIOD: Duration = Duration::from_secs(1);

/// Starts the background threads that look after each remote node, and returns the `Worker` that owns them.
/// `port` is where the leader accepts connections from other
/// machines.
pub(crate) fn start(state: &Arc<NodeState>, port: Option<u16>) -> Result<Worker> {
    let mut set = state.stripes.pool.nodes().current();
    let mut workers = NodeWorkers { state: Arc::clone(state), port, running: Vec::new() };
    workers.adjust_to(&set)?;
    let run = move |stop: &Stop| {
        let state = Arc::clone(&workers.state);
        let nodes = state.stripes.pool.nodes();
        while stop.wait(&nodes.watchers, PERIOD, || nodes.current().version != set.version) {
            set = nodes.current();
            if let Err(e) = workers.adjust_to(&set) {
                kos_types::log!("fabricd: cannot apply a change of the members: {e}; retrying");
            }
        }
    };
    Worker::start("members", run)
}

struct NodeWorkers {
    state: Arc<NodeState>,
    port: Option<u16>,
    /// Each node with its monitor and, if it is needed, the poller of its cache of sealed files.
    running: Vec<(Arc<RemoteNode>, node_monitor::MonitorThreads, Option<Worker>)>,
}

impl NodeWorkers {
    /// Stops the workers of the nodes that are not in `set`, and then starts the missing workers.
    fn adjust_to(&mut self, set: &NodeSet) -> Result<()> {
        self.running.retain(|(known, ..)| set.nodes.iter().any(|node| Arc::ptr_eq(node, known)));
        for node in &*set.nodes {
            if self.running.iter().any(|(known, ..)| Arc::ptr_eq(node, known)) {
                continue;
            }
            let monitor = node_monitor::start(Arc::clone(&self.state), Arc::clone(node), self.port)?;
            let start_poller = || sealed_cache::start_poller(Arc::clone(&self.state), Arc::clone(node));
            let poller = self.state.sealed_caches.uses_remote_caches.then(start_poller).transpose()?;
            self.running.push((Arc::clone(node), monitor, poller));
        }
        Ok(())
    }
}
