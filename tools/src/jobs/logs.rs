//! `kos logs`: prints a job's output, and follows it with `-f`.

use super::args::Logs;
use super::find::{JobRef, find_task};
use super::merge;
use super::tree::{JobHandle, JobsDir};
use crate::cli::{Exit, Failure, Outcome, print_error};
use kos_core::job::spec::file_pattern::{PatternValues, fill};
use kos_types::accounts::show_user;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;

/// The interval at which `-f` polls for new output.
const PERIOD: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
pub(super) const CHUNK: usize = 1 << 20;

fn select(tree: &JobsDir, word: &str, args: &Logs) -> Outcome<JobRef> {
    let JobRef { job, task } = find_task(tree, word)?;
    let task = match args.task {
        Some(number) => {
            let missing =
                || Failure::new(format!("job {} has no task {number}; check its `array` or `ranks`", job.id));
            Some(job.spec()?.tasks().index(number).ok_or_else(missing)?)
        }
        None => task,
    };
    // A job that this version cannot parse still has its output files.
    if task.is_none()
        && !args.label
        && let Ok(spec) = job.public_spec()
        && spec.has_element_jobs()
    {
        let (id, first) = (job.id, spec.tasks().number(0));
        return Err(Failure::new(format!(
            "each element of job {id} has its own output; name one, as in `kos logs {id}_{first}`"
        )));
    }
    Ok(JobRef { job, task })
}

pub(super) fn run(args: &Logs) -> Outcome {
    let tree = JobsDir::open(&args.place)?;
    let mut jobs = args.jobs.iter().map(|word| select(&tree, word, args)).collect::<Outcome<Vec<_>>>()?;
    if args.merge || args.label || jobs.len() > 1 {
        return merge::run(&jobs, args);
    }
    let (JobRef { job, task }, stream) = (jobs.remove(0), if args.err { "stderr" } else { "stdout" });
    let path =
        task.map_or_else(|| Ok(job.dir.join(stream)), |task| task_output_path(&job, task, args.err))?;
    let failed = |e: io::Error| Failure::io("read", &path, &e);
    let mut file = File::open(&path).map_err(failed)?;
    if let Some(lines) = args.tail {
        let at = tail_offset(&mut file, lines).map_err(failed)?;
        file.seek(SeekFrom::Start(at)).map_err(failed)?;
    }
    let mut chunk = vec![0; CHUNK];
    let mut is_silent = true;
    loop {
        // Check the state before reading, so that the job's final output is not missed.
        let is_last = !args.follow || job.status()?.has_ended();
        loop {
            let len = file.read(&mut chunk).map_err(failed)?;
            if len == 0 {
                break;
            }
            if !print(&chunk[..len])? {
                return Ok(Exit::Done);
            }
            is_silent = false;
        }
        if is_last || !pause() {
            break;
        }
    }
    if is_silent && !args.err && fs::metadata(job.dir.join("stderr")).is_ok_and(|errors| errors.len() > 0) {
        print_error(format_args!("job {0} wrote only to stderr; run `kos logs --err {0}`", job.id));
    }
    Ok(Exit::Done)
}

/// Returns the output file of the task with index `task`. Fails if the job's tasks share one file.
pub(super) fn task_output_path(job: &JobHandle, task: u32, errors: bool) -> Outcome<PathBuf> {
    let spec = job.spec()?;
    let number = spec.tasks().number(task);
    let file = if errors { spec.error.or(spec.output) } else { spec.output };
    let status = job.status()?;
    let [name, node, uid] = ["name", "node", "uid"].map(|key| status.display(key));
    let user = show_user(&uid);
    let first = status.count("first_task_id");
    let of = |task, number| {
        let id = if first > 0 { first + task } else { job.id };
        let of = PatternValues { job: job.id, id, task: Some(number), name: &name, user: &user, node: &node };
        fill(file.as_deref()?, &of)
    };
    match of(task.into(), number) {
        Some(file) if of(u64::from(task) + 1, number + 1).as_ref() != Some(&file) => {
            Ok(job.dir.join("work").join(file))
        }
        _ => Err(Failure::new(format!(
            "cannot separate the tasks of job {}: they share one output file; submit the job with output=%a.out",
            job.id
        ))),
    }
}

/// Returns the offset at which the last `lines` lines start, scanning backwards from the end.
pub(super) fn tail_offset(file: &mut (impl Read + Seek), lines: usize) -> io::Result<u64> {
    let end = file.seek(SeekFrom::End(0))?;
    let (mut start, mut ends) = (end, 0);
    while start > 0 && lines > 0 {
        let from = start.saturating_sub(CHUNK as u64);
        let mut chunk = vec![0; (start - from) as usize];
        file.seek(SeekFrom::Start(from))?;
        file.read_exact(&mut chunk)?;
        for at in (0..chunk.len()).rev().filter(|&at| chunk[at] == b'\n') {
            // A newline at the very end of the file does not start another line.
            ends += usize::from(from + at as u64 + 1 < end);
            if ends == lines {
                return Ok(from + at as u64 + 1);
            }
        }
        start = from;
    }
    Ok(if lines == 0 { end } else { 0 })
}

/// Writes to stdout. Returns false if the reader has closed the pipe.
pub(super) fn print(bytes: &[u8]) -> Outcome<bool> {
    let mut out = io::stdout();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(e) => Err(Failure::new(format!("cannot write to stdout: {e}"))),
    }
}

/// Sleeps for one poll interval, and returns false if stdout's reader closes the pipe. Without this check, a
/// closed pipe would go unnoticed for as long as the job prints nothing.
pub(super) fn pause() -> bool {
    let out = io::stdout();
    let mut watched = [PollFd::new(&out, PollFlags::empty())];
    // Ignore an error from `poll`, because an interruption by a signal only shortens the sleep.
    poll(&mut watched, Some(&PERIOD)).map_or(true, |closed| closed == 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Cursor;

    #[test]
    fn tail_offset_finds_last_lines() {
        let last = |text: &[u8], lines| tail_offset(&mut Cursor::new(text), lines).expect("reads");
        assert_eq!([0, 1, 2, 3, 9].map(|lines| last(b"a\nbb\nccc\n", lines)), [9, 5, 2, 0, 0]);
        assert_eq!([1, 2].map(|lines| last(b"a\nbb", lines)), [2, 0], "no trailing newline");
        assert_eq!(last(b"", 3), 0);
        let long = [vec![b'x'; CHUNK + 7], vec![b'\n'], vec![b'y'; CHUNK]].concat();
        assert_eq!(last(&long, 1), CHUNK as u64 + 8);
    }
}
