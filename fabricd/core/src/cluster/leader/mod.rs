//! The leader's side of metadata replication.
//!
//! `LeaderStateMachine` takes events and returns actions (effects). It has three duties:
//!
//! - It sends metadata changes to the replicas.
//! - It holds back each response to a client until the changes behind that response are replicated.
//! - It proposes which replicas belong to the *in-sync set*.
//!
//! Every replica in that set must have every acknowledged change, so that any of them can take over in a
//! failover. The leader therefore waits for all of them. To stop waiting for a slow replica, it must first
//! remove that replica from the set through Raft. Nobody judges the leader's own link and disk, so the leader never
//! removes its last follower by itself, unless it is the only voter.
//!
//! The submodules are:
//!
//! - `event` defines the inputs and outputs.
//! - `takeover` handles changes of leader.
//! - `in_sync` maintains the in-sync set.
//! - `peer` tracks each replica.
//! - `stalls` finds the followers that make no progress.

mod event;
mod in_sync;
mod peer;
mod stalls;
mod takeover;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use kos_types::{FailureTimeout, NodeId};

pub use event::{LeaderEffect, LeaderEvent, PendingResponse, ReplicationChannel};
use peer::ReplicaTracker;

use super::{LeaderLease, LogPosition, OVERDUE_AFTER, ReplicaStateMachine, ReplicationRequest};

/// The maximum elapsed time that is counted between two timer ticks. The leader uses the ticks to measure how
/// late each replica's responses are. A very long gap between ticks may mean that the leader's own machine
/// was paused. The cap keeps such a pause from making the replicas look slow.
const TICK_MAX: u64 = 2 * OVERDUE_AFTER;

/// The leader's replication state machine for one term.
#[derive(Debug)]
pub struct LeaderStateMachine {
    local_node: NodeId,
    term: u64,
    elected_at: u64,
    /// True once this leader has finished taking over after its election. Its own replica has then caught up
    /// with the other replicas.
    is_serving: bool,
    replicas: BTreeSet<NodeId>,
    in_sync: BTreeSet<NodeId>,
    /// The set of in-sync replicas that this leader has proposed through Raft, while the outcome is unknown.
    /// Raft may already have committed the proposal.
    proposed_in_sync: Option<BTreeSet<NodeId>>,
    /// The number of in-sync replicas without which no change is acknowledged.
    in_sync_min: usize,
    peers: BTreeMap<NodeId, ReplicaTracker>,
    /// The number of the newest change when this leader started serving. Earlier leaders may have
    /// acknowledged any change up to this number.
    base: u64,
    /// How far replication has progressed, as two sequence numbers. The first is the last change that all
    /// required replicas have in memory. The second is the last change that they all have on disk. The method
    /// `awaited` returns the required replicas.
    replicated_up_to: [u64; 2],
    /// The responses to clients that are being held back. The first map has the responses that wait for
    /// replication. The second has those that wait for a disk sync. There is at most one entry per call in
    /// flight.
    ///
    /// Each entry has the form `(change number, response ID) -> time`. The response is sent once both of
    /// these are true:
    ///
    /// - The change with that number has been replicated (first map) or synced (second map).
    /// - A quorum has confirmed this leader, by acknowledging a heartbeat sent at or after the entry's time.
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
            in_sync_min: 2,
            peers: BTreeMap::new(),
            // `base` is the last change that earlier leaders may have acknowledged. It is unknown until this
            // leader has finished taking over, so start with the maximum. With a lower value, a replica could
            // wrongly conclude that it has all acknowledged changes.
            base: u64::MAX,
            replicated_up_to: [0; 2],
            pending_responses: Default::default(),
            lease: LeaderLease::default(),
            last_tick: now,
            transfer_started: None,
            failure_timeout: FailureTimeout::default(),
        }
    }

    /// Sets the failure timeout. With a longer timeout, the leader waits longer for slow replicas.
    #[must_use]
    pub const fn with_failure_timeout(mut self, timeout: FailureTimeout) -> Self {
        self.failure_timeout = timeout;
        self
    }

    /// Tells the leader whether it is the only Raft voter. Only then may it acknowledge a change that no other machine
    /// has: the cluster has two machines, or an administrator has stopped or given up the others.
    pub const fn set_sole_voter(&mut self, is_sole_voter: bool) {
        self.in_sync_min = if is_sole_voter { 1 } else { 2 };
    }

    /// Returns the machines that were shutting down when they last responded.
    #[must_use]
    pub fn stopping(&self) -> BTreeSet<NodeId> {
        let is_stopping = |peer: &ReplicaTracker| peer.progress.is_some_and(|progress| progress.is_stopping);
        self.peers.iter().filter(|(_, peer)| is_stopping(peer)).map(|(node, _)| *node).collect()
    }

    /// Returns the term for which this leader was elected.
    #[must_use]
    pub const fn term(&self) -> u64 {
        self.term
    }

    /// Returns true once this leader has finished taking over after its election. From then on, the local
    /// replica may be read.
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

    /// Returns a request that appends new changes to the leader's own replica. `count` is the number of
    /// changes. Returns `None` if this leader may not make changes now.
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
        let passed = self.failure_timeout.unscale((now - self.last_tick).min(TICK_MAX));
        self.last_tick = now;
        let overdue_after = ReplicationChannel::ALL.map(|channel| self.overdue_after(now, channel));
        for (node, peer) in &mut self.peers {
            peer.tick(now, passed, overdue_after);
            peer.is_joining = self.replicas.contains(node)
                && !self.in_sync.contains(node)
                && peer.is_nearly_caught_up(local);
        }
    }

    /// Sends each replica the requests that are due. A request can ask for the replica's progress, deliver
    /// changes, or ask for a disk sync.
    fn replicate(&mut self, now: u64, local: &ReplicaStateMachine, effects: &mut Vec<LeaderEffect>) {
        let (is_sync_awaited, acknowledged) =
            (!self.pending_responses[ReplicationChannel::Syncs as usize].is_empty(), self.acknowledged()[0]);
        let awaited = self.awaited();
        let is_set_frozen = !self.has_enough_healthy(local);
        for (&node, peer) in &mut self.peers {
            // Decide whether to contact this replica:
            // - A replica whose progress is unknown is always contacted.
            // - Other replicas are contacted only once this leader is serving clients.
            // - The leader's own replica is normally skipped, because it gets its changes through
            //   `begin_append`. It is contacted while its `is_up_to_date` flag is false, because a replica
            //   sets that flag only when it handles a request.
            let needs_request = match peer.progress {
                None => true,
                Some(progress) => self.is_serving && (node != self.local_node || !progress.is_up_to_date),
            };
            if needs_request
                && let Some(request) =
                    peer.next_request(now, local, acknowledged, is_set_frozen || !awaited.contains(&node))
            {
                peer.on_request(now, ReplicationChannel::Changes);
                peer.is_resyncing = matches!(request, ReplicationRequest::Resync(_));
                if peer.is_resyncing {
                    peer.stall.on_resync_sent();
                }
                effects.push(LeaderEffect::Send(node, request));
            }
            if self.is_serving && peer.start_sync_if_due(now, is_sync_awaited) {
                peer.on_request(now, ReplicationChannel::Syncs);
                effects.push(LeaderEffect::Send(node, ReplicationRequest::Sync));
            }
        }
    }

    /// Releases client responses that were waiting for changes to be replicated. The caller then sends them.
    /// Does nothing if the leader's lease has expired, because another leader could exist.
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
