//! The job commands, such as `kos submit`, `ps`, `logs`, `wait`, `cancel` and `rm`.
//!
//! They are shortcuts for what `cp`, `cat` and `echo` can do with the files under `/kos/jobs`. They never
//! contact the daemon directly, so they work on every mount.
//!
//! Most modules implement one command. The `args` module defines the command line. The `tree` module accesses
//! the job files, and the `find` module resolves job names.

mod args;
pub(crate) mod find;
mod here;
mod logs;
mod merge;
pub(crate) mod moving;
mod options;
mod progress;
pub(crate) mod ps;
mod rerun;
mod rm;
pub(crate) mod sched;
mod service_start;
mod spec;
pub(crate) mod submit;
pub(crate) mod table;
#[cfg(test)]
mod tests;
pub(crate) mod tree;
mod usage;
pub(crate) mod wait;

pub(crate) use args::{Command, MountSelector};

use crate::cli::{Exit, Failure, Outcome, print_error, print_line};
use crate::process::launch;
use rustix::process::geteuid;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::process;
use std::time::{Duration, Instant};
use tree::{JobHandle, JobsDir};

/// How long `kos cancel --all` keeps cancelling jobs that arrive while it runs.
const CANCEL_ALL_TIMEOUT: Duration = Duration::from_mins(10);
/// How long `kos cancel --all` waits for cancelled jobs to stop. A job gets SIGKILL sooner, unless it sets `grace` or
/// its machine is unreachable.
const STOP_TIMEOUT: Duration = Duration::from_secs(kos_core::job::plan::GRACE_SECS + 15);
const STOP_POLL: Duration = Duration::from_millis(100);

/// The command that cancels a job when it is written to the job's `ctl` file. Append a task's index to cancel
/// only that task.
pub(crate) const CANCEL: &str = "kill";

pub(crate) fn run(command: &Command) -> Outcome {
    match command {
        Command::Submit(args) => submit::run(args),
        Command::Ps(args) => ps::run(args),
        Command::Logs(args) => logs::run(args),
        Command::Path(args) => print_paths(args),
        Command::Wait(args) => wait::run(args),
        Command::Cancel(args) if args.all => cancel_all(&args.place),
        Command::Cancel(args) => send_command(&args.place, &args.jobs, CANCEL),
        Command::Suspend(args) => send_command(&args.place, &args.jobs, "suspend"),
        Command::Resume(args) => send_command(&args.place, &args.jobs, "resume"),
        Command::Move(args) => moving::run(args),
        Command::Rerun(args) => rerun::run(args),
        Command::Rm(args) => rm::run(args),
        Command::Usage(args) => usage::run(args),
        Command::Kernels(place) => kernels(place),
    }
}

fn print_paths(args: &args::Jobs) -> Outcome {
    let tree = JobsDir::open(&args.place)?;
    Ok(for_each_job(args.jobs.iter().map(|name| find::find(&tree, name)), |job| {
        print_line(job.dir.display());
        Ok(())
    }))
}

/// Lists the available compute kernels, which are functions that kosfs can run directly on files. The
/// `kos-kernel` program prints the list.
fn kernels(place: &MountSelector) -> Outcome {
    JobsDir::open(place)?;
    let program = launch::daemon_binary()?.with_file_name("kos-kernel");
    let ended = process::Command::new(&program).env("KOS_MOUNT", place.dir()?).status();
    let ended = ended.map_err(|e| Failure::io("start", &program, &e))?;
    Ok(if ended.success() { Exit::Done } else { Exit::Failed })
}

/// Sends a `ctl` command to each job, and reports each failure.
fn send_command(place: &MountSelector, jobs: &[String], command: &str) -> Outcome {
    let tree = JobsDir::open(place)?;
    let (mut exit, mut selected) = (Exit::Done, Vec::new());
    for name in jobs {
        let result = find::find_live(&tree, name).and_then(|found| {
            selected.push((name.as_str(), found.job.id));
            match found.task {
                None => found.job.send_command(command),
                Some(task) if command == CANCEL => found.job.send_command(&format!("{command} {task}")),
                Some(_) => Err(Failure::new(format!(
                    "cannot {command} {name}: it is a single task; name the whole job instead"
                ))),
            }
        });
        if let Err(failure) = result {
            print_error(&failure.message);
            exit = Exit::Failed;
        }
    }
    find::warn_ambiguous_names(&tree, &selected);
    Ok(exit)
}

/// Cancels all unfinished jobs of the current user. A job that finishes or is removed meanwhile is not an
/// error.
fn cancel_all(place: &MountSelector) -> Outcome {
    let tree = JobsDir::open(place)?;
    let (mut cancelled, mut exit, start) = (BTreeSet::new(), Exit::Done, Instant::now());
    let (mut last_cancel, mut had_none) = (start, true);
    // A job can submit further jobs until it has stopped, which may be in the middle of a listing. Only a listing that
    // follows an empty one is therefore complete.
    loop {
        let mut own = ps::owned_by(&tree, geteuid().as_raw(), false)?;
        let is_complete = std::mem::replace(&mut had_none, own.is_empty()) && had_none;
        own.retain(|&id| cancelled.insert(id));
        if own.is_empty() {
            if is_complete {
                return Ok(exit);
            }
            if !had_none && last_cancel.elapsed() > STOP_TIMEOUT {
                print_error("some cancelled jobs have not stopped yet; `kos ps` lists them");
                return Ok(exit);
            }
            if !had_none {
                std::thread::sleep(STOP_POLL);
            }
            continue;
        }
        let cancel = |job: &JobHandle| match job.write_ctl(CANCEL) {
            Err(_) if !job.dir.exists() => Ok(()),
            result => result,
        };
        // Waiting jobs come first, because each cancelled running job makes room for one of them to start.
        let running: BTreeSet<u64> = tree.ids("running")?.into_iter().collect();
        own.sort_by_key(|id| (running.contains(id), Reverse(*id)));
        if for_each_job(own.into_iter().map(|id| Ok(tree.job(id))), cancel) != Exit::Done {
            exit = Exit::Failed;
        }
        last_cancel = Instant::now();
        if start.elapsed() > CANCEL_ALL_TIMEOUT {
            return Err(Failure::new(
                "new jobs keep arriving; stop the program that submits them, and try again",
            ));
        }
    }
}

/// Applies `act` to each job, reporting failures without stopping.
fn for_each_job(
    jobs: impl Iterator<Item = Outcome<JobHandle>>,
    act: impl Fn(&JobHandle) -> Outcome<()>,
) -> Exit {
    let mut exit = Exit::Done;
    for job in jobs {
        if let Err(failure) = job.and_then(|job| act(&job)) {
            print_error(&failure.message);
            exit = Exit::Failed;
        }
    }
    exit
}
