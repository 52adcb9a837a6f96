//! A model of Raft, which is assumed to be correct: it elects one leader per term and commits entries with a
//! quorum.
//!
//! The model keeps the awkward cases: a deposed leader's entries may still commit, and machines learn of
//! commits late. Voters elect a leader only after a timeout or a leadership transfer.

use std::collections::BTreeSet;

use kos_core::cluster::{Entry, Event, HEARTBEAT, SILENCE};
use kos_types::NodeId;

use super::machine::{Machine, machine, node};
use super::messages::Message;
use super::plants::Plant;
use super::world::{Do, MS, World};
use crate::rng::Rng;

/// A proposal in the modelled Raft log.
#[derive(Debug, Clone)]
pub(super) enum Item {
    Entry(Entry),
    /// A change to the set of voters.
    Voters(BTreeSet<NodeId>),
}

#[derive(Debug, Default)]
pub(super) struct Raft {
    pub(super) term: u64,
    /// The most recently elected leader, which may not know of its election yet.
    pub(super) leader: Option<NodeId>,
    pub(super) voters: BTreeSet<NodeId>,
    /// The committed entries.
    pub(super) log: Vec<Entry>,
    pub(super) proposed: Vec<Item>,
    /// The earliest time at which the proposals can commit, which models disk and network latency.
    pub(super) due: u64,
}

impl Raft {
    /// Returns true if the given machines include a majority of the voters.
    pub(super) fn is_majority(&self, there: &BTreeSet<NodeId>) -> bool {
        2 * self.voters.intersection(there).count() > self.voters.len()
    }

    /// Elects `node` and returns the new term. A random prefix of the previous leader's proposals still
    /// commits.
    pub(super) fn elect(&mut self, node: NodeId, rng: &mut Rng) -> u64 {
        let stay = rng.within(0..self.proposed.len() as u64 + 1) as usize;
        self.proposed.truncate(stay);
        self.commit();
        self.term += 1;
        self.leader = Some(node);
        self.term
    }

    pub(super) fn propose(&mut self, node: NodeId, term: u64, item: Item) {
        if self.leader == Some(node) && self.term == term {
            self.proposed.push(item);
        }
    }

    /// Commits the proposals if the machines that the leader reaches, including itself, form a quorum.
    pub(super) fn reach(&mut self, there: &BTreeSet<NodeId>) {
        let enough = self.proposed.iter().all(|item| match item {
            Item::Voters(next) => 2 * next.intersection(there).count() > next.len(),
            Item::Entry(_) => true,
        });
        if enough && self.is_majority(there) {
            self.commit();
        }
    }

    fn commit(&mut self) {
        for item in self.proposed.drain(..) {
            match item {
                Item::Entry(entry) => self.log.push(entry),
                Item::Voters(voters) => self.voters = voters,
            }
        }
    }

    /// Returns true if a change of voters is already pending.
    pub(super) fn changes_voters(&self) -> bool {
        self.proposed.iter().any(|item| matches!(item, Item::Voters(_)))
    }
}

impl World {
    pub(super) fn tick(&mut self, m: usize) {
        let life = self.life(m);
        self.after(HEARTBEAT, Do::Tick(m, life));
        let own = self.own(m);
        let Some(run) = &self.machines[m].run else { return };
        if run.elected.is_some() {
            self.beat(m);
            self.reach(m);
            self.lead(m, Event::Tick);
            if self.rng.one_in(2) {
                self.look_after(m);
            }
        } else if own > run.heard + SILENCE + self.rng.within(0..400 * MS)
            || self.raft.voters == BTreeSet::from([node(m)])
        {
            self.campaign(m);
        }
        // Apply entries only on some ticks, so that machines learn of commits late.
        if self.rng.one_in(3) {
            self.learn(m);
        }
    }

    fn campaign(&mut self, m: usize) {
        let is_alone = self.raft.voters.len() == 1;
        let agrees = |other: &NodeId| {
            let other = &self.machines[machine(*other)];
            is_alone || other.run.as_ref().is_some_and(|run| other.clock.at(self.now) >= run.heard + SILENCE)
        };
        let agree: BTreeSet<NodeId> = self.there(m).into_iter().filter(agrees).collect();
        if self.raft.voters.contains(&node(m)) && self.raft.is_majority(&agree) {
            self.elect(m, &agree);
        }
    }

