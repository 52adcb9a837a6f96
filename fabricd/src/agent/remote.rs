//! Support for an agent that reaches the leader over the network. Such an agent has no supervisor, so it
//! restarts itself after an error. While it cannot run jobs, it records the reason in the data directory for
//! `kos status`.

use std::env;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::Receiver;
use std::thread;
use std::time::{Duration, Instant};

use kos_rpc::cluster_files::NO_JOBS;
use kos_types::{Error, Result, ignore_not_found};
use signal_hook::consts::SIGTERM;
use signal_hook::iterator::Signals;

use super::AgentEvent;
use super::mount_probe::MountMonitor;

/// The minimum time between two starts of the agent, which prevents a fast restart loop.
const RESTART_INTERVAL_MIN: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(50);
/// The interval between probes of a mount that is not responding.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The suffix that Linux adds to the target of `/proc/self/exe` once the executable has been replaced.
const DELETED_SUFFIX: &[u8] = b" (deleted)";

/// Runs the agent's main function, `work`, until SIGTERM arrives. First detaches the process with `setsid`.
///
/// If the function fails, the agent restarts itself with `exec`. All tasks have already been stopped by then.
/// Using `exec` preserves the PID, which `kos` uses to stop the agent.
pub(super) fn run_with_restart(state: &Path, work: impl FnOnce() -> Result<()>) -> Result<()> {
    // Detach from the terminal's session. After the agent has restarted itself with `exec`, it is already
    // detached. `setsid` then fails, which is harmless.
    _ = rustix::process::setsid();
    let mut signals = Signals::new([SIGTERM]).map_err(|e| Error::io("signals", &e))?;
    let began = Instant::now();
    let Err(why) = work() else {
        clear_unavailable(state);
        return Ok(());
    };
    kos_types::log!("fabricd: agent: {why}; restarting the agent");
    report_unavailable(state, &why);
    // A SIGTERM cancels the restart, even if it arrived while `work` was failing.
    while signals.pending().next().is_none() {
        if began.elapsed() >= RESTART_INTERVAL_MIN {
            return Err(reexec());
        }
        thread::sleep(POLL);
    }
    clear_unavailable(state);
    Ok(())
}

/// Restarts the agent with `exec`, and returns only on failure. If a new binary has been installed, that
/// binary is tried first, because the leader may already run the new version.
fn reexec() -> Error {
    let exec = |program: &Path| Command::new(program).arg0("fabricd").args(env::args_os().skip(1)).exec();
    if let Some(program) = installed_binary() {
        kos_types::log!("fabricd: agent: {}: {}", program.display(), exec(&program));
    }
    Error::io("agent: cannot restart", &exec("/proc/self/exe".as_ref()))
}

fn installed_binary() -> Option<PathBuf> {
    let own = fs::read_link("/proc/self/exe").ok()?;
    let replaced = own.as_os_str().as_bytes().strip_suffix(DELETED_SUFFIX)?;
    Some(PathBuf::from(std::ffi::OsStr::from_bytes(replaced))).filter(|program| program.is_file())
}

/// Waits until the mount responds, so that jobs can access their files. Returns true if a signal interrupted
/// the wait.
pub(super) fn await_mount(state: &Path, mount: &mut MountMonitor, events: &Receiver<AgentEvent>) -> bool {
    let mut is_reported = false;
    loop {
        match mount.probe(PROBE_INTERVAL) {
            Ok(()) if mount.has_responded() => return false,
            Err(why) if !is_reported => {
                kos_types::log!("fabricd: {why}");
                report_unavailable(state, &why);
                is_reported = true;
            }
            _ => {}
        }
        if matches!(events.recv_timeout(PROBE_INTERVAL), Ok(AgentEvent::Signal)) {
            return true;
        }
    }
}

/// Records for `kos status` why this machine cannot run jobs.
fn report_unavailable(state: &Path, why: &Error) {
    if let Err(e) = fs::write(state.join(NO_JOBS), format!("{}\n", why.step())) {
        kos_types::log!("fabricd: agent: {NO_JOBS}: {e}");
    }
}

/// Deletes the file that tells `kos status` why this machine cannot run jobs. Called when the agent can run
/// jobs again, and when it is stopped on purpose.
pub(super) fn clear_unavailable(state: &Path) {
    if let Err(e) = ignore_not_found(fs::remove_file(state.join(NO_JOBS))) {
        kos_types::log!("fabricd: agent: {NO_JOBS}: {e}");
    }
}
