//! The leader's side of metadata replication.
//!
//! `LeaderStateMachine` is a state machine that turns events into effects. It sends changes to the replicas, releases a
//! response once all in-sync replicas have the changes that it reflects, and proposes changes to the in-sync
//! set.
//!
//! The invariant is that every in-sync replica has every acknowledged change, so any of them can take over in
//! a failover. A lagging replica must therefore be removed from the set through Raft before a change is
//! acknowledged without it.
//!
//! `event` defines the inputs and outputs, `takeover` handles takeover and leadership transfer, `in_sync`
//! maintains the set, and `peer` tracks each replica.

mod event;
mod in_sync;
mod peer;
mod takeover;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use kos_types::{FailureTimeout, NodeId};

pub use event::{LeaderEffect, LeaderEvent, PendingResponse, ReplicationChannel};
use peer::ReplicaTracker;

use super::{LeaderLease, LogPosition, OVERDUE_AFTER, ReplicaStateMachine, ReplicationRequest};

/// An upper limit on the elapsed time that one timer tick counts. At each tick, the leader adds the elapsed
/// time to the delay of every overdue replica. A very long gap may mean that the leader's own machine was
/// paused, which must not count against the replicas.
const TICK_MAX: u64 = 2 * OVERDUE_AFTER;

/// The leader's replication state machine for one term.
#[derive(Debug)]
pub struct LeaderStateMachine {
    local_node: NodeId,
    term: u64,
    elected_at: u64,
    /// True once the takeover is complete, and the local replica has caught up with the others.
    is_serving: bool,
    replicas: BTreeSet<NodeId>,
    in_sync: BTreeSet<NodeId>,
    /// The in-sync set of the pending proposal, which Raft may already have committed.
    proposed_in_sync: Option<BTreeSet<NodeId>>,
    peers: BTreeMap<NodeId, ReplicaTracker>,
    /// The number of the newest change when this leader started serving. Earlier leaders may have
    /// acknowledged any change up to this number.
    base: u64,
    /// The sequence number of the last fully replicated change, as `[in memory, on disk]`. A change is fully
    /// replicated once every replica in `awaited()` has it.
    replicated_up_to: [u64; 2],
    /// The responses to clients that are being held back, as `[awaiting replication, awaiting disk sync]`.
    /// Their number is bounded by the number of calls in flight.
    ///
    /// Each map has entries of the form `(change number, response ID) -> time`. A response is sent once both
    /// conditions hold:
    ///
    /// - That change has been replicated or synced.
    /// - A quorum has acknowledged a heartbeat that was sent at or after that time.
    pending_responses: [BTreeMap<(u64, u64), u64>; 2],
    lease: LeaderLease,
    last_tick: u64,
    /// The time of the last attempt to transfer the leadership.
    transfer_started: Option<u64>,
    failure_timeout: FailureTimeout,
}

impl LeaderStateMachine {
    /// Creates the state machine for a newly elected leader. The first event must be
    /// `LeaderEvent::ReplicaSets`.
    ///
    /// Call this only after Raft has applied the [`super::ClusterEntry::Leads`] entry for `term`. Until then,
    /// entries of the previous leader can still take effect.
    #[must_use]
    pub fn new(local: NodeId, term: u64, now: u64) -> Self {
        Self {
            local_node: local,
            term,
            elected_at: now,
            is_serving: false,
            replicas: BTreeSet::new(),
            in_sync: BTreeSet::new(),
            proposed_in_sync: None,
            peers: BTreeMap::new(),
            // The number of the last acknowledged change is unknown until the takeover is complete. Assume
            // the maximum until then, so that no replica wrongly concludes that it has all acknowledged
            // changes.
            base: u64::MAX,
            replicated_up_to: [0; 2],
            pending_responses: Default::default(),
            lease: LeaderLease::default(),
            last_tick: now,
            transfer_started: None,
            failure_timeout: FailureTimeout::default(),
        }
    }

    /// Sets the failure timeout, which scales how long the leader waits for slow replicas.
    #[must_use]
    pub const fn with_failure_timeout(mut self, timeout: FailureTimeout) -> Self {
        self.failure_timeout = timeout;
        self
    }

    /// Returns the term for which this leader was elected.
    #[must_use]
    pub const fn term(&self) -> u64 {
        self.term
    }

    /// Returns true once the takeover is complete and the local replica may be read.
    #[must_use]
    pub const fn is_serving(&self) -> bool {
        self.is_serving
    }

    /// Returns the microseconds for which this leader may still serve clients, or 0 if it may not serve now.
    /// No other leader can be elected during that time.
    #[must_use]
    pub fn lease_remaining(&self, now: u64) -> u64 {
        if self.is_serving && self.may_respond() { self.lease.remaining(now) } else { 0 }
    }

    /// Returns the request that appends `count` new changes to the local replica, or `None` if this leader
    /// may not make changes now.
    pub fn begin_append(
        &mut self,
        now: u64,
        local: &ReplicaStateMachine,
        count: u64,
    ) -> Option<ReplicationRequest> {
        let stays = self.proposed_in_sync.as_ref().unwrap_or(&self.in_sync).contains(&self.local_node);
        if !self.is_serving || !stays || !self.may_respond() || local.progress().is_stopping {
            return None;
        }
        self.peers.get_mut(&self.local_node)?.on_request(now, ReplicationChannel::Changes);
        let after = local.progress().last;
        let last = LogPosition { term: self.term, number: after.number + count };
        Some(ReplicationRequest::Append { after, last, acknowledged: self.acknowledged()[0] })
    }

