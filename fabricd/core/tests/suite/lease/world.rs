//! The event loop of the lease simulation. It simulates several mounts, successive leaders, a network and the
//! metadata. One seed determines the whole run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use kos_core::lease::{
    self, Epoch, GrantId, Lane, LeaseAction, LeaseInput, LeaseLimits, LeaseTable, Mode, RequestId, Span,
    ToClient, ToLeader,
};
use kos_types::{Ino, SessionId};

use super::log::{Cell, Commit, Log};
use super::mount::{Clock, Connection, Mount};
use crate::rng::Rng;

const MS: u64 = 1000;
/// The lease limits for the simulation. The timeouts are about a tenth of the production values, which keeps
/// each run short. The size limits are also small.
pub(super) const LIMITS: LeaseLimits = LeaseLimits {
    ttl: 300 * MS,
    ttl_remote: 225 * MS,
    margin: 50 * MS,
    renew: 100 * MS,
    min_hold: 2 * MS,
    recall: 400 * MS,
    leader_outage: 3000 * MS,
    session_leases: 6,
    leased_inodes: 9,
    inode_ranges: 3,
    session_requests: 64,
    request_wants: 4,
    ..LeaseLimits::DEFAULT
};
/// The time at which faults stop, after which every request must complete.
const HEAL: u64 = 1500 * MS;
/// The time after which programs start no new operations.
pub(super) const PROGRAMS_STOP: u64 = 1800 * MS;
const END: u64 = 6000 * MS;
/// The longest that an operation may take in a run without faults.
pub(super) const WAIT_MAX: u64 = 700 * MS;

/// A deliberate protocol bug that the simulation must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bug {
    /// The leader is told that a session has been fenced, but the session's epoch in the metadata is not
    /// raised.
    FenceNotLogged,
    /// Delayed duplicates of commits are applied again.
    LateCommits,
    /// A mount loses its session, but its buffered writes are still accepted. They are treated as if the
    /// mount had sent them in its next session.
    NextSession,
    /// The leader treats a session as expired while the mount still considers it valid.
    NoMargin,
    /// A mount computes its session's expiry from the time at which it received the response to a renewal. A
    /// correct mount uses the time at which it sent the renewal.
    CountedFromArrival,
    /// A mount acknowledges a lease recall before it has flushed its buffered writes.
    NotFlushed,
    /// A mount keeps its cached data when its lease is recalled.
    NotInvalidated,
    /// A new leader grants leases without waiting for the previous leader's sessions to reconnect or expire.
    NoGrace,
    /// A deposed leader keeps granting and renewing leases.
    NoReadIndex,
    /// A mount keeps using its shared lease while it waits for an exclusive lease on the same data.
    UpgradeHolds,
    /// Mounts never acknowledge recalls.
    NeverAcknowledged,
    /// A mount does not abort a waiting request that blocks a lease recall. Such a request has locked pages in
    /// several stripes, so the recall cannot invalidate them. A correct mount makes it fail.
    NeverYields,
    /// A mount accepts a lease that arrives late, after the mount has already acknowledged the recall of that
    /// lease.
    LateOffers,
    /// A mount defers a create while it holds only the lease on the directory's entries.
    DefersUnderOneLease,
    /// A mount lists a directory without any lease.
    ListsWithoutLease,
}

#[derive(Debug, Clone)]
pub(super) enum Event {
    Up(usize, u64, Epoch, ToLeader),
    Down(usize, u64, Epoch, ToClient),
    /// A mount learns of its new session. The fields are the mount, the connection, the request's send time
    /// and the epoch.
    Opened(usize, u64, u64, Epoch),
    /// A leader has confirmed that it is still the leader, so its pending actions can take effect. The first
    /// field is the leader's term.
    Confirmed(u64, Vec<LeaseAction>),
    Fence(u64, SessionId, Epoch),
    LeaderTick(u64),
    Tick(usize),
    Commit(usize, u64, Commit, Cell, u64),
    /// The response to a commit: true if it was applied, and false if its session was fenced.
    Committed(usize, u64, bool),
    RetryCommit(usize, u64),
    Open(usize, u64),
    RetryOpen(usize, u64),
    Fetch(usize, RequestId, Cell),
    Work(usize, RequestId, Option<(Cell, u64)>),
    NextOperation(usize, u64),
    Flush(usize),
    Invalidated(usize, GrantId, (Ino, Lane, Span)),
    /// A mount has finished invalidating its cache for a lease recall. It now reports this to its lease state
    /// machine.
    InvalidationDone(usize, GrantId),
    Abandoned(usize),
    Break(usize),
    /// All messages from a mount are lost from now until it reconnects.
    Mute(usize),
    Connect(usize),
    Stop(usize),
    Resume(usize),
    Elect,
    /// A mount receives leases that the leader attached to a metadata response. They may arrive out of order
    /// with the messages on the lease connection.
    Offered(usize, lease::LeaseOffer),
}

