//! `kos snap mirror`: repeatedly sends a new snapshot to another site.
//!
//! Each round asks the other site what it has, and a snapshot is deleted only if that site does not depend on it. No
//! decision depends on the clock.

use super::destination::{PROMOTED, TransferState, create_snapshot, delete_snapshot};
use super::manage::directory;
use super::missing::{self, MissingPaths};
use super::send::{Transfer, find};
use super::stream::{Snapshot, StreamPosition};
use crate::cli::{Exit, Failure, Outcome, print_error, shell_quote};
use crate::files::snapshot_paths::snapshots;
use kos_types::mirror::{MirrorStatus, STATUS_XATTR_PREFIX, snapshot_prefix};
use kos_types::units;
use rustix::fs::{XattrFlags, setxattr};
use std::ffi::{OsStr, OsString};
use std::io::{self, Read as _, Write as _};
use std::ops::ControlFlow;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{fs, thread};

const NAME_BYTES_MAX: usize = 32;
const STATE_BYTES_MAX: u64 = 64 << 10;
const METRICS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(super) struct Mirror {
    /// Name of the mirror, which appears in its snapshot names and metrics. Use a different name for each destination
    #[arg(value_name = "NAME", value_parser = parse_name)]
    name: String,
    /// Destination directory, under /kos/mem at the other site
    #[arg(value_name = "DIR")]
    dir: String,
    /// Time from the start of one transfer to the start of the next
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_interval)]
    every: Duration,
    /// Bring the other site up to date once, and exit
    #[arg(long, conflicts_with = "every")]
    once: bool,
    /// Write metrics that show how far the copy lags behind to this file, in the Prometheus text format
    #[arg(long, value_name = "FILE")]
    metrics: Option<PathBuf>,
    /// Program that runs its last argument as a shell command at the other site, such as `ssh root@HOST`
    #[arg(last = true, required = true, value_name = "COMMAND")]
    shell: Vec<OsString>,
}

fn parse_name(text: &str) -> Result<String, String> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if is_plain && (1..=NAME_BYTES_MAX).contains(&text.len()) {
        return Ok(text.to_owned());
    }
    Err(format!("use 1 to {NAME_BYTES_MAX} letters, digits and hyphens"))
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    Some(units::duration(text)?)
        .filter(|every| every.as_secs() > 0)
        .ok_or_else(|| "use at least 1s".to_owned())
}

pub(super) fn run(mount: &Path, args: &Mirror) -> Outcome {
    directory(mount)?;
    args.write_metrics(mount)?;
    let result = thread::scope(|scope| {
        // The lag must also grow while a transfer is stalled.
        let (_running, stopped) = mpsc::channel::<()>();
        scope.spawn(move || {
            while stopped.recv_timeout(METRICS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Err(failure) = args.write_metrics(mount) {
                    print_error(failure.message);
                }
            }
        });
        args.repeat(mount)
    });
    let written = args.write_metrics(mount);
    result.and(written).map(|()| Exit::Done)
}

impl Mirror {
    fn repeat(&self, mount: &Path) -> Outcome<()> {
        loop {
            let start = Instant::now();
            match self.round(mount) {
                Ok(ControlFlow::Break(())) => {
                    self.publish(mount, MirrorStatus::default());
                    return Err(Failure::new(format!("{} {PROMOTED}", self.dir)));
                }
                result if self.once => return result.map(drop),
                Ok(ControlFlow::Continue(())) => {}
                Err(failure) => {
                    print_error(format_args!("{}; the next round tries again", failure.message));
                    if let Err(failure) = self.become_known(mount) {
                        print_error(failure.message);
                    }
                }
            }
            thread::sleep(self.every.saturating_sub(start.elapsed()));
        }
    }

    /// Finishes the work of earlier rounds and sends a new snapshot. Returns `Break` if the copy was promoted.
    fn round(&self, mount: &Path) -> Outcome<ControlFlow<()>> {
        let mut base = match self.remote_state()? {
            None => None,
            Some(TransferState::Has(received)) => Some(received),
            Some(TransferState::Gets(begun))
                if begun.since.is_none() || !is_deleted(mount, &begun.snapshot)? =>
            {
                self.send(mount, &begun.snapshot, begun.since.as_ref(), begun.from)?;
                Some(begun.snapshot)
            }
            Some(TransferState::Gets(_)) => Some(self.revert()?),
            Some(TransferState::Promoting | TransferState::Promoted(_)) => return Ok(ControlFlow::Break(())),
        };
        if let Some(base) = &base {
            find_same(mount, base)?;
            self.prune(mount, base)?;
        } else if let Some(unsent) = self.own_snapshots(mount)?.pop() {
            // The lag counts from the first attempt.
            self.send(mount, &unsent, None, StreamPosition::default())?;
            base = Some(unsent);
        }
        // A second transfer at once brings the files that the receiver has asked for.
        let mut send_new = || {
            let snapshot = self.take_snapshot(mount)?;
            let sent = self.send(mount, &snapshot, base.as_ref(), StreamPosition::default());
            base = Some(snapshot);
            sent
        };
        let (missing, skipped) = send_new()?;
        let missing = if missing.paths.len() > skipped { send_new()?.0 } else { missing };
        match missing.describe(Path::new(&self.dir)) {
            None => Ok(ControlFlow::Continue(())),
            Some(lacks) => Err(Failure::new(format!("the copy is incomplete: {lacks}"))),
        }
    }

