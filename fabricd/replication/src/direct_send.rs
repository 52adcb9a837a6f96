//! Lets the thread that waits for a small change send it to the followers, which saves waking a thread for each follower.
//!
//! A follower that does not answer quickly is left to its own thread, so that it cannot hold the caller once it has
//! left the in-sync set.

use std::time::{Duration, Instant};

use kos_core::cluster::{LeaderEvent, ReplicationChannel, ReplicationRequest};
use kos_types::{NodeId, Result, lock};

use crate::PendingCall;
use crate::messages::{ReplicationMessage, decode};
use crate::peer_queues::{ReplicationJob, is_reported_elsewhere, progress_in};
use crate::replica::ReplicaInner;

/// The largest change that is sent directly. It fits into an idle socket's buffer, so sending does not block.
pub(crate) const DIRECT_BYTES_MAX: usize = 32 << 10;
/// How long the caller waits for the responses itself.
const DIRECT_WAIT: Duration = Duration::from_millis(2);

impl ReplicaInner {
    pub(crate) fn send_directly(&self, term: u64, appends: Vec<(NodeId, ReplicationRequest)>) {
        let (until, mut calls) = (Instant::now() + DIRECT_WAIT, Vec::new());
        for (node, request) in appends {
            match self.start_append(node, term, &request) {
                Some(call) => calls.push((node, call)),
                // The follower's thread can wait for a connection, and reports any error.
                None => self.queues.send(node, ReplicationJob::Replicate { term, request }),
            }
        }
        for (node, call) in calls {
            if !call.wait(until.saturating_duration_since(Instant::now())) {
                self.queues.send(node, ReplicationJob::Finish { term, call });
            } else if let Err(e) = self.finish_append(node, term, call)
                && !is_reported_elsewhere(&e)
            {
                kos_types::log!("kos-replication: cannot replicate to {}: {e}", node.name());
            }
        }
    }

    fn start_append(
        &self,
        node: NodeId,
        term: u64,
        request: &ReplicationRequest,
    ) -> Option<Box<dyn PendingCall>> {
        let ReplicationRequest::Append { after, last, .. } = request else { return None };
        let changes = self.replica_db().ok()?.changes_after(after.number, last.number).ok();
        let (data, _) = changes.filter(|(_, upto)| *upto == last.number)?;
        let envelope =
            self.envelope(ReplicationMessage::Replicate { term, request: request.clone() }).ok()?;
        self.network.try_start(node, &envelope, &data, crate::peer_queues::APPEND_TIMEOUT)
    }

    pub(crate) fn finish_append(&self, node: NodeId, term: u64, call: Box<dyn PendingCall>) -> Result<()> {
        let progress = call.finish().and_then(|response| progress_in(decode(&response)?));
        let event = match progress {
            Ok(Some(progress)) => LeaderEvent::Progress(node, ReplicationChannel::Changes, progress),
            Ok(None) | Err(_) => LeaderEvent::RequestFailed(node, ReplicationChannel::Changes),
        };
        let mut state = lock(&self.state);
        if state.leader_of(term).is_some() {
            self.step_leader_locked(&mut state, event);
        }
        progress.map(drop)
    }
}
