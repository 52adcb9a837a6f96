//! The node's jobs: who runs them, and whose turn it is.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use kos_core::job::{self, JUST_CAME, sched};
use kos_types::{Job, JobOp, JobState, Op, Result};

use super::Node;
use crate::jobs::workers::Workers;
use crate::jobs::{Runner, RunnerOptions};

/// Jobs in `sched/jobs`.
const LISTED_MAX: u64 = 10_000;
/// Lines of `sched/usage`.
const ACCOUNTS_MAX: usize = 10_000;
/// Jobs in `sched/queue` that came after the scheduler's last round.
const NEW_MAX: usize = 1000;

impl Node {
    /// The table of those who run its jobs: none yet. `state` has who is drained, and locks; `expected` are beside the daemon;
    /// `resumes` says that the mount of an earlier daemon goes on, and so may what its workers run.
    ///
    /// # Errors
    /// `Io` when it cannot be read who is drained.
    pub fn workers(&self, state: &Path, expected: Vec<String>, resumes: bool) -> Result<Workers> {
        Workers::new(Arc::clone(&self.state.jobs_changed), state.to_owned(), expected, resumes)
    }

    /// Run its jobs.
    ///
    /// # Errors
    /// `Io` when no thread can be started for it.
    pub fn run_jobs(&self, options: RunnerOptions) -> Result<Runner> {
        Runner::start(Arc::clone(&self.state), options)
    }

    /// Schedule by another policy from now on.
    ///
    /// # Errors
    /// `Invalid`, with the line and what is wrong with it.
    pub fn schedule_by(&self, policy: &str) -> Result<()> {
        self.state.propose(Op::Job(JobOp::Policy(policy.to_owned()))).map(drop)
    }

    /// The policy in force, as [`Self::schedule_by`] takes it; why not, when it cannot be read.
    #[must_use]
    pub fn scheduled_by(&self) -> String {
        // Not the last round's: there may have been none since it was changed.
        job::policy(&*self.state.db).map_or_else(|e| format!("# {e}\n"), |policy| policy.to_string())
    }

    /// The policy as it was written.
    ///
    /// # Errors
    /// `Io`.
    pub fn stored_policy(&self) -> Result<String> {
        kos_core::settings::policy_text(&*self.state.db)
    }

    /// The quotas as they were written.
    ///
    /// # Errors
    /// `Io`.
    pub fn stored_quotas(&self) -> Result<String> {
        job::quotas_text(&*self.state.db)
    }

    /// Checks the start of a text for [`Self::set_quotas`].
    ///
    /// # Errors
    /// `Invalid`, with the bad line.
    pub fn check_quotas(start: &str) -> Result<()> {
        kos_core::settings::check_quotas(start, |text| sched::with_numbers(text, number_of))
    }

    /// Have users, groups and types of jobs hold no more than that at once from now on. Users and groups may be named.
    ///
    /// # Errors
    /// `Invalid`, with the line and what is wrong with it.
    pub fn set_quotas(&self, quotas: &str) -> Result<()> {
        let text = sched::with_numbers(quotas, number_of);
        self.state.propose(Op::Job(JobOp::Quotas(text))).map(drop)
    }

    /// The quotas in force, as they were written but for the numbers in place of names; why not, when they cannot be read.
    #[must_use]
    pub fn quotas(&self) -> String {
        job::quotas_text(&*self.state.db).unwrap_or_else(|e| format!("# {e}\n"))
    }

    /// Jobs that wait for their turn, a line each: number, name, and why.
    #[must_use]
    pub fn queue(&self) -> String {
        let (known, newest) = {
            let schedule = self.state.schedule();
            (schedule.queue(), schedule.newest())
        };
        let line = |job: &Job| format!("{}\t{}\t{JUST_CAME}\n", job.id.0, String::from_utf8_lossy(&job.name));
        let new = job::active(&*self.state.db, newest, NEW_MAX).map_or_else(
            |e| format!("# {e}\n"),
            |jobs| jobs.iter().filter(|job| job.state == JobState::Ready).map(line).collect(),
        );
        known + &new
    }

    /// The newest jobs that everybody may look at, and why those of them wait that do.
    ///
    /// # Errors
    /// `Io`.
    pub fn newest_jobs(&self) -> Result<Vec<(Job, String)>> {
        let jobs = job::newest_open(&*self.state.db, LISTED_MAX)?;
        let schedule = self.state.schedule();
        let why = |job: &Job| match job.state {
            state if state.is_ended() || state == JobState::Running => String::new(),
            _ => job::why(job).or_else(|| schedule.why_known(job.id)).unwrap_or_else(|| JUST_CAME.to_owned()),
        };
        let with_why = |job| {
            let why = why(&job);
            (job, why)
        };
        Ok(jobs.into_iter().map(with_why).collect())
    }

    /// What tasks had that have ended, in each month and for each user and group, a line each below one with the keys: the
    /// newest months first, as many as fit.
    ///
    /// # Errors
    /// `Io`.
    pub fn used(&self) -> Result<String> {
        let mut text = "month\tuid\tgid\ttasks\tcore_hours\tgpu_hours\tgib_hours\n".to_owned();
        for (account, sums) in job::used(&*self.state.db, ACCOUNTS_MAX)? {
            let [cores, gpus, gib] = [sums.core_ms, sums.gpu_ms, sums.mib_ms >> 10].map(hours);
            let (month, uid, gid, tasks) = (account.month, account.uid, account.gid, sums.attempts);
            text += &format!("{month}\t{uid}\t{gid}\t{tasks}\t{cores}\t{gpus}\t{gib}\n");
        }
        Ok(text)
    }

    /// What the scheduler did since this process started.
    #[must_use]
    pub fn sched_metrics(&self) -> String {
        self.state.schedule().metrics()
    }
}

/// Milliseconds as hours, to the thousandth.
fn hours(ms: u64) -> String {
    let thousandths = ms / 3600;
    format!("{}.{:03}", thousandths / 1000, thousandths % 1000)
}

/// Of a name in a table of the quotas. Those whom only a directory service knows are given by number.
fn number_of(table: &str, name: &str) -> Option<u32> {
    let file = match table {
        "users" => "/etc/passwd",
        "groups" => "/etc/group",
        _ => return None,
    };
    let text = fs::read_to_string(file).ok()?;
    // Both have the name first, and the number third.
    let found = text
        .lines()
        .map(|line| line.split(':'))
        .find_map(|mut fields| (fields.next()? == name).then_some(fields));
    found?.nth(1)?.parse().ok()
}
