//! Connects the production [`LeaderStateMachine`] to the simulated clients, network and Raft.

use kos_core::cluster::{
    CONNECTIVITY_CHECK_AFTER, ClusterEntry, LeaderEffect, LeaderEvent, LeaderStateMachine, PendingResponse,
    REPLACE_REPLICA_AFTER, ReplicationChannel, ReplicationRequest, roles,
};
use kos_types::NodeId;

use super::injected_bugs::ReplicationBug;
use super::machine::{Call, Change, Op, ReplicaJob, ReplyTo, SimMachine, machine, node};
use super::messages::Message;
use super::oracle::ObservedResponse;
use super::raft::Proposal;
use super::world::{ClusterSim, MS, SimEvent};

/// How many inode numbers a new leader skips for each elapsed term. Skipping them avoids reusing a number
/// that an earlier leader allocated. The value is more than any simulated leader allocates in one term.
const SKIPPED: u64 = 100_000;

impl ClusterSim {
    pub(super) fn call(&mut self, m: usize, call: Call) {
        let Some(process) = &mut self.machines[m].process else { return };
        process.calls.push_back(call);
        self.next_job(m);
    }

    pub(super) fn serve(&mut self, m: usize, call: Call) {
        let own = self.local_time(m);
        let SimMachine { disk, process: Some(process), .. } = &mut self.machines[m] else { return };
        let Some(leader) = process.leader.as_mut().filter(|leader| leader.is_serving()) else {
            self.send(m, call.client, Message::NotLeader { number: call.number });
            return;
        };
        let by = (call.client, call.number);
        let before = disk.log.iter().rev().find(|change| change.by == by).copied();
        if call.op != Op::Change || before.is_some() {
            self.queue_response(m, call, before);
        } else if let Some(request) = leader.begin_append(own, &process.replica, 1) {
            let ReplicationRequest::Append { last, .. } = request else { unreachable!("changes are added") };
            let change = Change { at: last, by, inode: process.next_inode };
            process.next_inode += 1;
            process.is_busy = true;
            let job =
                ReplicaJob { term: leader.term(), request, changes: vec![change], to: ReplyTo::Caller(call) };
            self.advance_replica(m, job, None);
        } else {
            self.send(m, call.client, Message::NotLeader { number: call.number });
        }
    }

    /// Queues a response to a client. The response is sent once all changes that it depends on are
    /// replicated.
    pub(super) fn queue_response(&mut self, m: usize, call: Call, change: Option<Change>) {
        let bug = self.bug;
        let Some(process) = &mut self.machines[m].process else { return };
        let before = process.waits.iter().find(|(_, (other, ..))| other.client == call.client);
        if let Some(before) = before.map(|(&id, _)| id) {
            process.waits.remove(&before);
            self.step_leader(m, LeaderEvent::Cancel(before));
        }
        let SimMachine { disk, process: Some(process), .. } = &mut self.machines[m] else { return };
        process.next_wait += 1;
        let (id, shown) = (process.next_wait, disk.log.len());
        process.waits.insert(id, (call, shown, change));
        let is_free = bug == Some(ReplicationBug::ReadsDoNotWait) && call.op == Op::Read;
        let shows = if is_free { 0 } else { shown as u64 };
        let sent = if bug == Some(ReplicationBug::ClocksAreTrusted) { 0 } else { call.sent };
        let ask = PendingResponse {
            id,
            depends_on: shows,
            on_disk: call.op == Op::Sync,
            machine: call.client as u64,
            sent,
        };
        self.step_leader(m, LeaderEvent::AwaitReplication(ask));
    }

    /// Passes an event to the leader on machine `m`, if there is one, and carries out the effects.
    pub(super) fn step_leader(&mut self, m: usize, mut event: LeaderEvent) {
        let own = self.local_time(m);
        let bug = self.bug;
        let SimMachine { disk, process: Some(process), .. } = &mut self.machines[m] else { return };
        let Some(leader) = &mut process.leader else { return };
        leader.set_sole_voter(self.raft.voters.len() == 1 || bug == Some(ReplicationBug::ShrinksToOneCopy));
        let end = process.replica.progress().last;
        match &mut event {
            LeaderEvent::ReplicaSets { in_sync, .. } if bug == Some(ReplicationBug::OutOfSyncLeader) => {
                in_sync.extend([node(m)])
            }
            LeaderEvent::Progress(other, _, progress) if *other != node(m) => {
                if bug == Some(ReplicationBug::JoinsUnsynced) && !disk.cluster_state.in_sync.contains(other) {
                    progress.synced = progress.last.number;
                }
                if bug == Some(ReplicationBug::SkipsCatchUp) && !leader.is_serving() {
                    progress.last = end;
                }
                if bug == Some(ReplicationBug::IgnoresTerms)
                    && let Some(same) = disk.log.get((progress.last.number as usize).wrapping_sub(1))
                {
                    progress.last = same.at;
                }
            }
            _ => {}
        }
        let effects = leader.step(own, &process.replica, event);
        let term = leader.term();
        effects.into_iter().for_each(|effect| self.effect(m, term, effect));
    }

