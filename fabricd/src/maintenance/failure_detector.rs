//! Polls a node that stores shards, to take it out of service and to return it to service.
//!
//! Writes wait for these decisions, so this thread does nothing else. `node_monitor` does the slow work that follows
//! from them, such as scanning the metadata.

use std::sync::mpsc::{SyncSender, TrySendError};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kos_types::Result;

use crate::committer::NodeState;
use crate::storage::nodes::{NodeHealthEvent, RemoteNode};
use crate::storage::rebuild_delay::RebuildHold;
use crate::sync::thread::Worker;

/// The pause between two polls of a node.
const PERIOD: Duration = Duration::from_millis(500);

/// Starts polling `node`. After each poll, the thread signals `polled` unless that channel is full or closed.
pub(super) fn start(
    state: Arc<NodeState>,
    node: Arc<RemoteNode>,
    polled: Weak<SyncSender<()>>,
) -> Result<Worker> {
    Worker::start("node-poll", move |stop| {
        let log_event = |what| state.events.add("node", &format!("{node} {what}"));
        let mut was_disk_stalled = false;
        // Run the first poll without a delay, so that the node learns about the new leader immediately.
        let mut pause = Duration::ZERO;
        while stop.sleep(std::mem::replace(&mut pause, PERIOD)) {
            let event = node.poll();
            // The default erasure code depends on how many nodes accept new shards.
            state.policies.set_default_geometry(state.stripes.pool.geometry_now());
            match event {
                NodeHealthEvent::None => {}
                // Ignore the loss of a fully drained node, because it is expected to be switched off.
                NodeHealthEvent::Unreachable if node.is_removable() => {}
                NodeHealthEvent::Returned => log_event("is reachable"),
                NodeHealthEvent::Unreachable => log_event("does not answer"),
            }
            match state.stripes.age_outage(&node).filter(|_| !node.is_removable()) {
                None => {}
                Some(RebuildHold::None) => {
                    log_event("is still unreachable: rebuilding its shards on other nodes where possible");
                }
                Some(RebuildHold::UnlessCritical) => {
                    log_event(
                        "is still unreachable: rebuilding only the stripes that one more failure would destroy",
                    );
                }
                Some(RebuildHold::All) => {
                    log_event("is still stopped: waiting for it instead of rebuilding its shards")
                }
            }
            let is_disk_stalled = node.is_disk_stalled();
            if !std::mem::replace(&mut was_disk_stalled, is_disk_stalled) && is_disk_stalled {
                log_event("receives no new shards: its disk does not answer");
            }
            let Some(polled) = polled.upgrade() else { continue };
            // A full channel already holds a signal, and a closed one belongs to a monitor that has ended.
            let (Ok(()) | Err(TrySendError::Full(()) | TrySendError::Disconnected(()))) = polled.try_send(());
        }
    })
}
