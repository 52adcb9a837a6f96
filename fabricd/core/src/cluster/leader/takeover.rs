//! How a newly elected leader takes over, and how a leader transfers its leadership.

use alloc::collections::BTreeSet;
use core::cmp::Reverse;

use kos_types::NodeId;

use super::{LeaderEffect, LeaderStateMachine, ReplicationChannel};
use crate::cluster::{
    ISOLATION_TIMEOUT, LEADER_TRANSFER_TIMEOUT, LOSSY_TAKEOVER_WAIT, REPLICA_DELAY_MAX, ReplicaProgress,
    ReplicaStateMachine, TAKEOVER_WAIT,
};

impl LeaderStateMachine {
    /// Returns the in-sync replicas that have responded to this leader, with their progress.
    fn responding_replicas(&self) -> impl Iterator<Item = (NodeId, ReplicaProgress)> {
        self.in_sync.iter().filter_map(|node| Some((*node, self.peers.get(node)?.progress?)))
    }

    /// Runs the next step of a newly elected leader's takeover. The steps are:
    ///
    /// 1. Wait for all in-sync replicas to report their progress. If one of them confirms that it has all
    ///    acknowledged changes, wait only briefly for the rest. Otherwise use a long timeout.
    /// 2. Fetch any missing changes from the in-sync replica that is furthest ahead. The local replica can
    ///    lack changes after a rollback or a power failure.
    /// 3. Start serving clients.
    pub(super) fn take_over(&mut self, now: u64, local: &ReplicaStateMachine) -> Option<LeaderEffect> {
        let is_up_to_date = self.responding_replicas().any(|(_, progress)| progress.is_up_to_date);
        let timeout =
            if is_up_to_date { self.failure_timeout.scale(TAKEOVER_WAIT) } else { LOSSY_TAKEOVER_WAIT };
        if self.responding_replicas().count() < self.in_sync.len() && now - self.elected_at < timeout {
            return None;
        }
        let (best, progress) = self.responding_replicas().max_by_key(|(_, progress)| progress.last)?;
        let after = local.progress().last;
        if progress.last > after {
            // One replica can have been rolled back without knowing it, so the local one is no witness.
            let is_witness = |(node, progress): (NodeId, ReplicaProgress)| {
                ![best, self.local_node].contains(&node) && progress.is_up_to_date
            };
            let is_optional = self.responding_replicas().any(is_witness);
            let peer = self.peers.get_mut(&best)?;
            if !peer.is_busy(ReplicationChannel::Changes) {
                peer.on_request(now, ReplicationChannel::Changes);
                return Some(LeaderEffect::Fetch { from: best, after, is_optional });
            }
            // If fetching the missing changes takes too long, let another machine lead. The local disk may be
            // stalled, or the local replica may be far behind.
            let is_slow = peer.pending_for(now, ReplicationChannel::Changes)
                > self.failure_timeout.scale(REPLICA_DELAY_MAX);
            return if is_slow { self.transfer_leadership(now) } else { None };
        }
        if self.transfer_started.is_some() {
            return None;
        }
        self.is_serving = true;
        self.base = after.number;
        Some(LeaderEffect::StartServing { terms: self.term - after.term, is_lossy: !is_up_to_date })
    }

    /// Returns the follower that should lead if this leader can replicate to none of its followers, although at least
    /// two of them are `answering` heartbeats. The fault is then most likely in the leader's own link. Probes may also
    /// have shown that directly, which `has_faulty_link` says.
    #[must_use]
    pub fn successor_if_isolated(
        &self,
        now: u64,
        answering: &BTreeSet<NodeId>,
        has_faulty_link: bool,
    ) -> Option<NodeId> {
        let timeout = self.failure_timeout.scale(ISOLATION_TIMEOUT);
        let followers = || self.in_sync.intersection(answering).filter(|node| **node != self.local_node);
        let is_silent = |node| {
            let peer = self.peers.get(node);
            peer.is_some_and(|peer| {
                !peer.is_resyncing && peer.pending_for(now, ReplicationChannel::Changes) > timeout
            })
        };
        let is_isolated = followers().count() >= 2 && (has_faulty_link || followers().all(is_silent));
        followers().next().copied().filter(|_| is_isolated)
    }

    /// Chooses the next leader and starts a leadership transfer. The candidates are the machines with an
    /// in-sync replica that has reported its progress.
    ///
    /// The current leader may choose itself, but only if no other candidate has newer changes. It then starts
    /// a new term.
    pub(super) fn transfer_leadership(&mut self, now: u64) -> Option<LeaderEffect> {
        if self.transfer_started.is_some_and(|transfer_started| {
            now < transfer_started + self.failure_timeout.scale(LEADER_TRANSFER_TIMEOUT)
        }) {
            return None;
        }
        let most = self.responding_replicas().map(|(_, progress)| progress.last).max();
        let is_eligible = |(node, progress): &(NodeId, ReplicaProgress)| {
            *node != self.local_node || Some(progress.last) == most
        };
        let offered = |node| self.peers.get(&node).map(|peer| peer.transfer_offers);
        let next = self.responding_replicas().filter(is_eligible);
        let (to, _) = next.min_by_key(|(node, progress)| {
            (offered(*node), !progress.is_up_to_date, Reverse(progress.last))
        })?;
        self.peers.get_mut(&to)?.transfer_offers += 1;
        self.transfer_started = Some(now);
        Some(LeaderEffect::TransferLeadership(to))
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use crate::cluster::{
        LeaderEffect, LeaderEvent, LeaderStateMachine, LogPosition, PendingResponse, ReplicaStateMachine,
        ReplicationChannel,
    };
    use kos_types::NodeId;

    #[test]
    fn leader_stops_serving_after_transfer_even_if_back_in_sync() {
        let (one, two) = (NodeId(1), NodeId(2));
        let record = |in_sync: &[NodeId]| LeaderEvent::ReplicaSets {
            replicas: [one, two].into(),
            in_sync: in_sync.iter().copied().collect(),
            is_decided: true,
        };
        let mut local =
            ReplicaStateMachine::new([LogPosition { term: 1, number: 5 }].into_iter().collect(), 2, true);
        let mut leader = LeaderStateMachine::new(one, 2, 0);
        leader.step(0, &local, record(&[one, two]));
        let begun =
            leader.step(1, &local, LeaderEvent::Progress(two, ReplicationChannel::Changes, local.progress()));
        assert!(begun.contains(&LeaderEffect::StartServing { terms: 1, is_lossy: false }), "{begun:?}");
        local.begin_shutdown();
        assert_eq!(leader.step(2, &local, record(&[two])), vec![LeaderEffect::TransferLeadership(two)]);

        let local = ReplicaStateMachine::new(local.history().clone(), 2, true);
        leader.step(3, &local, record(&[one, two]));
        leader.step(4, &local, LeaderEvent::QuorumAck(4));
        let ask = PendingResponse { id: 7, depends_on: 5, on_disk: false, machine: 9, sent: 0 };
        let answered = leader.step(4, &local, LeaderEvent::AwaitReplication(ask));
        assert!(
            !answered.contains(&LeaderEffect::Respond(7)) && leader.begin_append(4, &local, 1).is_none(),
            "{answered:?}"
        );
        let again = leader.step(2_000_000, &local, LeaderEvent::Tick);
        assert!(
            again.contains(&LeaderEffect::TransferLeadership(one)),
            "it must lead in a new term: {again:?}"
        );
    }
}
