//! Jobs as part of the metadata state machine.
//!
//! Submitting a job, starting a task and finishing a task are each one command, so each is recorded exactly
//! once and survives a failover. A job's output, working directory and results are ordinary inodes in the
//! job's directory.
//!
//! The main submodules are:
//!
//! - `spec` parses job files.
//! - `submit` creates jobs, `lifecycle` advances their state, and `remove` deletes them.
//! - `rerun` queues a finished job again.
//! - `elements` creates a job for each element of an array that spans machines.
//! - `privacy` decides who may read a job's files.
//! - `sched` decides where tasks run.
//! - `plan` decides when running tasks are paused or stopped.
//! - `fetcher` submits the jobs that serve upstream and export directories.
//! - `snapshots` shows the files of jobs in snapshots.
//! - `rollout` updates a service to a new version.

mod accounting;
mod accounts;
mod address;
mod admission;
mod callback;
mod dependencies;
pub mod elements;
mod environment;
mod explain;
mod fetcher;
mod filter;
mod image;
mod inputs;
pub mod isolation;
mod job_limits;
mod lifecycle;
pub mod plan;
mod privacy;
mod read;
mod record;
mod remove;
mod replace;
pub mod requests;
mod rerun;
pub mod rollout;
pub mod sched;
pub mod signed;
pub mod snapshots;
pub mod spec;
mod state;
mod submit;
mod timers;
mod tree;
pub(crate) mod update;
pub mod watchdog;

use kos_types::{JobId, JobOp, Reply, Result};

pub use accounting::{UsageAccount, UsageTotals, monthly_usage};
pub use accounts::recorded_account;
pub use address::{SERVICES_MAX, UNNAMED_MARK, port};
pub(crate) use dependencies::resolve_backlog;
pub use environment::{Variables, environment, is_exportable, umask};
pub use explain::{
    ENVIRONMENT_UNKNOWN, NOT_YET_SCHEDULED, TMP_IN_MEMORY, WHY_KINDS, spec_warnings, state_kind, why,
    why_kind,
};
pub(crate) use fetcher::submit_fetcher;
pub use filter::JobListFilter;
pub use image::{download_progress, find_image, missing_image_hint};
pub use inputs::{InputFinder, NAMES_MAX, SealedInputs, describe_cached_share};
pub use job_limits::{DEADLINE_MISSED, exceeded_limit};
pub use lifecycle::LOST_TO_FLAPPING;
pub(crate) use privacy::close_unchecked_jobs;
pub use privacy::{has_unchecked_jobs, spec_mode};
pub(crate) use read::skip_job_ids;
pub use read::{
    active, all, is_public, job, newest_public, of_dir, policy, spec as spec_of, stored_update, task, tasks,
    text,
};
pub(crate) use record::{decode, encode};
pub(crate) use remove::rmdir;
pub(crate) use timers::move_timers;

pub use crate::quotas::{quotas, quotas_text};

use crate::txn::Txn;
use crate::{MetadataRead, keys, quotas};

pub(crate) fn run<T: MetadataRead>(txn: &mut Txn<'_, T>, op: &JobOp) -> Result<Reply> {
    // Enforce storage quotas only when a job is submitted. Later state changes update the job's symbolic
    // links in `jobs/`, and must succeed even if the owner is over quota.
    txn.ignores_quotas |= !matches!(op, JobOp::Submit { .. });
    if let JobOp::Submit { text, .. } = op {
        signed::admit(&txn.tables, text)?;
    }
    let job = match op {
        JobOp::Open { resumes } => return open(txn, *resumes).map(|()| Reply::Done),
        JobOp::Submit { file_name: dropped, submitter, mode, text, again } => match again {
            None => {
                admission::admit(txn, submitter)?;
                submit::submit(txn, dropped, submitter, *mode, text)?
            }
            Some(id) => match submit::resubmit(txn, *id, text, &submitter.env)? {
                Some(job) => job,
                None => {
                    remove::withdraw(txn, *id)?;
                    submit::submit(txn, dropped, submitter, *mode, text)?
                }
            },
        },
        JobOp::Withdraw(id) => remove::withdraw(txn, *id)?,
        JobOp::Ready(id) => lifecycle::ready(txn, *id)?,
        JobOp::SetTaskCount(id, tasks) => lifecycle::set_task_count(txn, *id, *tasks)?,
        JobOp::Start { id, task, node, data } => lifecycle::start(txn, *id, *task, (node, data))?,
        JobOp::End { id, task, attempt, exit, reason, cause, usage } => {
            let end = lifecycle::AttemptEnd { exit: *exit, reason, cause: *cause, usage: *usage };
            lifecycle::end(txn, *id, (*task, *attempt), &end)?
        }
        JobOp::Pause(id, pause) => lifecycle::pause(txn, *id, *pause)?,
        JobOp::Cancel(id) => lifecycle::cancel(txn, *id)?,
        JobOp::CancelTask(id, task) => lifecycle::cancel_task(txn, *id, *task)?,
        JobOp::Requeue(id, task) => requests::requeue(txn, *id, *task)?,
        JobOp::Move { id, task, grace_secs } => requests::move_tasks(txn, *id, *task, *grace_secs)?,
        JobOp::Enter(id, task) => requests::enter(txn, *id, *task)?,
        JobOp::ChargeGpus(id, usage) => accounting::charge_gpus(txn, *id, *usage)?,
        JobOp::CorrectStart { id, task, lasted_ms } => {
            accounting::correct_start(txn, *id, *task, *lasted_ms)?
        }
        JobOp::Rerun { id, only_failed } => rerun::rerun(txn, *id, *only_failed)?,
        JobOp::RecordAccount(account) => {
            accounts::record(txn, account);
            return Ok(Reply::Done);
        }
        JobOp::Quarantine(id) => lifecycle::quarantine(txn, *id)?,
        JobOp::Policy(text) => {
            sched::SchedulingPolicy::parse(text)?;
            txn.tables.put(keys::POLICY.to_vec(), text.clone().into_bytes());
            return Ok(Reply::Done);
        }
        JobOp::Quotas(text) => {
            quotas::set_quotas(txn, text)?;
            return Ok(Reply::Done);
        }
    };
    Ok(Reply::Job(job))
}

/// Runs when the daemon starts. Creates any missing built-in directories for jobs, and recovers the
/// unfinished jobs.
fn open<T: MetadataRead>(txn: &mut Txn<'_, T>, resumes: bool) -> Result<()> {
    tree::make_tree(txn)?;
    privacy::close_rejected(txn)?;
    let mut after = JobId(0);
    loop {
        let jobs = active(&txn.tables, after, 256)?;
        let Some(last) = jobs.last() else { return Ok(()) };
        after = last.id;
        for job in jobs {
            lifecycle::recover(txn, job, resumes)?;
        }
    }
}
