//! Cleans up a mount after its session was fenced. The mount opens a new session only after it has stopped
//! flushing the old session's writes and emptied its caches.

use super::client::{Client, Output, Phase};

impl Client {
    pub(super) fn lose(&mut self) {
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
        self.phase = Phase::Abandoning { again: !self.running.is_empty() };
        self.out.push(Output::Abandon);
    }

    pub(super) fn abandoned(&mut self) {
        match self.phase {
            Phase::Abandoning { again: true } => {
                self.phase = Phase::Draining;
                self.drained();
            }
            Phase::Abandoning { again: false } => {
                self.phase = Phase::Opening;
                self.out.push(Output::Open);
            }
            _ => {}
        }
    }

    /// Repeats the cleanup once the last running request has finished, to discard whatever those requests
    /// cached.
    pub(super) fn drained(&mut self) {
        if self.phase == Phase::Draining && self.running.is_empty() {
            self.abandon();
        }
    }
}
