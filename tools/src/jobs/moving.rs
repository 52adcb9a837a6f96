//! `kos move`, and the moves of `kos drain --within`.

use super::args::{MountSelector, Move};
use super::find::{JobRef, find_live};
use super::tree::{JobHandle, JobsDir};
use crate::cli::{Exit, Failure, Outcome, print_error};

/// The part of a drain's deadline that is kept for terminating the tasks.
const TERMINATION_SECS: u64 = 10;

pub(super) fn run(args: &Move) -> Outcome {
    let (tree, mut exit) = (JobsDir::open(&args.jobs.place)?, Exit::Done);
    for name in &args.jobs.jobs {
        if let Err(failure) =
            find_live(&tree, name).and_then(|JobRef { job, task }| request(&job, task, args.grace))
        {
            print_error(failure.message);
            exit = Exit::Failed;
        }
    }
    Ok(exit)
}

fn request(job: &JobHandle, task: Option<u32>, grace_secs: u64) -> Outcome<()> {
    if !job.public_spec()?.restart {
        return Err(Failure::new(format!("job {} cannot move, because it must not be restarted", job.id)));
    }
    if job.status()?.count("tasks_running") == 0 {
        return Err(Failure::new(format!("job {} is not running", job.id)));
    }
    job.write_ctl(&format!("move {grace_secs} {}", task.map(|task| task.to_string()).unwrap_or_default()))
}

/// Moves all tasks off the workers. Fails after the others are on their way if one of them cannot move.
pub(crate) fn evacuate(place: &MountSelector, workers: &[&str], within_secs: u64) -> Outcome<()> {
    let (tree, grace_secs) = (JobsDir::open(place)?, within_secs - TERMINATION_SECS.min(within_secs / 2));
    let (mut failures, start) = (Vec::new(), std::time::Instant::now());
    // Suspended jobs are listed as queued.
    for job in [tree.ids("running")?, tree.ids("queued")?].concat().into_iter().map(|id| tree.job(id)) {
        let moved =
            job.read("tasks").map_err(|e| Failure::io("read the tasks of", &job.dir, &e)).and_then(|tasks| {
                tasks.lines().try_for_each(|row| match row.split('\t').collect::<Vec<_>>()[..] {
                    [task, "running", _, _, node, ..]
                        if workers.contains(&node) && job.public_spec()?.upstream.is_none() =>
                    {
                        request(&job, task.parse().ok(), grace_secs.saturating_sub(start.elapsed().as_secs()))
                    }
                    _ => Ok(()),
                })
            });
        let has_left =
            || !job.dir.exists() || job.status().is_ok_and(|status| status.count("tasks_running") == 0);
        failures.extend(moved.err().filter(|_| !has_left()).map(|failure| failure.message));
    }
    if failures.is_empty() {
        Ok(())
    } else {
        Err(Failure::new(format!("the machine gets no new jobs, but {}", failures.join("; "))))
    }
}
