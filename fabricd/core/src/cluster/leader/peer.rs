//! The leader's view of one replica: its progress, its requests in flight, and how slow it is.

use super::ReplicationChannel;
use super::stalls::Stall;
use crate::cluster::{
    REPLICA_DELAY_MAX, REPLICA_PROBE_INTERVAL, REPLICA_SYNC_INTERVAL, ReplicaProgress, ReplicaStateMachine,
    ReplicationRequest,
};

/// A replica may start to join the in-sync set once it is at most this many changes behind the leader. From
/// then on, the leader waits for the replica before responding to clients. This lets the replica close the
/// remaining gap.
const JOIN_LAG_MAX: u64 = 1000;

/// The leader's state for one replica, which may be the local one.
#[derive(Debug, Default)]
pub(super) struct ReplicaTracker {
    /// The replica's last reported progress, or `None` if it has not responded to this leader.
    pub(super) progress: Option<ReplicaProgress>,
    pub(super) last_response: u64,
    /// The time at which the replica was last asked to sync.
    last_sync_request: u64,
    channels: [ChannelState; 2],
    /// A measure of how slow the replica is, in microseconds. It grows while a response from the replica is
    /// overdue. While the replica is on time, it shrinks by half a second per second.
    delay: u64,
    /// True if the replica is about to join the in-sync set. The leader already waits for such a replica
    /// before it acknowledges a change to a client.
    pub(super) is_joining: bool,
    /// A penalty score for choosing the next leader. A leadership transfer prefers the replica with the
    /// lowest score. The score rises each time this replica is offered the leadership. It also rises when
    /// another machine is found to reach more of the cluster.
    pub(super) transfer_offers: u32,
    pub(super) stall: Stall,
    /// True if the last request on the channel for changes was a resync.
    pub(super) is_resyncing: bool,
}

/// The state of the requests on one channel to a replica.
#[derive(Debug, Default, Clone, Copy)]
struct ChannelState {
    /// The time at which the oldest unanswered request was sent.
    since: Option<u64>,
    /// True while a request is in flight. After a request fails, this stays true until the next timer tick
    /// allows a retry.
    is_busy: bool,
    has_failed: bool,
    /// How long the last answered request took.
    latency: u64,
}

impl ReplicaTracker {
    /// Records that a request was sent to the replica.
    pub(super) fn on_request(&mut self, now: u64, channel: ReplicationChannel) {
        let pending = &mut self.channels[channel as usize];
        pending.since.get_or_insert(now);
        pending.is_busy = true;
    }

    /// Records the replica's response and the progress that it reports.
    pub(super) fn on_response(&mut self, now: u64, channel: ReplicationChannel, progress: ReplicaProgress) {
        if self.progress.is_none_or(|before| before.last != progress.last) {
            self.stall = Stall::default();
        }
        (self.progress, self.last_response) = (Some(progress), now);
        // A resync's duration says nothing about the next request.
        let was_resync = self.is_resyncing && channel == ReplicationChannel::Changes;
        let latency = if was_resync { 0 } else { self.pending_for(now, channel) };
        self.channels[channel as usize] = ChannelState { latency, ..ChannelState::default() };
        if progress.synced >= progress.last.number {
            self.channels[ReplicationChannel::Syncs as usize].since = None;
        }
    }

    /// Records that a request failed. It is retried at the next tick.
    pub(super) const fn on_failure(&mut self, channel: ReplicationChannel) {
        self.channels[channel as usize].has_failed = true;
    }

    pub(super) const fn is_busy(&self, channel: ReplicationChannel) -> bool {
        self.channels[channel as usize].is_busy
    }

    /// Returns the age of the oldest unanswered request on the channel, or 0 if there is none.
    pub(super) fn pending_for(&self, now: u64, channel: ReplicationChannel) -> u64 {
        self.channels[channel as usize].since.map_or(0, |since| now.saturating_sub(since))
    }

    /// Returns how long a request on the channel currently takes.
    pub(super) fn latency(&self, now: u64, channel: ReplicationChannel) -> u64 {
        self.channels[channel as usize].latency.max(self.pending_for(now, channel))
    }

