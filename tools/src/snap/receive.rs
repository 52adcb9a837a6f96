//! `kos snap receive`: checks that a stream fits the destination directory, applies it, and records
//! checkpoints in an attribute of that directory. A checkpoint covers only changes that are already durable.

use super::apply::Target;
use super::attributes::{self, MARK, by_descriptor, let_owner_in};
use super::stream::{Head, Op, Position, Reader, Snapshot};
use crate::cli::{Exit, Failure, Outcome, say};
use rustix::fs::{XattrFlags, fsetxattr};
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::fs::{self, File, TryLockError};
use std::io::{self, IsTerminal as _, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

/// The interval between checkpoints, which bounds the work that is lost if the process is killed.
const NOTE: Duration = Duration::from_secs(2);

/// The transfer state that a destination directory stores, as JSON, in an extended attribute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Mark {
    Has(Snapshot),
    /// A transfer is incomplete, and a stream with this header resumes it.
    Gets(Head),
}

/// The decision on how to handle an incoming stream.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// Apply the stream, starting at this position.
    Take(Position),
    IsThere,
    /// Reject the stream for this reason.
    Refuse(String),
}

/// Returns a message with the command that resumes the transfer.
fn resume(head: &Head) -> String {
    let since = head.since.as_ref().map(|since| format!(" --since {since}")).unwrap_or_default();
    format!("to resume, run: kos snap send {}{since} --resume {}", head.snapshot, head.from)
}

fn judge(mark: Option<&Mark>, is_empty: bool, head: &Head) -> Verdict {
    let (snapshot, start) = (&head.snapshot, Position::default());
    let why = match (mark, &head.since) {
        (Some(Mark::Gets(begun)), _) if begun.plan == head.plan && head.from <= begun.from => {
            return Verdict::Take(begun.from);
        }
        (Some(Mark::Gets(begun)), _) => {
            format!("has an incomplete transfer of {}; {}", begun.snapshot, resume(begun))
        }
        (Some(Mark::Has(has)), _) if has == snapshot => return Verdict::IsThere,
        (Some(Mark::Has(has)), Some(since)) if has != since && has.name == since.name => {
            format!(
                "holds a different snapshot that was also named {has}; omit --since and use a new directory"
            )
        }
        (Some(Mark::Has(has)), since) if since.as_ref() != Some(has) => {
            format!(
                "contains the snapshot {has}; run: kos snap send {snapshot} --since {has}, or use a new directory"
            )
        }
        (None, _) if !is_empty => {
            "is not empty and has never received a snapshot; use a new directory".to_owned()
        }
        (None, Some(since)) => format!("does not have {since}; send that snapshot first, or omit --since"),
        _ if head.from != start => "has no partial transfer of this stream; omit --resume".to_owned(),
        _ => return Verdict::Take(start),
    };
    Verdict::Refuse(why)
}

pub(super) fn run(dir: &Path) -> Outcome {
    let (shown, failed) = (dir.display(), |error: io::Error| Failure::at("receive into", dir, &error));
    let begun = match io::stdin().is_terminal() {
        true => Err(io::Error::other("it is a terminal; run: kos snap send NAME | kos snap receive DIR")),
        false => Reader::begin(io::stdin().lock()),
    };
    let (mut stream, head) = begun.map_err(|error| {
        // Include the directory's state, so that a user who has lost the resume command can get it again.
        let more = match mark(dir) {
            Ok(Some(Mark::Gets(begun))) => {
                format!("; {shown} has an incomplete transfer of {}; {}", begun.snapshot, resume(&begun))
            }
            Ok(Some(Mark::Has(has))) => format!("; {shown} contains the snapshot {has}"),
            _ => String::new(),
        };
        Failure::new(format!("cannot read the standard input: {error}{more}"))
    })?;
    let top = take(dir).map_err(failed)?;
    let is_empty = fs::read_dir(dir).map_err(failed)?.next().is_none();
    let from = match judge(mark(&by_descriptor(&top)).map_err(failed)?.as_ref(), is_empty, &head) {
        Verdict::Take(from) => from,
        Verdict::IsThere => {
            // Consume the rest of the stream, so that the sender does not fail with a broken pipe.
            drop(stream);
            io::copy(&mut io::stdin(), &mut io::sink()).map_err(failed)?;
            say(format_args!("{shown} already contains the snapshot {}", head.snapshot));
            return Ok(Exit::Done);
        }
        Verdict::Refuse(why) => return Err(Failure::new(format!("{shown} {why}"))),
    };
    let held = format!(".kos-receive-{}", &blake3::Hash::from(head.plan).to_hex()[..16]);
    let target = Target::new(top.try_clone().map_err(failed)?, &held);
    let mut receiver =
        Receiver { top, target, head: Head { from, ..head }, noted: from, subject: Vec::new() };
    let_owner_in(&by_descriptor(&receiver.top).join(".")).and_then(|()| receiver.note()).map_err(failed)?;
    if let Err(error) = receiver.all(&mut stream) {
        let path = dir.join(OsStr::from_bytes(&receiver.subject));
        let unnoted =
            receiver.note().err().map(|error| format!("; the last bytes could not be synced: {error}"));
        let goes_on = resume(&Head { from: receiver.noted, ..receiver.head });
        return Err(Failure::new(format!(
            "{}: {error}{}; {goes_on}",
            path.display(),
            unnoted.unwrap_or_default()
        )));
    }
    say(format_args!("{shown} now matches the snapshot {}", receiver.head.snapshot));
    Ok(Exit::Done)
}

