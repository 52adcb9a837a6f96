//! The inputs (events) and outputs (effects) of the leader's state machine.

use alloc::collections::BTreeSet;

use kos_types::NodeId;

use crate::cluster::{ClusterEntry, LogPosition, ReplicaProgress, ReplicationRequest};

/// An input to `LeaderStateMachine::step`.
#[derive(Debug, Clone)]
pub enum LeaderEvent {
    /// The periodic timer, which fires every 100 ms.
    Tick,
    /// Reports the replica sets of the current cluster state.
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
    /// A response to a client needs permission to be sent. Valid only after this leader has started serving.
    AwaitReplication(PendingResponse),
    /// Cancels the pending response with this ID, because its client has disconnected or is retrying.
    Cancel(u64),
    /// This machine should become the leader, because it can reach more of the other machines.
    BetterConnected(NodeId),
    /// A quorum has acknowledged a heartbeat that was sent at this time. A sole voter also reports this
    /// continually, because voters may be added later.
    QuorumAck(u64),
}

/// A category of requests to a replica. Each replica has at most one request of each category in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationChannel {
    /// Appends and resyncs.
    Changes,
    /// Disk syncs, which are separate because they take longer.
    Syncs,
}

/// A response to a change, read or sync, which is held back until the changes that it reflects are
/// replicated.
#[derive(Debug, Clone, Copy)]
pub struct PendingResponse {
    /// An ID chosen by the caller, and returned in `LeaderEffect::Respond`.
    pub id: u64,
    /// The number of the last change that the response reflects: the end of the local replica when it was
    /// read.
    pub depends_on: u64,
    /// True if the reflected changes must also be durable on disk.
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
    /// Fetch the changes after this position from another replica ([`ReplicaStateMachine::catch_up_request`]), and apply them
    /// locally. Then report the other replica's progress with `LeaderEvent::Progress`.
    Fetch(NodeId, LogPosition),
    /// The pending response with this ID may now be sent.
    Respond(u64),
    /// Propose a change to the cluster state through Raft.
    Propose(ClusterEntry),
    /// Start serving clients.
    StartServing {
        /// The number of terms since the term of the last change. The leader of each may have issued IDs that
        /// clients still use but that were never replicated. The counters for inodes, stripes and sessions
        /// therefore skip ahead once per term.
        terms: u64,
        /// True if no replica was known to be up to date, so changes that were not synced may have been lost.
        is_lossy: bool,
    },
    /// Send a heartbeat now, to confirm that a quorum still follows this leader.
    ConfirmLeadership,
    /// Transfer the leadership to this machine, making it a voter if necessary. If it is the local machine,
    /// start a new term. Voters elect the target without waiting for the leader's lease to expire, so this
    /// leader stops serving for good.
    TransferLeadership(NodeId),
}