    fn effect(&mut self, m: usize, term: u64, effect: LeaderEffect) {
        // Stop if this machine's term as leader has ended. An action that was carried out earlier in this
        // loop may have ended the term.
        let SimMachine { disk, process: Some(process), .. } = &mut self.machines[m] else { return };
        if process.leader.as_ref().is_none_or(|leader| leader.term() != term) {
            return;
        }
        match effect {
            LeaderEffect::Send(to, mut request) => {
                let changes = match &mut request {
                    ReplicationRequest::Append { after, last, .. } => {
                        let count = (last.number - after.number).min(self.rng.within(1..20));
                        last.number = after.number + count;
                        disk.log[after.number as usize..last.number as usize].to_vec()
                    }
                    ReplicationRequest::Resync(_) => disk.log.clone(),
                    ReplicationRequest::Sync => Vec::new(),
                };
                let channel = if request == ReplicationRequest::Sync {
                    ReplicationChannel::Syncs
                } else {
                    ReplicationChannel::Changes
                };
                if to == node(m) {
                    self.submit_to_replica(
                        m,
                        ReplicaJob { term, request, changes, to: ReplyTo::Own(channel) },
                    );
                } else {
                    let id = self.track_request(m, to, channel);
                    self.send(m, machine(to), Message::Replicate { id, term, request, changes });
                }
            }
            LeaderEffect::Fetch { from, after, .. } => {
                let id = self.track_request(m, from, ReplicationChannel::Changes);
                self.send(m, machine(from), Message::Fetch { id, after });
            }
            LeaderEffect::Respond(id) => {
                let Some((call, shown, change)) = process.waits.remove(&id) else { return };
                let Call { started: asked, floor, op, .. } = call;
                let (shows, change) = (&disk.log[..shown.min(disk.log.len())], change.as_ref());
                let answer = ObservedResponse { term, asked, floor, shows, change, is_sync: op == Op::Sync };
                let checked = self.oracle.check_response(self.now, &answer);
                self.check(checked);
                self.check(self.check_two_copies(m, shown, op == Op::Sync));
                self.stats.responses += 1;
                self.send(m, call.client, Message::Response { number: call.number });
            }
            LeaderEffect::Propose(entry) => {
                if self.bug == Some(ReplicationBug::UncommittedInSyncSet)
                    && let ClusterEntry::InSync { nodes, .. } = &entry
                {
                    let (replicas, in_sync) = (disk.cluster_state.copies.clone(), nodes.clone());
                    self.step_leader(m, LeaderEvent::ReplicaSets { replicas, in_sync, is_decided: true });
                }
                self.propose(m, Proposal::Entry(entry));
            }
            LeaderEffect::StartServing { terms, is_lossy } => {
                let last = disk.log.last().map_or(0, |change| change.inode);
                process.next_inode =
                    last + if self.bug == Some(ReplicationBug::ReusesIds) { 1 } else { SKIPPED * terms };
                self.stats.takeovers += 1;
                if is_lossy {
                    self.check_lossy_takeover(m);
                }
            }
            LeaderEffect::ConfirmLeadership => self.send_heartbeats(m),
            LeaderEffect::TransferLeadership(to) => self.transfer_leadership(m, machine(to)),
        }
    }