/// Opens the destination directory, creating it if necessary, and locks it against other receivers on this
/// machine.
fn take(dir: &Path) -> io::Result<File> {
    match fs::create_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    let top = File::open(dir.join("."))?;
    match top.try_lock() {
        Err(TryLockError::WouldBlock) => {
            Err(io::Error::other("another `kos snap receive` is using the directory; wait for it or stop it"))
        }
        locked => locked.map(|()| top).map_err(io::Error::from),
    }
}

fn mark(dir: &Path) -> io::Result<Option<Mark>> {
    let unknown = |_| {
        io::Error::other(format!(
            "its attribute {MARK} was written by another version of kosfs; use a new directory"
        ))
    };
    let bytes = attributes::value(&dir.join("."), MARK.as_bytes())?;
    bytes.map(|bytes| serde_json::from_slice(&bytes).map_err(unknown)).transpose()
}

struct Receiver {
    top: File,
    target: Target,
    /// The stream's header, whose `from` field advances as operations are applied.
    head: Head,
    /// The position of the last durable checkpoint.
    noted: Position,
    /// The path that is being processed, relative to the destination, for error messages.
    subject: Vec<u8>,
}

impl Receiver {
    fn all(&mut self, stream: &mut Reader<impl Read>) -> io::Result<()> {
        let mut noted = Instant::now();
        loop {
            let (step, op): (u64, Op) = stream.frame().inspect_err(|_| self.subject.clear())?;
            if step < self.head.from.step {
                continue;
            }
            self.head.from = self.head.from.max(Position { step, byte: 0 });
            self.apply(&op, &stream.data)?;
            match op {
                Op::End => {
                    return self
                        .target
                        .sync()
                        .and_then(|()| self.mark(&Mark::Has(self.head.snapshot.clone())));
                }
                Op::Turn => self.note()?,
                _ if noted.elapsed() >= NOTE => {
                    self.note()?;
                    noted = Instant::now();
                }
                _ => {}
            }
        }
    }

    fn apply(&mut self, op: &Op, data: &[u8]) -> io::Result<()> {
        match op {
            Op::Hold(path, _)
            | Op::Remove(path)
            | Op::Place(path, _)
            | Op::Link(path, _)
            | Op::Directory(path)
            | Op::Symlink(path, _)
            | Op::Special(path, ..)
            | Op::File { path, .. }
            | Op::Attributes(path, _) => self.subject.clone_from(path),
            Op::Turn | Op::Tidy | Op::End => self.subject.clear(),
            Op::Write(_) | Op::Hole(..) | Op::Sum(_) => {}
        }
        let done = self.target.apply(op, data, self.head.from.byte);
        let byte = &mut self.head.from.byte;
        match op {
            Op::Write(at) if done.is_ok() => *byte = at.saturating_add(data.len() as u64).max(*byte),
            // After a checksum mismatch the user must restore the file, so a resumed transfer has to apply
            // all of its changes again.
            Op::Sum(_) if done.is_err() => *byte = 0,
            _ => {}
        }
        done
    }

    /// Syncs all changes, then records the current position in the directory's attribute.
    fn note(&mut self) -> io::Result<()> {
        self.target.sync()?;
        self.mark(&Mark::Gets(self.head.clone()))?;
        self.noted = self.head.from;
        Ok(())
    }

    fn mark(&self, mark: &Mark) -> io::Result<()> {
        fsetxattr(&self.top, MARK, &serde_json::to_vec(mark)?, XattrFlags::empty())?;
        self.top.sync_all()
    }
}
