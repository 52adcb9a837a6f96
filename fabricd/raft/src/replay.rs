//! Keeps a machine from electing itself while it is catching up on old log entries.
//!
//! A machine that was restored from a disk image receives its missing entries in several messages. An old
//! entry may name this machine as the only voter, while the entry that adds the other voters has not arrived
//! yet. openraft elects a sole voter at once, so the machine would lead with an old state. To prevent that, a
//! machine that receives such an entry suspends elections until its log has reached the leader's term.

use kos_types::NodeId;
use openraft::EntryPayload;
use openraft::async_runtime::watch::WatchReceiver as _;

use crate::log::RaftLog;
use crate::messages::RaftMessage;
use crate::raft::Core;

/// Keeps this machine from electing itself because of an outdated membership. Call this before Raft handles
/// `message`.
///
/// If the message names this machine as the only voter, elections are suspended until the local log has
/// reached the sender's term.
pub(crate) fn guard(core: &Core, log: &RaftLog, own: NodeId, message: &RaftMessage) {
    let alone = [u64::from(own.0)];
    let (vote, is_only_voter) = match message {
        RaftMessage::Append(request) => {
            let is_only_voter = request.entries.iter().any(|entry| match &entry.payload {
                EntryPayload::Membership(members) => members.voter_ids().eq(alone),
                _ => false,
            });
            (&request.vote, is_only_voter)
        }
        RaftMessage::Snapshot { vote, meta, .. } => (vote, meta.last_membership.voter_ids().eq(alone)),
        _ => return,
    };
    if is_only_voter {
        log.check_term(vote.leader_id.term, |is_reached| {
            if !is_reached {
                core.runtime_config().elect(false);
            }
        });
    }
}

/// Turns elections back on after [`guard`] has suspended them. It does so once the local log has caught up
/// with the leader's term. This task runs until Raft stops.
pub(crate) async fn allow_elections(core: &Core, log: &RaftLog) {
    let mut metrics = core.metrics();
    loop {
        log.check_term(0, |is_reached| {
            // Each call wakes Raft, which then publishes its metrics again.
            if core.runtime_config().is_elect_enabled() != is_reached {
                core.runtime_config().elect(is_reached);
            }
        });
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
