//! The state machine of a metadata replica.
//!
//! A replica keeps a summary of which changes it has ([`TermHistory`]), including the term and number of its
//! last change. The summary is stored inside the metadata database, so one atomic write updates both the
//! metadata and the summary.

use serde::{Deserialize, Serialize};

use super::{LogPosition, TermHistory};

/// A request from the leader to a replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicationRequest {
    /// Appends the changes in the range `(after, last]` to the replica's log. All of them were made during
    /// the same leader term. If the range is empty, the request only asks for the replica's progress.
    Append {
        /// The position just before the first change in this request. The replica appends the changes only if
        /// its own last change is at this position.
        after: LogPosition,
        /// The position of the last change in this request.
        last: LogPosition,
        /// The number of the last change that may have been acknowledged to a client.
        acknowledged: u64,
    },
    /// Replaces the replica with a complete copy of the sender's database. The value summarizes which changes
    /// that copy contains.
    Resync(TermHistory),
    /// Makes all of the replica's changes durable on disk.
    Sync,
}

/// A disk operation that the replica needs in order to handle a request. The caller performs it, and then
/// calls `ReplicaStateMachine::next_task` again. Tasks run one at a time, except that `Sync` may overlap with
/// other tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaTask {
    /// Write the received changes and the replica's new position. The write survives a process crash, but not
    /// a power failure.
    Write,
    /// The first step of a resync: write the received copy of the database next to the current database, and
    /// sync it to disk.
    StageResync,
    /// The second step of a resync: replace the current database with the received copy.
    InstallResync,
    /// Sync all changes up to this position to disk.
    Sync(LogPosition),
    /// Mark the replica as up to date, meaning that it has lost no acknowledged change. The mark is a copy of
    /// the machine's current boot ID, stored next to the database. A reboot changes the boot ID, and so
    /// invalidates the mark. That is intended, because a reboot can lose unsynced changes.
    RecordBootId,
}

/// A replica's progress, which it returns in response to every [`ReplicationRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaProgress {
    /// The position of the replica's last change.
    pub last: LogPosition,
    /// The number of the last change that is durable on disk.
    pub synced: u64,
    /// True if the replica is known to still have every change that it ever acknowledged. This can be false
    /// after a reboot, which may lose changes that were not synced to disk.
    pub is_up_to_date: bool,
    /// True if the replica's process wants to shut down, and is waiting to be removed from the in-sync set.
    pub is_stopping: bool,
}

/// The error that a replica returns to a leader that has been replaced. The value is the newest leader term
/// that the replica knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaleTerm(pub u64);

/// The replication state of one machine's metadata replica.
#[derive(Debug, Clone)]
pub struct ReplicaStateMachine {
    /// The highest term seen. Requests from leaders of lower terms are rejected.
    term: u64,
    history: TermHistory,
    /// The number of the oldest change that is still in the replica's log.
    log_start: u64,
    synced: u64,
    is_up_to_date: bool,
    is_stopping: bool,
}

impl ReplicaStateMachine {
    /// Creates the state machine for an existing replica. `history` summarizes which changes the replica has.
    /// `term` is the highest leader term that Raft has seen on this machine.
    ///
    /// Set `is_up_to_date` only if the replica is certain to have lost no changes in a power failure. That is
    /// certain in either of these cases:
    ///
    /// - The replica was shut down cleanly.
    /// - The replica's stored boot ID shows that the machine has not rebooted.
    #[must_use]
    pub const fn new(history: TermHistory, term: u64, is_up_to_date: bool) -> Self {
        Self { term, history, log_start: 0, synced: 0, is_up_to_date, is_stopping: false }
    }

    /// Records that old changes were trimmed from the log. `first` is the sequence number of the oldest
    /// remaining change.
    pub const fn set_log_start(&mut self, first: u64) {
        self.log_start = first;
    }

