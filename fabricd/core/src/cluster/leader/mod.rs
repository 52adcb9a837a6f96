//! The leader's side of metadata replication.
//!
//! `Leader` is a state machine that turns events into effects. It sends changes to the replicas, releases a
//! response once all in-sync replicas have the changes that it reflects, and proposes changes to the in-sync
//! set.
//!
//! The invariant is that every in-sync replica has every acknowledged change, so any of them can take over in
//! a failover. A lagging replica must therefore be removed from the set through Raft before a change is
//! acknowledged without it.
//!
//! `event` defines the inputs and outputs, `begin` handles takeover and leadership transfer, `in_sync`
//! maintains the set, and `peer` tracks each replica.

mod begin;
mod event;
mod in_sync;
mod peer;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use kos_types::{FailureTimeout, NodeId};

pub use event::{Ask, Effect, Event, Line};
use peer::Peer;

use super::{At, Copy, LATE, Lease, Request};

/// The most time that one tick can charge to a slow replica. A longer gap may mean that this machine itself
/// was paused.
const TICK_MAX: u64 = 2 * LATE;

/// The leader's replication state machine for one term.
#[derive(Debug)]
pub struct Leader {
    own: NodeId,
    term: u64,
    since: u64,
    /// True once the takeover is complete, and the local replica has caught up with the others.
    has_begun: bool,
    copies: BTreeSet<NodeId>,
    in_sync: BTreeSet<NodeId>,
    /// The in-sync set of the pending proposal, which Raft may already have committed.
    next: Option<BTreeSet<NodeId>>,
    peers: BTreeMap<NodeId, Peer>,
    /// The last change number at takeover. Earlier leaders may have acknowledged any change up to it.
    base: u64,
    /// The change numbers that all awaited replicas have reached, as `[in memory, on disk]`.
    all_have: [u64; 2],
    /// Pending responses, as `[awaiting replication, awaiting sync]`. The key is the awaited change number
    /// and the response's ID. The value is the time since which a quorum must have confirmed this leader. The
    /// size is bounded by the number of calls in flight.
    waits: [BTreeMap<(u64, u64), u64>; 2],
    lease: Lease,
    ticked: u64,
    /// The time of the last attempt to transfer the leadership.
    handed: Option<u64>,
    detection: FailureTimeout,
}

impl Leader {
    /// Creates the leader of `term`. Call this only after the term's [`super::Entry::Leads`] has been
    /// applied, because entries of the previous leader can take effect until then. The first event must be
    /// `Event::Record`.
    #[must_use]
    pub fn new(own: NodeId, term: u64, now: u64) -> Self {
        Self {
            own,
            term,
            since: now,
            has_begun: false,
            copies: BTreeSet::new(),
            in_sync: BTreeSet::new(),
            next: None,
            peers: BTreeMap::new(),
            // Until the takeover is complete, no replica may conclude that it has all acknowledged changes.
            base: u64::MAX,
            all_have: [0; 2],
            waits: Default::default(),
            lease: Lease::default(),
            ticked: now,
            handed: None,
            detection: FailureTimeout::default(),
        }
    }

    /// Sets the failure timeout, which scales how long the leader waits for slow replicas.
    #[must_use]
    pub const fn with_failure_timeout(mut self, timeout: FailureTimeout) -> Self {
        self.detection = timeout;
        self
    }

    /// Returns the term for which this leader was elected.
    #[must_use]
    pub const fn term(&self) -> u64 {
        self.term
    }

    /// Returns true once the takeover is complete and the local replica may be read.
    #[must_use]
    pub const fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Returns the microseconds for which this leader may still serve, because no other leader can be
    /// elected. Returns 0 if it may not serve.
    #[must_use]
    pub fn answers_for(&self, now: u64) -> u64 {
        if self.has_begun && self.may_answer() { self.lease.left(now) } else { 0 }
    }

    /// Returns the request that appends `count` new changes to the local replica, or `None` if this leader
    /// may not make changes now.
    pub fn change(&mut self, now: u64, own: &Copy, count: u64) -> Option<Request> {
        let stays = self.next.as_ref().unwrap_or(&self.in_sync).contains(&self.own);
        if !self.has_begun || !stays || !self.may_answer() || own.has().ends {
            return None;
        }
        self.peers.get_mut(&self.own)?.ask(now, Line::Changes);
        let after = own.has().last;
        let last = At { term: self.term, number: after.number + count };
        Some(Request::Add { after, last, settled: self.settled()[0] })
    }

