//! The event loop of the cluster simulation: up to five machines, their clients, a network and faults, all
//! derived from one seed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use kos_core::cluster::{About, Machine as Member, Record, State, Task};
use kos_types::NodeId;

use super::machine::{Job, Machine, Pace, machine, node};
use super::messages::Message;
use super::plants::Plant;
use super::programs::Client;
use super::raft::Raft;
use super::truth::Truth;
use crate::rng::Rng;

pub(super) const MS: u64 = 1000;
pub(super) const SECOND: u64 = 1000 * MS;
/// The time at which faults stop, after which the cluster must converge.
pub(super) const HEAL: u64 = 12 * SECOND;
/// The time after which clients start no new requests.
pub(super) const REST: u64 = HEAL + 2 * SECOND;
/// The deadline for convergence. It is later than a new leader's longest wait for an up-to-date replica.
const END: u64 = HEAL + 70 * SECOND;
/// How long one machine may stay down after all machines have lost power.
pub(super) const AWAY: u64 = 50 * SECOND;
const CLIENTS: usize = 3;

/// A machine's local clock, with its own offset and drift.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    offset: u64,
    ppm: u64,
    /// The total length of this clock's past pauses. `stands` is the start of the current pause.
    pub(super) stood: u64,
    pub(super) stands: Option<u64>,
}

impl Clock {
    fn new(rng: &mut Rng) -> Self {
        Self { offset: rng.within(SECOND..1000 * SECOND), ppm: rng.within(0..200), stood: 0, stands: None }
    }

    pub(super) fn at(self, now: u64) -> u64 {
        let passed = self.stands.unwrap_or(now) - self.stood;
        self.offset + passed + passed * self.ppm / 1_000_000
    }
}

/// A scheduled simulation event. An event for a machine is dropped if its process has restarted in the
/// meantime.
#[derive(Debug, Clone)]
pub(super) enum Do {
    Tick(usize, u64),
    Receive {
        from: (usize, u64),
        to: (usize, u64),
        message: Message,
    },
    Done(usize, u64, Job, Task),
    GiveUp(usize, u64, u64),
    Elected(usize, u64, u64),
    /// A machine receives a leadership transfer from the leader of the given term.
    Take(usize, u64, u64),
    Reach(usize),
    Learn(usize, u64),
    Think(usize),
    /// A client retries its request, unless it has made another attempt since.
    Again(usize, u64),
    /// A client's attempt with this number times out.
    Silent(usize, u64),
    Fault,
    Start(usize),
    Resume(usize),
    End(usize, u64),
    Mend(usize),
    Join,
}

/// Counters that show what a simulation run exercised.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Stats {
    pub(super) answers: u64,
    pub(super) begun: u64,
    /// The number of replica resyncs.
    pub(super) anew: u64,
    pub(super) lossy: u64,
    pub(super) entries: u64,
    pub(super) cuts: u64,
    pub(super) faults: u64,
    pub(super) longest: u64,
}

impl Stats {
    pub(super) fn add(&mut self, other: &Self) {
        self.answers += other.answers;
        self.begun += other.begun;
        self.anew += other.anew;
        self.lossy += other.lossy;
        self.entries += other.entries;
        self.cuts += other.cuts;
        self.faults += other.faults;
        self.longest = self.longest.max(other.longest);
    }
}

pub(super) struct World {
    pub(super) rng: Rng,
    pub(super) now: u64,
    pub(super) plant: Option<Plant>,
    pub(super) machines: Vec<Machine>,
    pub(super) raft: Raft,
    pub(super) truth: Truth,
    pub(super) stats: Stats,
    pub(super) asked: u64,
    pub(super) clients: Vec<Client>,
    /// The maximum time between two faults. `idle` is the maximum time between a client's requests.
    pub(super) calm: u64,
    pub(super) idle: u64,
    /// One in this many requests is first sent to a random machine.
    pub(super) wander: u64,
    /// The maximum time that Raft takes to commit an entry.
    pub(super) slow_record: u64,
    /// One in this many messages is lost. Likewise, one in `late` is delayed.
    pub(super) lost: u64,
    pub(super) late: u64,
    /// The latest arrival time for each sender and receiver, which keeps their messages in order.
    last: BTreeMap<(usize, usize), u64>,
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    events: BTreeMap<u64, Do>,
    number: u64,
    wrong: Option<String>,
}

