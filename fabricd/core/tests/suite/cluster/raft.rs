//! A simplified model of Raft. The simulation assumes that Raft itself is correct. The model elects one
//! leader per term, and commits entries with a quorum. An election happens only after a timeout or a
//! leadership transfer.
//!
//! The model includes two behaviours that are hard for Raft's users to handle:
//! - An entry may commit after the leader that proposed it has been deposed.
//! - Machines learn of commits late.

use std::collections::BTreeSet;

use kos_core::cluster::{ClusterEntry, ELECTION_HOLDOFF, HEARTBEAT, LeaderEvent};
use kos_types::NodeId;

use super::injected_bugs::ReplicationBug;
use super::machine::{SimMachine, machine, node};
use super::messages::Message;
use super::world::{ClusterSim, MS, SimEvent};
use crate::rng::Rng;

/// A proposal in the modelled Raft log.
#[derive(Debug, Clone)]
pub(super) enum Proposal {
    Entry(ClusterEntry),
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
    pub(super) log: Vec<ClusterEntry>,
    pub(super) proposed: Vec<Proposal>,
    /// The earliest time at which the pending proposals can commit. The delay simulates disk and network
    /// latency.
    pub(super) due: u64,
}

impl Raft {
    /// Returns true if the given machines include a majority of the voters.
    pub(super) fn is_majority(&self, reachable: &BTreeSet<NodeId>) -> bool {
        2 * self.voters.intersection(reachable).count() > self.voters.len()
    }

    /// Elects `node` and returns the new term. The previous leader may have left proposals pending. A random
    /// number of the oldest proposals still commit, and the rest are dropped.
    pub(super) fn elect(&mut self, node: NodeId, rng: &mut Rng) -> u64 {
        let stay = rng.within(0..self.proposed.len() as u64 + 1) as usize;
        self.proposed.truncate(stay);
        self.commit();
        self.term += 1;
        self.leader = Some(node);
        self.term
    }

    pub(super) fn propose(&mut self, node: NodeId, term: u64, item: Proposal) {
        if self.leader == Some(node) && self.term == term {
            self.proposed.push(item);
        }
    }

    /// Commits the pending proposals if the leader can reach a quorum. The set `reachable` includes the
    /// leader itself.
    pub(super) fn try_commit(&mut self, reachable: &BTreeSet<NodeId>) {
        let enough = self.proposed.iter().all(|item| match item {
            Proposal::Voters(next) => 2 * next.intersection(reachable).count() > next.len(),
            Proposal::Entry(_) => true,
        });
        if enough && self.is_majority(reachable) {
            self.commit();
        }
    }

    fn commit(&mut self) {
        for item in self.proposed.drain(..) {
            match item {
                Proposal::Entry(entry) => self.log.push(entry),
                Proposal::Voters(voters) => self.voters = voters,
            }
        }
    }

    /// Returns true if a change of voters is already pending.
    pub(super) fn changes_voters(&self) -> bool {
        self.proposed.iter().any(|item| matches!(item, Proposal::Voters(_)))
    }
}

impl ClusterSim {
    pub(super) fn tick(&mut self, m: usize) {
        let incarnation = self.incarnation(m);
        self.after(HEARTBEAT, SimEvent::Tick(m, incarnation));
        let local_now = self.local_time(m);
        let Some(process) = &self.machines[m].process else { return };
        if process.elected.is_some() {
            self.send_heartbeats(m);
            self.try_commit(m);
            self.step_leader(m, LeaderEvent::Tick);
            if self.rng.one_in(2) {
                self.update_membership(m);
            }
        } else if local_now > process.last_heartbeat + ELECTION_HOLDOFF + self.rng.within(0..400 * MS)
            || self.raft.voters == BTreeSet::from([node(m)])
        {
            self.campaign(m);
        }
        // Apply entries only on some ticks, so that machines learn of commits late.
        if self.rng.one_in(3) {
            self.apply_committed(m);
        }
    }

    fn campaign(&mut self, m: usize) {
        let is_alone = self.raft.voters.len() == 1;
        let agrees = |other: &NodeId| {
            let other = &self.machines[machine(*other)];
            is_alone
                || other.process.as_ref().is_some_and(|process| {
                    other.clock.at(self.now) >= process.last_heartbeat + ELECTION_HOLDOFF
                })
        };
        let agree: BTreeSet<NodeId> = self.reachable_from(m).into_iter().filter(agrees).collect();
        if self.raft.voters.contains(&node(m)) && self.raft.is_majority(&agree) {
            self.elect(m, &agree);
        }
    }

