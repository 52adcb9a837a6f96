//! Finds the steps of jobs, for `squeue`, `sacct` and `scancel`.

use super::entries::SlurmEntry;
use super::state::SlurmState;
use super::step::ledger::{Ledger, StepRecord};
use crate::jobs::tree::JobsDir;
use std::io;

fn ledger(tree: &JobsDir, entry: &SlurmEntry) -> io::Result<Option<Ledger>> {
    Ledger::latest(&tree.job(entry.job.status.count("id")).dir, entry.task.unwrap_or(0))
}

fn step_entry(job: &SlurmEntry, step: StepRecord, is_running: bool) -> SlurmEntry {
    let exit = step.end.map(|(_, status)| u64::from(status));
    let state = match exit {
        None if is_running => SlurmState::Running,
        Some(0) => SlurmState::Completed,
        Some(1..=128) => SlurmState::Failed,
        _ => SlurmState::Cancelled,
    };
    SlurmEntry { state, exit, step: Some(step), ..job.clone() }
}

/// Returns one step of a job, whether it is running or has finished.
pub(super) fn find(tree: &JobsDir, job: &SlurmEntry, step: u32) -> io::Result<Option<SlurmEntry>> {
    let Some(ledger) = ledger(tree, job)? else { return Ok(None) };
    let is_running = ledger.is_running(step)?;
    Ok(ledger.record(step)?.map(|step| step_entry(job, step, is_running)))
}

/// Returns the running steps of a job. If the entry is itself a step, returns only that step.
pub(super) fn running(tree: &JobsDir, entry: &SlurmEntry) -> io::Result<Vec<SlurmEntry>> {
    let Some(ledger) = ledger(tree, entry)? else { return Ok(Vec::new()) };
    let is_selected = |step: &StepRecord| entry.step.as_ref().is_none_or(|own| own.id == step.id);
    Ok(ledger.running()?.into_iter().filter(is_selected).map(|step| step_entry(entry, step, true)).collect())
}

/// Signals the tasks of a step, or of all running steps of a job.
pub(super) fn signal(tree: &JobsDir, entry: &SlurmEntry, signal: i32) -> io::Result<()> {
    let Some(ledger) = ledger(tree, entry)? else { return Ok(()) };
    running(tree, entry)?
        .into_iter()
        .filter_map(|entry| entry.step)
        .try_for_each(|step| ledger.signal(step.id, signal))
}
