//! The end of a session that was fenced: nothing of it is written any
//! more, nothing it cached is read any more, and only then comes a new session.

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
        // A request that runs now may still buffer something, or give the kernel a page.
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

    /// Once the last request has ended, discard what it left.
    pub(super) fn drained(&mut self) {
        if self.phase == Phase::Draining && self.running.is_empty() {
            self.abandon();
        }
    }
}