    fn elect(&mut self, m: usize, agree: &BTreeSet<NodeId>) {
        let term = self.raft.elect(node(m), &mut self.rng);
        for &voter in agree {
            let local_now = self.local_time(machine(voter));
            let SimMachine { disk, process: Some(process), .. } = &mut self.machines[machine(voter)] else {
                continue;
            };
            (disk.term, process.last_heartbeat) = (term, local_now);
        }
        let (delay, incarnation) = (self.rng.within(0..50 * MS), self.incarnation(m));
        self.after(delay, SimEvent::Elected(m, incarnation, term));
    }

    pub(super) fn elected(&mut self, m: usize, term: u64) {
        let local_now = self.local_time(m);
        let SimMachine { disk, process: Some(process), .. } = &mut self.machines[m] else { return };
        if disk.term == term {
            (process.elected, process.leads_since) = (Some(term), local_now);
            process.acked.clear();
            self.propose(m, Proposal::Entry(ClusterEntry::Leads { term, node: node(m) }));
        }
    }

    pub(super) fn propose(&mut self, m: usize, item: Proposal) {
        if let Some(term) = self.machines[m].process.as_ref().and_then(|process| process.elected) {
            self.raft.propose(node(m), term, item);
            let delay = self.rng.within(MS..self.commit_delay_max);
            self.raft.due = self.now + delay;
            self.after(delay, SimEvent::TryCommit(m));
        }
    }

    pub(super) fn try_commit(&mut self, m: usize) {
        let leads =
            self.raft.leader == Some(node(m)) && self.now >= self.raft.due && !self.machines[m].is_paused;
        if leads
            && self.machines[m]
                .process
                .as_ref()
                .is_some_and(|process| process.elected == Some(self.raft.term))
        {
            let reachable = self.reachable_from(m);
            self.raft.try_commit(&reachable);
            let (delay, incarnation) = (self.rng.within(0..10 * MS), self.incarnation(m));
            self.after(delay, SimEvent::ApplyCommitted(m, incarnation));
        }
    }

    /// Starts a leadership transfer from machine `m` to machine `to`. The message may be delayed.
    pub(super) fn transfer_leadership(&mut self, m: usize, to: usize) {
        if self.raft.leader == Some(node(m)) && self.reachable_from(m).contains(&node(to)) {
            if self.raft.voters.len() == 1 {
                self.raft.voters = BTreeSet::from([node(to)]);
            }
            let delay = if self.rng.one_in(self.delay_one_in) { MS..3000 * MS } else { 50..MS };
            let (delay, incarnation) = (self.rng.within(delay), self.machines[to].incarnation);
            self.after(delay, SimEvent::AcceptTransfer(to, incarnation, self.raft.term));
        }
    }

    /// Completes a leadership transfer to machine `m`. The voters elect it without waiting for an election
    /// timeout.
    pub(super) fn accept_transfer(&mut self, m: usize, term: u64) {
        let reachable = self.reachable_from(m);
        if self.raft.term == term && self.raft.voters.contains(&node(m)) && self.raft.is_majority(&reachable)
        {
            self.elect(m, &reachable);
        }
    }

    pub(super) fn send_heartbeats(&mut self, m: usize) {
        let sent = self.local_time(m);
        let Some(term) = self.machines[m].process.as_ref().and_then(|process| process.elected) else {
            return;
        };
        for other in (0..self.machines.len()).filter(|other| *other != m) {
            self.send(m, other, Message::Heartbeat { term, sent });
        }
        if let Some(process) = &mut self.machines[m].process {
            process.acked.insert(node(m), sent);
        }
        self.report_quorum_ack(m);
    }

    /// Finds the newest heartbeat that a quorum has acknowledged. Tells the leader on machine `m` when that
    /// heartbeat was sent.
    pub(super) fn report_quorum_ack(&mut self, m: usize) {
        let Some(process) = &self.machines[m].process else { return };
        let mut acked: Vec<u64> =
            self.raft.voters.iter().map(|voter| process.acked.get(voter).copied().unwrap_or(0)).collect();
        acked.sort_unstable();
        let sent = acked[(acked.len() - 1) / 2];
        let is_free = self.bug == Some(ReplicationBug::NoLease);
        if is_free || sent > 0 {
            self.step_leader(m, LeaderEvent::QuorumAck(if is_free { u64::MAX / 2 } else { sent }));
        }
    }

    /// Ends the leadership of machine `m`, and redirects its waiting clients.
    pub(super) fn depose(&mut self, m: usize) {
        let Some(process) = &mut self.machines[m].process else { return };
        (process.elected, process.leader) = (None, None);
        for (call, ..) in std::mem::take(&mut process.waits).into_values() {
            self.send(m, call.client, Message::NotLeader { number: call.number });
        }
    }
}
