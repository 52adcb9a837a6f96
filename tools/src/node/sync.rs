//! `kos sync`: calls fsync on the mount's root directory, which returns once all earlier writes are durable.

use crate::cli::progress::{Progress, Unit};
use crate::cli::{self, Exit, Failure, Outcome, print_line};
use crate::node::data_dir::{DataDir, DataDirCondition};
use crate::node::member::membership::LocalMembership;
use crate::node::status::reading::read_within;
use crate::process::daemon::DaemonProcess;
use crate::process::mounts;
use kos_fuse::probe::{self, ProbeOutcome};
use kos_types::mounts::{Filesystem, SOURCES_FILE};
use kos_types::{Losses, RecodingProgress};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The sync timeout. It is long because a machine with much RAM can have much data to write to a slow disk.
const SYNC_TIMEOUT: Duration = Duration::from_secs(300);
const SOURCES_TIMEOUT: Duration = Duration::from_secs(5);
const PROGRESS: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(50);
/// A conversion can fail once because of a concurrent change.
const RECODING_ATTEMPTS: u64 = 2;

pub(crate) fn run(args: &cli::Sync) -> Outcome {
    sync_additional_mounts(args)?;
    match mount_of(args) {
        // Any user may sync the mount, even without access to the data directory.
        Err(failure) if failure.denied => sync(&args.at.mount(), None).map_err(|_other| failure),
        found => found.and_then(|(node, dir)| sync(&dir, Some(&node))),
    }
}

/// A standalone daemon flushes its additional mounts itself, but a member's mounts are independent of each other.
fn sync_additional_mounts(args: &cli::Sync) -> Outcome<()> {
    let node = args.at.place().and_then(|place| DataDir::primary(&place));
    let points = match node.and_then(|node| Ok((LocalMembership::load(&node)?, node))) {
        Ok((Some(joined), node)) => additional_mounts(&node, &joined)?,
        // A user without access to the data directory cannot tell whether the machine is a member.
        Err(failure) if failure.denied => other_mounts(&args.at.mount(), "")?,
        // The caller reports other failures.
        _ => return Ok(()),
    };
    // The user cannot have written to a mount whose root is closed to them.
    let is_closed = |point: &&PathBuf| access(*point, Access::EXEC_OK) == Err(Errno::ACCESS);
    points.iter().filter(|point| !is_closed(point)).try_for_each(|point| sync(point, None).map(drop))
}

/// Returns a mount point for each of a member's other mount processes. Works without a leader too.
pub(super) fn additional_mounts(node: &DataDir, joined: &LocalMembership) -> Outcome<Vec<PathBuf>> {
    other_mounts(joined.mount(), &node.path.join("kos.sock").to_string_lossy())
}

/// Returns a mount point for each other process that serves the filesystem of `main`, whose node listens at `socket`.
fn other_mounts(main: &Path, socket: &str) -> Outcome<Vec<PathBuf>> {
    let sources = || {
        // Without an answer, only the mounts of this node's socket are recognized.
        let listed =
            read_within(&main.join(SOURCES_FILE), SOURCES_TIMEOUT).ok().flatten().unwrap_or_default();
        Ok(format!("{socket}\n{}", String::from_utf8_lossy(&listed)))
    };
    let failed = |error| Failure::io("find the other mounts of", main, &error);
    let table = mounts::table().map_err(failed)?;
    Ok(Filesystem::in_table(table, main, sources).map_err(failed)?.other_servers())
}

fn mount_of(args: &cli::Sync) -> Outcome<(DataDir, PathBuf)> {
    let node = DataDir::primary(&args.at.place()?)?;
    if let Some(joined) = LocalMembership::load(&node)?
        && (!joined.is_local_cluster(&node)? || joined.mount_responds()?.is_some())
    {
        let mount = joined.mount().to_owned();
        return Ok((node, mount));
    }
    let daemon = match node.condition()? {
        DataDirCondition::Initialized => DaemonProcess::find(&node)?,
        DataDirCondition::Missing | DataDirCondition::Empty => None,
    };
    let Some(run) = daemon.and_then(|daemon| daemon.run) else {
        let dir = node.path.display();
        return Err(Failure::not_running(format!(
            "not running: nothing to sync in {dir}; to start kosfs, run: kos up"
        )));
    };
    Ok((node, run.mount))
}

