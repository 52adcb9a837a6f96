//! The metadata server's interface to the job system: starting the runner, the scheduling policy and quotas,
//! and job listings.

use std::path::Path;
use std::sync::Arc;

use kos_core::job::{self, NOT_YET_SCHEDULED, sched, spec};
use kos_types::crash_guard::{self, Suspect};
use kos_types::{
    Ino, JOB_SPEC_MODE_XATTR, JOB_SUMMARY_XATTR, Job, JobId, JobOp, JobState, Op, Result, accounts,
};

use super::MetadataServer;
use crate::jobs::workers::{WorkerStatus, Workers};
use crate::jobs::{Runner, RunnerOptions};

/// The maximum number of jobs listed in `sched/jobs`.
const LISTED_MAX: u64 = 10_000;
/// `sched/queue` also lists newly submitted jobs that the scheduler has not seen yet. This is the maximum
/// number of such jobs.
const NEW_MAX: usize = 1000;

impl MetadataServer {
    /// Creates the registry of workers. A worker, also called an agent, runs jobs.
    /// - `state` is the directory that holds the list of drained workers and the workers' lock files.
    /// - `expected` names the workers that this daemon starts on its own machine.
    /// - `resumes` is true if the filesystem stayed mounted while the daemon restarted. Running tasks can
    ///   then continue.
    ///
    /// # Errors
    /// `Io` if the list of drained workers cannot be read.
    pub fn workers(&self, state: &Path, expected: Vec<String>, resumes: bool) -> Result<Workers> {
        Workers::new(
            Arc::clone(&self.state.jobs_changed),
            Arc::clone(&self.state.stripes.maintenance),
            state.to_owned(),
            expected,
            resumes,
        )
    }

    /// Starts the job runner.
    ///
    /// # Errors
    /// `Io` if its thread cannot be started.
    pub fn run_jobs(&self, options: RunnerOptions) -> Result<Runner> {
        Runner::start(Arc::clone(&self.state), options)
    }

    /// Returns a computed attribute of a job's directory, or `None` for other attributes and inodes.
    pub(super) fn job_xattr(&self, dir: Ino, name: &[u8]) -> Result<Option<String>> {
        let (db, is_summary) = (&*self.state.db, name == JOB_SUMMARY_XATTR.as_bytes());
        if !is_summary && name != JOB_SPEC_MODE_XATTR.as_bytes() {
            return Ok(None);
        }
        let Some(id) = job::of_dir(db, dir)? else { return Ok(None) };
        let (_guard, text) = (crash_guard::enter(Suspect::job(id)), job::text(db, id)?);
        Ok(Some(if is_summary {
            spec::summary(&spec::parse(&text)?)
        } else {
            format!("{:o}", job::spec_mode(&text))
        }))
    }

    /// Replaces the scheduling policy.
    ///
    /// # Errors
    /// `Invalid`, naming the line and the problem.
    pub fn set_sched_policy(&self, policy: &str) -> Result<()> {
        self.state.propose(Op::Job(JobOp::Policy(policy.to_owned()))).map(drop)
    }

    /// Returns the current scheduling policy, in the format that [`Self::set_sched_policy`] accepts. If the
    /// policy cannot be read, returns the error as a `#` comment line.
    #[must_use]
    pub fn sched_policy(&self) -> String {
        // Read the policy from the metadata rather than from the scheduler, which picks up a change only when
        // it next runs.
        job::policy(&*self.state.db).map_or_else(|e| format!("# {e}\n"), |policy| policy.to_string())
    }

    /// Returns the policy's keys on isolation. Unlike the whole policy, every user may read them.
    #[must_use]
    pub fn job_isolation(&self) -> String {
        job::policy(&*self.state.db)
            .map_or_else(|e| format!("# {e}\n"), |policy| policy.isolation.to_string())
    }

    /// Returns the scheduling policy's text exactly as the user wrote it.
    ///
    /// # Errors
    /// `Io`.
    pub fn stored_policy(&self) -> Result<String> {
        kos_core::settings::policy_text(&*self.state.db)
    }

    /// Returns the stored text of the job quotas.
    ///
    /// # Errors
    /// `Io`.
    pub fn stored_quotas(&self) -> Result<String> {
        job::quotas_text(&*self.state.db)
    }

    /// Validates a new `sched/quotas` file while it is still being written. `start` is the text written so
    /// far. Unlike [`Self::set_quotas`], this stores nothing.
    ///
    /// # Errors
    /// `Invalid`, naming the bad line.
    pub fn check_quotas(start: &str) -> Result<()> {
        kos_core::settings::check_quotas(start, |text| sched::with_numeric_ids(text, resolve_id))
    }

    /// Replaces the job quotas. A quota limits the resources that a user, a group or a job type may use at
    /// the same time. User and group names are converted to numeric IDs.
    ///
    /// # Errors
    /// `Invalid`, naming the line and the problem.
    pub fn set_quotas(&self, quotas: &str) -> Result<()> {
        let text = sched::with_numeric_ids(quotas, resolve_id);
        self.state.propose(Op::Job(JobOp::Quotas(text))).map(drop)
    }

    /// Returns the current job quotas, with numeric IDs instead of user and group names. If the quotas cannot
    /// be read, returns the error as a `#` comment line.
    #[must_use]
    pub fn quotas(&self) -> String {
        job::quotas_text(&*self.state.db).unwrap_or_else(|e| format!("# {e}\n"))
    }

