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
    /// Asks for permission to send a response to a client. `LeaderEffect::Respond` grants the permission.
    /// This event is valid only after this leader has started serving.
    AwaitReplication(PendingResponse),
    /// Cancels the pending response with this ID, because its client has disconnected or is retrying.
    Cancel(u64),
    /// The given machine should become the leader, because it can reach more machines than the current leader
    /// can.
    BetterConnected(NodeId),
    /// A quorum has acknowledged a heartbeat that was sent at the given time. A leader that is the only Raft
    /// voter must also report this event continually, because more voters may be added later.
    QuorumAck(u64),
}

/// A category of requests to a replica. Each replica has at most one request of each category in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicationChannel {
    /// Requests that append changes to the replica, or replace it with a complete copy (resync).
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
    /// The number of the last change that the response reflects. This was the newest change in the local
    /// replica when the response was computed.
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
    /// Fetch the changes after the given position from the given machine's replica
    /// ([`crate::cluster::ReplicaStateMachine::catch_up_request`]), and apply them locally. Then report that
    /// replica's progress with `LeaderEvent::Progress`.
    Fetch(NodeId, LogPosition),
    /// The pending response with this ID may now be sent.
    Respond(u64),
    /// Propose a change to the cluster state through Raft.
    Propose(ClusterEntry),
    /// Start serving clients.
    StartServing {
        /// The number of leader terms that have begun since the last metadata change. In each term, a leader
        /// may have issued IDs that clients still use but that were never replicated. To avoid reusing those
        /// IDs, the counters for inodes, stripes and sessions skip ahead once per term.
        terms: u64,
        /// True if no replica was known to be up to date, so changes that were not synced may have been lost.
        is_lossy: bool,
    },
    /// Send a heartbeat now, to confirm that a quorum still accepts this machine as the leader.
    ConfirmLeadership,
    /// Transfer the leadership to the given machine, making it a Raft voter if necessary. If the target is
    /// the local machine, start a new term.
    ///
    /// This state machine never serves clients again, because the voters elect the target without waiting for
    /// the current leader's lease to expire.
    TransferLeadership(NodeId),
}
