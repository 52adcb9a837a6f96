//! Asks the supervisor to replace the daemon with the installed binary without unmounting,
//! then waits and reports the result. The supervisor decides what happens if the new binary fails.

use crate::cli::{Failure, Outcome, print_line};
use crate::node::data_dir::DataDir;
use crate::node::flush::{self};
use crate::node::member::membership::LocalMembership;
use crate::node::mount_probe::responsive_mount;
use crate::node::nodes;
use crate::node::upgrade::not_running;
use crate::process::daemon::{self, DaemonProcess, RunFile};
use crate::process::launch::daemon_binary;
use crate::process::notify::ProgressDeadline;
use kos_rpc::MemberEntry;
use kos_types::NodeId;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// How long to wait for the new daemon. This exceeds the time that the old daemon may take to hand over.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time allowed for all mounts to flush, even to a slow disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for `fabricd --version`.
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);
const PROGRESS: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);

/// Says which unresponsive mounts to ignore when the daemon is replaced. Any other unresponsive mount
/// prevents the replacement.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SkipUnresponsive<'a> {
    /// Ignore unresponsive mounts only on the listed machines.
    Listed(&'a [String]),
    /// Ignore unresponsive mounts on all machines. Used when the daemon must be replaced urgently.
    All,
}

/// Fails unless each `--without` value is a known node or an IP address.
pub(in crate::node) fn refuse_unknown(node: &DataDir, without: &[String]) -> Outcome<()> {
    let members = nodes::cluster(node)?.members;
    for name in without.iter().filter(|name| name.parse::<IpAddr>().is_err()) {
        let is_match =
            |member: &MemberEntry| *name == NodeId(member.id).name() || *name == member.id.to_string();
        if !members.iter().any(is_match) {
            return Err(Failure::new(format!(
                "--without {name}: there is no such node; give a node that `kos status` lists, or a \
                 machine's IP address"
            )));
        }
    }
    Ok(())
}

/// Flushes all mounts before the daemon is replaced. Fails if a mount does not respond, unless the last
/// argument says to skip that mount's machine.
fn flush_all(node: &DataDir, run: &RunFile, without: SkipUnresponsive<'_>) -> Outcome<()> {
    let SkipUnresponsive::Listed(without) = without else {
        let flushed = flush::all_mounts(node, run, FLUSH_TIMEOUT)?;
        flushed.warn_unresponsive();
        return Ok(());
    };
    refuse_unknown(node, without)?;
    let mut flushed = flush::all_mounts(node, run, FLUSH_TIMEOUT)?;
    flushed.unresponsive.retain(|mount| !without.iter().any(|name| mount.is_on(name)));
    if flushed.unresponsive.is_empty() {
        return Ok(());
    }
    let unresponsive = flushed.unresponsive;
    let mounts: Vec<_> = unresponsive.iter().map(ToString::to_string).collect();
    let options: BTreeSet<_> =
        unresponsive.iter().map(|mount| format!(" --without {}", mount.name())).collect();
    Err(Failure::new(format!(
        "no answer from {}, and nothing was changed; to upgrade anyway and risk losing recent writes on \
         those mounts, run: kos upgrade{}",
        mounts.join(", "),
        options.into_iter().collect::<String>()
    )))
}

/// Replaces the daemon with the installed binary while keeping its mount. Returns the old PID, the new PID
/// and the new version.
pub(crate) fn replace(node: &DataDir, without: SkipUnresponsive<'_>) -> Outcome<(i32, i32, String)> {
    let failed = |error: io::Error| Failure::io("replace the daemon of", &node.path, &error);
    let daemon = DaemonProcess::find(node)?.ok_or_else(|| not_running(node))?;
    let (run, supervisor) = supervised(&daemon)?;
    let program = daemon_binary()?;
    let version = version_of(&program)?;
    flush_all(node, run, without)?;
    let log_end = node.log_end();
    node.set_upgrade_binary(&program).map_err(failed)?;

    daemon::signal(supervisor, node, Signal::HUP)
        .map_err(|error| Failure::io("signal the supervisor of", &node.path, &error))?;
    let (old, log) = (run.pid, node.log_file());
    let Some(new) = await_new_daemon(node, &daemon, run).map_err(failed)? else {
        let (limit, tail) = (REPLACE_TIMEOUT.as_secs(), node.log_tail(log_end));
        return Err(Failure::new(format!(
            "fabricd (pid {old}) was not replaced by a working daemon within {limit} s; see kos status; the log {} \
             ends with:{tail}",
            log.display()
        )));
    };
    if !daemon::runs_executable(new, &program) {
        let tail = node.log_tail(log_end);
        return Err(Failure::new(format!(
            "the new version failed to start, so fabricd (pid {new}) runs the previous version; the log \
             {} ends with:{tail}",
            log.display()
        )));
    }
    Ok((old, new, version))
}

