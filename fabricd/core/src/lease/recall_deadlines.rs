//! Decides when an unanswered recall is overdue. A mount that waits for the leader's storage is not at fault.

use kos_types::SessionId;

use super::table::{LeaseTable, NEVER, OutstandingRecall};

/// A request that the leader needs this many microseconds for may be the reason why its mount is late with a recall.
const SLOW_REQUEST: u64 = 500_000;

impl LeaseTable {
    /// Returns the time by which `session` must acknowledge a recall that is sent now.
    pub(super) fn recall_deadline(&self, now: u64, session: SessionId) -> u64 {
        if self.is_in_process(session) { NEVER } else { now + self.limits.recall }
    }

    /// Records that the leader has begun a mount's request that waits for storage. The mount's recalls may depend on that
    /// request, so they do not expire while it is slow.
    pub fn begin_storage_wait(&mut self, now: u64, session: SessionId) {
        self.sessions.entry(session).and_modify(|entry| entry.storage_waits.push(now));
    }

    /// Ends the wait that `began` at that time. The timers of the mount's recalls restart if the wait was long, or if it
    /// has `stored_stripe`, which shows that a flush is making progress.
    pub fn end_storage_wait(&mut self, now: u64, session: SessionId, began: u64, stored_stripe: bool) {
        // The session may have been reopened meanwhile.
        if let Some(entry) = self.sessions.get_mut(&session)
            && let Some(at) = entry.storage_waits.iter().position(|&other| other == began)
        {
            entry.storage_waits.swap_remove(at);
        }
        if stored_stripe || now >= began + SLOW_REQUEST {
            let deadline = now.saturating_add(self.limits.recall);
            for recall in self.recalls.values_mut().filter(|recall| recall.session == session) {
                recall.deadline = recall.deadline.max(recall.deadline_max.min(deadline));
            }
        }
    }

    /// Returns the time at which a recall becomes overdue.
    pub(super) fn due(&self, recall: &OutstandingRecall) -> u64 {
        let is_slow = |&began: &u64| began + SLOW_REQUEST <= recall.deadline;
        let waits =
            self.sessions.get(&recall.session).is_some_and(|entry| entry.storage_waits.iter().any(is_slow));
        if waits { recall.deadline_max } else { recall.deadline }
    }
}
