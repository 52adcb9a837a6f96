//! Jobs as part of the metadata state machine.
//!
//! Submitting a job, starting a task and finishing a task are each one command, so each is recorded exactly
//! once and survives a failover. A job's output, working directory and results are ordinary inodes in the
//! job's directory.
//!
//! `spec` parses job files, `submit` creates jobs, `life` advances their state, and `remove` deletes them.
//! `sched` decides where tasks run, `plan` decides when running attempts are paused or stopped, and `rolling`
//! replaces the versions of a service.

mod address;
mod after;
mod callback;
mod environment;
mod filter;
mod image;
mod inputs;
mod life;
mod owners;
pub mod plan;
mod read;
mod record;
mod remove;
pub mod rolling;
pub mod sched;
pub mod spec;
mod state;
mod submit;
mod tree;
mod used;
mod whole;
mod why;

use kos_types::{JobId, JobOp, Reply, Result};

pub use address::{SERVICES_MAX, port};
pub use environment::{Variables, environment};
pub use filter::Filter;
pub use image::{find_image, lacks_image};
pub use inputs::{Finder, Found, NAMES_MAX, part_of_data};
pub(crate) use read::skip;
pub use read::{active, all, is_open, job, newest_open, of_dir, policy, spec as spec_of, task, tasks, text};
pub(crate) use record::{decode, encode};
pub(crate) use remove::rmdir;
pub use used::{Account, Sums, used};
pub use whole::over;
pub use why::{JUST_CAME, WHY_KINDS, state_kind, unmet, why, why_kind};

pub use crate::site::{quotas, quotas_text};

use crate::txn::Txn;
use crate::{Tables, keys, site};

pub(crate) fn run<T: Tables>(txn: &mut Txn<'_, T>, op: &JobOp) -> Result<Reply> {
    // Quotas apply only to submission. An accepted job must be able to update its symbolic links even if its
    // owner is over quota.
    txn.unlimited |= !matches!(op, JobOp::Submit { .. });
    let job = match op {
        JobOp::Open { resumes } => return open(txn, *resumes).map(|()| Reply::Done),
        JobOp::Submit { dropped, submitter, mode, text, again } => match again {
            None => {
                submit::admit(txn, submitter)?;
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
        JobOp::Ready(id) => life::ready(txn, *id)?,
        JobOp::Divide(id, tasks) => life::divide(txn, *id, *tasks)?,
        JobOp::Start { id, task, node, data } => life::start(txn, *id, *task, (node, data))?,
        JobOp::End { id, task, attempt, exit, reason, cause, usage } => {
            let end = life::End { exit: *exit, reason, cause: *cause, usage: *usage };
            life::end(txn, *id, (*task, *attempt), &end)?
        }
        JobOp::Pause(id, pause) => life::pause(txn, *id, *pause)?,
        JobOp::Cancel(id) => life::cancel(txn, *id)?,
        JobOp::CancelTask(id, task) => life::cancel_task(txn, *id, *task)?,
        JobOp::Requeue(id, task) => life::requeue(txn, *id, *task)?,
        JobOp::Policy(text) => {
            sched::Policy::parse(text)?;
            txn.tables.put(keys::POLICY.to_vec(), text.clone().into_bytes());
            return Ok(Reply::Done);
        }
        JobOp::Quotas(text) => {
            site::set_quotas(&mut txn.tables, text)?;
            return Ok(Reply::Done);
        }
    };
    Ok(Reply::Job(job))
}

/// Creates any missing job directories, and recovers the active jobs after the node has started.
fn open<T: Tables>(txn: &mut Txn<'_, T>, resumes: bool) -> Result<()> {
    tree::make_tree(txn)?;
    let mut after = JobId(0);
    loop {
        let jobs = active(&txn.tables, after, 256)?;
        let Some(last) = jobs.last() else { return Ok(()) };
        after = last.id;
        for job in jobs {
            life::recover(txn, job, resumes)?;
        }
    }
}
