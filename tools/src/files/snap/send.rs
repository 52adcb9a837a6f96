//! `kos snap send`: prepares the transfer of a snapshot, and directs its stream to a pipe, a file or a bucket.

use super::missing::MissingPaths;
use super::plan::{PlanStep, plan};
use super::sender::SnapshotSender;
use super::stream::{FrameWriter, Hash, Snapshot, StreamHeader, StreamPosition};
use super::tree::SnapshotTree;
use super::{Send, age, bucket};
use crate::cli::{Exit, Failure, Outcome, shell_quote};
use crate::files::snapshot_paths::{SNAPSHOTS, no_such_snapshot};
use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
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
    let transfer = Transfer::plan((snapshot, top), since, args.resume.unwrap_or_default(), None)?;
    let data_bytes = transfer.data_bytes();
    let write = |out: &mut dyn Write| {
        age::encrypt(&args.encrypt_to, out, |plain| transfer.write(mount, plain).map(|_| Exit::Done))
    };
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
    /// For a mirror, the inodes of `old` that the copy lacks.
    absent: Option<HashSet<u64>>,
}

impl Transfer {
    /// Compares two directories, each of which is given with the snapshot that contains it. With `missing`, the
    /// stream is a mirror's: it includes those paths, and skips what cannot be read.
    pub(super) fn plan(
        (snapshot, top): (Snapshot, PathBuf),
        since: Option<(Snapshot, PathBuf)>,
        from: StreamPosition,
        missing: Option<&MissingPaths>,
    ) -> Outcome<Self> {
        let read = |top: &Path| SnapshotTree::read(top, missing.is_some());
        let mut old = since.as_ref().map(|(_, top)| read(top)).transpose()?.unwrap_or_default();
        let new = read(&top)?;
        let absent = missing.map(|missing| old.apply_missing(missing));
        let steps = plan(&old.entries, &new.entries, &absent.clone().unwrap_or_default());
        let since = since.map(|(since, _)| since);
        if from.step > steps.len() as u64 {
            return Err(Failure::new(
                "the --resume position belongs to another stream; run the exact command that `kos snap receive` printed",
            ));
        }
        let head = StreamHeader { plan: hash(&snapshot, since.as_ref(), &steps), snapshot, since, from };
        Ok(Self { head, old, new, steps, absent })
    }

    /// Returns an upper bound on the file data in the stream.
    fn data_bytes(&self) -> u64 {
        let sent = self.steps.iter().filter_map(|step| match *step {
            PlanStep::Make(nth) | PlanStep::Change(nth, _) => Some(nth),
            _ => None,
        });
        sent.map(|nth| self.new.entries[nth].stamp.2).fold(0, u64::saturating_add)
    }

    /// Writes the stream. Returns the number of entries that were skipped.
    pub(super) fn write(self, mount: &Path, out: &mut dyn Write) -> Outcome<usize> {
        let Self { head, old, new, steps, absent } = self;
        let out = FrameWriter::begin(BufWriter::with_capacity(BUFFER_BYTES, out), &head, absent.is_some());
        let mut sender = SnapshotSender::new((&old, &new), absent, out.map_err(unwritten)?, head.from);
        for &step in &steps[head.from.step as usize..] {
            sender.step(step).map_err(|error| match step.new_entry() {
                Some(nth) if !sender.write_failed => Failure::io("read", &new.path(nth), &error),
                _ => unwritten(error),
            })?;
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
        sender.end().map_err(unwritten)
    }
}

fn unwritten(error: io::Error) -> Failure {
    Failure::new(format!("cannot write the stream: {error}"))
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
