//! `kos snap receive`: applies a snapshot stream to a directory, after checking that the stream matches the
//! directory's state.
//!
//! The command records its progress in an extended attribute of the directory, so that an interrupted
//! transfer can resume. Such a checkpoint covers only changes that are already durable.

use super::apply::ReceiveTarget;
use super::attributes::grant_owner_access;
use super::destination::{self, RecoveryPoints, TransferState, mark, set_mark};
use super::missing::{self, MissingPaths};
use super::stream::{FrameReader, Lack, Snapshot, StreamHeader, StreamOp, StreamPosition};
use super::{Receive, age, bucket, bytes, standby};
use crate::cli::{Exit, Failure, Outcome, print_error, print_line, shell_quote};
use crate::files::beneath::by_descriptor;
use crate::files::snapshot_paths::VersionedPath;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, IsTerminal as _, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// The interval between checkpoints, which bounds the work that is lost if the process is killed.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

/// The decision on how to handle an incoming stream.
#[derive(Debug, PartialEq, Eq)]
enum StreamDecision {
    /// Apply the stream, starting at this position.
    Accept(StreamPosition),
    AlreadyReceived,
    /// Reject the stream for this reason.
    Refuse(String),
}

/// Returns a message with the command that resumes the transfer.
fn resume_advice(head: &StreamHeader) -> String {
    let since = head.since.as_ref().map(|since| format!(" --since {since}")).unwrap_or_default();
    format!("to resume, run: kos snap send {}{since} --resume {}", head.snapshot, head.from)
}

fn decide(mark: Option<&TransferState>, is_empty: bool, head: &StreamHeader) -> StreamDecision {
    let (snapshot, start) = (&head.snapshot, StreamPosition::default());
    let why = match (mark, &head.since) {
        (Some(TransferState::Promoting | TransferState::Promoted(_)), _) => destination::PROMOTED.to_owned(),
        (Some(TransferState::Gets(begun)), _) if begun.plan == head.plan && head.from <= begun.from => {
            return StreamDecision::Accept(begun.from);
        }
        (Some(TransferState::Gets(begun)), _) => {
            format!("has an incomplete transfer of {}; {}", begun.snapshot, resume_advice(begun))
        }
        (Some(TransferState::Has(received)), _) if received == snapshot => {
            return StreamDecision::AlreadyReceived;
        }
        (Some(TransferState::Has(received)), Some(since))
            if received != since && received.name == since.name =>
        {
            format!(
                "holds a different snapshot that was also named {received}; omit --since and use a new directory"
            )
        }
        (Some(TransferState::Has(received)), since) if since.as_ref() != Some(received) => {
            format!(
                "contains the snapshot {received}; run: kos snap send {snapshot} --since {received}, or use a new directory"
            )
        }
        (None, _) if !is_empty => {
            "is not empty and has never received a snapshot; use a new directory".to_owned()
        }
        (None, Some(since)) => format!("does not have {since}; send that snapshot first, or omit --since"),
        _ if head.from != start => "has no partial transfer of this stream; omit --resume".to_owned(),
        _ => return StreamDecision::Accept(start),
    };
    StreamDecision::Refuse(why)
}

pub(super) fn run(mount: &Path, args: &Receive) -> Outcome {
    match (args.address.as_deref(), args.identity.as_deref()) {
        (Some(address), identity) => {
            bucket::download(mount, address, &args.server, identity, |input| receive(args, input))
        }
        (None, Some(identity)) => age::decrypt(identity, Stdio::inherit(), |input| receive(args, input)),
        (None, None) => receive(args, io::stdin().lock()),
    }
}