    /// Renders `sched/queue`: the ID, name and waiting reason of each queued job.
    #[must_use]
    pub fn queue(&self) -> String {
        let (known, newest) = {
            let schedule = self.state.schedule();
            (schedule.queue(), schedule.newest())
        };
        let db = &*self.state.db;
        let row = |(id, details): (JobId, String)| {
            let is_public = job::job(db, id).is_ok_and(|job| job::is_public(db, job.dir));
            format!("{}\t{}\n", id.0, if is_public { &details } else { "-\tthis job is private" })
        };
        let line =
            |job: &Job| row((job.id, format!("{}\t{NOT_YET_SCHEDULED}", String::from_utf8_lossy(&job.name))));
        let new = job::active(&*self.state.db, newest, NEW_MAX).map_or_else(
            |e| format!("# {e}\n"),
            |jobs| jobs.iter().filter(|job| job.state == JobState::Ready).map(line).collect(),
        );
        let is_cut = known.len() >= crate::jobs::schedule::QUEUE_ROWS_MAX || new.lines().count() >= NEW_MAX;
        known
            .into_iter()
            .map(row)
            .chain([new])
            .chain(is_cut.then(|| "# more jobs may be waiting; see `kos ps`\n".to_owned()))
            .collect()
    }

    /// Returns the newest jobs. Only jobs that all users may see are included. A waiting job is paired with
    /// its reason for waiting.
    ///
    /// # Errors
    /// `Io`.
    pub fn newest_jobs(&self) -> Result<Vec<(Job, String)>> {
        let jobs = job::newest_public(&*self.state.db, LISTED_MAX)?;
        let schedule = self.state.schedule();
        let why = |job: &Job| match job.state {
            state if state.is_ended() || state == JobState::Running => String::new(),
            _ => job::why(job)
                .or_else(|| schedule.why_known(job.id))
                .unwrap_or_else(|| NOT_YET_SCHEDULED.to_owned()),
        };
        let with_why = |job| {
            let why = why(&job);
            (job, why)
        };
        Ok(jobs.into_iter().map(with_why).collect())
    }

    /// Renders `sched/usage`, which shows the core, GPU and memory hours that finished tasks have used. There
    /// is one row for each combination of month, user and group. The newest month comes first.
    ///
    /// # Errors
    /// `Io`.
    pub fn job_usage(&self) -> Result<String> {
        let mut text =
            "month\tuid\tgid\ttasks\tcore_hours\tgpu_hours\tgib_hours\tgpu_percent\tgpu_gib_max\tgpu_kwh"
                .to_owned();
        let prices = job::quotas(&*self.state.db)?.prices;
        text += if prices.is_some() { "\tcost\n" } else { "\n" };
        for (account, sums) in job::monthly_usage(&*self.state.db, kos_types::limits::USAGE_ROWS_MAX)? {
            let [cores, gpus, gib] = [sums.core_ms, sums.gpu_ms, sums.mib_ms >> 10].map(hours);
            let (month, uid, gid, tasks) = (account.month, account.uid, account.gid, sums.attempts);
            text += &format!("{month}\t{uid}\t{gid}\t{tasks}\t{cores}\t{gpus}\t{gib}\t");
            let (peak, energy) =
                (sums.gpus.mem_bytes_max as f64 / f64::from(1 << 30), hours(sums.gpus.millijoules / 1000));
            text += &sums.gpus.percent().map_or_else(
                || "\"\"\t\"\"\t\"\"".to_owned(),
                |percent| format!("{percent}\t{peak:.3}\t{energy}"),
            );
            if let Some(cents) = prices.map(|prices| prices.cents([sums.core_ms, sums.gpu_ms, sums.mib_ms])) {
                text += &format!("\t{}.{:02}", cents / 100, cents % 100);
            }
            text.push('\n');
        }
        Ok(text)
    }

    /// Returns the status of the workers, with the resources that their tasks have reserved.
    pub(crate) fn worker_status(&self, workers: &Workers) -> Vec<WorkerStatus> {
        let (mut all, running) = (workers.status(), self.state.schedule().running());
        for worker in &mut all {
            let own = || running.iter().filter(|tasks| tasks.node == worker.name);
            let gpu_milli: u64 = own().map(|job| job.tasks * u64::from(job.need.gpu_milli)).sum();
            worker.slots_used = own().map(|job| job.tasks * u64::from(job.need.cpus)).sum();
            worker.gpus_used = gpu_milli.div_ceil(sched::WHOLE_GPU.into());
        }
        all
    }

    pub(crate) fn reservation_remarks(&self) -> Vec<String> {
        self.state.schedule().reservation_remarks()
    }

    /// Renders `sched/metrics`, the scheduler's counters since this process started.
    #[must_use]
    pub fn sched_metrics(&self) -> String {
        self.state.schedule().metrics()
    }
}

/// Formats milliseconds as hours with three decimal places.
fn hours(ms: u64) -> String {
    let thousandths = ms / 3600;
    format!("{}.{:03}", thousandths / 1000, thousandths % 1000)
}

/// Converts a user or group name from the quotas file to its numeric ID. `table` is `users` or `groups`.
fn resolve_id(table: &str, name: &str) -> Option<u32> {
    let found = match table {
        "users" => accounts::uid_of(name),
        "groups" => accounts::gid_of(name),
        _ => return None,
    };
    found.inspect_err(|e| kos_types::log!("fabricd: cannot look up {name:?}: {e}")).ok()?
}
