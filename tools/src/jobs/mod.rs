//! The job commands, such as `kos submit`, `ps`, `logs`, `wait`, `cancel` and `rm`.
//!
//! They are shortcuts for what `cp`, `cat` and `echo` can do with the files under `/kos/jobs`. They never
//! contact the daemon directly, so they work on every mount.
//!
//! `args` defines the command line, `tree` accesses the job files, and `find` resolves job names. Most other
//! modules implement one command.

mod args;
pub(crate) mod find;
mod here;
mod logs;
mod merge;
mod options;
mod progress;
pub(crate) mod ps;
mod rm;
mod spec;
pub(crate) mod submit;
pub(crate) mod table;
#[cfg(test)]
mod tests;
pub(crate) mod tree;
mod usage;
pub(crate) mod wait;

pub(crate) use args::{Command, Place};

use crate::cli::{Exit, Failure, Outcome, complain};
use crate::up;
pub(crate) use kos_view::status;
use rustix::process::geteuid;
use rustix::termios::tcgetwinsize;
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::path::Path;
use std::process;
use tree::{Job, Tree};

/// The `ctl` command that cancels a job, or a single task if the task's index follows.
pub(crate) const CANCEL: &str = "kill";

pub(crate) fn run(command: &Command) -> Outcome {
    match command {
        Command::Submit(args) => submit::run(args),
        Command::Ps(args) => ps::run(args),
        Command::Logs(args) => logs::run(args),
        Command::Wait(args) => wait::run(args),
        Command::Cancel(args) if args.all => cancel_all(&args.place),
        Command::Cancel(args) => tell(&args.place, &args.jobs, CANCEL),
        Command::Suspend(args) => tell(&args.place, &args.jobs, "suspend"),
        Command::Resume(args) => tell(&args.place, &args.jobs, "resume"),
        Command::Rm(args) => rm::run(args),
        Command::Usage(args) => usage::run(args),
        Command::Kernels(place) => kernels(place),
    }
}

/// Lists the compute kernels by running `kos-kernel`.
fn kernels(place: &Place) -> Outcome {
    Tree::of(place)?;
    let program = up::program()?.with_file_name("kos-kernel");
    let ended = process::Command::new(&program).env("KOS_MOUNT", place.dir()?).status();
    let ended = ended.map_err(|e| Failure::at("start", &program, &e))?;
    Ok(if ended.success() { Exit::Done } else { Exit::Failed })
}

/// Returns the number of jobs running on `worker`, or 0 if the jobs cannot be listed.
pub(crate) fn running_on(mount: &Path, worker: &str) -> usize {
    let tree = Tree { dir: mount.join("jobs") };
    let jobs = ps::find(&tree, false, args::LISTED_MAX).map_or_else(|_unknown| Vec::new(), |(jobs, _)| jobs);
    jobs.iter().filter(|job| job.count("tasks_running") > 0 && job.word("node") == worker).count()
}

/// Sends a `ctl` command to each job, and reports each failure.
fn tell(place: &Place, jobs: &[String], word: &str) -> Outcome {
    let tree = Tree::of(place)?;
    let (mut exit, mut meant) = (Exit::Done, Vec::new());
    for name in jobs {
        let told = find::find_live(&tree, name).and_then(|found| {
            meant.push((name.as_str(), found.job.id));
            match found.task {
                None => found.job.tell(word),
                Some(task) if word == CANCEL => found.job.tell(&format!("{word} {task}")),
                Some(_) => Err(Failure::new(format!(
                    "cannot {word} {name}: it is a single task; name the whole job instead"
                ))),
            }
        });
        if let Err(failure) = told {
            complain(&failure.line);
            exit = Exit::Failed;
        }
    }
    find::name_others(&tree, &meant);
    Ok(exit)
}

/// Cancels all unfinished jobs of the current user. A job that finishes or is removed meanwhile is not an
/// error.
fn cancel_all(place: &Place) -> Outcome {
    let tree = Tree::of(place)?;
    let own = ps::own(&tree, geteuid().as_raw(), false)?;
    Ok(each(own.into_iter().map(|id| Ok(tree.job(id))), |job| match job.write(CANCEL) {
        Err(_) if !job.dir.exists() => Ok(()),
        told => told,
    }))
}

/// Applies `act` to each job, reporting failures without stopping.
fn each(jobs: impl Iterator<Item = Outcome<Job>>, act: impl Fn(&Job) -> Outcome<()>) -> Exit {
    let mut exit = Exit::Done;
    for job in jobs {
        if let Err(failure) = job.and_then(|job| act(&job)) {
            complain(&failure.line);
            exit = Exit::Failed;
        }
    }
    exit
}

/// Returns the width of the terminal, or `None` if the stream is not a terminal.
pub(crate) fn columns(of: &(impl AsFd + IsTerminal)) -> Option<usize> {
    const UNKNOWN: usize = 80;
    let size = || tcgetwinsize(of).ok().map(|size| size.ws_col.into()).filter(|&columns| columns > 0);
    of.is_terminal().then(|| size().unwrap_or(UNKNOWN))
}