fn record(count: usize) -> Record {
    let about = About { speaks: 1, ..About::default() };
    let mut record = Record::new(1, NodeId::FIRST, "0".to_owned(), about.clone());
    for m in 1..count {
        let member = Member { key: m.to_string(), state: State::Member, about: about.clone() };
        record.machines.insert(node(m), member);
    }
    record
}

impl World {
    /// Creates a new cluster of `count` machines, with idle clients.
    pub(super) fn new(seed: u64, count: usize, plant: Option<Plant>) -> Self {
        let mut rng = Rng::new(seed);
        let machines = (0..count).map(|_| Machine::new(Clock::new(&mut rng), record(count))).collect();
        let mut world = Self {
            now: 0,
            plant,
            machines,
            raft: Raft { voters: BTreeSet::from([node(0)]), ..Raft::default() },
            truth: Truth::default(),
            stats: Stats::default(),
            asked: 0,
            clients: (0..CLIENTS).map(|_| Client::new(Clock::new(&mut rng))).collect(),
            calm: [SECOND, 3 * SECOND, 6 * SECOND][rng.within(0..3) as usize],
            idle: 0,
            wander: u64::MAX,
            slow_record: [20 * MS, 20 * MS, 3 * SECOND][rng.within(0..3) as usize],
            lost: u64::MAX,
            late: 50,
            last: BTreeMap::new(),
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            number: 0,
            wrong: None,
            rng,
        };
        for m in 0..count {
            world.start(m);
        }
        world
    }

    /// Starts the clients, which wait at most `idle` between requests.
    pub(super) fn work_on(&mut self, idle: u64) {
        self.idle = idle;
        for c in 0..CLIENTS {
            self.after(0, Do::Think(c));
        }
    }

    /// Runs the complete simulation for one seed. Returns its counters, or the first violation found.
    pub(super) fn run(seed: u64, plant: Option<Plant>) -> Result<Stats, String> {
        let count = 1 + (seed % 5) as usize;
        let mut world = Self::new(seed, count, plant);
        let idle = [20 * MS, 100 * MS, SECOND][world.rng.within(0..3) as usize];
        world.work_on(idle);
        world.wander = 4;
        world.late = if world.rng.one_in(4) { 5 } else { 50 };
        if !world.rng.one_in(8) {
            world.after(SECOND, Do::Fault);
        }
        world.until(HEAL)?;
        world.heal();
        while world.now < END && !world.is_at_rest() {
            world.until(world.now + SECOND / 2)?;
        }
        world.has_converged()?;
        world.stats.entries = world.raft.log.len() as u64;
        Ok(world.stats)
    }

    /// Processes all events up to time `end`, stopping at the first violation.
    pub(super) fn until(&mut self, end: u64) -> Result<(), String> {
        while let Some(&Reverse((at, number))) = self.queue.peek()
            && at <= end
        {
            self.queue.pop();
            self.now = at;
            if let Some(event) = self.events.remove(&number) {
                self.happen(event);
            }
            if let Some(wrong) = self.wrong.take() {
                return Err(format!("at {} us with {} machines: {wrong}", self.now, self.machines.len()));
            }
        }
        self.now = end;
        Ok(())
    }

    pub(super) fn after(&mut self, delay: u64, event: Do) {
        self.number += 1;
        self.queue.push(Reverse((self.now + delay, self.number)));
        self.events.insert(self.number, event);
    }

    pub(super) fn own(&self, m: usize) -> u64 {
        self.machines[m].clock.at(self.now)
    }

    pub(super) fn check(&mut self, checked: Result<(), String>) {
        if let Err(wrong) = checked {
            self.wrong.get_or_insert(wrong);
        }
    }

    pub(super) fn life(&self, at: usize) -> u64 {
        self.machines.get(at).map_or(0, |machine| machine.life)
    }

    /// Returns the machines that machine `m` can currently reach, including itself.
    pub(super) fn there(&self, m: usize) -> BTreeSet<NodeId> {
        let meets = |other: &usize| {
            let other = &self.machines[*other];
            other.run.is_some() && !other.is_paused && other.side == self.machines[m].side
        };
        (0..self.machines.len()).filter(meets).map(node).collect()
    }

    pub(super) fn send(&mut self, from: usize, to: usize, message: Message) {
        let side = |at: usize| self.machines.get(at).map(|machine| machine.side);
        let is_cut = side(from).zip(side(to)).is_some_and(|(one, other)| one != other);
        if is_cut || self.lost < u64::MAX && self.rng.one_in(self.lost) {
            return;
        }
        let delay = if self.rng.one_in(self.late) { 1..300 * MS } else { 50..500 };
        let last = self.last.get(&(from, to)).copied().unwrap_or(0);
        let at = (self.now + self.rng.within(delay)).max(last);
        self.last.insert((from, to), at);
        let (from, to) = ((from, self.life(from)), (to, self.life(to)));
        self.after(at - self.now, Do::Receive { from, to, message });
    }

