//! The event loop of the cluster simulation. It simulates up to five machines, their clients, a network and
//! faults. One seed determines the whole run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use kos_core::cluster::{ClusterMachine, ClusterState, MachineDetails, MachineRole, ReplicaTask};
use kos_types::NodeId;

use super::clients::Client;
use super::injected_bugs::ReplicationBug;
use super::machine::{DiskCondition, ReplicaJob, SimMachine, machine, node};
use super::messages::Message;
use super::oracle::Oracle;
use super::raft::Raft;
use crate::rng::Rng;

pub(super) const MS: u64 = 1000;
pub(super) const SECOND: u64 = 1000 * MS;
/// The time at which faults stop, after which the cluster must converge.
pub(super) const HEAL: u64 = 12 * SECOND;
/// The time after which clients start no new requests.
pub(super) const CLIENTS_STOP: u64 = HEAL + 2 * SECOND;
/// The end of the simulation. By this time, all replicas must be identical and all clients must have their
/// responses. A new leader may first have to wait for an up-to-date replica, so the deadline allows for the
/// longest such wait.
const END: u64 = HEAL + 70 * SECOND;
/// How long one machine may stay down after all machines have lost power.
pub(super) const LONG_OUTAGE: u64 = 50 * SECOND;
const CLIENTS: usize = 3;

/// A machine's local clock, with its own offset and drift.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    offset: u64,
    ppm: u64,
    /// The total length of this clock's past pauses. If the clock is paused now, the next field holds the
    /// time at which that pause began.
    pub(super) paused_total: u64,
    pub(super) paused_since: Option<u64>,
}

impl Clock {
    fn new(rng: &mut Rng) -> Self {
        Self {
            offset: rng.within(SECOND..1000 * SECOND),
            ppm: rng.within(0..200),
            paused_total: 0,
            paused_since: None,
        }
    }

    pub(super) fn at(self, now: u64) -> u64 {
        let passed = self.paused_since.unwrap_or(now) - self.paused_total;
        self.offset + passed + passed * self.ppm / 1_000_000
    }
}

/// A scheduled simulation event. An event for a machine is dropped if that machine's daemon has restarted
/// since the event was scheduled.
#[derive(Debug, Clone)]
pub(super) enum SimEvent {
    Tick(usize, u64),
    Receive {
        from: (usize, u64),
        to: (usize, u64),
        message: Message,
    },
    DiskDone(usize, u64, ReplicaJob, ReplicaTask),
    RequestTimeout(usize, u64, u64),
    Elected(usize, u64, u64),
    /// A machine is asked to take over the leadership. The fields are the machine's index, the incarnation of
    /// its process, and the old leader's term.
    AcceptTransfer(usize, u64, u64),
    TryCommit(usize),
    ApplyCommitted(usize, u64),
    NextRequest(usize),
    /// A client retries its request. The event is ignored if the client has made another attempt since the
    /// event was scheduled.
    Retry(usize, u64),
    /// A client's request times out. The fields are the client's index and the number of the attempt.
    ClientTimeout(usize, u64),
    Fault,
    Start(usize),
    Resume(usize),
    Exit(usize, u64),
    RepairDisk(usize),
    RepairLink(usize),
    HealPartition,
}

/// Counters that show what a simulation run exercised.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Stats {
    pub(super) responses: u64,
    pub(super) takeovers: u64,
    /// The number of replica resyncs.
    pub(super) resyncs: u64,
    pub(super) lossy: u64,
    pub(super) entries: u64,
    pub(super) power_cuts: u64,
    pub(super) faults: u64,
    pub(super) longest: u64,
}

impl Stats {
    pub(super) fn add(&mut self, other: &Self) {
        self.responses += other.responses;
        self.takeovers += other.takeovers;
        self.resyncs += other.resyncs;
        self.lossy += other.lossy;
        self.entries += other.entries;
        self.power_cuts += other.power_cuts;
        self.faults += other.faults;
        self.longest = self.longest.max(other.longest);
    }
}