    /// Handles a timer tick: updates the replica's accumulated delay, and allows failed requests to be
    /// retried. `passed` is the time since the previous tick, in microseconds. `overdue_after` has a limit for each
    /// channel.
    ///
    /// Slow and dead replicas are treated the same, because both delay clients.
    pub(super) fn tick(&mut self, now: u64, passed: u64, overdue_after: [u64; 2]) {
        let is_late = ReplicationChannel::ALL
            .into_iter()
            .any(|channel| self.pending_for(now, channel) > overdue_after[channel as usize]);
        self.delay = if is_late {
            (self.delay + passed).min(REPLICA_DELAY_MAX)
        } else {
            self.delay.saturating_sub(passed / 2)
        };
        for pending in &mut self.channels {
            pending.is_busy &= !pending.has_failed;
            pending.has_failed = false;
        }
    }

    /// Returns true if the replica is so slow that the leader should stop waiting for it, by removing it from
    /// the set of in-sync replicas.
    pub(super) const fn is_slow(&self) -> bool {
        self.delay >= REPLICA_DELAY_MAX
    }

    /// Returns true if the replica is keeping up with the leader closely enough to join the in-sync set soon.
    pub(super) fn is_nearly_caught_up(&self, local: &ReplicaStateMachine) -> bool {
        let end = local.progress().last.number;
        self.delay == 0
            && !self.stall.needs_resync
            && self.progress.is_some_and(|progress| {
                progress.is_up_to_date
                    && !progress.is_stopping
                    && local.can_catch_up_from(progress.last)
                    && progress.last.number + JOIN_LAG_MAX >= end
            })
    }

    /// Returns the sequence number of the replica's last change, as `[in memory, on disk]`. Returns `[0, 0]`
    /// if the replica has not responded, or if its log has diverged from the leader's log.
    pub(super) fn reached(&self, local: &ReplicaStateMachine) -> [u64; 2] {
        let progress = self.progress.filter(|progress| local.history().contains(progress.last));
        progress.map_or([0, 0], |progress| [progress.last.number, progress.synced.min(progress.last.number)])
    }

    /// Returns the next request for the replica, if one is due. The request appends changes, asks for the
    /// replica's progress, or replaces the whole database (a resync).
    ///
    /// A resync would hold up clients, so `may_resync` is false while the replica can still leave the in-sync set.
    pub(super) fn next_request(
        &self,
        now: u64,
        local: &ReplicaStateMachine,
        acknowledged: u64,
        may_resync: bool,
    ) -> Option<ReplicationRequest> {
        if self.is_busy(ReplicationChannel::Changes) {
            return None;
        }
        if self.stall.needs_resync {
            return may_resync.then(|| ReplicationRequest::Resync(local.history().clone()));
        }
        let Some(progress) = self.progress else {
            return Some(local.catch_up_request(local.progress().last, acknowledged));
        };
        let next = local.catch_up_request(progress.last, acknowledged);
        let has_work = match &next {
            ReplicationRequest::Append { after, last, .. } => after != last || !progress.is_up_to_date,
            _ => may_resync,
        };
        let needs_probe = self.pending_for(now, ReplicationChannel::Changes) > 0
            || now >= self.last_response + REPLICA_PROBE_INTERVAL;
        (has_work || needs_probe && matches!(next, ReplicationRequest::Append { .. })).then_some(next)
    }

    /// Returns true if the replica should be asked to sync to disk now. If so, also records the time of the
    /// request. A sync is due in any of these cases:
    ///
    /// - A client is waiting for a sync.
    /// - The replica is about to join the in-sync set.
    /// - The interval between background syncs has passed.
    pub(super) fn start_sync_if_due(&mut self, now: u64, is_sync_awaited: bool) -> bool {
        let is_due =
            is_sync_awaited || self.is_joining || now >= self.last_sync_request + REPLICA_SYNC_INTERVAL;
        let syncs = is_due
            && !self.is_busy(ReplicationChannel::Syncs)
            && self.progress.is_some_and(|progress| progress.synced < progress.last.number);
        if syncs {
            self.last_sync_request = now;
        }
        syncs
    }
}
