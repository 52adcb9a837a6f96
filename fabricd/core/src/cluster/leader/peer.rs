//! What a leader knows of one copy.

use kos_types::FailureTimeout;

use super::Line;
use crate::cluster::{Copy, HELD_MAX, Has, LATE, PROBE, Request, SYNC};

/// A copy that lacks no more changes than this is waited for, and so comes in sync.
const NEAR: u64 = 1000;

/// A copy, the own one too.
#[derive(Debug, Default)]
pub(super) struct Peer {
    /// Where it was last, if it has answered this leader.
    pub(super) has: Option<Has>,
    pub(super) heard: u64,
    /// It was to sync then.
    synced: u64,
    lines: [Pending; 2],
    /// For how long it has held others up; that is forgiven half as fast.
    held: u64,
    /// It is waited for, and not in sync yet.
    pub(super) comes: bool,
    /// How often it was to lead.
    pub(super) offered: u32,
}

/// Requests of one kind.
#[derive(Debug, Default, Clone, Copy)]
struct Pending {
    /// When the first one was sent that has no answer.
    since: Option<u64>,
    /// The last one waits for its answer, or for the next tick.
    is_busy: bool,
    has_failed: bool,
}

impl Peer {
    /// It is asked something.
    pub(super) fn ask(&mut self, now: u64, line: Line) {
        let pending = &mut self.lines[line as usize];
        pending.since.get_or_insert(now);
        pending.is_busy = true;
    }

    /// It has answered.
    pub(super) fn answers(&mut self, now: u64, line: Line, has: Has) {
        (self.has, self.heard) = (Some(has), now);
        self.lines[line as usize] = Pending::default();
        if has.synced >= has.last.number {
            self.lines[Line::Syncs as usize].since = None;
        }
    }

    /// It has not, and is asked again at the next tick.
    pub(super) const fn fails(&mut self, line: Line) {
        self.lines[line as usize].has_failed = true;
    }

    pub(super) const fn is_busy(&self, line: Line) -> bool {
        self.lines[line as usize].is_busy
    }

    /// For how long it has owed an answer.
    pub(super) fn owes(&self, now: u64, line: Line) -> u64 {
        self.lines[line as usize].since.map_or(0, |since| now.saturating_sub(since))
    }

    /// So much time has passed: see whether it holds others up. One that is slow does as much as one that is gone.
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

    /// Whether it is so slow that nobody is to wait for it.
    pub(super) const fn is_slow(&self) -> bool {
        self.held >= HELD_MAX
    }

    /// Whether it keeps up with the own copy, and so can come in sync soon.
    pub(super) fn is_near(&self, own: &Copy) -> bool {
        let end = own.has().last.number;
        self.held == 0
            && self.has.is_some_and(|has| {
                has.is_sure && !has.ends && own.continues(has.last) && has.last.number + NEAR >= end
            })
    }

    /// How far it has the same changes as the own copy, and how far those are on its disk.
    pub(super) fn reached(&self, own: &Copy) -> [u64; 2] {
        let has = self.has.filter(|has| own.history().has(has.last));
        has.map_or([0, 0], |has| [has.last.number, has.synced.min(has.last.number)])
    }

    /// What brings it further, if there is something, or asks where it is. One that is waited for is not made anew: it has to be
    /// out of sync before.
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

    /// Whether it is to sync: somebody waits for that, or it is time.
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
