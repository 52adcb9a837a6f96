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
        /// True if this leader's last proposal has been either applied or rejected.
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
    /// The given machine should become the leader, because it can reach more machines than the current leader
    /// can.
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
    /// Requests that append changes to the replica, or replace it with a complete copy (resync).
    Changes,
    /// Requests to sync the replica to disk. They have their own channel because they take longer.
    Syncs,
}

/// A response that the leader has computed but not yet sent to the client. The response may depend on
/// metadata changes that are not replicated yet, so it is held back until they are. This applies to responses
/// to changes, reads and syncs.
#[derive(Debug, Clone, Copy)]
pub struct PendingResponse {
    /// An ID chosen by the caller, and returned in `LeaderEffect::Respond`.
    pub id: u64,
    /// The response waits until all changes up to this sequence number are replicated. This was the leader's
    /// newest change when the response was computed.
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
    /// Send a request to a replica, possibly the local one. The caller may shorten an append to fewer
    /// changes.
    Send(NodeId, ReplicationRequest),
    /// Catch up the local replica from the replica on the given machine:
    ///
    /// 1. Fetch the changes after the given position
    ///    ([`crate::cluster::ReplicaStateMachine::catch_up_request`]).
    /// 2. Apply them locally.
    /// 3. Report the remote replica's progress with `LeaderEvent::Progress`.
    Fetch(NodeId, LogPosition),
    /// The pending response with this ID may now be sent.
    Respond(u64),
    /// Propose a change to the cluster state through Raft.
    Propose(ClusterEntry),
    /// Start serving clients.
    StartServing {
        /// The number of leader terms that have begun since the last metadata change. The ID counters for
        /// inodes, stripes and sessions must skip ahead once for each of these terms. The leader of such a
        /// term may have issued IDs without replicating that fact, and clients may still use those IDs.
        terms: u64,
        /// True if no replica was known to be up to date, so changes that were not synced may have been lost.
        is_lossy: bool,
    },
    /// Send a heartbeat now, to confirm that a quorum still accepts this machine as the leader.
    ConfirmLeadership,
    /// Transfer the leadership to the given machine, making it a Raft voter if necessary. If the target is
    /// the local machine, start a new term.
    ///
    /// After this effect, the state machine never serves clients again. Its leader lease no longer protects
    /// it, because the voters elect the target without waiting for that lease to expire.
    TransferLeadership(NodeId),
}