#[derive(Debug)]
struct Leader {
    table: LeaseTable,
    clock: Clock,
    tick: u64,
    /// The time at which the leader's most recent actions take effect. It is used to keep the leader's
    /// actions in order.
    confirmed: u64,
}

/// Counters that show what a simulation run exercised.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Stats {
    pub(super) ops: u64,
    pub(super) failed: u64,
    pub(super) longest: u64,
    pub(super) recalls: u64,
    pub(super) fences: u64,
    pub(super) lost: u64,
    pub(super) refused: u64,
    pub(super) trees: u64,
    pub(super) upgrades: u64,
    pub(super) yielded: u64,
    pub(super) admitted: u64,
    pub(super) frozen: u64,
    /// The number of times that a session was not renewed in time, but turned out to be still valid.
    pub(super) thawed: u64,
    pub(super) offered: u64,
}

impl Stats {
    pub(super) fn add(&mut self, other: &Self) {
        self.ops += other.ops;
        self.failed += other.failed;
        self.longest = self.longest.max(other.longest);
        self.recalls += other.recalls;
        self.fences += other.fences;
        self.lost += other.lost;
        self.refused += other.refused;
        self.trees += other.trees;
        self.upgrades += other.upgrades;
        self.yielded += other.yielded;
        self.admitted += other.admitted;
        self.frozen += other.frozen;
        self.thawed += other.thawed;
        self.offered += other.offered;
    }
}

type Entry = Reverse<(u64, u64)>;

pub(super) struct LeaseSim {
    pub(super) rng: Rng,
    pub(super) now: u64,
    pub(super) bug: Option<Bug>,
    pub(super) faults: bool,
    /// One in this many messages is delayed.
    slow: u64,
    pub(super) mounts: Vec<Mount>,
    pub(super) log: Log,
    pub(super) stats: Stats,
    pub(super) violation: Option<String>,
    leaders: Vec<Leader>,
    order: BinaryHeap<Entry>,
    events: BTreeMap<u64, Event>,
    number: u64,
}

impl LeaseSim {
    /// Runs the complete simulation for one seed. Returns its counters, or the first violation found.
    pub(super) fn run(seed: u64, bug: Option<Bug>) -> Result<Stats, String> {
        let mut rng = Rng::new(seed);
        let faults = !rng.one_in(4);
        let limits =
            if bug == Some(Bug::NoMargin) { LeaseLimits { ttl: 500 * MS, ..LIMITS } } else { LIMITS };
        let slow = if rng.one_in(4) { 8 } else { 50 };
        let count = rng.within(2..5);
        let clock = |rng: &mut Rng| Clock {
            offset: rng.within(0..1_000_000_000),
            ppm: rng.within(0..2001) as i64 - 1000,
        };
        let mounts = (0..count).map(|n| Mount::new(n, clock(&mut rng), limits)).collect();
        let mut world = Self {
            rng,
            now: 0,
            bug,
            faults,
            slow,
            mounts,
            log: Log::default(),
            stats: Stats::default(),
            violation: None,
            leaders: Vec::new(),
            order: BinaryHeap::new(),
            events: BTreeMap::new(),
            number: 0,
        };
        world.elect();
        for c in 0..world.mounts.len() {
            // Mount 0 starts early, so that it is the only mount for a while.
            let begin = if c == 0 { 0 } else { world.rng.within(0..600 * MS) };
            world.at(begin, Event::Tick(c));
            world.at(begin, Event::Connect(c));
            world.at(begin, Event::Flush(c));
            for task in 0..3 {
                world.at(begin, Event::NextOperation(c, task));
            }
        }
        world.plan_faults();
        world.run_events()
    }