    /// Announces that this replica's process is shutting down. The leader then removes the replica from the
    /// in-sync set. If this is the leader's own replica, the leader transfers the leadership.
    pub const fn begin_shutdown(&mut self) {
        self.is_stopping = true;
    }

    /// Returns the progress to report to the leader.
    #[must_use]
    pub fn progress(&self) -> ReplicaProgress {
        ReplicaProgress {
            last: self.history.last(),
            synced: self.synced,
            is_up_to_date: self.is_up_to_date,
            is_stopping: self.is_stopping,
        }
    }

    /// Returns the summary of which changes this replica has.
    #[must_use]
    pub const fn history(&self) -> &TermHistory {
        &self.history
    }

    /// Returns true if another replica can catch up from this replica's log, and so needs no full copy
    /// (resync). `after` is the position of the other replica's last change.
    #[must_use]
    pub fn can_catch_up_from(&self, after: LogPosition) -> bool {
        self.history.contains(after) && after.number + 1 >= self.log_start
    }

    /// Returns the next request for bringing another replica up to date. If possible, the request appends
    /// missing changes. Otherwise it replaces that replica's whole database (a resync).
    ///
    /// `after` is the position of the other replica's last change. `acknowledged` is the number of the last
    /// change that may have been acknowledged to a client.
    #[must_use]
    pub fn catch_up_request(&self, after: LogPosition, acknowledged: u64) -> ReplicationRequest {
        if self.can_catch_up_from(after) {
            ReplicationRequest::Append { after, last: self.history.term_end_after(after), acknowledged }
        } else {
            ReplicationRequest::Resync(self.history.clone())
        }
    }