/// Applies the snapshot stream `input` to the destination directory.
fn receive(args: &Receive, input: impl Read) -> Outcome {
    let (dir, address) = (args.dir.as_path(), args.address.as_deref());
    let (shown, failed) = (dir.display(), |error: io::Error| Failure::io("receive into", dir, &error));
    let begun = match address.is_none() && io::stdin().is_terminal() {
        true => Err(io::Error::other("it is a terminal; run: kos snap send NAME | kos snap receive DIR")),
        false => FrameReader::begin(input),
    };
    let (mut stream, head) = begun.map_err(|error| {
        // Include the directory's state, so that a user who has lost the resume command can get it again.
        let more = match mark(dir) {
            Ok(Some(TransferState::Gets(begun))) => {
                format!(
                    "; {shown} has an incomplete transfer of {}; {}",
                    begun.snapshot,
                    resume_advice(&begun)
                )
            }
            Ok(Some(TransferState::Has(received))) => format!("; {shown} contains the snapshot {received}"),
            _ => String::new(),
        };
        Failure::new(format!("cannot read {}: {error}{more}", address.unwrap_or("the standard input")))
    })?;
    if args.snapshot {
        // Refuse a directory that snapshots do not cover before creating it.
        VersionedPath::resolve(dir)?;
    }
    let top = open_and_lock(dir).map_err(failed)?;
    let preserve = || if args.snapshot { RecoveryPoints::of(dir)?.preserve() } else { Ok(()) };
    let is_empty = fs::read_dir(dir).map_err(failed)?.next().is_none();
    let decision = decide(mark(&by_descriptor(&top)).map_err(failed)?.as_ref(), is_empty, &head);
    if args.snapshot && !matches!(decision, StreamDecision::Refuse(_)) {
        standby::protect(dir, &top)?;
    }
    let from = match decision {
        StreamDecision::Accept(from) => from,
        StreamDecision::AlreadyReceived => {
            // Consume the rest of the stream, so that the sender does not fail with a broken pipe.
            if address.is_none() {
                stream.skip_to_end().map_err(failed)?;
            }
            drop(stream);
            preserve()?;
            return report(dir, &head.snapshot, "already contains");
        }
        StreamDecision::Refuse(why) => return Err(Failure::new(format!("{shown} {why}"))),
    };
    if let Some(since) = head.since.as_ref().filter(|_| !stream.may_skip) {
        let lacks = MissingPaths::load(dir, since).map_err(failed)?.describe(dir);
        if let Some(lacks) = lacks {
            return Err(Failure::new(format!(
                "in {shown}, {lacks}; only `kos snap mirror` can send them again"
            )));
        }
    }
    // The previous receiver may have stopped before it took its snapshot.
    preserve()?;
    let held = format!(".kos-receive-{}", &blake3::Hash::from(head.plan).to_hex()[..16]);
    let target = ReceiveTarget::new(top.try_clone().map_err(failed)?, &held);
    let mut receiver = SnapshotReceiver {
        top,
        target,
        missing: MissingPaths::load(dir, &head.snapshot).map_err(failed)?,
        unsaved_missing: 0,
        skipped_step: None,
        head: StreamHeader { from, ..head },
        checkpointed: from,
        current_path: Vec::new(),
    };
    grant_owner_access(&by_descriptor(&receiver.top).join("."))
        .and_then(|()| receiver.checkpoint())
        .map_err(failed)?;
    if let Err(error) = receiver.apply_all(&mut stream) {
        let path = dir.join(OsStr::from_bytes(&receiver.current_path));
        let checkpoint_error =
            receiver.checkpoint().err().map(|error| format!("; the last bytes could not be synced: {error}"));
        let advice = match address {
            Some(_) => "to resume, run the same command again".to_owned(),
            None if args.identity.is_some() => {
                resume_advice(&StreamHeader { from: receiver.checkpointed, ..receiver.head })
                    + " --encrypt-to RECIPIENT"
            }
            None => resume_advice(&StreamHeader { from: receiver.checkpointed, ..receiver.head }),
        };
        return Err(Failure::new(format!(
            "{}: {error}{}; {advice}",
            path.display(),
            checkpoint_error.unwrap_or_default()
        )));
    }
    // Dropping the stream erases its progress bar.
    drop(stream);
    preserve()?;
    report(dir, &receiver.head.snapshot, "now matches")
}