    /// Schedules the completion of a disk task after a random latency.
    pub(super) fn work(&mut self, m: usize, job: Job, task: Task) {
        let pace = self.machines[m].disk.pace;
        let delay = match task {
            Task::Write | Task::Note => 5..100,
            Task::Sync(_) if pace == Pace::Slow => 300 * MS..1500 * MS,
            Task::Sync(_) => 200..20 * MS,
            Task::WriteBeside => MS..400 * MS,
            Task::Exchange => 10..MS,
        };
        let delay = self.rng.within(delay);
        let life = self.life(m);
        self.after(delay, Do::Done(m, life, job, task));
    }

    fn happen(&mut self, event: Do) {
        let at = match &event {
            Do::Tick(m, life)
            | Do::Done(m, life, ..)
            | Do::GiveUp(m, life, _)
            | Do::Elected(m, life, _)
            | Do::Take(m, life, _)
            | Do::Learn(m, life)
            | Do::Receive { to: (m, life), .. } => Some((*m, *life)),
            _ => None,
        };
        if let Some((m, life)) = at
            && m < self.machines.len()
        {
            let machine = &mut self.machines[m];
            if machine.life != life || machine.run.is_none() {
                return;
            }
            if machine.is_paused {
                machine.backlog.push(event);
                return;
            }
        }
        match event {
            Do::Tick(m, _) => self.tick(m),
            Do::Receive { from, to, message } => {
                if self.life(from.0) == from.1 {
                    self.receive(from.0, to.0, message);
                }
            }
            Do::Done(m, life, job, task) => {
                if self.machines[m].disk.pace == Pace::Hangs {
                    self.after(50 * MS, Do::Done(m, life, job, task));
                } else {
                    self.go_on(m, job, Some(task));
                }
            }
            Do::GiveUp(m, _, id) => self.give_up(m, id),
            Do::Elected(m, _, term) => self.elected(m, term),
            Do::Take(m, _, term) => self.take(m, term),
            Do::Reach(m) => self.reach(m),
            Do::Learn(m, _) => self.learn(m),
            Do::Think(c) => self.think(c),
            Do::Again(c, tries) => self.call_again(c, tries),
            Do::Silent(c, tries) => self.silent(c, tries),
            Do::Fault => self.fault(),
            Do::Start(m) => self.start(m),
            Do::Resume(m) => self.resume(m),
            Do::End(m, life) if life == self.life(m) => {
                self.kill(m);
                let delay = self.rng.within(10 * MS..3 * SECOND);
                self.after(delay, Do::Start(m));
            }
            Do::End(..) => {}
            Do::Mend(m) => self.machines[m].disk.pace = Pace::Works,
            Do::Join => self.machines.iter_mut().for_each(|machine| machine.side = 0),
        }
    }

    /// Returns the leader's index, if a leader is serving.
    pub(super) fn leader(&self) -> Option<usize> {
        let leads = |m: &usize| {
            let run = self.machines[*m].run.as_ref();
            run.and_then(|run| run.leader.as_ref()).is_some_and(|leader| leader.has_begun())
        };
        self.raft.leader.map(machine).filter(leads)
    }

    fn is_at_rest(&self) -> bool {
        self.now > REST + SECOND && self.has_converged().is_ok()
    }

    /// Checks that every client has its response, and that all replicas are identical and in sync.
    pub(super) fn has_converged(&self) -> Result<(), String> {
        let Some(leader) = self.leader() else { return Err("there is no leader".to_owned()) };
        if let Some(call) = self.clients.iter().find_map(|client| client.waits) {
            return Err(format!("{call:?} has no answer"));
        }
        let Machine { disk, .. } = &self.machines[leader];
        let Record { copies, in_sync, .. } = &disk.record;
        if copies != in_sync {
            return Err(format!("replicas are on {copies:?}, and in sync on {in_sync:?}"));
        }
        if let Some(other) = copies.iter().find(|copy| self.machines[machine(**copy)].disk.log != disk.log) {
            return Err(format!("{} has other changes than the leader", other.name()));
        }
        if !self.truth.is_in(&disk.log) {
            return Err("acknowledged changes were lost".to_owned());
        }
        Ok(())
    }
}