    fn plan_faults(&mut self) {
        if !self.faults {
            return;
        }
        for c in 0..self.mounts.len() {
            for _ in 0..self.rng.within(0..5) {
                let at = self.rng.within(0..HEAL);
                // Make the fault last roughly as long as a session's lifetime, because races are then most
                // likely.
                let end = (at + self.rng.within(1..600 * MS)).min(HEAL);
                if self.rng.one_in(2) {
                    self.at(at, Event::Stop(c));
                    self.at(end, Event::Resume(c));
                }
                if self.rng.one_in(2) {
                    // Break the connection at the end of the fault period. If the mount was paused above, it
                    // resumes at the same moment.
                    self.at(end, Event::Break(c));
                    // Sometimes the connection fails in one direction before it breaks.
                    if self.rng.one_in(2) {
                        self.at(at, Event::Mute(c));
                    }
                }
            }
        }
        for _ in 0..self.rng.within(0..3) {
            let at = self.rng.within(0..HEAL);
            self.at(at, Event::Elect);
        }
    }

    fn run_events(mut self) -> Result<Stats, String> {
        while let Some(Reverse((at, number))) = self.order.pop() {
            let Some(event) = self.events.remove(&number) else { continue };
            if at > END {
                break;
            }
            self.now = at;
            self.dispatch(event);
            if let Some(violation) = self.violation.take() {
                return Err(format!("at {} us: {violation}", self.now));
            }
        }
        if let Some((c, (id, op))) =
            self.mounts.iter().enumerate().find_map(|(c, m)| m.ops.first_key_value().map(|op| (c, op)))
        {
            return Err(format!("mount {c}: {id:?} {op:?} never ended"));
        }
        self.log.check_all_committed()?;
        Ok(self.stats)
    }

    pub(super) fn at(&mut self, at: u64, event: Event) {
        self.number += 1;
        self.order.push(Reverse((at, self.number)));
        self.events.insert(self.number, event);
    }