    /// Returns the next disk task for handling a leader's request. Call this repeatedly, and pass the task
    /// just completed as `done`. When it returns `None`, respond to the leader with [`Self::progress`].
    /// `term` is the term of the leader that sent the request.
    ///
    /// # Errors
    /// `StaleTerm` if the replica knows a higher term.
    pub fn next_task(
        &mut self,
        term: u64,
        request: &ReplicationRequest,
        done: Option<ReplicaTask>,
    ) -> Result<Option<ReplicaTask>, StaleTerm> {
        // Record the completed disk task first, and only then check whether the request's leader has been
        // replaced. The task has changed the disk either way.
        match (request, done) {
            (ReplicationRequest::Append { last, .. }, Some(ReplicaTask::Write)) => {
                self.history.extend_to(*last)
            }
            (ReplicationRequest::Resync(history), Some(ReplicaTask::InstallResync)) => {
                self.history = history.clone();
                self.synced = history.last().number;
            }
            // Count the sync only if the replica still has the synced change. A resync may have replaced the
            // database while the sync was running.
            (_, Some(ReplicaTask::Sync(at))) if self.history.contains(at) => {
                self.synced = self.synced.max(at.number)
            }
            _ => {}
        }
        if term < self.term {
            return Err(StaleTerm(self.term));
        }
        self.term = term;
        let local = self.history.last();
        Ok(match (request, done) {
            (ReplicationRequest::Append { after, last, .. }, None)
                if *after == local && last.number > local.number =>
            {
                Some(ReplicaTask::Write)
            }
            // Mark the replica as up to date again. It may have lost changes in a power failure, but it now
            // has every acknowledged change.
            (ReplicationRequest::Append { last, acknowledged, .. }, None | Some(ReplicaTask::Write))
                if *last == local && local.number >= *acknowledged && !self.is_up_to_date =>
            {
                self.is_up_to_date = true;
                Some(ReplicaTask::RecordBootId)
            }
            // Write the new database next to the old one before swapping them. A power failure then always
            // leaves one complete database.
            (ReplicationRequest::Resync(_), None) => Some(ReplicaTask::StageResync),
            (ReplicationRequest::Resync(_), Some(ReplicaTask::StageResync)) => {
                Some(ReplicaTask::InstallResync)
            }
            (ReplicationRequest::Sync, None) if self.synced < local.number => Some(ReplicaTask::Sync(local)),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;
    use alloc::vec::Vec;

    use super::*;

    const fn at(term: u64, number: u64) -> LogPosition {
        LogPosition { term, number }
    }

    const fn add(after: LogPosition, last: LogPosition, acknowledged: u64) -> ReplicationRequest {
        ReplicationRequest::Append { after, last, acknowledged }
    }

    /// Runs `request` to completion, and returns the disk tasks that the replica asked for.
    fn run_request(
        replica: &mut ReplicaStateMachine,
        term: u64,
        request: &ReplicationRequest,
    ) -> Result<Vec<ReplicaTask>, StaleTerm> {
        let mut done = Vec::new();
        while let Some(task) = replica.next_task(term, request, done.last().copied())? {
            done.push(task);
        }
        Ok(done)
    }

    #[test]
    fn replica_appends_only_at_its_end_and_rejects_stale_terms() {
        let mut replica = ReplicaStateMachine::new(TermHistory::default(), 3, true);
        assert_eq!(run_request(&mut replica, 2, &add(at(0, 0), at(2, 1), 0)), Err(StaleTerm(3)));
        assert_eq!(run_request(&mut replica, 3, &add(at(0, 0), at(3, 4), 0)), Ok(vec![ReplicaTask::Write]));
        for elsewhere in [at(3, 3), at(2, 4), at(3, 5)] {
            assert_eq!(
                run_request(&mut replica, 5, &add(elsewhere, at(5, 9), 0)),
                Ok(vec![]),
                "the append is ignored"
            );
        }
        assert_eq!((replica.progress().last, replica.progress().synced), (at(3, 4), 0));
        assert_eq!(
            run_request(&mut replica, 5, &ReplicationRequest::Sync),
            Ok(vec![ReplicaTask::Sync(at(3, 4))])
        );
        assert_eq!(replica.progress().synced, 4);
        assert_eq!(run_request(&mut replica, 4, &ReplicationRequest::Sync), Err(StaleTerm(5)));
    }

    #[test]
    fn rebooted_replica_is_up_to_date_once_it_has_acknowledged_changes() {
        let mut replica = ReplicaStateMachine::new([at(1, 7)].into_iter().collect(), 1, false);
        assert_eq!(run_request(&mut replica, 2, &add(at(1, 7), at(1, 8), 9)), Ok(vec![ReplicaTask::Write]));
        assert!(!replica.progress().is_up_to_date);
        assert_eq!(
            run_request(&mut replica, 2, &add(at(1, 8), at(1, 9), 9)),
            Ok(vec![ReplicaTask::Write, ReplicaTask::RecordBootId])
        );
        assert!(replica.progress().is_up_to_date);
    }

    #[test]
    fn diverged_replica_keeps_old_data_until_resync_is_installed() {
        let local = ReplicaStateMachine::new([at(1, 7), at(3, 9)].into_iter().collect(), 3, true);
        assert_eq!(local.catch_up_request(at(1, 5), 0), add(at(1, 5), at(1, 7), 0), "one term at a time");
        assert_eq!(local.catch_up_request(at(1, 7), 0), add(at(1, 7), at(3, 9), 0));
        let resync = local.catch_up_request(at(1, 8), 0);
        assert_eq!(resync, ReplicationRequest::Resync(local.history().clone()));
        let mut other = ReplicaStateMachine::new([at(1, 8)].into_iter().collect(), 1, true);
        assert_eq!(other.next_task(3, &resync, None), Ok(Some(ReplicaTask::StageResync)));
        assert_eq!(other.progress().last, at(1, 8), "the old one is there until the new one is on disk");
        assert_eq!(
            other.next_task(3, &resync, Some(ReplicaTask::StageResync)),
            Ok(Some(ReplicaTask::InstallResync))
        );
        assert_eq!(other.next_task(3, &resync, Some(ReplicaTask::InstallResync)), Ok(None));
        assert_eq!((other.progress().last, other.progress().synced), (at(3, 9), 9));
    }
}
