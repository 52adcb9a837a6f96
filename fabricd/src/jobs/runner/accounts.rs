//! Looks up the accounts of the users whose jobs are queued, and stores them for outages of the name service.

use std::collections::{BTreeMap, BTreeSet};

use kos_types::{Error, JobId, JobOp, Kind, Op, Result};

use super::RunnerState;
use crate::jobs::active_jobs::ActiveJob;
use crate::jobs::user::JobUser;

impl RunnerState {
    /// Returns the jobs that must wait for the name service. Held jobs are looked up too, because the name service may
    /// be down when they start.
    pub(super) fn look_up_accounts(&self) -> Result<BTreeSet<JobId>> {
        let mut by_user = BTreeMap::<_, Vec<_>>::new();
        for ActiveJob { job, .. } in self.active.jobs.values().filter(|entry| entry.spec.upstream.is_none()) {
            if job.tasks.started < job.tasks.total || job.tasks.requeued > 0 {
                by_user
                    .entry((job.submitter.uid, job.submitter.gid, &job.submitter.groups))
                    .or_default()
                    .push(job);
            }
        }
        let mut waiting = BTreeSet::new();
        for jobs in by_user.into_values() {
            match JobUser::lookup(&*self.node.db, &jobs[0].submitter)?.map(|user| user.new_record) {
                None => waiting.extend(jobs.iter().map(|job| job.id)),
                Some(Some(account)) => {
                    drop(self.node.propose(Op::Job(JobOp::RecordAccount(account.into())))?)
                }
                Some(None) => {}
            }
        }
        Ok(waiting)
    }

    pub(super) fn user_of(&self, entry: &ActiveJob) -> Result<JobUser> {
        // A fetcher needs no account, and must not depend on the name service.
        let fallback = || entry.spec.upstream.as_ref().map(|_| JobUser::unknown(entry.job.submitter.uid));
        let user = JobUser::lookup(&*self.node.db, &entry.job.submitter)?.or_else(fallback);
        user.ok_or_else(|| {
            Error::new(Kind::Io, "cannot look up the job's user: the name service does not answer")
        })
    }
}
