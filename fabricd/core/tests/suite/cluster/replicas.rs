//! Drives the production replica state machine against a simulated disk.

use kos_core::cluster::{
    LeaderEvent, ReplicaProgress, ReplicaTask, ReplicationChannel, ReplicationRequest, StaleTerm,
};

use super::injected_bugs::ReplicationBug;
use super::machine::{ReplicaJob, ReplyTo, SimMachine, node};
use super::messages::Message;
use super::world::ClusterSim;

/// The number of recent changes that a replica keeps in its log. Lagging replicas catch up from this log.
const LOG_RETENTION: usize = 20;

impl ClusterSim {
    /// Starts a request on the replica of machine `m`, or queues it if the replica is busy.
    pub(super) fn submit_to_replica(&mut self, m: usize, job: ReplicaJob) {
        let Some(process) = &mut self.machines[m].process else { return };
        if job.request == ReplicationRequest::Sync {
            self.advance_replica(m, job, None);
        } else if process.is_busy {
            process.jobs.push_back(job);
        } else {
            process.is_busy = true;
            self.advance_replica(m, job, None);
        }
    }

    pub(super) fn advance_replica(&mut self, m: usize, mut job: ReplicaJob, done: Option<ReplicaTask>) {
        let bug = self.bug;
        let SimMachine { disk, process: Some(process), boot, .. } = &mut self.machines[m] else { return };
        let own = process.replica.progress().last;
        if let ReplicationRequest::Append { after, .. } = &mut job.request
            && bug == Some(ReplicationBug::IgnoresTerms)
            && after.number == own.number
        {
            after.term = own.term;
        }
        match done {
            Some(ReplicaTask::Write) => disk.log.extend_from_slice(&job.changes),
            Some(ReplicaTask::StageResync) => disk.staged = Some(job.changes.clone()),
            Some(ReplicaTask::InstallResync) => {
                disk.is_resyncing = false;
                self.stats.resyncs += 1;
                disk.log = disk.staged.take().expect("it was written");
                disk.synced = disk.log.len();
            }
            // A disk sync has finished, so record that the log is durable up to the synced position.
            //
            // Skip this if the replica no longer contains that position. The replica was then replaced by a
            // full copy while the sync ran, and that copy is already durable.
            Some(ReplicaTask::Sync(at)) if process.replica.history().contains(at) => {
                disk.synced = disk.synced.max(at.number as usize)
            }
            Some(ReplicaTask::RecordBootId) => disk.boot = *boot,
            _ => {}
        }
        disk.had_replica |= disk.synced > 0;
        process.replica.set_log_start((disk.log.len().saturating_sub(LOG_RETENTION) + 1) as u64);
        let next = process.replica.next_task(job.term, &job.request, done);
        let progress = process.replica.progress();
        match next {
            Ok(Some(task)) => {
                disk.is_resyncing |= task == ReplicaTask::StageResync;
                self.start_disk_task(m, job, task);
            }
            Ok(None) => self.complete_request(m, job, Ok(progress)),
            Err(replaced) => self.complete_request(m, job, Err(replaced)),
        }
    }

    fn complete_request(&mut self, m: usize, job: ReplicaJob, progress: Result<ReplicaProgress, StaleTerm>) {
        let Some(process) = &mut self.machines[m].process else { return };
        let is_next = job.request != ReplicationRequest::Sync;
        if is_next {
            process.is_busy = false;
        }
        match (job.to, progress) {
            (ReplyTo::Leader(leader, id), progress) => {
                self.send(m, leader, Message::Progress { id, progress })
            }
            (ReplyTo::Own(line), Ok(progress)) => {
                self.step_leader(m, LeaderEvent::Progress(node(m), line, progress))
            }
            (ReplyTo::Source(from, its), Ok(_)) => {
                self.step_leader(m, LeaderEvent::Progress(node(from), ReplicationChannel::Changes, its))
            }
            (ReplyTo::Caller(call), Ok(progress)) => {
                self.step_leader(m, LeaderEvent::Progress(node(m), ReplicationChannel::Changes, progress));
                self.queue_response(m, call, job.changes.first().copied());
            }
            // The replica rejected the request because it came from the leader of an outdated term. The
            // rejection need not be reported, because the old leader will hear from the new leader.
            (_, Err(_)) => {}
        }
        if is_next {
            self.next_job(m);
        }
    }

    /// Starts the next queued work on an idle replica. Replication requests go before client calls.
    pub(super) fn next_job(&mut self, m: usize) {
        while let Some(process) = self.machines[m].process.as_mut().filter(|process| !process.is_busy) {
            if let Some(job) = process.jobs.pop_front() {
                self.submit_to_replica(m, job);
            } else if let Some(call) = process.calls.pop_front() {
                self.serve(m, call);
            } else {
                return;
            }
        }
    }
}