/// Lists the files whose buffered writes the mount has discarded since the previous sync.
fn discarded_writes(mount: &Path) -> String {
    let Losses { since_sync, latest } = match Losses::of_mount(mount) {
        Ok(losses) if losses.since_sync == 0 => return String::new(),
        Ok(losses) => losses,
        Err(error) => return format!("\n{error}"),
    };
    let listed = latest.len().min(usize::try_from(since_sync).unwrap_or(usize::MAX));
    let mut lines = vec!["\nRecent writes to these files were lost:".to_owned()];
    let subtree = mounts::at(mount).ok().flatten().map(|mount| mount.root).unwrap_or_default();
    for loss in &latest[latest.len() - listed..] {
        let below = Path::new(&loss.path).strip_prefix(&subtree);
        let path = below.ok().filter(|_| subtree.has_root()).map(|below| mount.join(below));
        lines.push(format!("  {}", path.as_deref().unwrap_or_else(|| Path::new(&loss.path)).display()));
    }
    if since_sync > listed as u64 {
        lines.push(format!("  and {} more", since_sync - listed as u64));
    }
    lines.join("\n")
}

fn sync(mount: &Path, node: Option<&DataDir>) -> Outcome {
    let failed = |error: io::Error| Failure::io("sync", mount, &error);
    let dir = mounts::resolve(mount).map_err(failed)?;
    let shown = dir.display();
    if !mounts::at(&dir).map_err(failed)?.is_some_and(|mount| mount.is_kosfs()) {
        return Err(Failure::new(format!(
            "{shown} is not mounted, though its daemon runs; try: kos down, then kos up"
        )));
    }
    let mut last_report = Duration::ZERO;
    let answer = probe::fsync(&dir, SYNC_TIMEOUT, |waited| {
        if waited >= last_report + PROGRESS {
            last_report = waited;
            print_line(format_args!("flushing {shown} ({} s)", waited.as_secs()));
        }
    });
    match answer.map_err(failed)? {
        ProbeOutcome::Fuse => {
            // A subtree has no control files, and a user's file could have the same name.
            if !mounts::at(&dir).map_err(failed)?.is_some_and(|mount| mount.source.contains(":/")) {
                await_recoding(&dir)?;
            }
            print_line(format_args!("all data written to {shown} is flushed and synced"));
            Ok(Exit::Done)
        }
        ProbeOutcome::Other => {
            Err(Failure::new(format!("{shown} was unmounted during the sync; see kos status")))
        }
        ProbeOutcome::Error(errno) => {
            let log = node.map_or_else(String::new, |node| format!("; see {}", node.log_file().display()));
            let lost = discarded_writes(&dir);
            Err(Failure::new(format!("not all data of {shown} could be synced: {errno}{log}{lost}")))
        }
        ProbeOutcome::TimedOut => {
            let limit = SYNC_TIMEOUT.as_secs();
            Err(Failure::new(format!(
                "{shown} did not finish syncing within {limit} s; see kos status, and try again"
            )))
        }
    }
}

/// Waits until the leader has converted the files that earlier renames, links or settings gave a safer policy.
fn await_recoding(mount: &Path) -> Outcome<()> {
    let path = mount.join(RecodingProgress::FILE);
    let read = || match std::fs::read(&path) {
        // Guests have no control files.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(RecodingProgress::default()),
        Ok(text) if text.starts_with(b"error control file") => Ok(RecodingProgress::default()),
        Err(error) => Err(Failure::io("read", &path, &error)),
        Ok(text) => serde_json::from_slice(&text).map_err(|_| {
            Failure::new(format!("{}: {}", path.display(), String::from_utf8_lossy(&text).trim_end()))
        }),
    };
    let mut before = read()?;
    let (mut now, mut progress) =
        (before.clone(), Progress::new("converting data to its new policy", Unit::Bytes));
    while now.completed < before.requested {
        if let Some(error) =
            now.error.filter(|_| now.failed_passes >= before.failed_passes + RECODING_ATTEMPTS)
        {
            return Err(Failure::new(format!(
                "some files cannot be converted to their new policy: {error}; to list them, run: sudo kos check"
            )));
        }
        progress.update(now.bytes.saturating_sub(before.bytes), 0);
        std::thread::sleep(POLL);
        now = read()?;
        // A new leader counts from zero.
        if now.requested < before.requested || now.failed_passes < before.failed_passes {
            before = now.clone();
        }
    }
    Ok(())
}