    /// Returns true if this leader may respond to clients. Its own replica must be in sync, and it must not
    /// have started a leadership transfer. During a transfer, the new leader can take over at any time, even
    /// before this leader's lease expires.
    fn may_respond(&self) -> bool {
        self.in_sync.contains(&self.local_node) && self.transfer_started.is_none()
    }

    /// Handles `event`, given the current state of the local replica, and returns the effects to carry out.
    pub fn step(&mut self, now: u64, local: &ReplicaStateMachine, event: LeaderEvent) -> Vec<LeaderEffect> {
        let mut effects = Vec::new();
        match event {
            LeaderEvent::Tick => self.tick(now, local),
            LeaderEvent::ReplicaSets { replicas, in_sync, is_decided } => {
                self.peers.retain(|node, _| replicas.contains(node) || in_sync.contains(node));
                for &node in replicas.union(&in_sync) {
                    self.peers.entry(node).or_default();
                }
                (self.replicas, self.in_sync) = (replicas, in_sync);
                self.proposed_in_sync = self.proposed_in_sync.take().filter(|_| !is_decided);
            }
            LeaderEvent::Progress(node, channel, progress) => {
                self.peers.entry(node).and_modify(|peer| peer.on_response(now, channel, progress));
            }
            LeaderEvent::RequestFailed(node, channel) => {
                self.peers.entry(node).and_modify(|peer| {
                    peer.on_failure(channel);
                    peer.progress = peer.progress.filter(|_| self.is_serving);
                });
            }
            LeaderEvent::AwaitReplication(PendingResponse { id, depends_on, on_disk, machine, sent }) => {
                let since = self.lease.compare_clocks(now, machine, sent);
                self.pending_responses[usize::from(on_disk)].insert((depends_on, id), since);
                if !self.lease.is_confirmed_since(since) {
                    effects.push(LeaderEffect::ConfirmLeadership);
                }
            }
            LeaderEvent::Cancel(cancelled) => {
                self.pending_responses
                    .iter_mut()
                    .for_each(|waits| waits.retain(|(_, id), _| *id != cancelled));
            }
            LeaderEvent::BetterConnected(node) => {
                let others = self.peers.iter_mut().filter(|(other, _)| **other != node);
                others.for_each(|(_, peer)| peer.transfer_offers += 1);
                if self.is_serving {
                    effects.extend(self.transfer_leadership(now));
                }
            }
            LeaderEvent::QuorumAck(sent) => self.lease.quorum_acked(sent),
        }
        self.peers.entry(self.local_node).and_modify(|peer| peer.progress = Some(local.progress()));
        if self.is_serving {
            self.advance_replicated(local);
            effects.extend(self.propose_in_sync(local));
        } else if self.in_sync.contains(&self.local_node) {
            effects.extend(self.take_over(now, local));
        }
        self.replicate(now, local, &mut effects);
        if self.may_respond() {
            self.release_responses(now, &mut effects);
        } else {
            effects.extend(self.transfer_leadership(now));
        }
        effects
    }

    fn tick(&mut self, now: u64, local: &ReplicaStateMachine) {
        let passed = (now - self.last_tick).min(TICK_MAX);
        self.last_tick = now;
        for (node, peer) in &mut self.peers {
            peer.tick(now, passed, self.failure_timeout);
            peer.is_joining = self.replicas.contains(node)
                && !self.in_sync.contains(node)
                && peer.is_nearly_caught_up(local);
        }
    }

    /// Sends each replica the probes, changes and syncs that are due.
    fn replicate(&mut self, now: u64, local: &ReplicaStateMachine, effects: &mut Vec<LeaderEffect>) {
        let (is_sync_awaited, acknowledged) =
            (!self.pending_responses[ReplicationChannel::Syncs as usize].is_empty(), self.acknowledged()[0]);
        let awaited = self.awaited();
        for (&node, peer) in &mut self.peers {
            // Decide whether to contact this replica:
            // - A replica whose progress is unknown is always contacted.
            // - Other remote replicas are contacted once this leader is serving.
            // - The local replica gets its changes through `begin_append`. A serving leader contacts it here
            //   only if it is not yet marked as up to date. The request lets it set that mark.
            let needs_request = match peer.progress {
                None => true,
                Some(progress) => self.is_serving && (node != self.local_node || !progress.is_up_to_date),
            };
            if needs_request
                && let Some(request) = peer.next_request(now, local, acknowledged, awaited.contains(&node))
            {
                peer.on_request(now, ReplicationChannel::Changes);
                effects.push(LeaderEffect::Send(node, request));
            }
            if self.is_serving && peer.start_sync_if_due(now, is_sync_awaited) {
                peer.on_request(now, ReplicationChannel::Syncs);
                effects.push(LeaderEffect::Send(node, ReplicationRequest::Sync));
            }
        }
    }

    /// Lets the caller send the held-back client responses whose changes are now replicated. Does nothing
    /// unless the leader's lease is valid.
    fn release_responses(&mut self, now: u64, effects: &mut Vec<LeaderEffect>) {
        if !self.is_serving || !self.lease.is_valid(now) {
            return;
        }
        for (waits, upto) in self.pending_responses.iter_mut().zip(self.replicated_up_to) {
            let ready =
                waits.extract_if(..=(upto, u64::MAX), |_, since| self.lease.is_confirmed_since(*since));
            effects.extend(ready.map(|((_, id), _)| LeaderEffect::Respond(id)));
        }
    }
}
