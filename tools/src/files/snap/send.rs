//! `kos snap send`: writes a snapshot as a stream. The `plan` module computes the steps that the
//! receiver must perform. This module encodes each step, along with the file data and attributes that it
//! needs.

use super::plan::{PlanStep, plan};
use super::stream::{FrameWriter, Hash, Snapshot, StreamHeader, StreamOp, StreamPosition};
use super::tree::SnapshotTree;
use super::{Send, age, attributes, bucket, bytes};
use crate::cli::{Exit, Failure, Outcome, shell_quote};
use crate::files::snapshot_paths::{SNAPSHOTS, no_such_snapshot};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::os::fd::AsFd as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

/// The size of the output buffer, which combines small frames into one write.
const BUFFER_BYTES: usize = 64 << 10;

pub(super) fn run(mount: &Path, args: &Send) -> Outcome {
    let (snapshot, top) = find(mount, &args.name)?;
    let since = args.since.as_ref().map(|name| find(mount, name)).transpose()?;
    if args.address.is_none() && io::stdout().is_terminal() {
        let name = shell_quote(&args.name);
        let how =
            format!("kos snap send {name} > FILE, or kos snap send {name} | ssh HOST kos snap receive DIR");
        return Err(Failure::new(format!("refusing to write a binary stream to a terminal; use: {how}")));
    }
    let transfer = Transfer::plan((snapshot, top), since, args.resume.unwrap_or_default())?;
    let data_bytes = transfer.data_bytes();
    let write =
        |out: &mut dyn Write| age::encrypt(&args.encrypt_to, out, |plain| transfer.write(mount, plain));
    match &args.address {
        Some(address) => bucket::upload(mount, address, &args.server, data_bytes, write),
        // Write to the descriptor directly, to avoid the line buffering of `Stdout`.
        None => write(&mut File::from(io::stdout().as_fd().try_clone_to_owned().map_err(unwritten)?)),
    }
}

/// A stream that is ready to be written.
pub(super) struct Transfer {
    head: StreamHeader,
    old: SnapshotTree,
    new: SnapshotTree,
    steps: Vec<PlanStep>,
}

impl Transfer {
    /// Compares two directories, each of which is given with the snapshot that contains it.
    pub(super) fn plan(
        (snapshot, top): (Snapshot, PathBuf),
        since: Option<(Snapshot, PathBuf)>,
        from: StreamPosition,
    ) -> Outcome<Self> {
        let old = since.as_ref().map(|(_, top)| SnapshotTree::read(top)).transpose()?.unwrap_or_default();
        let new = SnapshotTree::read(&top)?;
        let steps = plan(&old.entries, &new.entries);
        let since = since.map(|(since, _)| since);
        if from.step > steps.len() as u64 {
            return Err(Failure::new(
                "the --resume position belongs to another stream; run the exact command that `kos snap receive` printed",
            ));
        }
        let head = StreamHeader { plan: hash(&snapshot, since.as_ref(), &steps), snapshot, since, from };
        Ok(Self { head, old, new, steps })
    }

    /// Returns an upper bound on the file data in the stream.
    fn data_bytes(&self) -> u64 {
        let sent = self.steps.iter().filter_map(|step| match *step {
            PlanStep::Make(nth) | PlanStep::Change(nth, _) => Some(nth),
            _ => None,
        });
        sent.map(|nth| self.new.entries[nth].stamp.2).fold(0, u64::saturating_add)
    }

    pub(super) fn write(self, mount: &Path, out: &mut dyn Write) -> Outcome {
        write_stream(mount, &self.head, (self.old, self.new), &self.steps, out)
    }
}

fn unwritten(error: io::Error) -> Failure {
    Failure::new(format!("cannot write the stream: {error}"))
}

fn write_stream(
    mount: &Path,
    head: &StreamHeader,
    (old, new): (SnapshotTree, SnapshotTree),
    steps: &[PlanStep],
    out: &mut dyn Write,
) -> Outcome {
    let out = FrameWriter::begin(BufWriter::with_capacity(BUFFER_BYTES, out), head).map_err(unwritten)?;
    let mut sender = SnapshotSender { old, new, out, at: head.from, write_failed: false };
    for &step in &steps[head.from.step as usize..] {
        sender.step(step).map_err(|error| match step {
            PlanStep::Make(nth) | PlanStep::Change(nth, _) | PlanStep::Attributes(nth)
                if !sender.write_failed =>
            {
                Failure::io("read", &sender.new.path(nth), &error)
            }
            _ => unwritten(error),
        })?;
        sender.at = StreamPosition { step: sender.at.step + 1, byte: 0 };
    }
    // Check that no snapshot was deleted and recreated under the same name during the transfer. The stream
    // could then contain a mix of data from the old and the new snapshot.
    for sent in head.since.iter().chain([&head.snapshot]) {
        if find(mount, OsStr::from_bytes(&sent.name))?.0 != *sent {
            return Err(Failure::new(format!(
                "the snapshot {sent} was replaced during the transfer; send it again, into a new directory"
            )));
        }
    }
    sender.send_op(&StreamOp::End).and_then(|()| sender.out.end()).map_err(unwritten)?;
    Ok(Exit::Done)
}

