//! Arrays whose elements span machines. Each element is a whole distributed job, so that its ranks start, fail and restart
//! together like those of any other job.
//!
//! The array itself is a job with one task for each element. Such a task runs on no worker. Its start creates the
//! element's job, under the ID that the array has reserved for the task, and the job runner ends the task when that job
//! has ended. The array's dependencies, start time and limit on running tasks therefore apply as in any other array.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use kos_types::{Job, JobState, Kind, Result, TaskCounts};

use super::spec::{self, submission};
use super::{accounting, environment, read, rerun, submit};
use crate::txn::Txn;
use crate::{MetadataRead, keys};

/// Stands for the node in the record of a task whose element is a job.
pub const OWN_JOB: &str = "a job of its own";

/// Records that each element of an array needs `nodes` machines, because none is large enough for it.
pub(super) fn split<T: MetadataRead>(txn: &mut Txn<'_, T>, array: &Job, nodes: u32) -> Result<()> {
    let mut update = read::stored_update(&txn.tables, array)?.unwrap_or_default();
    update.extend(format!("\n{}={nodes}\n", spec::ELEMENT_NODES_FIELD).bytes());
    txn.put_xattr(array.dir, spec::UPDATE_ATTRIBUTE, update.trim_ascii_start());
    Ok(())
}

/// Queues the job of an element whose task has just been started.
pub(super) fn start<T: MetadataRead>(txn: &mut Txn<'_, T>, array: &Job, index: u32) -> Result<()> {
    let id = array.task_job_id(index);
    match read::job(&txn.tables, id) {
        Ok(earlier) if earlier.state.is_ended() => {
            return rerun::requeue_tasks(txn, earlier, false).map(drop);
        }
        Err(e) if e.kind() == Kind::NotFound => {}
        other => return other.map(drop),
    }
    let text = submission::of_element(&read::text(&txn.tables, array.id)?, array.id.0, index);
    let (spec, nodes) =
        (spec::parse(&text)?, read::spec(&txn.tables, array)?.slurm.map_or(1, |slurm| slurm.nodes()));
    let spec = spec::split_across_machines(&spec, nodes).unwrap_or(spec);
    let mut job = Job {
        state: JobState::Ready,
        name: array.name.clone(),
        tasks: TaskCounts { total: spec.tasks().batches(), ..TaskCounts::default() },
        ..submit::new_job(id, &array.file_name, &array.submitter, txn.now)
    };
    let mut counters = read::counters(&txn.tables)?;
    counters.stored += 1;
    txn.tables.put(keys::JOBS.to_vec(), counters.encode());
    txn.tables.put(keys::job_text(id), text);
    if let Some(variables) = txn.tables.get(&keys::job_env(array.id))? {
        txn.tables.put(keys::job_env(id), variables);
    }
    accounting::store_task_resources(txn, id, &spec);
    let (mode, umask) = (txn.inode(array.dir)?.attr.mode & 0o777, environment::umask(&txn.tables, array)?);
    submit::create_dir(txn, &mut job, &spec, mode)?;
    environment::store_umask(txn, &job, umask);
    let limits = time_limit_updates(&read::stored_update(&txn.tables, array)?.unwrap_or_default());
    if !limits.is_empty() {
        txn.put_xattr(job.dir, spec::UPDATE_ATTRIBUTE, &limits);
    }
    txn.tables.put(keys::job_active(id), Vec::new());
    submit::put(txn, job).map(drop)
}

/// Returns the lines of an array's `scontrol update` that its elements inherit.
fn time_limit_updates(update: &[u8]) -> Vec<u8> {
    let update = String::from_utf8_lossy(update).to_ascii_lowercase();
    update
        .split_inclusive('\n')
        .filter(|line| line.starts_with("timelimit="))
        .collect::<String>()
        .into_bytes()
}
