//! `kos wait`: waits for jobs to finish, and shows their progress if stderr is a terminal.

use super::args::Jobs;
use super::find::find;
use super::progress;
use super::tree::{JobHandle, JobsDir};
use crate::cli::progress::{draw, terminal_width};
use crate::cli::{Exit, Outcome, print_error};
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, SystemTime};
use std::{fs, panic, thread};

use kos_view::status::StatusFields;

/// The interval between updates of the progress line.
const PERIOD: Duration = Duration::from_millis(200);

pub(super) fn run(args: &Jobs) -> Outcome {
    let tree = JobsDir::open(&args.place)?;
    let jobs = args.jobs.iter().map(|job| find(&tree, job)).collect::<Outcome<Vec<_>>>()?;
    until_finished(&jobs).map(Exit::Job)
}

/// Waits for the jobs, reports each one that did not succeed, and returns the highest exit status.
pub(crate) fn until_finished(jobs: &[JobHandle]) -> Outcome<u8> {
    match terminal_width(&io::stderr()) {
        Some(columns) => watch(jobs, columns)?,
        None => jobs.iter().try_for_each(JobHandle::await_end)?,
    }
    let mut highest = 0;
    for job in jobs {
        let status = job.status()?;
        if status.display("state") != "done" {
            let exit = status.count("exit");
            if status.display("state") == "failed" && exit > 0 && status.display("reason") == "-" {
                let id = job.id;
                // Suggest `--err` only if the job's `stderr` file has contents. If the job sends both streams
                // to one file, its errors are in `stdout`.
                let has_errors = fs::metadata(job.dir.join("stderr")).is_ok_and(|errors| errors.len() > 0);
                let errors = if has_errors { "--err " } else { "" };
                print_error(format_args!(
                    "job {id} failed with exit status {exit}; run `kos logs {errors}{id}` to see its output"
                ));
            } else {
                let how = match status.display("state").as_str() {
                    "failed" => "failed".to_owned(),
                    other => format!("was {other}"),
                };
                let why = match status.display("reason").as_str() {
                    "-" => String::new(),
                    reason => format!(": {}", start_failure(job, reason).as_deref().unwrap_or(reason)),
                };
                print_error(format_args!("job {} {how}{why}", job.id));
            }
            highest = highest.max(u8::try_from(exit).unwrap_or(u8::MAX).max(1));
        }
    }
    Ok(highest)
}

/// Returns the details of a failed start, if the caller may read them.
fn start_failure(job: &JobHandle, reason: &str) -> Option<String> {
    const TAIL_BYTES: u64 = 4096;
    let mut errors =
        reason.starts_with(kos_types::START_FAILURE).then(|| File::open(job.dir.join("stderr")))?.ok()?;
    errors.seek(SeekFrom::Start(errors.metadata().ok()?.len().saturating_sub(TAIL_BYTES))).ok()?;
    let mut tail = Vec::new();
    errors.take(TAIL_BYTES).read_to_end(&mut tail).ok()?;
    String::from_utf8_lossy(&tail)
        .lines()
        .rev()
        .find_map(|line| Some(line.strip_prefix("kosfs: ")?.to_owned()))
}

/// Waits for the jobs on another thread while this thread draws the progress line.
fn watch(jobs: &[JobHandle], columns: usize) -> Outcome<()> {
    let (end, ended) = mpsc::channel::<()>();
    thread::scope(|scope| {
        let waiter = scope.spawn(move || {
            let waited = jobs.iter().try_for_each(JobHandle::await_end);
            drop(end);
            waited
        });
        let mut seen = vec![StatusFields::default(); jobs.len()];
        let mut turns = 0;
        while ended.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
            refresh(jobs, &mut seen);
            let line = progress::line(&seen, turns, SystemTime::now());
            draw(&line.chars().take(columns - 1).collect::<String>());
            turns += 1;
        }
        draw("");
        waiter.join().unwrap_or_else(|panicked| panic::resume_unwind(panicked))
    })
}

/// Refreshes the status of unfinished jobs. Read errors are ignored here, because the waiting thread reports
/// them.
fn refresh(jobs: &[JobHandle], seen: &mut [StatusFields]) {
    for (job, seen) in jobs.iter().zip(seen).filter(|(_, seen)| !seen.has_ended()) {
        if let Ok(text) = job.read("status") {
            *seen = StatusFields::parse(&text);
        }
    }
}
