//! `kos submit`, `ps`, `logs`, `wait`, `cancel`, `suspend`, `resume` and `rm`: short words for what `cp`, `cat` and `echo` do
//! with the files of the jobs' tree. They know no daemon and no socket, so they work on every mount.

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

/// The word that ends a job, or with a number behind it one of its tasks.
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

/// The program that runs kernels knows them.
fn kernels(place: &Place) -> Outcome {
    Tree::of(place)?;
    let program = up::program()?.with_file_name("kos-kernel");
    let ended = process::Command::new(&program).env("KOS_MOUNT", place.dir()?).status();
    let ended = ended.map_err(|e| Failure::at("start", &program, &e))?;
    Ok(if ended.success() { Exit::Done } else { Exit::Failed })
}

/// How many jobs run on a worker, as far as a mount tells.
pub(crate) fn running_on(mount: &Path, worker: &str) -> usize {
    let tree = Tree { dir: mount.join("jobs") };
    let jobs = ps::find(&tree, false, args::LISTED_MAX).map_or_else(|_unknown| Vec::new(), |(jobs, _)| jobs);
    jobs.iter().filter(|job| job.count("tasks_running") > 0 && job.word("node") == worker).count()
}

/// Gives each job a word, and says which could not take it.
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

/// Ends all of who asks that have not ended. One that ends meanwhile takes the word silently, or is gone.
fn cancel_all(place: &Place) -> Outcome {
    let tree = Tree::of(place)?;
    let own = ps::own(&tree, geteuid().as_raw(), false)?;
    Ok(each(own.into_iter().map(|id| Ok(tree.job(id))), |job| match job.write(CANCEL) {
        Err(_) if !job.dir.exists() => Ok(()),
        told => told,
    }))
}

/// Does something to each job, and says where it could not.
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

/// Columns of the terminal that this is, if it is one.
pub(crate) fn columns(of: &(impl AsFd + IsTerminal)) -> Option<usize> {
    const UNKNOWN: usize = 80;
    let size = || tcgetwinsize(of).ok().map(|size| size.ws_col.into()).filter(|&columns| columns > 0);
    of.is_terminal().then(|| size().unwrap_or(UNKNOWN))
}
