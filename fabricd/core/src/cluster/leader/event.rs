//! The inputs (events) and outputs (effects) of the leader's state machine.

use alloc::collections::BTreeSet;

use kos_types::NodeId;

use crate::cluster::{ClusterEntry, LogPosition, ReplicaProgress, ReplicationRequest};

/// An input to `LeaderStateMachine::step`.
#[derive(Debug, Clone)]
pub enum LeaderEvent {
    /// The periodic timer, which fires every 100 ms.
    Tick,
    /// Reports which machines hold metadata replicas and which of them are in sync, according to the current
    /// cluster state.
    ReplicaSets {
        /// All machines that should hold a replica.
        replicas: BTreeSet<NodeId>,
        /// The machines whose replicas have every acknowledged change.
        in_sync: BTreeSet<NodeId>,
        /// True if Raft has finished with this leader's last proposal to change the in-sync set. The proposal
        /// was either applied or rejected.
        is_decided: bool,
    },
    /// A replica, possibly the local one, has completed a request and reports its progress.
    Progress(NodeId, ReplicationChannel, ReplicaProgress),
    /// A request to a replica timed out or was rejected.
    RequestFailed(NodeId, ReplicationChannel),
    /// A response to a client is ready, but must wait for replication. The state machine emits
    /// `LeaderEffect::Respond` when the response may be sent. This event is valid only after this leader has
    /// started serving.
    AwaitReplication(PendingResponse),
    /// Cancels the pending response with this ID, because its client has disconnected or is retrying.
    Cancel(u64),
    /// Reports that the given machine can reach more of the cluster than the current leader can. That machine
    /// should become the leader.
    BetterConnected(NodeId),
    /// A quorum has acknowledged a heartbeat. The value is the time at which the heartbeat was sent.
    ///
    /// The caller must keep reporting this event even while the leader is the only Raft voter, because more
    /// voters may be added later.
    QuorumAck(u64),
}

/// A category of requests to a replica. Each replica has at most one request of each category in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationChannel {
    /// Requests that bring the replica's contents up to date. They either append changes, or replace the
    /// whole database with a copy (a resync).
    Changes,
    /// Requests to sync the replica to disk. They have their own channel because they take longer.
    Syncs,
}

impl ReplicationChannel {
    pub(super) const ALL: [Self; 2] = [Self::Changes, Self::Syncs];
}

/// A response that the leader has computed but not yet sent to the client. The response may reflect metadata
/// changes that are not replicated yet. The leader holds it back until those changes are replicated. Reads
/// and syncs are held back in the same way as requests that change metadata.
#[derive(Debug, Clone, Copy)]
pub struct PendingResponse {
    /// Identifies this pending response. The caller chooses the ID, and gets it back in
    /// `LeaderEffect::Respond` when the response may be sent.
    pub id: u64,
    /// The sequence number of the leader's newest change at the time when the response was computed. The
    /// response waits until all changes up to this one are replicated.
    pub depends_on: u64,
    /// True if the response must also wait until the changes up to `depends_on` are synced to disk.
    pub on_disk: bool,
    /// The ID of the machine that sent the request.
    pub machine: u64,
    /// The time at which the request was sent, on the sender's clock.
    pub sent: u64,
}

/// An action that the caller of `LeaderStateMachine::step` must carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaderEffect {
    /// Send a request to a replica, which may be the leader's own. For an append request, the caller may send
    /// fewer changes than the request specifies.
    Send(NodeId, ReplicationRequest),
    /// Catch up the local replica from the replica on the given machine:
    ///
    /// 1. Fetch the changes after the given position
    ///    ([`crate::cluster::ReplicaStateMachine::catch_up_request`]).
    /// 2. Apply them locally.
    /// 3. Report the remote replica's progress with `LeaderEvent::Progress`.
    ///
    /// `is_optional` means that another up-to-date replica has responded, so the leader can do without these changes.
    /// The request must then fail after [`crate::cluster::OPTIONAL_FETCH_TIMEOUT`].
    Fetch { from: NodeId, after: LogPosition, is_optional: bool },
    /// The pending response with this ID may now be sent.
    Respond(u64),
    /// Propose a change to the cluster state through Raft.
    Propose(ClusterEntry),
    /// Start serving clients.
    StartServing {
        /// The number of leader terms that have begun since the last metadata change.
        ///
        /// This is how many times the counters for inode, stripe and session IDs must jump ahead. The leader
        /// of each such term may have handed out IDs that no replica recorded. Clients may still use those
        /// IDs, so they must not be handed out again.
        terms: u64,
        /// True if changes that were not synced to disk may have been lost. This is the case if no replica
        /// could confirm that it still has every acknowledged change.
        is_lossy: bool,
    },
    /// Send a heartbeat now, to confirm that a quorum still accepts this machine as the leader.
    ConfirmLeadership,
    /// Transfer the leadership to the given machine, making that machine a Raft voter if necessary. If the
    /// given machine is the local one, start a new term instead.
    ///
    /// After this effect, this state machine never serves clients again, even if its leader lease has time
    /// left. The lease normally guarantees that no other leader is elected. In a transfer, however, the
    /// voters elect the new leader without waiting for the lease to expire.
    TransferLeadership(NodeId),
}
