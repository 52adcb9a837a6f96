//! Finds the followers that make no progress although their machines answer, and has them resynced. The cause does not
//! matter: a resync replaces the whole replica, so it gets past any change that cannot be delivered or applied.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use kos_types::NodeId;

use super::{LeaderStateMachine, ReplicationChannel};
use crate::cluster::{REPLICA_STALL_TIMEOUT, ReplicaStateMachine};

/// The stall of a follower since it last made progress. Any progress resets it.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Stall {
    /// The time since which the follower has been reachable and behind, or since its last resync was requested.
    since: Option<u64>,
    /// The number of resyncs that were sent.
    resyncs: u32,
    is_reported: bool,
    /// True if the next request must be a resync.
    pub(super) needs_resync: bool,
}

impl Stall {
    pub(super) const fn on_resync_sent(&mut self) {
        self.resyncs = self.resyncs.saturating_add(1);
        self.needs_resync = false;
    }
}

impl LeaderStateMachine {
    /// Has the follower on `node` resynced as soon as it has left the in-sync set.
    pub fn request_resync(&mut self, node: NodeId) {
        self.peers.entry(node).and_modify(|peer| peer.stall.needs_resync = true);
    }

    /// Requests a resync of each stalled follower, and returns those that were not stalled before. Call this
    /// periodically. `answering` lists the machines that respond to heartbeats.
    pub fn check_progress(
        &mut self,
        now: u64,
        local: &ReplicaStateMachine,
        answering: &BTreeSet<NodeId>,
    ) -> Vec<NodeId> {
        let (end, timeout) = (local.progress().last, self.failure_timeout.scale(REPLICA_STALL_TIMEOUT));
        let mut found = Vec::new();
        for (&node, peer) in self.peers.iter_mut().filter(|(node, _)| **node != self.local_node) {
            // A machine that was down catches up from the log, which is cheaper than a resync.
            if !answering.contains(&node) || peer.progress.is_some_and(|progress| progress.last == end) {
                peer.stall = Stall::default();
                continue;
            }
            // A resync shows no progress until it ends, so only a repeated one counts as a stall.
            let is_resyncing = peer.stall.resyncs == 1 && peer.is_busy(ReplicationChannel::Changes);
            let stall = &mut peer.stall;
            if now >= *stall.since.get_or_insert(now) + timeout && !is_resyncing {
                found.extend((!stall.is_reported).then_some(node));
                (stall.since, stall.is_reported, stall.needs_resync) = (Some(now), true, true);
            }
        }
        found
    }

    /// Returns the followers that have stalled, and have made no progress since.
    pub fn stalled(&self) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.stall.is_reported).map(|(node, _)| *node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{HEARTBEAT, LeaderEffect, LeaderEvent, LogPosition, ReplicationRequest};

    const FOLLOWER: NodeId = NodeId(2);

    struct Pair {
        leader: LeaderStateMachine,
        local: ReplicaStateMachine,
        now: u64,
    }

    fn replica(number: u64) -> ReplicaStateMachine {
        ReplicaStateMachine::new([LogPosition { term: 1, number }].into_iter().collect(), 2, true)
    }

    impl Pair {
        /// Returns a serving leader whose follower is behind.
        fn new() -> Self {
            let (own, local) = (NodeId(1), replica(9));
            let mut leader = LeaderStateMachine::new(own, 2, 0);
            let (replicas, in_sync) = ([own, FOLLOWER].into(), [own].into());
            leader.step(0, &local, LeaderEvent::ReplicaSets { replicas, in_sync, is_decided: true });
            let mut pair = Self { leader, local, now: 0 };
            pair.report(5);
            pair
        }

        fn report(&mut self, number: u64) {
            let event =
                LeaderEvent::Progress(FOLLOWER, ReplicationChannel::Changes, replica(number).progress());
            self.leader.step(self.now, &self.local, event);
        }

        /// Lets `time` pass while every append fails and no resync ends. Returns the numbers of reports and resyncs.
        fn fail_for(&mut self, time: u64, answering: &[NodeId]) -> (usize, usize) {
            let (Self { leader, local, now }, mut reports, mut resyncs) = (self, 0, 0);
            for _ in 0..time / HEARTBEAT {
                *now += HEARTBEAT;
                reports += leader.check_progress(*now, local, &answering.iter().copied().collect()).len();
                if resyncs == 0 {
                    leader.step(
                        *now,
                        local,
                        LeaderEvent::RequestFailed(FOLLOWER, ReplicationChannel::Changes),
                    );
                }
                let is_resync = |effect: &&_| {
                    matches!(effect, LeaderEffect::Send(FOLLOWER, ReplicationRequest::Resync(_)))
                };
                resyncs += leader.step(*now, local, LeaderEvent::Tick).iter().filter(is_resync).count();
            }
            (reports, resyncs)
        }
    }

    #[test]
    fn stalled_follower_is_reported_and_resynced_once() {
        let mut pair = Pair::new();
        assert_eq!(pair.fail_for(REPLICA_STALL_TIMEOUT * 5, &[FOLLOWER]), (1, 1));
        assert!(pair.leader.stalled().eq([FOLLOWER]));
        pair.report(9);
        assert_eq!(pair.leader.stalled().next(), None);
    }

    #[test]
    fn follower_that_is_down_or_slow_is_not_resynced() {
        let mut pair = Pair::new();
        assert_eq!(pair.fail_for(REPLICA_STALL_TIMEOUT * 5, &[]), (0, 0));
        for number in 6..9 {
            assert_eq!(pair.fail_for(REPLICA_STALL_TIMEOUT / 2, &[FOLLOWER]), (0, 0));
            pair.report(number);
        }
    }
}