    /// Returns true if this leader is in sync and has not started a leadership transfer. After a transfer
    /// starts, the target can take over at any time, regardless of the lease.
    fn may_answer(&self) -> bool {
        self.in_sync.contains(&self.own) && self.handed.is_none()
    }

    /// Handles `event`, given the current state of the local replica, and returns the effects to carry out.
    pub fn step(&mut self, now: u64, own: &Copy, event: Event) -> Vec<Effect> {
        let mut effects = Vec::new();
        match event {
            Event::Tick => self.tick(now, own),
            Event::Record { copies, in_sync, is_decided } => {
                self.peers.retain(|node, _| copies.contains(node) || in_sync.contains(node));
                for &node in copies.union(&in_sync) {
                    self.peers.entry(node).or_default();
                }
                (self.copies, self.in_sync) = (copies, in_sync);
                self.next = self.next.take().filter(|_| !is_decided);
            }
            Event::Has(node, line, has) => {
                self.peers.entry(node).and_modify(|peer| peer.answers(now, line, has));
            }
            Event::Silent(node, line) => {
                self.peers.entry(node).and_modify(|peer| {
                    peer.fails(line);
                    peer.has = peer.has.filter(|_| self.has_begun);
                });
            }
            Event::Ask(Ask { id, shows, on_disk, machine, sent }) => {
                let since = self.lease.meet(now, machine, sent);
                self.waits[usize::from(on_disk)].insert((shows, id), since);
                if !self.lease.is_since(since) {
                    effects.push(Effect::Confirm);
                }
            }
            Event::Forget(gone) => {
                self.waits.iter_mut().for_each(|waits| waits.retain(|(_, id), _| *id != gone));
            }
            Event::Better(node) => {
                let others = self.peers.iter_mut().filter(|(other, _)| **other != node);
                others.for_each(|(_, peer)| peer.offered += 1);
                if self.has_begun {
                    effects.extend(self.hand_over(now));
                }
            }
            Event::Heard(sent) => self.lease.heard(sent),
        }
        self.peers.entry(self.own).and_modify(|peer| peer.has = Some(own.has()));
        if self.has_begun {
            self.settle(own);
            effects.extend(self.choose(own));
        } else if self.in_sync.contains(&self.own) {
            effects.extend(self.take_over(now, own));
        }
        self.tell(now, own, &mut effects);
        if self.may_answer() {
            self.answer(now, &mut effects);
        } else {
            effects.extend(self.hand_over(now));
        }
        effects
    }

    fn tick(&mut self, now: u64, own: &Copy) {
        let passed = (now - self.ticked).min(TICK_MAX);
        self.ticked = now;
        for (node, peer) in &mut self.peers {
            peer.tick(now, passed, self.detection);
            peer.comes = self.copies.contains(node) && !self.in_sync.contains(node) && peer.is_near(own);
        }
    }

    /// Sends each replica the probes, changes and syncs that are due.
    fn tell(&mut self, now: u64, own: &Copy, effects: &mut Vec<Effect>) {
        let (is_asked, settled) = (!self.waits[Line::Syncs as usize].is_empty(), self.settled()[0]);
        let awaited = self.awaited();
        for (&node, peer) in &mut self.peers {
            // During takeover, only probe replicas whose progress is unknown. Afterwards the local replica
            // needs a request from here only to learn that it is up to date.
            let is_told = match peer.has {
                None => true,
                Some(has) => self.has_begun && (node != self.own || !has.is_sure),
            };
            if is_told && let Some(request) = peer.next(now, own, settled, awaited.contains(&node)) {
                peer.ask(now, Line::Changes);
                effects.push(Effect::Send(node, request));
            }
            if self.has_begun && peer.is_to_sync(now, is_asked) {
                peer.ask(now, Line::Syncs);
                effects.push(Effect::Send(node, Request::Sync));
            }
        }
    }

    /// Releases the responses whose changes have reached all awaited replicas, provided that the leader's
    /// lease is valid.
    fn answer(&mut self, now: u64, effects: &mut Vec<Effect>) {
        if !self.has_begun || !self.lease.lasts(now) {
            return;
        }
        for (waits, upto) in self.waits.iter_mut().zip(self.all_have) {
            let ready = waits.extract_if(..=(upto, u64::MAX), |_, since| self.lease.is_since(*since));
            effects.extend(ready.map(|((_, id), _)| Effect::Answer(id)));
        }
    }
}