    /// Makes the health notice a failing mirror that has no snapshot.
    fn become_known(&self, mount: &Path) -> Outcome<()> {
        if self.own_snapshots(mount)?.is_empty() {
            self.publish(mount, self.status(&self.take_snapshot(mount)?, None));
        }
        Ok(())
    }

    /// Takes a snapshot whose name has a higher number than those of the mirror's other snapshots.
    fn take_snapshot(&self, mount: &Path) -> Outcome<Snapshot> {
        let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let next = self.own_snapshots(mount)?.first().map_or(0, |last| self.number(last).saturating_add(1));
        let name = format!("{}{}", snapshot_prefix(&self.name), now_ms.max(next));
        create_snapshot(&directory(mount)?.join(&name))?;
        Ok(find(mount, OsStr::new(&name))?.0)
    }

    /// Sends a snapshot. Returns what the copy lacks afterwards, and how many entries this site has skipped.
    fn send(
        &self,
        mount: &Path,
        snapshot: &Snapshot,
        since: Option<&Snapshot>,
        from: StreamPosition,
    ) -> Outcome<(MissingPaths, usize)> {
        let missing = self.remote_missing()?;
        self.publish(mount, self.status(since.unwrap_or(snapshot), Some(&missing)));
        let since = since.map(|since| find_same(mount, since)).transpose()?;
        let transfer = Transfer::plan(find_same(mount, snapshot)?, since, from, Some(&missing))?;
        let (stdin, mut stream) = io::pipe().map_err(cannot_connect)?;
        let child = self.remote("receive --snapshot").stdin(stdin).spawn().map_err(cannot_connect)?;
        let written = transfer.write(mount, &mut stream);
        drop(stream);
        let exited = await_success(child);
        let skipped = written.and_then(|skipped| exited.map(|()| skipped))?;
        if self.remote_state()? != Some(TransferState::Has(snapshot.clone())) {
            return Err(Failure::new(format!("the other site has not confirmed the snapshot {snapshot}")));
        }
        self.prune(mount, snapshot)?;
        let missing = self.remote_missing()?;
        self.publish(mount, self.status(snapshot, Some(&missing)));
        Ok((missing, skipped))
    }

    /// Makes the other site undo a transfer whose snapshot has been deleted here. Returns the snapshot that it then has.
    fn revert(&self) -> Outcome<Snapshot> {
        await_success(self.remote("revert").stdin(Stdio::null()).spawn().map_err(cannot_connect)?)?;
        match self.remote_state()? {
            Some(TransferState::Has(received)) => Ok(received),
            _ => Err(Failure::new("the other site has not rolled back the transfer of a deleted snapshot")),
        }
    }

    fn status(&self, copied: &Snapshot, missing: Option<&MissingPaths>) -> MirrorStatus {
        let every = if self.once { 0 } else { self.every.as_secs() };
        MirrorStatus {
            taken: copied.taken.0,
            every,
            missing: missing.map_or(0, |list| list.paths.len() as u64),
        }
    }

    /// Stores the status for the cluster's health and metrics. A failure must not stop the mirror.
    fn publish(&self, mount: &Path, status: MirrorStatus) {
        let name = format!("{STATUS_XATTR_PREFIX}{}", self.name);
        if let Err(errno) =
            setxattr(mount.join("mem"), name, status.to_string().as_bytes(), XattrFlags::empty())
        {
            print_error(format_args!("warning: the cluster's health cannot show this mirror: {errno}"));
        }
    }

    /// Asks what the copy lacks.
    fn remote_missing(&self) -> Outcome<MissingPaths> {
        MissingPaths::decode(&self.ask("missing", missing::BYTES_MAX as u64 + 1)?).map_err(cannot_connect)
    }

