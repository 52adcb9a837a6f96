//! What the machine does that leads: it tells the copies of changes, answers when all in sync have what an answer shows, and says
//! which are in sync.
//!
//! Every change that was answered is in every copy in sync. So any of them can lead next; and one that stays behind has to be out
//! of sync, by the record, before anybody is answered without it.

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

/// Time counts for no more between two ticks: this machine may have stood still itself.
const TICK_MAX: u64 = 2 * LATE;

/// A machine that leads in one term.
#[derive(Debug)]
pub struct Leader {
    own: NodeId,
    term: u64,
    since: u64,
    /// It has everything.
    has_begun: bool,
    copies: BTreeSet<NodeId>,
    in_sync: BTreeSet<NodeId>,
    /// What it proposed: that may be in force already.
    next: Option<BTreeSet<NodeId>>,
    peers: BTreeMap<NodeId, Peer>,
    /// Of changes up to this number anything may have been answered before it began.
    base: u64,
    /// All that count have changes up to this number, and up to that on disk.
    all_have: [u64; 2],
    /// By what they show, those that are to be on disk apart; each with when this leader has to have been heard. There are no
    /// more than calls under way.
    waits: [BTreeMap<(u64, u64), u64>; 2],
    lease: Lease,
    ticked: u64,
    /// When another one was to lead.
    handed: Option<u64>,
    detection: FailureTimeout,
}

impl Leader {
    /// Begin once the own [`super::Entry::Leads`] of this term is in force: entries of the leader before may come into force until
    /// then. What the record says is the first event.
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
            // Until it has begun nobody can be sure of anything.
            base: u64::MAX,
            all_have: [0; 2],
            waits: Default::default(),
            lease: Lease::default(),
            ticked: now,
            handed: None,
            detection: FailureTimeout::default(),
        }
    }

    /// The same leader, which waits longer for slow replicas.
    #[must_use]
    pub const fn with_failure_timeout(mut self, timeout: FailureTimeout) -> Self {
        self.detection = timeout;
        self
    }

    /// Its term.
    #[must_use]
    pub const fn term(&self) -> u64 {
        self.term
    }

    /// Whether its copy has everything, and may be read.
    #[must_use]
    pub const fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// For how long it may answer what all have: nobody else can lead.
    #[must_use]
    pub fn answers_for(&self, now: u64) -> u64 {
        if self.has_begun && self.may_answer() { self.lease.left(now) } else { 0 }
    }

    /// What the own copy is asked for so many new changes; nothing where none may be made.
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

    /// Once another machine was to lead it may do so at any time, and the lease does not tell.
    fn may_answer(&self) -> bool {
        self.in_sync.contains(&self.own) && self.handed.is_none()
    }

    /// Something happened; `own` is this machine's copy as it is now.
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

    /// Ask copies where they are, and bring them further.
    fn tell(&mut self, now: u64, own: &Copy, effects: &mut Vec<Effect>) {
        let (is_asked, settled) = (!self.waits[Line::Syncs as usize].is_empty(), self.settled()[0]);
        let awaited = self.awaited();
        for (&node, peer) in &mut self.peers {
            // Until this leader has begun it only asks; its own copy is told where others have to be: that it is sure now.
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

    /// Answer what all have that count, while nobody else can lead.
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
