//! A simulation in which a thousand mounts take read leases on a few inodes that keep changing. Some mounts
//! lose contact with the leader, but keep serving from their caches. A failover also occurs.
//!
//! Whenever an inode changes, the test checks that no mount with a valid session still has that inode cached.

use std::collections::{BTreeMap, BTreeSet};

use kos_core::lease::{
    Epoch, GrantId, Lane, LeaseAction, LeaseEvent, LeaseLimits, LeaseTable, ToClient, ToLeader,
};
use kos_types::{Ino, SessionId};

use crate::rng::{Rng, for_seeds};

const MOUNTS: u64 = 1000;
const INODES: u64 = 6;
/// The lease limits for this simulation. They allow read leases on all but one of the simulated inodes at a
/// time. This forces the leader to refuse some read leases.
const LIMITS: LeaseLimits = LeaseLimits { read_leased_inodes: INODES as usize - 1, ..LeaseLimits::DEFAULT };
const EPOCH: Epoch = Epoch(1);
/// The length of a simulation step. All times are in microseconds.
const STEP: u64 = 10_000;
const FAILOVER_AT: u64 = 6_000_000;
const END: u64 = 12_000_000;
/// The longest time that a metadata change may have to wait. In the worst case, the change waits twice for a
/// session to expire: once before the failover, and once after it.
const WAIT: u64 = 2 * (LIMITS.ttl + LIMITS.margin) + 500_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    NotWaitedFor,
    GrantedMeanwhile,
    UnreachableNotWaitedFor,
    NewLeaderKnowsNobody,
    CacheSurvivesReconnect,
    NeverReleased,
}

#[derive(Default)]
struct Mount {
    valid_until: u64,
    cached: BTreeSet<Ino>,
    /// The term of the leader to which the mount last sent `Hello`.
    term: u64,
    is_cut_off: bool,
    /// The time at which the mount's most recently sent message reaches the leader. It is used to deliver the
    /// mount's messages in order.
    arrival: u64,
}

/// What a mount sends to the leader.
enum Request {
    Message(ToLeader),
    /// A request whose response carries a read lease on the inode, if the leader grants one.
    Read(Ino),
}

struct Crowd {
    rng: Rng,
    bug: Option<Bug>,
    now: u64,
    term: u64,
    table: LeaseTable,
    mounts: Vec<Mount>,
    /// The sessions stored in the simulated metadata.
    logged: BTreeSet<SessionId>,
    /// The requests in transit to the leader, each with its mount, ordered by arrival time.
    events: BTreeMap<(u64, u64), (u64, Request)>,
    sent: u64,
    /// The pending changes, each with its start time.
    changes: BTreeMap<Ino, u64>,
    applied: u64,
    recalls: u64,
    refused: u64,
}

impl Crowd {
    fn run(seed: u64, bug: Option<Bug>) -> Result<Self, String> {
        let mut crowd = Self {
            rng: Rng::new(seed),
            bug,
            now: 0,
            term: 1,
            table: LeaseTable::new(0, 1, LIMITS, None),
            mounts: (0..MOUNTS).map(|_| Mount::default()).collect(),
            logged: (0..MOUNTS).map(SessionId).collect(),
            events: BTreeMap::new(),
            sent: 0,
            changes: BTreeMap::new(),
            applied: 0,
            recalls: 0,
            refused: 0,
        };
        (0..MOUNTS).for_each(|nth| crowd.step(LeaseEvent::Opened { session: SessionId(nth), epoch: EPOCH }));
        while crowd.now < END {
            crowd.now += STEP;
            if crowd.now == FAILOVER_AT {
                crowd.replace_leader();
            }
            (0..MOUNTS).for_each(|nth| crowd.act(nth));
            while let Some(due) = crowd.events.first_entry().filter(|due| due.key().0 <= crowd.now) {
                let (nth, request) = due.remove();
                crowd.serve(nth, request);
            }
            crowd.change()?;
        }
        Ok(crowd)
    }

    fn replace_leader(&mut self) {
        self.term += 1;
        self.events.clear();
        let logged = self.logged.iter().filter(|_| self.bug != Some(Bug::NewLeaderKnowsNobody));
        self.table = LeaseTable::new(self.now, self.term, LIMITS, logged.map(|&session| (session, EPOCH)));
        self.step(LeaseEvent::Listening);
        self.step(LeaseEvent::BeginChange(self.changes.keys().copied().collect()));
    }

    fn send(&mut self, nth: u64, message: ToLeader) {
        self.request(nth, Request::Message(message));
    }

    fn request(&mut self, nth: u64, request: Request) {
        let mount = &mut self.mounts[nth as usize];
        mount.arrival = mount.arrival.max(self.now + self.rng.within(1..3 * STEP));
        self.sent += 1;
        self.events.insert((mount.arrival, self.sent), (nth, request));
    }

    fn serve(&mut self, nth: u64, request: Request) {
        let session = SessionId(nth);
        match request {
            Request::Message(message) => self.step(LeaseEvent::Message { session, epoch: EPOCH, message }),
            Request::Read(ino) => {
                let (leased, _) = self.table.grant_read_leases((session, EPOCH), vec![ino]);
                let mount = &mut self.mounts[nth as usize];
                if !mount.is_cut_off {
                    self.refused += u64::from(leased.is_empty());
                    mount.cached.extend(leased);
                }
            }
        }
    }