    /// Runs a command at the other site, and returns at most `bytes_max` bytes of its output.
    fn ask(&self, verb: &str, bytes_max: u64) -> Outcome<Vec<u8>> {
        let (reader, stdout) = io::pipe().map_err(cannot_connect)?;
        let child = self.remote(verb).stdin(Stdio::null()).stdout(stdout).spawn().map_err(cannot_connect)?;
        let mut answer = Vec::new();
        let read = reader.take(bytes_max).read_to_end(&mut answer);
        await_success(child)?;
        read.map(|_| answer).map_err(cannot_connect)
    }

    fn remote(&self, verb: &str) -> Command {
        let mut command = Command::new(&self.shell[0]);
        command
            .args(&self.shell[1..])
            .arg(format!("kos snap {verb} -- {}", shell_quote(OsStr::new(&self.dir))));
        command
    }

    fn remote_state(&self) -> Outcome<Option<TransferState>> {
        serde_json::from_slice(&self.ask("state", STATE_BYTES_MAX)?).map_err(|error| {
            Failure::new(format!(
                "cannot parse the other site's answer: {error}; its login scripts must print nothing"
            ))
        })
    }

    /// Returns the sequence number in the name of one of this mirror's snapshots.
    fn number(&self, snapshot: &Snapshot) -> u128 {
        let digits = snapshot.name.strip_prefix(snapshot_prefix(&self.name).as_bytes());
        digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok()).unwrap_or(0)
    }

    /// Returns this mirror's snapshots, newest first.
    fn own_snapshots(&self, mount: &Path) -> Outcome<Vec<Snapshot>> {
        let (all, prefix) = (snapshots(&directory(mount)?)?, snapshot_prefix(&self.name));
        let own = all.into_iter().filter(|listed| listed.name.as_bytes().starts_with(prefix.as_bytes()));
        let mut own: Vec<_> =
            own.map(|listed| Snapshot { name: listed.name.into_vec(), taken: listed.taken }).collect();
        own.sort_by_key(|snapshot| std::cmp::Reverse(self.number(snapshot)));
        Ok(own)
    }

    fn prune(&self, mount: &Path, confirmed: &Snapshot) -> Outcome<()> {
        let (all, own) = (directory(mount)?, self.own_snapshots(mount)?);
        own.iter()
            .filter(|other| *other != confirmed)
            .try_for_each(|old| delete_snapshot(&all.join(OsStr::from_bytes(&old.name))))
    }

    fn write_metrics(&self, mount: &Path) -> Outcome<()> {
        let Some(path) = &self.metrics else { return Ok(()) };
        // Because of pruning, the oldest snapshot is the last confirmed one.
        let taken = self.own_snapshots(mount)?.last().map_or(0, |oldest| oldest.taken.0);
        let lag = (UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().cast_signed() - taken).max(0);
        let lines = [("kos_mirror_lag_seconds", lag), ("kos_mirror_snapshot_timestamp_seconds", taken)].map(
            |(metric, value)| {
                format!("# TYPE {metric} gauge\n{metric}{{mirror=\"{}\"}} {value}\n", self.name)
            },
        );
        if fs::symlink_metadata(path).is_ok_and(|found| !found.is_file()) {
            return Err(Failure::new(format!("--metrics: {} is not a regular file", path.display())));
        }
        let mut draft = path.clone().into_os_string();
        draft.push(".new");
        kos_types::ignore_not_found(fs::remove_file(&draft))
            .and_then(|()| fs::File::create_new(&draft)?.write_all(lines.concat().as_bytes()))
            .and_then(|()| fs::rename(&draft, path))
            .map_err(|error| Failure::io("write", path, &error))
    }
}

fn is_deleted(mount: &Path, wanted: &Snapshot) -> Outcome<bool> {
    let all = snapshots(&directory(mount)?)?;
    Ok(!all.iter().any(|listed| listed.name.as_bytes() == wanted.name && listed.taken == wanted.taken))
}

/// Finds a snapshot, and checks that its name has not been reused.
fn find_same(mount: &Path, wanted: &Snapshot) -> Outcome<(Snapshot, PathBuf)> {
    let why = match find(mount, OsStr::from_bytes(&wanted.name)) {
        Ok(found) if found.0 == *wanted => return Ok(found),
        Ok(_) => "another snapshot has that name now".to_owned(),
        Err(failure) => failure.message,
    };
    Err(Failure::new(format!(
        "the copy depends on the snapshot {wanted} ({why}); if it was deleted, mirror to a new directory"
    )))
}

fn cannot_connect(error: io::Error) -> Failure {
    Failure::new(format!("cannot run the command that reaches the other site: {error}"))
}

fn await_success(mut child: Child) -> Outcome<()> {
    let status = child.wait().map_err(cannot_connect)?;
    if status.success() {
        Ok(())
    } else {
        Err(Failure::new(format!("the command at the other site has failed ({status})")))
    }
}
