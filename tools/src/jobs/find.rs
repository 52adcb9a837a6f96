//! Resolves job IDs and names from the command line to jobs.

use super::args::LISTED_MAX;
use super::ps;
use super::tree::{Job, Tree};
use crate::cli::{Failure, Outcome, complain};
use std::ffi::OsStr;
use std::path::Path;

/// A job, and optionally the index of one of its tasks.
#[derive(Debug)]
pub(crate) struct Meant {
    pub(crate) job: Job,
    pub(crate) task: Option<u32>,
}

/// Finds a job by its ID, by the name of its submitted file, or by its `name` key. A name selects the newest
/// match. Resolve a name only once, because a later job can reuse it.
pub(crate) fn find(tree: &Tree, word: &str) -> Outcome<Job> {
    match find_task(tree, word)? {
        Meant { job, task: None } => Ok(job),
        Meant { job, .. } => Err(Failure::new(format!(
            "{word} is a task of job {}; name the job instead (only `kos logs` and `kos cancel` accept a task)",
            job.id
        ))),
    }
}

/// Like `find`, but also accepts a task, given by its own ID or as `12_4`.
pub(crate) fn find_task(tree: &Tree, word: &str) -> Outcome<Meant> {
    let found = if word.bytes().all(|byte| byte.is_ascii_digit()) {
        let job = word.parse().ok().map(|id| tree.job(id)).filter(|job| job.dir.is_dir());
        job.map(whole).or_else(|| numbered(tree, word.parse().ok()?))
    } else {
        let named = tree.named(Path::new(word)).map(whole);
        named.or_else(|| of_array(tree, word)).or_else(|| called(tree, word).map(whole))
    };
    found.ok_or_else(|| {
        let refused = tree.why_refused(OsStr::new(word));
        let told = refused.map(|why| format!("the job file was rejected: {}", why.trim_end()));
        let told =
            told.unwrap_or_else(|| "there is no such job; run `kos ps -a` to list the jobs".to_owned());
        Failure::new(format!("{word}: {told}"))
    })
}

/// Like `find_task`, but a name prefers the newest unfinished job.
pub(crate) fn find_live(tree: &Tree, word: &str) -> Outcome<Meant> {
    let found = find_task(tree, word);
    let is_over = |job: &Job| job.status().is_ok_and(|status| status.has_ended());
    if word.bytes().all(|byte| byte.is_ascii_digit())
        || !found.as_ref().is_ok_and(|found| is_over(&found.job))
    {
        return found;
    }
    let (jobs, _) = ps::find(tree, false, LISTED_MAX)?;
    let own = jobs.iter().filter(|job| job.word("name") == word).map(|job| job.count("id")).max();
    own.map_or(found, |id| Ok(whole(tree.job(id))))
}

const fn whole(job: Job) -> Meant {
    Meant { job, task: None }
}

/// Finds an array task by its own ID. Task IDs follow the ID of their array job.
fn numbered(tree: &Tree, id: u64) -> Option<Meant> {
    let job = tree.job(tree.numbers(".").ok()?.into_iter().filter(|&other| other < id).max()?);
    let status = job.status().ok()?;
    let first = status.count("first_task_id");
    let task = id.checked_sub(first).filter(|&task| first > 0 && task < status.count("tasks"))?;
    Some(Meant { job, task: u32::try_from(task).ok() })
}

/// Finds a task from Slurm's notation, in which `12_4` is task 4 of array job 12.
fn of_array(tree: &Tree, word: &str) -> Option<Meant> {
    let (id, number) = word.split_once('_')?;
    let job = Some(tree.job(id.parse().ok()?)).filter(|job| job.dir.is_dir())?;
    let task = job.spec().ok()?.array.index(number.parse().ok()?)?;
    Some(Meant { job, task: Some(task) })
}

/// For each job that was selected by name, warns about other unfinished jobs with the same name.
pub(crate) fn name_others(tree: &Tree, meant: &[(&str, u64)]) {
    let is_name = |word: &str| !word.bytes().all(|byte| byte.is_ascii_digit() || byte == b'_');
    let meant: Vec<_> = meant.iter().filter(|(word, _)| is_name(word)).collect();
    if meant.is_empty() {
        return;
    }
    let Ok((jobs, _)) = ps::find(tree, false, LISTED_MAX) else { return };
    for (name, id) in meant {
        let others = jobs.iter().filter(|job| job.word("name") == *name && job.count("id") != *id);
        let others: Vec<_> = others.map(|job| job.word("id")).collect();
        if !others.is_empty() {
            complain(format_args!(
                "chose job {id}; other unfinished jobs named {name}: {}",
                others.join(", ")
            ));
        }
    }
}

/// Returns the newest job that `kos ps -a` lists under `name`.
fn called(tree: &Tree, name: &str) -> Option<Job> {
    let (jobs, _) = ps::find(tree, true, LISTED_MAX).ok()?;
    let own = jobs.iter().filter(|job| job.word("name") == name).map(|job| job.count("id"));
    own.max().map(|id| tree.job(id))
}
