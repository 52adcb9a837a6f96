//! `kos logs --merge` and `--label`: prints several output files of a job as one stream, line by line.

use super::args::Logs;
use super::find::JobRef;
use super::logs::{CHUNK, pause, print, tail_offset, task_output_path};
use super::tree::JobHandle;
use crate::cli::{Exit, Failure, Outcome};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::PathBuf;

/// The maximum number of tasks whose output can be merged. It equals the limit on the ranks (processes) of a
/// distributed job.
const TASKS_MAX: u64 = 1024;

/// One output file of a job. The file is reopened for each read, so that only one descriptor is open however
/// many tasks the job has.
struct Source {
    path: PathBuf,
    prefix: String,
    /// The start of the first line that has not been printed; `None` before the first read.
    offset: Option<u64>,
}

/// Prints the output files of jobs or tasks as one stream.
pub(super) fn run(jobs: &[JobRef], args: &Logs) -> Outcome {
    let (mut sources, mut unfinished) = (Vec::new(), if args.follow { jobs } else { &[] });
    for JobRef { job, task } in jobs {
        let id = if jobs.len() > 1 { format!("{}: ", job.id) } else { String::new() };
        sources.extend(
            self::sources(job, *task, args)?
                .into_iter()
                .map(|source| Source { prefix: id.clone() + &source.prefix, ..source }),
        );
    }
    loop {
        while let [first, rest @ ..] = unfinished
            && first.job.status()?.has_ended()
        {
            unfinished = rest;
        }
        let is_last = unfinished.is_empty();
        for source in &mut sources {
            loop {
                let lines =
                    source.read(args.tail, is_last).map_err(|e| Failure::io("read", &source.path, &e))?;
                if lines.is_empty() {
                    break;
                }
                if !print(&lines)? {
                    return Ok(Exit::Done);
                }
            }
        }
        if is_last || !pause() {
            return Ok(Exit::Done);
        }
    }
}

fn sources(job: &JobHandle, task: Option<u32>, args: &Logs) -> Outcome<Vec<Source>> {
    let count = job.status()?.count("tasks");
    let tasks: Vec<Option<u32>> = match task {
        None if args.label && count > TASKS_MAX => {
            return Err(Failure::new(format!(
                "cannot label the output of job {}: it has more than {TASKS_MAX} tasks; choose one with --task",
                job.id
            )));
        }
        None if args.label && count > 1 => (0..count as u32).map(Some).collect(),
        task => vec![task],
    };
    let array = job.spec()?.tasks();
    let streams: &[bool] = if args.merge { &[false, true] } else { &[args.err] };
    let mut sources: Vec<Source> = Vec::new();
    for task in tasks {
        for &is_stderr in streams {
            let path = match task {
                Some(task) => task_output_path(job, task, is_stderr)?,
                None => job.dir.join(if is_stderr { "stderr" } else { "stdout" }),
            };
            let prefix =
                if args.label { format!("{}: ", array.number(task.unwrap_or(0))) } else { String::new() };
            // Do not add the same file twice. A task's stdout and stderr share one file unless the job sets
            // the `error` key.
            if sources.last().is_none_or(|last| last.path != path) {
                sources.push(Source { path, prefix, offset: None });
            }
        }
    }
    Ok(sources)
}

impl Source {
    /// Returns the file's next complete lines, each with the prefix added. A line that lacks its newline is
    /// normally left for a later read. It is returned now if this is the final read (`is_last`), or if the
    /// line fills a whole chunk.
    fn read(&mut self, tail: Option<usize>, is_last: bool) -> io::Result<Vec<u8>> {
        let mut file = match File::open(&self.path) {
            // The task has not started yet, so it has no output. Read its file from the start once it exists.
            Err(e) if e.kind() == ErrorKind::NotFound => {
                self.offset = Some(0);
                return Ok(Vec::new());
            }
            file => file?,
        };
        let offset = match (self.offset, tail) {
            (None, Some(lines)) => tail_offset(&mut file, lines)?,
            (offset, _) => offset.unwrap_or(0),
        };
        file.seek(SeekFrom::Start(offset))?;
        let mut chunk = Vec::new();
        file.take(CHUNK as u64).read_to_end(&mut chunk)?;
        let unfinished = if is_last || chunk.len() == CHUNK { chunk.len() } else { 0 };
        let len = chunk.iter().rposition(|&byte| byte == b'\n').map_or(unfinished, |at| at + 1);
        self.offset = Some(offset + len as u64);
        let mut lines = Vec::new();
        for line in chunk[..len].split_inclusive(|&byte| byte == b'\n') {
            lines.extend([self.prefix.as_bytes(), line.strip_suffix(b"\n").unwrap_or(line), b"\n"].concat());
        }
        Ok(lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_line_is_held_back_until_the_last_read() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mut source = Source { path: dir.path().join("out"), prefix: "3: ".to_owned(), offset: None };
        assert_eq!(source.read(None, false).expect("missing file"), b"");
        std::fs::write(&source.path, "one\ntw").expect("write");
        assert_eq!(source.read(None, false).expect("read"), b"3: one\n");
        assert_eq!(source.read(None, false).expect("read"), b"");
        std::fs::write(&source.path, "one\ntwo").expect("write");
        assert_eq!(source.read(None, true).expect("read"), b"3: two\n");
    }
}
