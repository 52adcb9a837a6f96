//! Cleans up a mount after the leader has fenced (revoked) its session. The mount stops flushing the old
//! session's writes, and empties its caches. Only then does it open a new session.

use kos_types::Ino;

use super::client::{MountLeaseState, SessionPhase};
use super::{HeldPages, LeaseOutput};

impl MountLeaseState {
    pub(super) fn lose_session(&mut self) {
        self.recalls.clear();
        self.held.clear();
        for running in self.running.values_mut() {
            running.lost = true;
        }
        self.abandon();
    }

    fn abandon(&mut self) {
        // Empty the caches now. Requests that are still running may buffer more writes or refill the page
        // cache. If there are such requests, set `again`, so that the caches are emptied once more after the
        // requests finish.
        self.phase = SessionPhase::Abandoning { again: !self.running.is_empty() };
        self.out.push(LeaseOutput::Abandon);
    }

    pub(super) fn unblock_write_back(&mut self, ino: Ino) {
        if matches!(self.phase, SessionPhase::Abandoning { .. }) {
            self.awaited_write_backs.insert(ino);
            self.interrupt_resizes();
        }
    }

    /// Fails the requests that block an awaited write-back. Many programs retry at once, and the kernel may write
    /// back only one page in between, so a retry must fail without delay.
    pub(super) fn interrupt_resizes(&mut self) {
        self.parked.retain(|&request, parked| {
            let blocks = parked.holds == HeldPages::WriteBack
                && parked.wants.iter().any(|want| self.awaited_write_backs.contains(&want.ino));
            self.out.extend(blocks.then_some(LeaseOutput::Interrupted { request }));
            !blocks
        });
    }

    pub(super) fn abandoned(&mut self) {
        self.awaited_write_backs.clear();
        match self.phase {
            SessionPhase::Abandoning { again: true } => {
                self.phase = SessionPhase::Draining;
                self.drained();
            }
            SessionPhase::Abandoning { again: false } => {
                self.phase = SessionPhase::Opening;
                self.out.push(LeaseOutput::Open);
            }
            _ => {}
        }
    }

    /// Continues the cleanup after a lost session, once all running requests have finished. Those requests
    /// may have cached more data, so the caches are emptied a second time.
    pub(super) fn drained(&mut self) {
        if self.phase == SessionPhase::Draining && self.running.is_empty() {
            self.abandon();
        }
    }
}