/// Returns the identity and root directory of the snapshot `name`.
pub(super) fn find(mount: &Path, name: &OsStr) -> Outcome<(Snapshot, PathBuf)> {
    let (all, mut parts) = (mount.join(SNAPSHOTS), Path::new(name).components());
    let none = || no_such_snapshot(name);
    let (Some(Component::Normal(name)), None) = (parts.next(), parts.next()) else { return Err(none()) };
    let top = all.join(name);
    match fs::metadata(&top) {
        Ok(found) => {
            Ok((Snapshot { name: name.as_bytes().to_vec(), taken: (found.ctime(), found.ctime_nsec()) }, top))
        }
        Err(_) if !all.exists() => Err(Failure::new(format!(
            "{} is not a full kosfs mount; give the mount point with --mount",
            mount.display()
        ))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(none()),
        Err(error) => Err(Failure::io("access", &top, &error)),
    }
}

fn hash(snapshot: &Snapshot, since: Option<&Snapshot>, steps: &[PlanStep]) -> Hash {
    let mut hasher = blake3::Hasher::new();
    hasher.update(format!("{snapshot:?} {since:?}").as_bytes());
    for step in steps {
        hasher.update(format!("{step:?}").as_bytes());
    }
    hasher.finalize().into()
}

struct SnapshotSender<'a> {
    old: SnapshotTree,
    new: SnapshotTree,
    out: FrameWriter<BufWriter<&'a mut dyn Write>>,
    at: StreamPosition,
    /// True if writing the stream failed, as opposed to reading a file.
    write_failed: bool,
}

impl SnapshotSender<'_> {
    fn send_op(&mut self, op: &StreamOp) -> io::Result<()> {
        self.send_op_with_data(op, &[])
    }

    fn send_op_with_data(&mut self, op: &StreamOp, data: &[u8]) -> io::Result<()> {
        self.out.frame(&(self.at.step, op), data).inspect_err(|_| self.write_failed = true)
    }

    fn step(&mut self, step: PlanStep) -> io::Result<()> {
        let op = match step {
            PlanStep::Hold(nth) => StreamOp::Hold(self.old.relative_path(nth), self.old.entries[nth].ino),
            PlanStep::Remove(nth) => StreamOp::Remove(self.old.relative_path(nth)),
            PlanStep::Turn => StreamOp::Barrier,
            PlanStep::Place(nth) => StreamOp::Place(self.new.relative_path(nth), self.new.entries[nth].ino),
            PlanStep::Link(nth, first) => {
                StreamOp::Link(self.new.relative_path(nth), self.new.relative_path(first))
            }
            PlanStep::Make(nth) if self.new.entries[nth].is_dir => {
                StreamOp::Directory(self.new.relative_path(nth))
            }
            PlanStep::Make(nth) => return self.send_inode(nth, None),
            PlanStep::Change(nth, was) => return self.send_inode(nth, Some(was)),
            PlanStep::Attributes(nth) => return self.send_inode(nth, Some(nth)),
            PlanStep::Tidy => StreamOp::Cleanup,
        };
        self.send_op(&op)
    }

    /// Sends a file's new or changed contents, and then its attributes. `nth` is the file's index in the new
    /// tree. `was` is its index in the old tree, or `None` if the file is new.
    fn send_inode(&mut self, nth: usize, was: Option<usize>) -> io::Result<()> {
        let (short, relative) = (self.new.resolve(nth)?, self.new.relative_path(nth));
        let path = short.to_path_buf();
        let found = fs::symlink_metadata(&path)?;
        if found.is_file() {
            let old = was.map(|was| File::open(&*self.old.resolve(was)?)).transpose()?;
            self.send_op(&StreamOp::File {
                path: relative.clone(),
                size: found.len(),
                is_new: old.is_none(),
            })?;
            self.send_contents(&File::open(&path)?, old.as_ref())?;
        } else if was.is_none() && found.is_symlink() {
            self.send_op(&StreamOp::Symlink(
                relative.clone(),
                fs::read_link(&path)?.into_os_string().into_vec(),
            ))?;
        } else if was.is_none() {
            self.send_op(&StreamOp::Special(relative.clone(), found.mode(), found.rdev()))?;
        }
        self.send_op(&StreamOp::Attributes(relative, attributes::read(&path, &found)?))
    }

    /// Sends the ranges of `new` that differ from `old`, in order of offset.
    fn send_contents(&mut self, new: &File, old: Option<&File>) -> io::Result<()> {
        let (size, old_size) =
            (new.metadata()?.len(), old.map_or(Ok(0), |old| old.metadata().map(|old| old.len()))?);
        let mut at = self.at.byte;
        let mut differs = at > 0 || size != old_size;
        while at < size {
            let data = bytes::next_data_range(new, at, size)?.unwrap_or(size..size);
            if let Some(old) = old
                && bytes::next_data_range(old, at, data.start)?.is_some()
            {
                self.send_op(&StreamOp::Hole(at, data.start - at))?;
                differs = true;
            }
            at = data.end;
            for piece in bytes::pieces(data) {
                let contents = bytes::read(new, size, piece)?;
                let ranges = match old {
                    Some(old) => bytes::differences(&bytes::read(old, old_size, piece)?, &contents),
                    None => std::iter::once(0..contents.len()).collect(),
                };
                for range in ranges {
                    self.send_op_with_data(&StreamOp::Write(piece.0 + range.start as u64), &contents[range])?;
                    differs = true;
                }
            }
        }
        // If only the changed ranges were sent, also send a checksum of the whole file. The receiver keeps
        // the other ranges from its own copy, and the checksum reveals whether someone has modified that
        // copy.
        if old.is_some() && differs {
            self.send_op(&StreamOp::Checksum(bytes::checksum(new)?))
        } else {
            Ok(())
        }
    }
}
