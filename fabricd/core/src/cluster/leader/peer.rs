//! The leader's view of one replica: its progress, its requests in flight, and how slow it is.

use kos_types::FailureTimeout;

use super::Line;
use crate::cluster::{Copy, HELD_MAX, Has, LATE, PROBE, Request, SYNC};

/// Once a replica lags by at most this many changes, responses start to wait for it, so that it can catch up
/// and join the in-sync set.
const NEAR: u64 = 1000;

/// The leader's state for one replica, which may be the local one.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// The replica's last reported progress, or `None` if it has not responded to this leader.
    pub(super) has: Option<Has>,
    pub(super) heard: u64,
    /// The time at which the replica was last asked to sync.
    synced: u64,
    lines: [Pending; 2],
    /// The accumulated time for which the replica's responses were overdue. It decays at half speed while the
    /// replica is on time.
    held: u64,
    /// True if responses already wait for this replica although it is not in the in-sync set yet.
    pub(super) comes: bool,
    /// How often this replica was offered the leadership or passed over. Transfers prefer the lowest count.
    pub(super) offered: u32,
}

/// The state of the requests on one channel to a replica.
#[derive(Debug, Default, Clone, Copy)]
struct Pending {
    /// The time at which the oldest unanswered request was sent.
    since: Option<u64>,
    /// True while a request is in flight, or has failed and will be retried at the next tick.
    is_busy: bool,
    has_failed: bool,
}

impl Peer {
    /// Records that a request was sent to the replica.
    pub(super) fn ask(&mut self, now: u64, line: Line) {
        let pending = &mut self.lines[line as usize];
        pending.since.get_or_insert(now);
        pending.is_busy = true;
    }

    /// Records the replica's response and the progress that it reports.
    pub(super) fn answers(&mut self, now: u64, line: Line, has: Has) {
        (self.has, self.heard) = (Some(has), now);
        self.lines[line as usize] = Pending::default();
        if has.synced >= has.last.number {
            self.lines[Line::Syncs as usize].since = None;
        }
    }

    /// Records that a request failed. It is retried at the next tick.
    pub(super) const fn fails(&mut self, line: Line) {
        self.lines[line as usize].has_failed = true;
    }

    pub(super) const fn is_busy(&self, line: Line) -> bool {
        self.lines[line as usize].is_busy
    }

    /// Returns the age of the oldest unanswered request on the channel, or 0 if there is none.
    pub(super) fn owes(&self, now: u64, line: Line) -> u64 {
        self.lines[line as usize].since.map_or(0, |since| now.saturating_sub(since))
    }

    /// Updates the replica's accumulated delay after `passed` microseconds, and allows failed requests to be
    /// retried. A slow replica delays clients just as a dead one does, so both are treated the same.
    pub(super) fn tick(&mut self, now: u64, passed: u64, detection: FailureTimeout) {
        let (late, passed) = (detection.scale(LATE), detection.unscale(passed));
        let is_late = [Line::Changes, Line::Syncs].into_iter().any(|line| self.owes(now, line) > late);
        self.held =
            if is_late { (self.held + passed).min(HELD_MAX) } else { self.held.saturating_sub(passed / 2) };
        for pending in &mut self.lines {
            pending.is_busy &= !pending.has_failed;
            pending.has_failed = false;
        }
    }

    /// Returns true if the replica is so slow that it should leave the in-sync set.
    pub(super) const fn is_slow(&self) -> bool {
        self.held >= HELD_MAX
    }

    /// Returns true if the replica is keeping up with the leader closely enough to join the in-sync set soon.
    pub(super) fn is_near(&self, own: &Copy) -> bool {
        let end = own.has().last.number;
        self.held == 0
            && self.has.is_some_and(|has| {
                has.is_sure && !has.ends && own.continues(has.last) && has.last.number + NEAR >= end
            })
    }

    /// Returns the change numbers that the replica has reached, as `[in memory, on disk]`. Both are 0 if it
    /// has diverged or not responded.
    pub(super) fn reached(&self, own: &Copy) -> [u64; 2] {
        let has = self.has.filter(|has| own.history().has(has.last));
        has.map_or([0, 0], |has| [has.last.number, has.synced.min(has.last.number)])
    }

    /// Returns the next append, resync or status probe for the replica, if one is due. A replica that
    /// responses wait for is never resynced: it must leave the in-sync set first.
    pub(super) fn next(&self, now: u64, own: &Copy, settled: u64, is_awaited: bool) -> Option<Request> {
        if self.is_busy(Line::Changes) {
            return None;
        }
        let Some(has) = self.has else { return Some(own.next_for(own.has().last, settled)) };
        let next = own.next_for(has.last, settled);
        let is_news = match &next {
            Request::Add { after, last, .. } => after != last || !has.is_sure,
            _ => !is_awaited,
        };
        let is_silent = self.owes(now, Line::Changes) > 0 || now >= self.heard + PROBE;
        (is_news || is_silent && matches!(next, Request::Add { .. })).then_some(next)
    }

    /// Returns true, and records the time, if the replica should sync now: a client is waiting, the replica
    /// is joining, or the periodic sync is due.
    pub(super) fn is_to_sync(&mut self, now: u64, is_asked: bool) -> bool {
        let is_due = is_asked || self.comes || now >= self.synced + SYNC;
        let syncs =
            is_due && !self.is_busy(Line::Syncs) && self.has.is_some_and(|has| has.synced < has.last.number);
        if syncs {
            self.synced = now;
        }
        syncs
    }
}
