//! A simulated machine with a metadata replica: its disk and its daemon process.

use std::collections::{BTreeMap, VecDeque};

use kos_core::cluster::{
    ClusterState, LeaderStateMachine, LogPosition, ReplicaProgress, ReplicaStateMachine, ReplicationChannel,
    ReplicationRequest,
};
use kos_types::NodeId;

use super::injected_bugs::ReplicationBug;
use super::world::{Clock, SimEvent};

/// A simulated metadata change, which creates one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) at: LogPosition,
    /// The client that made the change, and its request number.
    pub(super) by: (usize, u64),
    pub(super) inode: u64,
}

/// The condition of a simulated disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DiskCondition {
    Healthy,
    Slow,
    Stalled,
}

#[derive(Debug)]
pub(super) struct SimDisk {
    /// All changes that the process has written. Only `log[..synced]` is certain to survive a power failure.
    pub(super) log: Vec<Change>,
    pub(super) synced: usize,
    pub(super) staged: Option<Vec<Change>>,
    pub(super) is_resyncing: bool,
    pub(super) had_replica: bool,
    /// The boot ID that the machine had when its replica was last marked as up to date.
    pub(super) boot: u64,
    /// The machine's Raft term. Raft's state always survives a power failure.
    pub(super) term: u64,
    pub(super) cluster_state: ClusterState,
    pub(super) applied: usize,
    pub(super) condition: DiskCondition,
}

/// The kind of a client's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Op {
    Change,
    Read,
    Sync,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Call {
    pub(super) client: usize,
    pub(super) number: u64,
    pub(super) op: Op,
    /// The send time on the client's clock.
    pub(super) sent: u64,
    /// The time of the call's first attempt, on the simulation's global clock. The next field, `floor`, is
    /// the number of changes that clients had observed by that time.
    pub(super) started: u64,
    pub(super) floor: usize,
}

/// Says where a replica sends its reply after it has completed a request. The reply reports the replica's
/// progress.
#[derive(Debug, Clone, Copy)]
pub(super) enum ReplyTo {
    Leader(usize, u64),
    Own(ReplicationChannel),
    /// The reply goes to the leader on this machine. That leader is catching up by fetching changes from
    /// another machine, called the source.
    ///
    /// The first field is the source's index. The second field is the progress of the source's replica, which
    /// is passed on to the leader.
    Source(usize, ReplicaProgress),
    Caller(Call),
}

/// A request to a replica, with the changes that it carries.
#[derive(Debug, Clone)]
pub(super) struct ReplicaJob {
    pub(super) term: u64,
    pub(super) request: ReplicationRequest,
    pub(super) changes: Vec<Change>,
    pub(super) to: ReplyTo,
}

/// The in-memory state of a machine's daemon process.
#[derive(Debug)]
pub(super) struct SimProcess {
    pub(super) replica: ReplicaStateMachine,
    pub(super) leader: Option<LeaderStateMachine>,
    /// The Raft term in which this process was elected leader, if any.
    pub(super) elected: Option<u64>,
    pub(super) leads_since: u64,
    /// The time of the last heartbeat received, or of the process's start.
    pub(super) last_heartbeat: u64,
    /// For each machine, the send time of the newest heartbeat that it has acknowledged.
    pub(super) acked: BTreeMap<NodeId, u64>,
    pub(super) is_busy: bool,
    pub(super) jobs: VecDeque<ReplicaJob>,
    pub(super) calls: VecDeque<Call>,
    pub(super) waits: BTreeMap<u64, (Call, usize, Option<Change>)>,
    pub(super) next_wait: u64,
    pub(super) next_inode: u64,
    /// The outstanding requests to other machines, by ID.
    pub(super) outstanding: BTreeMap<u64, (NodeId, ReplicationChannel)>,
}

#[derive(Debug)]
pub(super) struct SimMachine {
    pub(super) clock: Clock,
    pub(super) disk: SimDisk,
    pub(super) process: Option<SimProcess>,
    /// The number of times that the daemon has started on this machine. It is used to drop events that were
    /// scheduled before the latest restart.
    pub(super) incarnation: u64,
    pub(super) boot: u64,
    pub(super) is_paused: bool,
    pub(super) backlog: Vec<SimEvent>,
    pub(super) partition: u64,
    /// Whether the machine loses the large messages that it sends, and those that it should receive.
    pub(super) drops_large: [bool; 2],
}

pub(super) const fn node(m: usize) -> NodeId {
    NodeId(m as u16 + 1)
}

pub(super) const fn machine(node: NodeId) -> usize {
    node.0 as usize - 1
}

impl SimMachine {
    pub(super) fn new(clock: Clock, record: ClusterState) -> Self {
        let disk = SimDisk {
            log: Vec::new(),
            synced: 0,
            staged: None,
            is_resyncing: false,
            had_replica: false,
            boot: 0,
            term: 0,
            cluster_state: record,
            applied: 0,
            condition: DiskCondition::Healthy,
        };
        Self {
            clock,
            disk,
            process: None,
            incarnation: 0,
            boot: 0,
            is_paused: false,
            backlog: Vec::new(),
            partition: 0,
            drops_large: [false; 2],
        }
    }

    /// Opens the replica from the simulated disk, as a starting process does.
    fn open(&self, bug: Option<ReplicationBug>) -> ReplicaStateMachine {
        let is_up_to_date = self.disk.boot == self.boot || bug == Some(ReplicationBug::UpToDateAfterBoot);
        ReplicaStateMachine::new(
            self.disk.log.iter().map(|change| change.at).collect(),
            self.disk.term,
            is_up_to_date,
        )
    }

    pub(super) fn start(&mut self, now: u64, bug: Option<ReplicationBug>) {
        self.incarnation += 1;
        (self.disk.staged, self.disk.is_resyncing) = (None, false);
        self.process = Some(SimProcess {
            replica: self.open(bug),
            leader: None,
            elected: None,
            leads_since: 0,
            last_heartbeat: self.clock.at(now),
            acked: BTreeMap::new(),
            is_busy: false,
            jobs: VecDeque::new(),
            calls: VecDeque::new(),
            waits: BTreeMap::new(),
            next_wait: 0,
            next_inode: 0,
            outstanding: BTreeMap::new(),
        });
    }
}
