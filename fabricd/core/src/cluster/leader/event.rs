//! The inputs (events) and outputs (effects) of the leader's state machine.

use alloc::collections::BTreeSet;

use kos_types::NodeId;

use crate::cluster::{At, Entry, Has, Request};

/// An input to `Leader::step`.
#[derive(Debug, Clone)]
pub enum Event {
    /// The periodic timer, which fires every 100 ms.
    Tick,
    /// Reports the replica sets of the current cluster state.
    Record {
        /// All machines that should hold a replica.
        copies: BTreeSet<NodeId>,
        /// The machines whose replicas have every acknowledged change.
        in_sync: BTreeSet<NodeId>,
        /// True if this leader's last proposal has been either applied or rejected.
        is_decided: bool,
    },
    /// A replica, possibly the local one, has completed a request and reports its progress.
    Has(NodeId, Line, Has),
    /// A request to a replica timed out or was rejected.
    Silent(NodeId, Line),
    /// A response to a client needs permission to be sent. Valid only after this leader has started serving.
    Ask(Ask),
    /// Cancels the pending response with this ID, because its client has disconnected or is retrying.
    Forget(u64),
    /// This machine should become the leader, because it can reach more of the other machines.
    Better(NodeId),
    /// A quorum has acknowledged a heartbeat that was sent at this time. A sole voter also reports this
    /// continually, because voters may be added later.
    Heard(u64),
}

/// A category of requests to a replica. Each replica has at most one request of each category in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Line {
    /// Appends and resyncs.
    Changes,
    /// Disk syncs, which are separate because they take longer.
    Syncs,
}

/// A response to a change, read or sync, which is held back until the changes that it reflects are
/// replicated.
#[derive(Debug, Clone, Copy)]
pub struct Ask {
    /// An ID chosen by the caller, and returned in `Effect::Answer`.
    pub id: u64,
    /// The number of the last change that the response reflects: the end of the local replica when it was
    /// read.
    pub shows: u64,
    /// True if the reflected changes must also be durable on disk.
    pub on_disk: bool,
    /// The ID of the machine that sent the request.
    pub machine: u64,
    /// The time at which the request was sent, on the sender's clock.
    pub sent: u64,
}

/// An action that the caller of `Leader::step` must carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Send a request to a replica, possibly the local one. The caller may shorten an append to fewer
    /// changes.
    Send(NodeId, Request),
    /// Fetch the changes after this position from another replica ([`Copy::next_for`]), and apply them
    /// locally. Then report the other replica's progress with `Event::Has`.
    Fetch(NodeId, At),
    /// The pending response with this ID may now be sent.
    Answer(u64),
    /// Propose a change to the cluster state through Raft.
    Propose(Entry),
    /// Start serving clients.
    Begin {
        /// The number of terms since the term of the last change. The leader of each may have issued IDs that
        /// clients still use but that were never replicated. The counters for inodes, stripes and sessions
        /// therefore skip ahead once per term.
        terms: u64,
        /// True if no replica was known to be up to date, so changes that were not synced may have been lost.
        is_lossy: bool,
    },
    /// Send a heartbeat now, to confirm that a quorum still follows this leader.
    Confirm,
    /// Transfer the leadership to this machine, making it a voter if necessary. If it is the local machine,
    /// start a new term. Voters elect the target without waiting for the leader's lease to expire, so this
    /// leader stops serving for good.
    HandOver(NodeId),
}
