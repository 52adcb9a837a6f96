//! Keeps a machine from electing itself while it receives old entries again.
//!
//! A machine that was restored from a disk image gets the missing log in parts. A part may end in an old membership in which the
//! machine is the only voter. openraft elects such a voter at once, and the machine would lead with an old state. So a machine that
//! receives such a membership starts no election until its log has reached the term of the leader that sent it.

use kos_types::NodeId;
use openraft::EntryPayload;
use openraft::async_runtime::watch::WatchReceiver as _;

use crate::log::RaftLog;
use crate::messages::RaftMessage;
use crate::raft::Core;

/// Suspends elections if `message` makes this machine the only voter. Call this before Raft handles the message.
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

/// Allows elections whenever [`guard`] does not suspend them. Returns when Raft stops.
pub(crate) async fn allow_elections(core: &Core, log: &RaftLog) {
    let mut metrics = core.metrics();
    loop {
        log.check_term(0, |is_reached| core.runtime_config().elect(is_reached));
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
