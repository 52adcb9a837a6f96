//! `kos rerun`: queues finished jobs again.

use super::args::Rerun;
use super::find::find;
use super::for_each_job;
use super::tree::{JobHandle, JobsDir};
use crate::cli::{Failure, Outcome};

pub(super) fn run(args: &Rerun) -> Outcome {
    let tree = JobsDir::open(&args.jobs.place)?;
    let mut jobs: Vec<_> = args.jobs.jobs.iter().map(|name| find(&tree, name)).collect();
    // A job waits only for dependencies that are already queued again, and those have lower IDs.
    jobs.sort_by_key(|job| job.as_ref().ok().map(|job| job.id));
    Ok(for_each_job(jobs.into_iter(), |job| rerun(job, args.failed)))
}

fn rerun(job: &JobHandle, only_failed: bool) -> Outcome<()> {
    let refused = |why: &str| Failure::new(format!("cannot rerun job {}: {why}", job.id));
    let status = job.status()?;
    if !status.has_ended() {
        return Err(refused("it has not finished"));
    }
    if only_failed && status.count("tasks_done") == status.count("tasks") {
        return Err(refused(match &*status.display("state") {
            "done" => "all its tasks have succeeded",
            _ => "it was stopped, but all its tasks exited with 0; rerun it without --failed",
        }));
    }
    let spec = job.spec()?;
    if spec.is_long_running() {
        return Err(refused("it is a service or an actor; submit it again"));
    }
    // A write returns only an error number, so add the likely cause.
    let has_dependencies = !spec.after.is_empty() && status.display("started") == "-";
    job.write_ctl(if only_failed { "rerun-failed" } else { "rerun" }).map_err(|failure| {
        let advice = match (failure.denied, has_dependencies) {
            (true, _) => "; you must still be in all groups with which you submitted the job",
            (false, true) => "; first rerun the jobs that it depends on",
            (false, false) => "",
        };
        refused(&(failure.message + advice))
    })
}