pub(super) struct ClusterSim {
    pub(super) rng: Rng,
    pub(super) now: u64,
    pub(super) bug: Option<ReplicationBug>,
    pub(super) machines: Vec<SimMachine>,
    pub(super) raft: Raft,
    pub(super) oracle: Oracle,
    pub(super) stats: Stats,
    pub(super) last_request_id: u64,
    pub(super) clients: Vec<Client>,
    /// The maximum time between two faults. The next field, `idle`, is the maximum time between two requests
    /// of a client.
    pub(super) fault_interval_max: u64,
    pub(super) idle: u64,
    /// One in this many requests is first sent to a random machine.
    pub(super) misdirect_one_in: u64,
    /// The maximum time that Raft takes to commit an entry.
    pub(super) commit_delay_max: u64,
    /// One in this many messages is lost. The next field, `delay_one_in`, gives the rate of delayed messages
    /// in the same way.
    pub(super) drop_one_in: u64,
    pub(super) delay_one_in: u64,
    /// For each `(sender, receiver)` pair, the time at which the most recently sent message will arrive. A
    /// new message never arrives before that time, so messages stay in order.
    last: BTreeMap<(usize, usize), u64>,
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    events: BTreeMap<u64, SimEvent>,
    number: u64,
    violation: Option<String>,
}

fn initial_state(count: usize) -> ClusterState {
    let about = MachineDetails { speaks: 1, ..MachineDetails::default() };
    let mut record = ClusterState::new(1, NodeId::FIRST, "0".to_owned(), about.clone());
    for m in 1..count {
        let member = ClusterMachine { key: m.to_string(), state: MachineRole::Member, about: about.clone() };
        record.machines.insert(node(m), member);
    }
    record
}

impl ClusterSim {
    /// Creates a new cluster of `count` machines, with idle clients.
    pub(super) fn new(seed: u64, count: usize, bug: Option<ReplicationBug>) -> Self {
        let mut rng = Rng::new(seed);
        let machines =
            (0..count).map(|_| SimMachine::new(Clock::new(&mut rng), initial_state(count))).collect();
        let mut world = Self {
            now: 0,
            bug,
            machines,
            raft: Raft { voters: BTreeSet::from([node(0)]), ..Raft::default() },
            oracle: Oracle::default(),
            stats: Stats::default(),
            last_request_id: 0,
            clients: (0..CLIENTS).map(|_| Client::new(Clock::new(&mut rng))).collect(),
            fault_interval_max: [SECOND, 3 * SECOND, 6 * SECOND][rng.within(0..3) as usize],
            idle: 0,
            misdirect_one_in: u64::MAX,
            commit_delay_max: [20 * MS, 20 * MS, 3 * SECOND][rng.within(0..3) as usize],
            drop_one_in: u64::MAX,
            delay_one_in: 50,
            last: BTreeMap::new(),
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            number: 0,
            violation: None,
            rng,
        };
        for m in 0..count {
            world.start(m);
        }
        world
    }

    /// Starts the clients. `idle` is the longest pause between two requests of a client.
    pub(super) fn start_clients(&mut self, idle: u64) {
        self.idle = idle;
        for c in 0..CLIENTS {
            self.after(0, SimEvent::NextRequest(c));
        }
    }

    /// Runs the complete simulation for one seed. Returns its counters, or the first violation found.
    pub(super) fn run(seed: u64, bug: Option<ReplicationBug>) -> Result<Stats, String> {
        let count = 1 + (seed % 5) as usize;
        let mut world = Self::new(seed, count, bug);
        let idle = [20 * MS, 100 * MS, SECOND][world.rng.within(0..3) as usize];
        world.start_clients(idle);
        world.misdirect_one_in = 4;
        world.delay_one_in = if world.rng.one_in(4) { 5 } else { 50 };
        if !world.rng.one_in(8) {
            world.after(SECOND, SimEvent::Fault);
        }
        world.run_until(HEAL)?;
        world.heal();
        while world.now < END && !world.is_at_rest() {
            world.run_until(world.now + SECOND / 2)?;
        }
        world.has_converged()?;
        world.stats.entries = world.raft.log.len() as u64;
        Ok(world.stats)
    }

