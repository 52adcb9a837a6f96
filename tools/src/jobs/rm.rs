//! `kos rm`: removes finished jobs. Unlike `rm -r` on a job's directory, it refuses an unfinished job instead
//! of cancelling it.

use super::args::JobSelection;
use super::find::find;
use super::tree::{JobHandle, JobsDir};
use super::{for_each_job, ps};
use crate::cli::{Failure, Outcome};
use rustix::process::geteuid;
use std::fs;

pub(super) fn run(args: &JobSelection) -> Outcome {
    let tree = JobsDir::open(&args.place)?;
    if args.all {
        let ended = ps::owned_by(&tree, geteuid().as_raw(), true)?;
        return Ok(for_each_job(ended.into_iter().map(|id| Ok(tree.job(id))), remove));
    }
    Ok(for_each_job(args.jobs.iter().map(|job| find(&tree, job)), remove))
}

fn remove(job: &JobHandle) -> Outcome<()> {
    if !job.status()?.has_ended() {
        return Err(Failure::new(format!(
            "cannot remove job {0}: it has not finished; run `kos cancel {0}` first",
            job.id
        )));
    }
    fs::remove_dir_all(&job.dir).map_err(|e| Failure::io("remove", &job.dir, &e))
}
