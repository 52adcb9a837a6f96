//! Writes the output of a step's tasks to its destinations, so that lines of different tasks never mix.

use super::messages::{CHUNK_BYTES, Stream};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::rc::Rc;

/// The size of the largest write that a pipe keeps in one piece. This matters because concurrent steps often
/// write to the same pipe.
const ATOMIC_BYTES: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Destination {
    Stdout,
    Stderr,
    File(PathBuf),
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct OutputStyle {
    pub(crate) appends: bool,
    pub(crate) labels: bool,
    pub(crate) is_unbuffered: bool,
}

/// The output streams of all tasks, indexed by rank.
pub(crate) struct StepOutput(Vec<[TaskStream; 2]>);

struct TaskStream {
    file: Rc<File>,
    label: String,
    is_unbuffered: bool,
    /// The start of a line, which is buffered until the rest of the line arrives.
    pending: Vec<u8>,
    is_mid_line: bool,
}

fn open(destination: &Destination, appends: bool) -> io::Result<File> {
    let path = match destination {
        Destination::Stdout => return Ok(io::stdout().as_fd().try_clone_to_owned()?.into()),
        Destination::Stderr => return Ok(io::stderr().as_fd().try_clone_to_owned()?.into()),
        Destination::File(path) => path,
    };
    let file = File::options().append(true).create(true).open(path);
    let file = file.map_err(|e| io::Error::other(format!("cannot write {}: {e}", path.display())))?;
    if !appends && file.metadata()?.is_file() {
        file.set_len(0)?;
    }
    Ok(file)
}

impl StepOutput {
    /// Opens the destinations of stdout and stderr, which are given for each rank.
    pub(crate) fn open(destinations: &[[Destination; 2]], style: OutputStyle) -> io::Result<Self> {
        let (mut files, width) = (BTreeMap::new(), destinations.len().saturating_sub(1).to_string().len());
        for destination in destinations.iter().flatten() {
            if !files.contains_key(destination) {
                files.insert(destination, Rc::new(open(destination, style.appends)?));
            }
        }
        let streams = |(rank, pair): (usize, &[Destination; 2])| {
            pair.each_ref().map(|destination| TaskStream {
                file: Rc::clone(&files[destination]),
                label: if style.labels { format!("{rank:width$}: ") } else { String::new() },
                is_unbuffered: style.is_unbuffered,
                pending: Vec::new(),
                is_mid_line: false,
            })
        };
        Ok(Self(destinations.iter().enumerate().map(streams).collect()))
    }

    /// Whether each task's stdout goes to the same file as its stderr.
    pub(crate) fn is_merged(&self) -> bool {
        let identity = |stream: &TaskStream| stream.file.metadata().map(|file| (file.dev(), file.ino())).ok();
        self.0.iter().all(|[out, err]| identity(out).is_some_and(|out| Some(out) == identity(err)))
    }

    fn streams(&mut self, rank: u32) -> io::Result<&mut [TaskStream; 2]> {
        self.0.get_mut(rank as usize).ok_or_else(|| io::Error::other(format!("the step has no task {rank}")))
    }

    pub(super) fn write(&mut self, rank: u32, stream: Stream, bytes: &[u8]) -> io::Result<()> {
        let stream = &mut self.streams(rank)?[stream as usize];
        stream.pending.extend_from_slice(bytes);
        // A carriage return also ends a line, so that progress bars appear while they run.
        let is_end = |&byte: &u8| byte == b'\n' || byte == b'\r' && stream.label.is_empty();
        let complete = stream.pending.iter().rposition(is_end).map_or(0, |at| at + 1);
        let len = stream.pending.len();
        stream.flush(if stream.is_unbuffered || len - complete > CHUNK_BYTES { len } else { complete })
    }

    /// Writes the incomplete last lines of a task that has exited.
    pub(super) fn finish(&mut self, rank: u32) -> io::Result<()> {
        self.streams(rank)?.iter_mut().try_for_each(|stream| {
            if !stream.label.is_empty() && (stream.is_mid_line || !stream.pending.is_empty()) {
                stream.pending.push(b'\n');
            }
            stream.flush(stream.pending.len())
        })
    }
}

impl TaskStream {
    fn flush(&mut self, len: usize) -> io::Result<()> {
        let (mut file, mut batch) = (&*self.file, Vec::new());
        for line in self.pending[..len].split_inclusive(|&byte| byte == b'\n') {
            if batch.len() + self.label.len() + line.len() > ATOMIC_BYTES {
                file.write_all(&batch)?;
                batch.clear();
            }
            if !self.is_mid_line {
                batch.extend_from_slice(self.label.as_bytes());
            }
            batch.extend_from_slice(line);
            self.is_mid_line = !line.ends_with(b"\n");
        }
        self.pending.drain(..len);
        file.write_all(&batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaved_writes_give_whole_labelled_lines() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, "old").expect("write");
        let pair = [(); 2].map(|()| Destination::File(file.path().to_owned()));
        let style = OutputStyle { appends: false, labels: true, is_unbuffered: false };
        let mut output = StepOutput::open(&[pair.clone(), pair], style).expect("open");
        for (rank, text) in [(0, "a"), (1, "b\nc"), (0, "a\n\n")] {
            output.write(rank, Stream::Stdout, text.as_bytes()).expect("write");
        }
        (0..2).try_for_each(|rank| output.finish(rank)).expect("finish");
        assert_eq!(std::fs::read_to_string(&file).expect("read"), "1: b\n0: aa\n0: \n1: c\n");
    }
}
