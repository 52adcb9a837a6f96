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

use kos_rpc::site::NO_JOBS;
use kos_types::{Error, Result, gone};
use signal_hook::consts::SIGTERM;
use signal_hook::iterator::Signals;

use super::News;
use super::mount_probe::MountProbe;

/// The minimum time between two starts of the agent, which prevents a fast restart loop.
const SHORT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(50);
/// The interval between probes of a mount that is not responding.
const PAUSE: Duration = Duration::from_secs(1);
/// The suffix that Linux adds to the target of `/proc/self/exe` once the executable has been replaced.
const REPLACED: &[u8] = b" (deleted)";

/// Runs `work` in a new process session until SIGTERM. After an error, by which time all tasks have stopped,
/// the agent re-executes itself. It thus keeps the PID that `kos` uses to stop it.
pub(super) fn stay(state: &Path, work: impl FnOnce() -> Result<()>) -> Result<()> {
    // `setsid` fails harmlessly after a re-exec, because the process already leads its session.
    _ = rustix::process::setsid();
    let mut signals = Signals::new([SIGTERM]).map_err(|e| Error::io("signals", &e))?;
    let began = Instant::now();
    let Err(why) = work() else {
        runs(state);
        return Ok(());
    };
    kos_types::log!("fabricd: agent: {why}; restarting the agent");
    rests(state, &why);
    // A SIGTERM cancels the restart, even if it arrived while `work` was failing.
    while signals.pending().next().is_none() {
        if began.elapsed() >= SHORT {
            return Err(begin_anew());
        }
        thread::sleep(POLL);
    }
    runs(state);
    Ok(())
}

/// Re-executes the agent, preferring a newly installed binary because the leader may already run that
/// version. Returns only on failure.
fn begin_anew() -> Error {
    let exec = |program: &Path| Command::new(program).arg0("fabricd").args(env::args_os().skip(1)).exec();
    if let Some(program) = installed() {
        kos_types::log!("fabricd: agent: {}: {}", program.display(), exec(&program));
    }
    Error::io("agent: cannot restart", &exec("/proc/self/exe".as_ref()))
}

fn installed() -> Option<PathBuf> {
    let own = fs::read_link("/proc/self/exe").ok()?;
    let replaced = own.as_os_str().as_bytes().strip_suffix(REPLACED)?;
    Some(PathBuf::from(std::ffi::OsStr::from_bytes(replaced))).filter(|program| program.is_file())
}

/// Waits until the mount responds, so that jobs can access their files. Returns true if a signal interrupted
/// the wait.
pub(super) fn await_mount(state: &Path, mount: &mut MountProbe, heard: &Receiver<News>) -> bool {
    let mut is_told = false;
    loop {
        match mount.ask(PAUSE) {
            Ok(()) if mount.has_answered() => return false,
            Err(why) if !is_told => {
                kos_types::log!("fabricd: {why}");
                rests(state, &why);
                is_told = true;
            }
            _ => {}
        }
        if matches!(heard.recv_timeout(PAUSE), Ok(News::Signal)) {
            return true;
        }
    }
}

/// Records for `kos status` why this machine cannot run jobs.
fn rests(state: &Path, why: &Error) {
    if let Err(e) = fs::write(state.join(NO_JOBS), format!("{}\n", why.step())) {
        kos_types::log!("fabricd: agent: {NO_JOBS}: {e}");
    }
}

/// Deletes the recorded reason for running no jobs, because the agent works again or was stopped on purpose.
pub(super) fn runs(state: &Path) {
    if let Err(e) = gone(fs::remove_file(state.join(NO_JOBS))) {
        kos_types::log!("fabricd: agent: {NO_JOBS}: {e}");
    }
}
