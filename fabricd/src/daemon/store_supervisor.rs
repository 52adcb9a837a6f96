//! `fabricd --store --restart`: runs a cluster node as a child process, and starts it again after a crash.

use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, ExitCode, ExitStatus};
use std::time::{Duration, Instant};
use std::{env, io, thread};

use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

const FLAG: &str = "--restart";
/// The exit code of a Rust program whose main thread has panicked.
const PANICKED: i32 = 101;
/// A node that crashes sooner than this has failed to start.
const STARTUP: Duration = Duration::from_secs(2);
/// The supervisor gives up after this many failed starts in a row.
const FAILED_STARTS_MAX: u32 = 5;
/// The pause before a restart. It doubles with each failed start.
const PAUSE: Duration = Duration::from_millis(100);

/// Whether the node ended without deciding to. A node that exits with an error has said what to do about it.
fn has_crashed(status: ExitStatus) -> bool {
    status.code() == Some(PANICKED)
        || status.signal().is_some_and(|signal| ![SIGTERM, SIGINT, SIGHUP].contains(&signal))
}

/// Runs until the node exits by itself or on request. Signals are forwarded to the node.
pub(super) fn run() -> io::Result<ExitCode> {
    let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP, SIGCHLD])?;
    let mut command = Command::new(env::current_exe()?);
    command.arg0("fabricd").args(env::args_os().skip(1).filter(|word| word != FLAG));
    let (mut is_stopping, mut failed_starts) = (false, 0);
    loop {
        let (began, mut node) = (Instant::now(), command.spawn()?);
        let status = loop {
            if let Some(status) = node.try_wait()? {
                break status;
            }
            for signal in
                signals.wait().filter(|&signal| signal != SIGCHLD).filter_map(Signal::from_named_raw)
            {
                is_stopping = true;
                kill_process(Pid::from_child(&node), signal)?;
            }
        };
        if is_stopping || !has_crashed(status) {
            return Ok(if status.success() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        failed_starts = if began.elapsed() < STARTUP { failed_starts + 1 } else { 0 };
        if failed_starts >= FAILED_STARTS_MAX {
            return Err(io::Error::other(format!(
                "the node has crashed {failed_starts} times during startup ({status}); to try again, run: kos up"
            )));
        }
        kos_types::log!("fabricd (pid {}) crashed ({status}); restarting it", node.id());
        thread::sleep(PAUSE * 2_u32.pow(failed_starts));
        if signals.pending().any(|signal| signal != SIGCHLD) {
            return Ok(ExitCode::FAILURE);
        }
    }
}