    /// Processes all events up to time `end`, stopping at the first violation.
    pub(super) fn run_until(&mut self, end: u64) -> Result<(), String> {
        while let Some(&Reverse((at, number))) = self.queue.peek()
            && at <= end
        {
            self.queue.pop();
            self.now = at;
            if let Some(event) = self.events.remove(&number) {
                self.dispatch(event);
            }
            if let Some(violation) = self.violation.take() {
                return Err(format!("at {} us with {} machines: {violation}", self.now, self.machines.len()));
            }
        }
        self.now = end;
        Ok(())
    }

    pub(super) fn after(&mut self, delay: u64, event: SimEvent) {
        self.number += 1;
        self.queue.push(Reverse((self.now + delay, self.number)));
        self.events.insert(self.number, event);
    }

    pub(super) fn local_time(&self, m: usize) -> u64 {
        self.machines[m].clock.at(self.now)
    }

    pub(super) fn check(&mut self, checked: Result<(), String>) {
        if let Err(violation) = checked {
            self.violation.get_or_insert(violation);
        }
    }

    pub(super) fn incarnation(&self, at: usize) -> u64 {
        self.machines.get(at).map_or(0, |machine| machine.incarnation)
    }

    /// Returns the machines that machine `m` can currently reach, including itself.
    pub(super) fn reachable_from(&self, m: usize) -> BTreeSet<NodeId> {
        let meets = |other: &usize| {
            let other = &self.machines[*other];
            other.process.is_some() && !other.is_paused && other.partition == self.machines[m].partition
        };
        (0..self.machines.len()).filter(meets).map(node).collect()
    }

    pub(super) fn send(&mut self, from: usize, to: usize, message: Message) {
        let partition = |at: usize| self.machines.get(at).map(|machine| machine.partition);
        let is_cut = partition(from).zip(partition(to)).is_some_and(|(one, other)| one != other);
        let drops = |at: usize, direction: usize| {
            self.machines.get(at).is_some_and(|machine| machine.drops_large[direction])
        };
        let is_too_large = message.is_large() && (drops(from, 0) || drops(to, 1));
        if is_cut || is_too_large || self.drop_one_in < u64::MAX && self.rng.one_in(self.drop_one_in) {
            return;
        }
        let delay = if self.rng.one_in(self.delay_one_in) { 1..300 * MS } else { 50..500 };
        let last = self.last.get(&(from, to)).copied().unwrap_or(0);
        let at = (self.now + self.rng.within(delay)).max(last);
        self.last.insert((from, to), at);
        let (from, to) = ((from, self.incarnation(from)), (to, self.incarnation(to)));
        self.after(at - self.now, SimEvent::Receive { from, to, message });
    }

    /// Schedules the completion of a disk task after a random latency.
    pub(super) fn start_disk_task(&mut self, m: usize, job: ReplicaJob, task: ReplicaTask) {
        let condition = self.machines[m].disk.condition;
        let delay = match task {
            ReplicaTask::Write | ReplicaTask::RecordBootId => 5..100,
            ReplicaTask::Sync(_) if condition == DiskCondition::Slow => 300 * MS..1500 * MS,
            ReplicaTask::Sync(_) => 200..20 * MS,
            ReplicaTask::StageResync => MS..400 * MS,
            ReplicaTask::InstallResync => 10..MS,
        };
        let delay = self.rng.within(delay);
        let incarnation = self.incarnation(m);
        self.after(delay, SimEvent::DiskDone(m, incarnation, job, task));
    }

