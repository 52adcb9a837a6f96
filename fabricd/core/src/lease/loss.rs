//! Cleans up a mount after its session was fenced. The mount opens a new session only after it has stopped
//! flushing the old session's writes and emptied its caches.

use super::client::{LeaseOutput, MountLeaseState, SessionPhase};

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
        // A running request may still buffer data or fill the page cache, so the cleanup must be repeated
        // after it finishes.
        self.phase = SessionPhase::Abandoning { again: !self.running.is_empty() };
        self.out.push(LeaseOutput::Abandon);
    }

    pub(super) fn abandoned(&mut self) {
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

    /// Empties the caches a second time once all requests of the lost session have finished, because those
    /// requests may have cached more data.
    pub(super) fn drained(&mut self) {
        if self.phase == SessionPhase::Draining && self.running.is_empty() {
            self.abandon();
        }
    }
}