/// Checks that the daemon can be replaced while mounted. Returns its `run.json` and its supervisor's PID.
fn supervised(daemon: &DaemonProcess) -> Outcome<(&RunFile, i32)> {
    let pid = daemon.pid;
    let Some(run) = &daemon.run else {
        return Err(Failure::new(format!(
            "fabricd (pid {pid}) is starting or stopping; try again, or see kos status"
        )));
    };
    let supervisor = daemon.supervisor.ok_or_else(|| {
        Failure::new(format!(
            "cannot upgrade while mounted: fabricd (pid {pid}) has no supervisor; run: kos down; kos up"
        ))
    })?;
    if run.outlives == Some(false) {
        return Err(Failure::new(format!(
            "cannot upgrade while mounted: fabricd (pid {pid}) does not use session=dev; run: kos down; kos up"
        )));
    }
    Ok((run, supervisor))
}

/// Returns the version that a `fabricd` binary reports, which also proves that the binary runs.
fn version_of(program: &Path) -> Outcome<String> {
    let failed = |error: io::Error| Failure::io("run", program, &error);
    let mut command = Command::new(program);
    command.arg("--version").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().map_err(failed)?;
    let start = Instant::now();
    while child.try_wait().map_err(failed)?.is_none() {
        if start.elapsed() > VERSION_TIMEOUT {
            child.kill().map_err(failed)?;
            return Err(failed(io::ErrorKind::TimedOut.into()));
        }
        std::thread::sleep(POLL);
    }
    let mut output = String::new();
    if let Some(stdout) = &mut child.stdout {
        stdout.read_to_string(&mut output).map_err(failed)?;
    }
    let version = output.trim().strip_prefix("fabricd ").map(str::to_owned);
    version.ok_or_else(|| Failure::new(format!("{} did not report its version", program.display())))
}

/// Waits until the new daemon's mount responds, and returns the daemon's PID. Returns `None` if the wait times out or
/// the supervisor exits.
fn await_new_daemon(node: &DataDir, daemon: &DaemonProcess, old: &RunFile) -> io::Result<Option<i32>> {
    let start = Instant::now();
    let mut next_report = PROGRESS;
    let mut deadline = ProgressDeadline::new(REPLACE_TIMEOUT);
    while !deadline.has_expired(|| Some(DaemonProcess::find(node).ok()??.pid)) && daemon.is_running(node) {
        if let Some(run) = node.run_file()?.filter(|run| run.pid != old.pid && daemon.wrote(run))
            && responsive_mount(node, &run)?.is_some()
        {
            return Ok(Some(run.pid));
        }
        // If the old daemon led a cluster without Raft, the upgrade replaces it with two processes: a storage
        // node (`fabricd --store`) and a client mount. Such an upgrade is complete once the node runs and the
        // mount responds.
        if let Ok(Some(joined)) = LocalMembership::load(node)
            && matches!(joined.mount_responds(), Ok(Some(true)))
            && let Ok(Some(member)) = DaemonProcess::find_store(node)
        {
            return Ok(Some(member.pid));
        }
        let waited = start.elapsed();
        if waited >= next_report {
            next_report = waited + PROGRESS;
            print_line(format_args!("waiting for the new fabricd to answer ({} s)", waited.as_secs()));
        }
        std::thread::sleep(POLL);
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_supervised_daemon_that_serves_is_replaced() {
        let run = |outlives| Some(RunFile { pid: 7, supervisor: Some(6), outlives, mount: "/kos".into() });
        let line = |daemon: &DaemonProcess| supervised(daemon).map(drop).map_err(|failure| failure.message);
        let mut daemon = DaemonProcess { pid: 7, run: run(None), supervisor: Some(6) };
        assert_eq!(line(&daemon), Ok(()));
        daemon.run = run(Some(false));
        assert!(line(&daemon).is_err_and(|line| line.contains("session=dev")));
        daemon.supervisor = None;
        assert!(line(&daemon).is_err_and(|line| line.contains("kos down; kos up")));
        daemon.run = None;
        assert!(line(&daemon).is_err_and(|line| line.contains("starting or stopping")));
    }

    #[test]
    fn binary_without_version_is_refused() {
        assert!(version_of(Path::new("/bin/true")).is_err());
        assert!(version_of(Path::new("/no/such/program")).is_err());
    }
}