    /// Checks that a second machine has the first `count` changes of the leader on machine `m`, unless that leader is
    /// the only voter. A machine that has lost power since it confirmed a change is exempt.
    fn check_two_copies(&self, m: usize, count: usize, is_sync: bool) -> Result<(), String> {
        let own = &self.machines[m].disk.log;
        let Some(last) = count.checked_sub(1).filter(|last| *last < own.len()) else { return Ok(()) };
        let has_it = |other: &&SimMachine| {
            let disk = &other.disk;
            disk.boot != other.boot
                || disk.log.get(last) == own.get(last) && (!is_sync || disk.synced >= count)
        };
        if self.raft.voters.len() == 1 || self.machines.iter().filter(has_it).count() >= 2 {
            return Ok(());
        }
        Err(format!("change {count} is acknowledged, but only {} has it", node(m).name()))
    }

    /// Records an outgoing request to another machine, and schedules its timeout. Returns the request's ID.
    fn track_request(&mut self, m: usize, to: NodeId, channel: ReplicationChannel) -> u64 {
        self.last_request_id += 1;
        let id = self.last_request_id;
        if let Some(process) = &mut self.machines[m].process {
            process.outstanding.insert(id, (to, channel));
        }
        let incarnation = self.machines[m].incarnation;
        self.after(500 * MS, SimEvent::RequestTimeout(m, incarnation, id));
        id
    }

    /// Applies the committed Raft entries on machine `m`, if it can reach the Raft leader.
    pub(super) fn apply_committed(&mut self, m: usize) {
        if self.raft.leader.is_none_or(|leader| !self.reachable_from(m).contains(&leader)) {
            return;
        }
        while let Some(entry) = self.raft.log.get(self.machines[m].disk.applied).cloned() {
            let own = self.local_time(m);
            let SimMachine { disk, process: Some(process), .. } = &mut self.machines[m] else { return };
            disk.applied += 1;
            let is_own = |term: u64| process.leader.as_ref().is_some_and(|leader| leader.term() == term);
            let is_decided = matches!(entry, ClusterEntry::InSync { term, .. } if is_own(term));
            if let ClusterEntry::Leads { term, node: leads } = entry {
                let elected = process.elected;
                if elected.is_none_or(|own| own <= term) {
                    self.depose(m);
                }
                if let Some(process) = self.machines[m].process.as_mut()
                    && leads == node(m)
                    && elected == Some(term)
                {
                    (process.elected, process.leader) =
                        (elected, Some(LeaderStateMachine::new(leads, term, own)));
                }
            }
            let SimMachine { disk, .. } = &mut self.machines[m];
            // Ignore the error, because a rejected entry changes nothing.
            _ = disk.cluster_state.apply(entry);
            let (replicas, in_sync) = (disk.cluster_state.copies.clone(), disk.cluster_state.in_sync.clone());
            self.step_leader(m, LeaderEvent::ReplicaSets { replicas, in_sync, is_decided });
        }
    }

    /// Makes the leader propose changes to the set of replicas and the set of voters, if any are needed.
    pub(super) fn update_membership(&mut self, m: usize) {
        let own = self.local_time(m);
        let SimMachine { disk, process: Some(process), .. } = &self.machines[m] else { return };
        let Some(leader) = process.leader.as_ref().filter(|leader| leader.is_serving()) else { return };
        // All machines acknowledge heartbeats, so the acknowledgements show which are reachable.
        let last_ack =
            |m: &usize| process.acked.get(&node(*m)).copied().unwrap_or(0).max(process.leads_since);
        let unreachable = (0..self.machines.len())
            .filter(|m| own > last_ack(m) + REPLACE_REPLICA_AFTER)
            .map(node)
            .collect();
        let answers =
            |node: &NodeId| process.acked.get(node).is_some_and(|&at| own <= at + CONNECTIVITY_CHECK_AFTER);
        let answering = (0..self.machines.len()).map(node).filter(answers).chain([node(m)]).collect();
        let replicas = roles::replicas(&disk.cluster_state, &unreachable, &[].into());
        let voters = roles::voters(&disk.cluster_state, &self.raft.voters, &answering, &leader.stopping());
        let term = leader.term();
        let successor =
            leader.successor_if_isolated(own, &answering, false).filter(|_| leader.lease_remaining(own) > 0);
        if replicas != disk.cluster_state.copies {
            self.propose(m, Proposal::Entry(ClusterEntry::Copies { term, nodes: replicas }));
        }
        if voters != self.raft.voters && !self.raft.changes_voters() {
            self.propose(m, Proposal::Voters(voters));
        }
        if let Some(successor) = successor {
            self.step_leader(m, LeaderEvent::BetterConnected(successor));
        }
    }
}