    fn act(&mut self, nth: u64) {
        let (mount, sent) = (&mut self.mounts[nth as usize], self.now);
        mount.is_cut_off |= self.rng.one_in(400_000);
        if mount.is_cut_off {
            return;
        }
        if mount.term != self.term {
            if self.rng.one_in(10) {
                mount.term = self.term;
                mount.cached.retain(|_| self.bug == Some(Bug::CacheSurvivesReconnect));
                self.send(nth, ToLeader::Hello { sent, held: Vec::new() });
            }
        } else if (sent / STEP + nth).is_multiple_of(LIMITS.renew / STEP) {
            self.send(nth, ToLeader::Renew { sent });
        } else if self.rng.one_in(80) {
            let ino = Ino(100 + self.rng.within(0..INODES));
            if !mount.cached.contains(&ino) {
                self.request(nth, Request::Read(ino));
            }
        }
    }

    fn step(&mut self, event: LeaseEvent) {
        for action in self.table.step(self.now, event) {
            match action {
                LeaseAction::Send { session, message, .. } => self.receive(session.0, &message),
                LeaseAction::Fence { session, .. } => {
                    self.step(LeaseEvent::Fenced { session, epoch: Epoch(2) })
                }
                LeaseAction::Close { session, .. } => _ = self.logged.remove(&session),
            }
        }
    }

    fn receive(&mut self, nth: u64, message: &ToClient) {
        let mount = &mut self.mounts[nth as usize];
        if mount.is_cut_off {
            if self.bug == Some(Bug::UnreachableNotWaitedFor) && matches!(message, ToClient::Recall { .. }) {
                self.step(LeaseEvent::Closed { session: SessionId(nth) });
            }
            return;
        }
        match *message {
            ToClient::Renewed { sent, .. } => mount.valid_until = sent + LIMITS.ttl,
            ToClient::Granted { .. } | ToClient::Refused { .. } => unreachable!("no mount sends `Acquire`"),
            ToClient::SessionEnded => mount.is_cut_off = true,
            ToClient::Flush { id } => self.send(nth, ToLeader::Ack { recall: id, seq: 0 }),
            ToClient::Recall { id, ino, .. } => {
                mount.cached.remove(&ino);
                self.recalls += 1;
                if self.bug != Some(Bug::NeverReleased) {
                    let stamp = GrantId { term: 0, counter: 0 };
                    self.send(nth, ToLeader::Release { ino, lane: Lane::Attr, stamp });
                }
                self.send(nth, ToLeader::Ack { recall: id, seq: 0 });
            }
        }
    }

    /// Applies each pending change that the leader now allows, and checks that no mount still caches the
    /// changed inode. Occasionally starts a new change.
    fn change(&mut self) -> Result<(), String> {
        self.step(LeaseEvent::Tick);
        for (ino, since) in self.changes.clone() {
            if self.now - since > WAIT {
                return Err(format!("a change does not end at {}", self.now));
            }
            if !self.table.may_change(&[ino]) && self.bug != Some(Bug::NotWaitedFor) {
                continue;
            }
            let has = |mount: &&Mount| self.now < mount.valid_until && mount.cached.contains(&ino);
            if let old @ 1.. = self.mounts.iter().filter(has).count() {
                return Err(format!("{old} mounts have something old at {}", self.now));
            }
            self.changes.remove(&ino);
            self.applied += 1;
            self.step(LeaseEvent::EndChange(vec![ino]));
        }
        let ino = Ino(100 + self.rng.within(0..INODES));
        if self.rng.one_in(40) && !self.changes.contains_key(&ino) {
            self.changes.insert(ino, self.now);
            self.step(LeaseEvent::BeginChange(vec![ino]));
            if self.bug == Some(Bug::GrantedMeanwhile) {
                self.step(LeaseEvent::EndChange(vec![ino]));
            }
        }
        Ok(())
    }
}

#[test]
fn thousand_mounts_never_cache_stale_metadata() {
    let mut sums = [0; 4];
    for_seeds(4, |seed| {
        let crowd = Crowd::run(seed, None).unwrap_or_else(|wrong| panic!("{wrong}"));
        let seen = [crowd.applied, crowd.recalls, crowd.refused, MOUNTS - crowd.logged.len() as u64];
        sums.iter_mut().zip(seen).for_each(|(sum, more)| *sum += more);
    });
    let has_seen = sums.iter().zip([20, 5000, 1000, 2]).all(|(&sum, least)| sum >= least);
    assert!(has_seen || std::env::var_os("KOS_SEED").is_some(), "{sums:?}");
}

#[test]
fn injected_bugs_are_detected() {
    let bugs = [
        (Bug::NotWaitedFor, "old"),
        (Bug::GrantedMeanwhile, "does not end"),
        (Bug::UnreachableNotWaitedFor, "old"),
        (Bug::NewLeaderKnowsNobody, "old"),
        (Bug::CacheSurvivesReconnect, "old"),
        (Bug::NeverReleased, "does not end"),
    ];
    for (bug, what) in bugs {
        let found = (0..10).find_map(|seed| Crowd::run(seed, Some(bug)).err());
        assert!(found.as_ref().is_some_and(|found| found.contains(what)), "{bug:?}: {found:?}");
    }
}