fn report(dir: &Path, snapshot: &Snapshot, verb: &str) -> Outcome {
    let missing = MissingPaths::load(dir, snapshot).map_err(|error| Failure::io("read", dir, &error))?;
    match missing.describe(dir) {
        None => print_line(format_args!("{} {verb} the snapshot {snapshot}", dir.display())),
        Some(lacks) => {
            print_line(format_args!("{} has received the snapshot {snapshot}, but {lacks}", dir.display()))
        }
    }
    Ok(Exit::Done)
}

/// Decides what a mirror's copy lacks after an operation has failed. Returns `None` if the failure concerns more than
/// one entry, as a full disk does.
fn lack_after(op: &StreamOp, error: &io::Error) -> Option<Lack> {
    match (op, error.kind()) {
        (StreamOp::Barrier | StreamOp::Cleanup | StreamOp::End, _) => None,
        (
            _,
            ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::IsADirectory | ErrorKind::InvalidData,
        ) => Some(Lack::Contents),
        // A user runs the file or keeps it open. The next transfer replaces it with a new file.
        (_, ErrorKind::ExecutableFileBusy | ErrorKind::ResourceBusy) => Some(Lack::Contents),
        (StreamOp::Place(..) | StreamOp::Link(..), ErrorKind::CrossesDevices) => Some(Lack::Contents),
        (StreamOp::Checksum(_), _) if bytes::is_lost(error) => Some(Lack::Contents),
        (
            StreamOp::Attributes(..),
            ErrorKind::InvalidInput
            | ErrorKind::Unsupported
            | ErrorKind::ArgumentListTooLong
            | ErrorKind::QuotaExceeded,
        ) => Some(Lack::Attributes),
        _ => None,
    }
}