    fn elect(&mut self, m: usize, agree: &BTreeSet<NodeId>) {
        let term = self.raft.elect(node(m), &mut self.rng);
        for &voter in agree {
            let own = self.own(machine(voter));
            let Machine { disk, run: Some(run), .. } = &mut self.machines[machine(voter)] else { continue };
            (disk.term, run.heard) = (term, own);
        }
        let (delay, life) = (self.rng.within(0..50 * MS), self.life(m));
        self.after(delay, Do::Elected(m, life, term));
    }

    pub(super) fn elected(&mut self, m: usize, term: u64) {
        let own = self.own(m);
        let Machine { disk, run: Some(run), .. } = &mut self.machines[m] else { return };
        if disk.term == term {
            (run.elected, run.leads_since) = (Some(term), own);
            run.acked.clear();
            self.propose(m, Item::Entry(Entry::Leads { term, node: node(m) }));
        }
    }

    pub(super) fn propose(&mut self, m: usize, item: Item) {
        if let Some(term) = self.machines[m].run.as_ref().and_then(|run| run.elected) {
            self.raft.propose(node(m), term, item);
            let delay = self.rng.within(MS..self.slow_record);
            self.raft.due = self.now + delay;
            self.after(delay, Do::Reach(m));
        }
    }

    pub(super) fn reach(&mut self, m: usize) {
        let leads =
            self.raft.leader == Some(node(m)) && self.now >= self.raft.due && !self.machines[m].is_paused;
        if leads && self.machines[m].run.as_ref().is_some_and(|run| run.elected == Some(self.raft.term)) {
            let there = self.there(m);
            self.raft.reach(&there);
            let (delay, life) = (self.rng.within(0..10 * MS), self.life(m));
            self.after(delay, Do::Learn(m, life));
        }
    }

    /// Starts a leadership transfer from machine `m` to machine `to`. The message may be delayed.
    pub(super) fn hand_over(&mut self, m: usize, to: usize) {
        if self.raft.leader == Some(node(m)) && self.there(m).contains(&node(to)) {
            if self.raft.voters.len() == 1 {
                self.raft.voters = BTreeSet::from([node(to)]);
            }
            let delay = if self.rng.one_in(self.late) { MS..3000 * MS } else { 50..MS };
            let (delay, life) = (self.rng.within(delay), self.machines[to].life);
            self.after(delay, Do::Take(to, life, self.raft.term));
        }
    }

    /// Completes a leadership transfer to machine `m`. The voters elect it without waiting for an election
    /// timeout.
    pub(super) fn take(&mut self, m: usize, term: u64) {
        let there = self.there(m);
        if self.raft.term == term && self.raft.voters.contains(&node(m)) && self.raft.is_majority(&there) {
            self.elect(m, &there);
        }
    }

    pub(super) fn beat(&mut self, m: usize) {
        let sent = self.own(m);
        let Some(term) = self.machines[m].run.as_ref().and_then(|run| run.elected) else { return };
        for other in (0..self.machines.len()).filter(|other| *other != m) {
            self.send(m, other, Message::Beat { term, sent });
        }
        if let Some(run) = &mut self.machines[m].run {
            run.acked.insert(node(m), sent);
        }
        self.heard(m);
    }

    /// Gives the leader the send time of the newest heartbeat that a quorum has acknowledged.
    pub(super) fn heard(&mut self, m: usize) {
        let Some(run) = &self.machines[m].run else { return };
        let mut acked: Vec<u64> =
            self.raft.voters.iter().map(|voter| run.acked.get(voter).copied().unwrap_or(0)).collect();
        acked.sort_unstable();
        let sent = acked[(acked.len() - 1) / 2];
        let is_free = self.plant == Some(Plant::NoLease);
        if is_free || sent > 0 {
            self.lead(m, Event::Heard(if is_free { u64::MAX / 2 } else { sent }));
        }
    }

    /// Ends the leadership of machine `m`, and redirects its waiting clients.
    pub(super) fn depose(&mut self, m: usize) {
        let Some(run) = &mut self.machines[m].run else { return };
        (run.elected, run.leader) = (None, None);
        for (call, ..) in std::mem::take(&mut run.waits).into_values() {
            self.send(m, call.client, Message::NotHere { number: call.number });
        }
    }
}
