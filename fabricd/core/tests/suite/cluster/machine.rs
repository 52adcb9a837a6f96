//! A simulated machine with a metadata replica: its disk and its daemon process.

use std::collections::{BTreeMap, VecDeque};

use kos_core::cluster::{At, Copy, Has, Leader, Line, Record, Request};
use kos_types::NodeId;

use super::plants::Plant;
use super::world::{Clock, Do};

/// A simulated metadata change, which creates one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) at: At,
    /// The client that made the change, and its request number.
    pub(super) by: (usize, u64),
    pub(super) inode: u64,
}

/// The condition of a simulated disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    Works,
    Slow,
    Hangs,
}

#[derive(Debug)]
pub(super) struct Disk {
    /// All changes that the process has written. The first `synced` of them survive a power failure.
    pub(super) log: Vec<Change>,
    pub(super) synced: usize,
    pub(super) beside: Option<Vec<Change>>,
    pub(super) is_made_anew: bool,
    pub(super) had_copy: bool,
    /// The boot ID under which the replica was last marked up to date.
    pub(super) boot: u64,
    /// The machine's Raft term. Raft's state always survives a power failure.
    pub(super) term: u64,
    pub(super) record: Record,
    pub(super) applied: usize,
    pub(super) pace: Pace,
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
    /// The true time of the call's first attempt. `floor` is the number of changes acknowledged by then.
    pub(super) asked: u64,
    pub(super) floor: usize,
}

/// The recipient of a replica's progress once a request completes.
#[derive(Debug, Clone, Copy)]
pub(super) enum To {
    Leader(usize, u64),
    Own(Line),
    /// The local leader, which fetched the changes from this machine and is given this machine's progress.
    Source(usize, Has),
    Caller(Call),
}

/// A request to a replica, with the changes that it carries.
#[derive(Debug, Clone)]
pub(super) struct Job {
    pub(super) term: u64,
    pub(super) request: Request,
    pub(super) changes: Vec<Change>,
    pub(super) to: To,
}

/// The in-memory state of a machine's daemon process.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) copy: Copy,
    pub(super) leader: Option<Leader>,
    /// The Raft term in which this process was elected leader, if any.
    pub(super) elected: Option<u64>,
    pub(super) leads_since: u64,
    /// The time of the last heartbeat received, or of the process's start.
    pub(super) heard: u64,
    /// For each machine, the send time of the newest heartbeat that it has acknowledged.
    pub(super) acked: BTreeMap<NodeId, u64>,
    pub(super) is_busy: bool,
    pub(super) jobs: VecDeque<Job>,
    pub(super) calls: VecDeque<Call>,
    pub(super) waits: BTreeMap<u64, (Call, usize, Option<Change>)>,
    pub(super) next_wait: u64,
    pub(super) next_inode: u64,
    /// The outstanding requests to other machines, by ID.
    pub(super) asked: BTreeMap<u64, (NodeId, Line)>,
}

#[derive(Debug)]
pub(super) struct Machine {
    pub(super) clock: Clock,
    pub(super) disk: Disk,
    pub(super) run: Option<Run>,
    /// The number of process starts. Events that an earlier process scheduled are dropped.
    pub(super) life: u64,
    pub(super) boot: u64,
    pub(super) is_paused: bool,
    pub(super) backlog: Vec<Do>,
    pub(super) side: u64,
}

pub(super) const fn node(m: usize) -> NodeId {
    NodeId(m as u16 + 1)
}

pub(super) const fn machine(node: NodeId) -> usize {
    node.0 as usize - 1
}

impl Machine {
    pub(super) fn new(clock: Clock, record: Record) -> Self {
        let disk = Disk {
            log: Vec::new(),
            synced: 0,
            beside: None,
            is_made_anew: false,
            had_copy: false,
            boot: 0,
            term: 0,
            record,
            applied: 0,
            pace: Pace::Works,
        };
        Self { clock, disk, run: None, life: 0, boot: 0, is_paused: false, backlog: Vec::new(), side: 0 }
    }

    /// Opens the replica from the simulated disk, as a starting process does.
    fn open(&self, plant: Option<Plant>) -> Copy {
        let is_sure = self.disk.boot == self.boot || plant == Some(Plant::SureAfterBoot);
        Copy::new(self.disk.log.iter().map(|change| change.at).collect(), self.disk.term, is_sure)
    }

    pub(super) fn start(&mut self, now: u64, plant: Option<Plant>) {
        self.life += 1;
        (self.disk.beside, self.disk.is_made_anew) = (None, false);
        self.run = Some(Run {
            copy: self.open(plant),
            leader: None,
            elected: None,
            leads_since: 0,
            heard: self.clock.at(now),
            acked: BTreeMap::new(),
            is_busy: false,
            jobs: VecDeque::new(),
            calls: VecDeque::new(),
            waits: BTreeMap::new(),
            next_wait: 0,
            next_inode: 0,
            asked: BTreeMap::new(),
        });
    }
}