/// Opens the destination directory, creating it if necessary, and locks it against other receivers on this
/// machine.
fn open_and_lock(dir: &Path) -> io::Result<File> {
    match fs::create_dir(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    destination::lock(dir)
}

struct SnapshotReceiver {
    top: File,
    target: ReceiveTarget,
    /// The stream's header. Its `from` field holds the current position in the stream, and advances as
    /// operations are applied.
    head: StreamHeader,
    /// The position of the last durable checkpoint.
    checkpointed: StreamPosition,
    /// The path that is being processed, relative to the destination, for error messages.
    current_path: Vec<u8>,
    /// The paths that the directory lacks of the incoming snapshot.
    missing: MissingPaths,
    /// The number of additions to `missing` since it was stored.
    unsaved_missing: usize,
    /// The step whose remaining operations are left out, because its entry is missing.
    skipped_step: Option<u64>,
}

impl SnapshotReceiver {
    fn apply_all(&mut self, stream: &mut FrameReader<impl Read>) -> io::Result<()> {
        let mut last_checkpoint = Instant::now();
        loop {
            let (step, op): (u64, StreamOp) = stream.frame().inspect_err(|_| self.current_path.clear())?;
            if step < self.head.from.step || self.skipped_step == Some(step) {
                continue;
            }
            self.head.from = self.head.from.max(StreamPosition { step, byte: 0 });
            let mut applied = self.apply(&op, &stream.data);
            let exceeds_quota = applied.as_ref().is_err_and(|error| error.kind() == ErrorKind::QuotaExceeded);
            // The quota of one user must not stop a mirror. The file stays root's until its owner has room.
            if stream.may_skip && exceeds_quota && matches!(op, StreamOp::Write(_)) {
                applied = self.target.take_over_file().and_then(|()| self.apply(&op, &stream.data));
            }
            if stream.may_skip { self.continue_after(&op, applied) } else { applied }?;
            match op {
                StreamOp::End => {
                    self.sync()?;
                    self.mark(&TransferState::Has(self.head.snapshot.clone()))?;
                    return missing::remove_others(&by_descriptor(&self.top), Some(&self.head.snapshot));
                }
                StreamOp::Barrier => self.checkpoint()?,
                _ if last_checkpoint.elapsed() >= CHECKPOINT_INTERVAL => {
                    self.checkpoint()?;
                    last_checkpoint = Instant::now();
                }
                _ => {}
            }
        }
    }

    fn apply(&mut self, op: &StreamOp, data: &[u8]) -> io::Result<()> {
        if !matches!(op, StreamOp::Write(_) | StreamOp::Hole(..) | StreamOp::Checksum(_)) {
            self.current_path = op.path().cloned().unwrap_or_default();
        }
        let done = self.target.apply(op, data, self.head.from.byte);
        let byte = &mut self.head.from.byte;
        match op {
            StreamOp::Write(at) if done.is_ok() => *byte = at.saturating_add(data.len() as u64).max(*byte),
            // After a checksum mismatch, move the resume position back to the start of this file. A mismatch
            // means that the destination's copy was modified. The user has to restore the previous contents
            // of that copy. The resumed transfer must then apply all changes to the file again.
            StreamOp::Checksum(_) if done.is_err() => *byte = 0,
            _ => {}
        }
        done
    }

    /// Keeps a mirror's stream going after the sender has skipped an entry, or after one entry could not be changed.
    fn continue_after(&mut self, op: &StreamOp, applied: io::Result<()>) -> io::Result<()> {
        let lack = match (op, applied.or_else(|error| self.retry_without_stray(op, error))) {
            (StreamOp::Skip(_, lack), _) => *lack,
            (_, Ok(())) => return Ok(()),
            // A directory quota forbids the link, so the file is sent again under its new name.
            (StreamOp::Hold(path, _), Err(error))
                if error.kind() == ErrorKind::CrossesDevices && !self.target.is_dir(path) =>
            {
                return Ok(());
            }
            (_, Err(error)) => {
                let Some(lack) = lack_after(op, &error) else { return Err(error) };
                if lack == Lack::Attributes && self.missing.paths.len() < missing::NAMED_MAX {
                    let path = shell_quote(OsStr::from_bytes(&self.current_path));
                    print_error(format_args!("cannot set the attributes of {path}: {error}"));
                }
                lack
            }
        };
        // These paths belong to the old snapshot. If the new one needs the entry, a later operation fails.
        if matches!(op, StreamOp::Hold(..) | StreamOp::Remove(_)) {
            return Ok(());
        }
        self.missing.add(self.target.first_missing(&self.current_path), lack)?;
        self.unsaved_missing += 1;
        if lack == Lack::Contents {
            self.skipped_step = Some(self.head.from.step);
            self.target.abandon_file()?;
        }
        Ok(())
    }

    fn retry_without_stray(&mut self, op: &StreamOp, error: io::Error) -> io::Result<()> {
        use ErrorKind::{AlreadyExists, DirectoryNotEmpty, IsADirectory, NotADirectory};
        let is_in_the_way =
            matches!(error.kind(), AlreadyExists | DirectoryNotEmpty | IsADirectory | NotADirectory);
        let Some(path) = op.path().filter(|_| is_in_the_way) else { return Err(error) };
        let Some(moved) = self.target.set_aside(path)? else { return Err(error) };
        let path = shell_quote(OsStr::from_bytes(path));
        print_error(format_args!(
            "{path} held files that were not received; it was moved to {moved} in the copy"
        ));
        self.target.apply(op, &[], self.head.from.byte)
    }

    /// Makes the changes durable, along with the list of what is missing.
    fn sync(&mut self) -> io::Result<()> {
        if self.unsaved_missing > 0 {
            self.missing.save(&by_descriptor(&self.top), &self.head.snapshot)?;
            self.unsaved_missing = 0;
        }
        self.target.sync()
    }

    /// Syncs all changes, then records the current position in the directory's attribute.
    fn checkpoint(&mut self) -> io::Result<()> {
        self.sync()?;
        self.mark(&TransferState::Gets(self.head.clone()))?;
        self.checkpointed = self.head.from;
        Ok(())
    }

    fn mark(&self, state: &TransferState) -> io::Result<()> {
        // The directory's lock does not exclude a promotion on another machine.
        if matches!(
            mark(&by_descriptor(&self.top))?,
            Some(TransferState::Promoting | TransferState::Promoted(_))
        ) {
            return Err(io::Error::other(format!("the directory {}", destination::PROMOTED)));
        }
        set_mark(&self.top, state)
    }
}
