//! Resolves job IDs and names from the command line to jobs.

use super::args::LISTED_MAX;
use super::ps;
use super::tree::{JobHandle, JobsDir};
use crate::cli::{Failure, Outcome, print_error};
use kos_view::status::StatusFields;
use rustix::process::geteuid;
use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// A job, and optionally the index of one of its tasks.
#[derive(Debug)]
pub(crate) struct JobRef {
    pub(crate) job: JobHandle,
    pub(crate) task: Option<u32>,
}

/// Finds a job by its ID, by the name of its submitted file, or by its `name` key.
///
/// A name selects the current user's newest matching job, and never another user's job.
/// Callers should resolve a name only once, because a later job can reuse it.
pub(crate) fn find(tree: &JobsDir, word: &str) -> Outcome<JobHandle> {
    match find_task(tree, word)? {
        JobRef { job, task: None } => Ok(job),
        JobRef { job, .. } => Err(Failure::new(format!(
            "{word} is a task of job {}; name the job instead (only `kos logs` and `kos cancel` accept a task)",
            job.id
        ))),
    }
}

/// Like `find`, but also accepts a task, given by its own ID or as `12_4`.
pub(crate) fn find_task(tree: &JobsDir, word: &str) -> Outcome<JobRef> {
    let found = if word.bytes().all(|byte| byte.is_ascii_digit()) {
        let job = word.parse().ok().map(|id| tree.job(id)).filter(|job| job.dir.is_dir());
        job.map(whole_job).or_else(|| by_task_id(tree, word.parse().ok()?))
    } else {
        let named = tree.named(Path::new(word)).filter(is_own).map(whole_job);
        named.or_else(|| by_array_notation(tree, word)).or_else(|| by_job_name(tree, word).map(whole_job))
    };
    found.ok_or_else(|| {
        let refused = tree.rejection_reason(OsStr::new(word));
        let reason = refused.map(|why| format!("the job file was rejected: {}", why.trim_end()));
        let reason =
            reason.unwrap_or_else(|| "there is no such job; run `kos ps -a` to list the jobs".to_owned());
        Failure::new(format!("{word}: {reason}"))
    })
}

/// Like `find_task`, but if several jobs have the given name, prefers the newest unfinished job.
pub(crate) fn find_live(tree: &JobsDir, word: &str) -> Outcome<JobRef> {
    let found = find_task(tree, word);
    let is_over = |job: &JobHandle| job.status().is_ok_and(|status| status.has_ended());
    if word.bytes().all(|byte| byte.is_ascii_digit())
        || !found.as_ref().is_ok_and(|found| is_over(&found.job))
    {
        return found;
    }
    // An element has finished, but it waits as a task of an array that runs again.
    if let Some(task) = array_task(tree, word).filter(|task| !is_over(&task.job)) {
        return Ok(task);
    }
    best_match(tree, word, false)?.map_or(found, |job| Ok(whole_job(job)))
}

fn is_own(job: &JobHandle) -> bool {
    job.dir.metadata().is_ok_and(|dir| dir.uid() == geteuid().as_raw())
}

const fn whole_job(job: JobHandle) -> JobRef {
    JobRef { job, task: None }
}

/// Finds a task of an array job by the task's numeric ID. Tasks get the IDs that directly follow their job's
/// ID. The only candidate is therefore the job with the highest ID below `id`.
fn by_task_id(tree: &JobsDir, id: u64) -> Option<JobRef> {
    let job = tree.job(tree.ids(".").ok()?.into_iter().filter(|&other| other < id).max()?);
    let status = job.status().ok()?;
    let first = status.count("first_task_id");
    let task = id.checked_sub(first).filter(|&task| first > 0 && task < status.count("tasks"))?;
    Some(JobRef { job, task: u32::try_from(task).ok() })
}

/// Finds a task from Slurm's notation, in which `12_4` is task 4 of array job 12.
fn array_task(tree: &JobsDir, word: &str) -> Option<JobRef> {
    let (id, number) = word.split_once('_')?;
    let job = Some(tree.job(id.parse().ok()?)).filter(|job| job.dir.is_dir())?;
    let task = job.public_spec().ok()?.tasks().index(number.parse().ok()?)?;
    Some(JobRef { job, task: Some(task) })
}

/// Like `array_task`, but prefers the job of an element that spans machines.
fn by_array_notation(tree: &JobsDir, word: &str) -> Option<JobRef> {
    let found = array_task(tree, word)?;
    let element = tree.job(found.job.id + 1 + u64::from(found.task?));
    let is_job = element.dir.is_dir() && found.job.public_spec().ok()?.has_element_jobs();
    Some(if is_job { whole_job(element) } else { found })
}

/// For each job that was selected by name, warns about the user's other unfinished jobs with the same name.
pub(crate) fn warn_ambiguous_names(tree: &JobsDir, selected: &[(&str, u64)]) {
    let is_name = |word: &str| !word.bytes().all(|byte| byte.is_ascii_digit() || byte == b'_');
    let selected: Vec<_> = selected.iter().filter(|(word, _)| is_name(word)).collect();
    if selected.is_empty() {
        return;
    }
    let Ok((jobs, _)) = ps::find(tree, false, usize::MAX) else { return };
    for (name, id) in selected {
        let others = jobs.iter().filter(|job| is_own_named(job, name) && job.count("id") != *id);
        let others: Vec<_> = others.map(|job| job.display("id")).collect();
        if !others.is_empty() {
            print_error(format_args!(
                "chose job {id}; other unfinished jobs named {name}: {}",
                others.join(", ")
            ));
        }
    }
}

fn by_job_name(tree: &JobsDir, name: &str) -> Option<JobHandle> {
    best_match(tree, name, true).ok()?
}

fn is_own_named(job: &StatusFields, name: &str) -> bool {
    job.display("name") == name && job.count("uid") == u64::from(geteuid().as_raw())
}

/// Returns the current user's newest job named `name`.
fn best_match(tree: &JobsDir, name: &str, includes_finished: bool) -> Outcome<Option<JobHandle>> {
    let mut listed = ps::listed(tree, |index| includes_finished || index < ps::UNFINISHED_VIEWS)?;
    while !listed.is_empty() {
        let jobs = ps::statuses(tree, std::iter::from_fn(|| listed.pop_last()).take(LISTED_MAX).collect())?;
        if let Some(id) = jobs.iter().filter(|job| is_own_named(job, name)).map(|job| job.count("id")).max() {
            return Ok(Some(tree.job(id)));
        }
    }
    Ok(None)
}
