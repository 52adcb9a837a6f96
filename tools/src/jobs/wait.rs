//! `kos wait`: until jobs have ended, with a line about how far they are where somebody watches.

use super::args::Jobs;
use super::find::find;
use super::status::Status;
use super::tree::{Job, Tree};
use super::{columns, progress};
use crate::cli::{Exit, Outcome, complain};
use crate::progress::draw;
use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, SystemTime};
use std::{fs, panic, thread};

/// Between two looks.
const PERIOD: Duration = Duration::from_millis(200);

pub(super) fn run(args: &Jobs) -> Outcome {
    let tree = Tree::of(&args.place)?;
    let jobs = args.jobs.iter().map(|job| find(&tree, job)).collect::<Outcome<Vec<_>>>()?;
    until_end(&jobs).map(Exit::Job)
}

/// Answers the highest exit status, and says of each job that is not done why.
pub(crate) fn until_end(jobs: &[Job]) -> Outcome<u8> {
    match columns(&io::stderr()) {
        Some(columns) => watch(jobs, columns)?,
        None => jobs.iter().try_for_each(Job::await_end)?,
    }
    let mut highest = 0;
    for job in jobs {
        let status = job.status()?;
        if status.word("state") != "done" {
            let exit = status.count("exit");
            if status.word("state") == "failed" && exit > 0 && status.word("reason") == "-" {
                let id = job.id;
                // Where both go to one file the output has the errors.
                let has_errors = fs::metadata(job.dir.join("stderr")).is_ok_and(|errors| errors.len() > 0);
                let errors = if has_errors { "--err " } else { "" };
                complain(format_args!(
                    "job {id} failed with exit status {exit}; run `kos logs {errors}{id}` to see its output"
                ));
            } else {
                let how = match status.word("state").as_str() {
                    "failed" => "failed".to_owned(),
                    other => format!("was {other}"),
                };
                let why = match status.word("reason").as_str() {
                    "-" => String::new(),
                    reason => format!(": {reason}"),
                };
                complain(format_args!("job {} {how}{why}", job.id));
            }
            highest = highest.max(u8::try_from(exit).unwrap_or(u8::MAX).max(1));
        }
    }
    Ok(highest)
}

/// Waits in a thread, and draws meanwhile.
fn watch(jobs: &[Job], columns: usize) -> Outcome<()> {
    let (end, ended) = mpsc::channel::<()>();
    thread::scope(|scope| {
        let waiter = scope.spawn(move || {
            let waited = jobs.iter().try_for_each(Job::await_end);
            drop(end);
            waited
        });
        let mut seen = vec![Status::default(); jobs.len()];
        let mut turns = 0;
        while ended.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
            look(jobs, &mut seen);
            let line = progress::line(&seen, turns, SystemTime::now());
            draw(&line.chars().take(columns - 1).collect::<String>());
            turns += 1;
        }
        draw("");
        waiter.join().unwrap_or_else(|panicked| panic::resume_unwind(panicked))
    })
}

/// What cannot be read is told by who waits for it.
fn look(jobs: &[Job], seen: &mut [Status]) {
    for (job, seen) in jobs.iter().zip(seen).filter(|(_, seen)| !seen.has_ended()) {
        if let Ok(text) = job.read("status") {
            *seen = Status::parse(&text);
        }
    }
}
