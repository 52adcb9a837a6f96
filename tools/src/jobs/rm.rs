//! `kos rm`: removes finished jobs. Unlike `rm -r` on a job's directory, it refuses an unfinished job instead
//! of cancelling it.

use super::args::Chosen;
use super::find::find;
use super::tree::{Job, Tree};
use super::{each, ps};
use crate::cli::{Failure, Outcome};
use rustix::process::geteuid;
use std::fs;

pub(super) fn run(args: &Chosen) -> Outcome {
    let tree = Tree::of(&args.place)?;
    if args.all {
        let ended = ps::own(&tree, geteuid().as_raw(), true)?;
        return Ok(each(ended.into_iter().map(|id| Ok(tree.job(id))), remove));
    }
    Ok(each(args.jobs.iter().map(|job| find(&tree, job)), remove))
}

fn remove(job: &Job) -> Outcome<()> {
    if !job.status()?.has_ended() {
        return Err(Failure::new(format!(
            "cannot remove job {0}: it has not finished; run `kos cancel {0}` first",
            job.id
        )));
    }
    fs::remove_dir_all(&job.dir).map_err(|e| Failure::at("remove", &job.dir, &e))
}