    fn dispatch(&mut self, event: SimEvent) {
        let at = match &event {
            SimEvent::Tick(m, incarnation)
            | SimEvent::DiskDone(m, incarnation, ..)
            | SimEvent::RequestTimeout(m, incarnation, _)
            | SimEvent::Elected(m, incarnation, _)
            | SimEvent::AcceptTransfer(m, incarnation, _)
            | SimEvent::ApplyCommitted(m, incarnation)
            | SimEvent::Receive { to: (m, incarnation), .. } => Some((*m, *incarnation)),
            _ => None,
        };
        if let Some((m, incarnation)) = at
            && m < self.machines.len()
        {
            let machine = &mut self.machines[m];
            if machine.incarnation != incarnation || machine.process.is_none() {
                return;
            }
            if machine.is_paused {
                machine.backlog.push(event);
                return;
            }
        }
        match event {
            SimEvent::Tick(m, _) => self.tick(m),
            SimEvent::Receive { from, to, message } => {
                if self.incarnation(from.0) == from.1 {
                    self.receive(from.0, to.0, message);
                }
            }
            SimEvent::DiskDone(m, incarnation, job, task) => {
                if self.machines[m].disk.condition == DiskCondition::Stalled {
                    self.after(50 * MS, SimEvent::DiskDone(m, incarnation, job, task));
                } else {
                    self.advance_replica(m, job, Some(task));
                }
            }
            SimEvent::RequestTimeout(m, _, id) => self.time_out(m, id),
            SimEvent::Elected(m, _, term) => self.elected(m, term),
            SimEvent::AcceptTransfer(m, _, term) => self.accept_transfer(m, term),
            SimEvent::TryCommit(m) => self.try_commit(m),
            SimEvent::ApplyCommitted(m, _) => self.apply_committed(m),
            SimEvent::NextRequest(c) => self.next_request(c),
            SimEvent::Retry(c, tries) => self.retry(c, tries),
            SimEvent::ClientTimeout(c, tries) => self.on_client_timeout(c, tries),
            SimEvent::Fault => self.fault(),
            SimEvent::Start(m) => self.start(m),
            SimEvent::Resume(m) => self.resume(m),
            SimEvent::Exit(m, incarnation) if incarnation == self.incarnation(m) => {
                self.kill(m);
                let delay = self.rng.within(10 * MS..3 * SECOND);
                self.after(delay, SimEvent::Start(m));
            }
            SimEvent::Exit(..) => {}
            SimEvent::RepairDisk(m) => self.machines[m].disk.condition = DiskCondition::Healthy,
            SimEvent::RepairLink(m) => self.machines[m].drops_large = [false; 2],
            SimEvent::HealPartition => self.machines.iter_mut().for_each(|machine| machine.partition = 0),
        }
    }

    /// Returns the leader's index, if a leader is serving.
    pub(super) fn leader(&self) -> Option<usize> {
        let leads = |m: &usize| {
            let run = self.machines[*m].process.as_ref();
            run.and_then(|run| run.leader.as_ref()).is_some_and(|leader| leader.is_serving())
        };
        self.raft.leader.map(machine).filter(leads)
    }

    fn is_at_rest(&self) -> bool {
        self.now > CLIENTS_STOP + SECOND && self.has_converged().is_ok()
    }

    /// Checks that every client has its response, and that all replicas are identical and in sync.
    pub(super) fn has_converged(&self) -> Result<(), String> {
        let Some(leader) = self.leader() else { return Err("there is no leader".to_owned()) };
        if let Some(call) = self.clients.iter().find_map(|client| client.pending) {
            return Err(format!("{call:?} has no answer"));
        }
        let SimMachine { disk, .. } = &self.machines[leader];
        let ClusterState { copies: replicas, in_sync, .. } = &disk.cluster_state;
        if replicas != in_sync {
            return Err(format!("replicas are on {replicas:?}, and in sync on {in_sync:?}"));
        }
        if let Some(other) =
            replicas.iter().find(|replica| self.machines[machine(**replica)].disk.log != disk.log)
        {
            return Err(format!("{} has other changes than the leader", other.name()));
        }
        if !self.oracle.is_in(&disk.log) {
            return Err("acknowledged changes were lost".to_owned());
        }
        Ok(())
    }
}
