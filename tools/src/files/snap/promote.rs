//! `kos snap promote`: returns a received directory to its last complete snapshot, and closes it to streams.
//!
//! An incomplete transfer is undone by a local stream, from a snapshot of the directory's current state to the
//! complete snapshot. The command can therefore be repeated after an interruption at any point.

use super::apply::ReceiveTarget;
use super::destination::{
    RecoveryPoints, TransferState, create_snapshot, delete_snapshot, lock, mark, set_mark,
};
use super::missing::MissingPaths;
use super::send::{Transfer, find};
use super::standby;
use super::stream::{FrameReader, Hash, Snapshot, StreamHeader, StreamOp, StreamPosition};
use crate::cli::{Exit, Failure, Outcome, print_error, print_line};
use crate::files::snapshot_paths::SNAPSHOTS;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::panic::resume_unwind;
use std::path::Path;
use std::thread;

pub(super) fn run(dir: &Path) -> Outcome {
    let failed = |error: io::Error| Failure::io("promote", dir, &error);
    let top = lock(dir).map_err(failed)?;
    let received = match mark(dir).map_err(failed)? {
        None => return Err(Failure::new(format!("{} has never received a snapshot", dir.display()))),
        Some(TransferState::Has(received) | TransferState::Promoted(received)) => received,
        Some(TransferState::Gets(_) | TransferState::Promoting) => {
            let points = RecoveryPoints::of(dir)?;
            let (name, received) = last_complete(&points, None)?;
            roll_back(&points, &top, &name, || set_mark(&top, &TransferState::Promoting))?;
            received
        }
    };
    set_mark(&top, &TransferState::Promoted(received.clone())).map_err(failed)?;
    standby::release(&top).map_err(failed)?;
    if let Some(lacks) = MissingPaths::load(dir, &received).map_err(failed)?.describe(dir) {
        print_error(format_args!("warning: {lacks}; `kos history` lists their earlier versions"));
    }
    let taken = kos_types::utc(received.taken.0);
    print_line(format_args!("{} was promoted at the snapshot {received}, taken {taken}Z", dir.display()));
    Ok(Exit::Done)
}

/// Undoes an incomplete transfer whose snapshot the sender no longer has, so that the mirror can continue.
pub(super) fn revert(dir: &Path) -> Outcome {
    let failed = |error: io::Error| Failure::io("roll back", dir, &error);
    let top = lock(dir).map_err(failed)?;
    if let Some(TransferState::Gets(begun)) = mark(dir).map_err(failed)? {
        let points = RecoveryPoints::of(dir)?;
        let (name, received) = last_complete(&points, begun.since.as_ref())?;
        // No stream has this plan, so none can resume the half-undone transfer.
        let unresumable = TransferState::Gets(StreamHeader { plan: Hash::default(), ..begun });
        roll_back(&points, &top, &name, || set_mark(&top, &unresumable))?;
        if mark(dir).map_err(failed)? == Some(unresumable) {
            set_mark(&top, &TransferState::Has(received)).map_err(failed)?;
        }
    }
    Ok(Exit::Done)
}

/// Finds the local snapshot of the last complete transfer, which is that of `since` if it is known.
fn last_complete(points: &RecoveryPoints, since: Option<&Snapshot>) -> Outcome<(OsString, Snapshot)> {
    let (mut all, prefix) = (points.dir.snapshots()?, points.prefix());
    // The receiver's own snapshot holds the last transfer, whatever the clock said at the time.
    all.sort_by_key(|local| !local.name.as_encoded_bytes().starts_with(prefix.as_bytes()));
    for local in all {
        if let Some(received) = points.complete_in(&local.name)?
            && since.is_none_or(|since| *since == received)
        {
            return Ok((local.name, received));
        }
    }
    Err(Failure::new(format!(
        "{} has an incomplete transfer, and no snapshot holds a complete one; finish the transfer first",
        points.dir.path.display()
    )))
}

/// `begin` records that the directory is about to change.
fn roll_back(
    points: &RecoveryPoints,
    top: &File,
    complete: &OsString,
    begin: impl FnOnce() -> io::Result<()>,
) -> Outcome<()> {
    let failed = |error: io::Error| Failure::io("roll back", &points.dir.path, &error);
    let version = |name: &OsString| {
        find(&points.mount, name).map(|(snapshot, _)| (snapshot, points.dir.in_snapshot(name)))
    };
    let partial = OsString::from(format!("promoting-{}", points.ino));
    let partial_path = points.mount.join(SNAPSHOTS).join(&partial);
    delete_snapshot(&partial_path)?;
    create_snapshot(&partial_path)?;
    begin().map_err(failed)?;
    let transfer =
        Transfer::plan(version(complete)?, Some(version(&partial)?), StreamPosition::default(), None)?;
    let (reader, mut writer) = io::pipe().map_err(failed)?;
    let results = thread::scope(|scope| {
        let sender = scope.spawn(move || transfer.write(&points.mount, &mut writer));
        let applied = apply(top, BufReader::new(reader)).map_err(failed);
        [applied, sender.join().unwrap_or_else(|panic| resume_unwind(panic)).map(drop)]
    });
    // A failure at either end of the pipe also fails the other end, so report both.
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).map(|failure| failure.message).collect();
    if !errors.is_empty() {
        return Err(Failure::new(format!("{}; fix the cause and repeat the command", errors.join("; "))));
    }
    delete_snapshot(&partial_path)
}

fn apply(top: &File, input: impl Read) -> io::Result<()> {
    let (mut stream, head) = FrameReader::begin(input)?;
    let held = format!(".kos-promote-{}", &blake3::Hash::from(head.plan).to_hex()[..16]);
    let mut target = ReceiveTarget::new(top.try_clone()?, &held);
    loop {
        let (_, op): (u64, StreamOp) = stream.frame()?;
        if op == StreamOp::End {
            return target.sync();
        }
        target.apply(&op, &stream.data, 0)?;
    }
}