    pub(super) fn after(&mut self, delay: std::ops::Range<u64>, event: Event) {
        let delay = self.rng.within(delay);
        self.at(self.now + delay, event);
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Up(c, connection, epoch, message) => {
                let own = self.mounts[c].connection.filter(|own| own.number == connection);
                let Some(own) = own else { return };
                let session = self.mounts[c].session;
                if c % 2 == 1 && matches!(message, ToLeader::Hello { .. }) {
                    self.step_leader(
                        own.term,
                        lease::LeaseEvent::Connected { session, locality: lease::Locality::Remote },
                    );
                }
                if let ToLeader::Acquire { wants, .. } = &message
                    && own.term == self.term()
                    && self.rng.one_in(4)
                {
                    self.offer(c, epoch, wants);
                }
                self.step_leader(own.term, lease::LeaseEvent::Message { session, epoch, message });
            }
            Event::Confirmed(term, actions) => self.confirmed(term, actions),
            Event::Fence(term, session, epoch) => self.fence(term, session, epoch),
            Event::LeaderTick(term) => {
                if self.leaders[term as usize - 1].tick <= self.now {
                    self.leaders[term as usize - 1].tick = u64::MAX;
                    self.step_leader(term, lease::LeaseEvent::Tick);
                }
            }
            Event::Commit(c, term, commit, cell, version) => self.commit(c, term, &commit, cell, version),
            Event::Open(c, sent) => self.open(c, sent),
            Event::Fetch(c, request, cell) => {
                let fetched = Some((cell, self.log.committed(cell)));
                self.after(10..MS, Event::Work(c, request, fetched));
            }
            Event::Break(c) => self.disconnect(c),
            Event::Mute(c) => self.mounts[c].mute = true,
            Event::Stop(c) => self.mounts[c].stopped = true,
            Event::Resume(c) => {
                self.mounts[c].stopped = false;
                for event in std::mem::take(&mut self.mounts[c].backlog) {
                    self.at(self.now, event);
                }
            }
            Event::Elect => self.elect(),
            Event::Offered(c, offer) if !self.mounts[c].stopped => {
                self.step_mount(c, LeaseInput::Offered(offer))
            }
            Event::Offered(c, _) => self.mounts[c].backlog.push(event),
            Event::Down(c, ..)
            | Event::Opened(c, ..)
            | Event::Tick(c)
            | Event::Committed(c, ..)
            | Event::RetryCommit(c, ..)
            | Event::RetryOpen(c, ..)
            | Event::Work(c, ..)
            | Event::NextOperation(c, ..)
            | Event::Flush(c)
            | Event::Invalidated(c, ..)
            | Event::InvalidationDone(c, ..)
            | Event::Abandoned(c)
            | Event::Connect(c) => {
                if self.mounts[c].stopped {
                    self.mounts[c].backlog.push(event);
                } else {
                    self.handle_mount_event(event);
                }
            }
        }
    }

    fn term(&self) -> u64 {
        self.leaders.len() as u64
    }

    fn elect(&mut self) {
        let term = self.term() + 1;
        let clock =
            Clock { offset: self.rng.within(0..1_000_000_000), ppm: self.rng.within(0..2001) as i64 - 1000 };
        let known = if self.bug == Some(Bug::NoGrace) { Vec::new() } else { self.log.sessions() };
        let table = LeaseTable::new(clock.at(self.now), term, LIMITS, known);
        self.leaders.push(Leader { table, clock, tick: u64::MAX, confirmed: 0 });
        self.step_leader(term, lease::LeaseEvent::Tick);
        for c in (0..self.mounts.len()).filter(|_| term > 1) {
            // Mounts notice the failover after different delays.
            self.after(0..200 * MS, Event::Break(c));
        }
    }

    fn disconnect(&mut self, c: usize) {
        let mount = &mut self.mounts[c];
        if mount.connection.take().is_some_and(|own| own.term > 0) {
            self.step_mount(c, LeaseInput::Disconnected);
            let delay = if self.rng.one_in(2) && self.now < HEAL { 1..600 * MS } else { 1..20 * MS };
            self.after(delay, Event::Connect(c));
        }
    }

    /// Passes an event to the leader of `term`, which may have been deposed without knowing it.
    fn step_leader(&mut self, term: u64, event: lease::LeaseEvent) {
        let now = self.now;
        let leader = &mut self.leaders[term as usize - 1];
        let actions = leader.table.step(leader.clock.at(now), event);
        let next = leader.table.next_deadline().map(|at| leader.clock.until(now, at));
        if let Some(next) = next.filter(|&next| next < leader.tick) {
            leader.tick = next;
            self.at(next, Event::LeaderTick(term));
        }
        if !actions.is_empty() {
            let at = self.now + self.rng.within(10..300);
            let leader = &mut self.leaders[term as usize - 1];
            leader.confirmed = leader.confirmed.max(at);
            let at = leader.confirmed;
            self.at(at, Event::Confirmed(term, actions));
        }
    }

    /// Makes the leader offer leases to a mount, as it does in the response to a create or a lookup.
    fn offer(&mut self, c: usize, epoch: Epoch, wants: &[lease::LeaseSpec]) {
        let Some(leader) = self.leaders.last_mut().filter(|_| wants != [lease::LeaseSpec::TREE]) else {
            return;
        };
        let Some(mut offer) =
            leader.table.offer(leader.clock.at(self.now), (self.mounts[c].session, epoch), wants)
        else {
            return;
        };
        self.stats.offered += offer.leases.len() as u64;
        if self.bug == Some(Bug::LateOffers) {
            offer.id.counter = u64::MAX;
        }
        let delay = if self.rng.one_in(2) { 10..500 } else { 10..400 * MS };
        self.after(delay, Event::Offered(c, offer));
    }

    fn confirmed(&mut self, term: u64, actions: Vec<LeaseAction>) {
        let deposed = term != self.term();
        if deposed && self.bug != Some(Bug::NoReadIndex) {
            return;
        }
        for action in actions {
            match action {
                LeaseAction::Send { session, epoch, message } => {
                    self.stats.recalls += u64::from(matches!(message, ToClient::Recall { .. }));
                    self.down(session, term, epoch, message);
                }
                LeaseAction::Close { session, epoch } if !deposed => self.log.close(session, epoch),
                LeaseAction::Close { .. } => {}
                LeaseAction::Fence { session, epoch } => {
                    self.after(10..5 * MS, Event::Fence(term, session, epoch))
                }
            }
        }
    }

    fn down(&mut self, session: SessionId, term: u64, epoch: Epoch, message: ToClient) {
        let c = session.0 as usize;
        let Some(own) = self.mounts[c].connection.filter(|own| own.term == term) else { return };
        let at = self.arrival(|mount| &mut mount.down, c);
        self.at(at, Event::Down(c, own.number, epoch, message));
    }

    /// Returns the arrival time of a message that is sent now. The message never overtakes earlier messages
    /// in the same direction.
    pub(super) fn arrival(&mut self, direction: impl FnOnce(&mut Mount) -> &mut u64, c: usize) -> u64 {
        let delay = if self.faults && self.rng.one_in(self.slow) { 1..200 * MS } else { 10..500 };
        let at = self.now + self.rng.within(delay);
        let last = direction(&mut self.mounts[c]);
        *last = at.max(*last);
        *last
    }

    fn fence(&mut self, term: u64, session: SessionId, epoch: Epoch) {
        if term != self.term() {
            return;
        }
        self.stats.fences += 1;
        let mut raised = self.log.epoch(session);
        if self.bug == Some(Bug::FenceNotLogged) {
            raised = Epoch(epoch.0 + 1);
        } else if raised == epoch {
            raised = self.log.raise(session);
        }
        self.step_leader(term, lease::LeaseEvent::Fenced { session, epoch: raised });
    }

    fn open(&mut self, c: usize, sent: u64) {
        let session = self.mounts[c].session;
        let epoch = self.log.raise(session);
        let term = self.term();
        self.step_leader(term, lease::LeaseEvent::Opened { session, epoch });
        if let Some(own) = self.mounts[c].connection.filter(|own| own.term == term) {
            let at = self.arrival(|mount| &mut mount.down, c);
            self.at(at, Event::Opened(c, own.number, sent, epoch));
        }
    }

    /// Handles a commit at the leader. Commits may be delayed, duplicated or lost on the way.
    fn commit(&mut self, c: usize, term: u64, commit: &Commit, cell: Cell, version: u64) {
        if term != self.term() {
            return;
        }
        let is_repeated = self.log.has_reply(commit) && self.bug != Some(Bug::LateCommits);
        let lives = self.log.epoch(commit.session) == commit.epoch || self.bug == Some(Bug::NextSession);
        if lives && !is_repeated {
            let holds = |m: &Mount| m.session != commit.session && m.believes(self.now, cell, Mode::Shared);
            let others = self.mounts.iter().any(holds);
            if let Err(violation) = self.log.apply(commit, cell, version, others) {
                self.violation = Some(violation);
            }
        }
        self.stats.refused += u64::from(!lives && !is_repeated);
        self.after(10..2 * MS, Event::Committed(c, commit.seq, lives || is_repeated));
    }

    /// Connects mount `c` to the current leader.
    pub(super) fn connect(&mut self, c: usize) {
        let term = self.term();
        let mount = &mut self.mounts[c];
        mount.connections += 1;
        mount.mute = false;
        mount.connection = Some(Connection { number: mount.connections, term });
        self.step_mount(c, LeaseInput::Connected { term });
        if let Some(sent) = self.mounts[c].opening {
            self.after(0..MS, Event::RetryOpen(c, sent));
        }
    }

    /// Checks that no lease of mount `c` conflicts with a lease of another mount. It compares the leases that
    /// the mounts themselves believe to be valid.
    pub(super) fn check_no_conflicting_leases(&mut self, c: usize) {
        for cell in super::programs::cells() {
            let shared = self.mounts[c].believes(self.now, cell, Mode::Shared);
            if !shared {
                continue;
            }
            let exclusive = self.mounts[c].believes(self.now, cell, Mode::Exclusive);
            let others = self.mounts.iter().enumerate().filter(|(other, _)| *other != c);
            let mode = if exclusive { Mode::Shared } else { Mode::Exclusive };
            if let Some((other, _)) = others.into_iter().find(|(_, m)| m.believes(self.now, cell, mode)) {
                self.violation = Some(format!("mounts {c} and {other} both believe to hold {cell:?}"));
            }
        }
    }
}
