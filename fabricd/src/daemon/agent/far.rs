//! An agent that nobody keeps: on a machine that joined it stays by itself, also when something was wrong. Why it runs no jobs
//! it leaves in the state, for `kos status`.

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

/// One that ends sooner than this is not started at once again.
const SHORT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(50);
/// Between looks at a mount that does not answer.
const PAUSE: Duration = Duration::from_secs(1);
/// What the kernel adds to the path of a program that another one has replaced.
const REPLACED: &[u8] = b" (deleted)";

/// Work in a session of its own until a signal says to end. After an error the process begins anew, by which `kos` ends it:
/// all that it ran has ended by then.
pub(super) fn stay(state: &Path, work: impl FnOnce() -> Result<()>) -> Result<()> {
    // It fails for one that began anew, which has it already.
    _ = rustix::process::setsid();
    let mut signals = Signals::new([SIGTERM]).map_err(|e| Error::io("signals", &e))?;
    let began = Instant::now();
    let Err(why) = work() else {
        runs(state);
        return Ok(());
    };
    kos_types::log!("fabricd: agent: {why}; restarting the agent");
    rests(state, &why);
    // Also one that came while that went wrong.
    while signals.pending().next().is_none() {
        if began.elapsed() >= SHORT {
            return Err(begin_anew());
        }
        thread::sleep(POLL);
    }
    runs(state);
    Ok(())
}

/// As the program that is installed now: the leader may be of that build.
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

/// Wait until jobs find their files. Answers whether a signal came instead.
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

/// Leave word why no jobs run here.
fn rests(state: &Path, why: &Error) {
    if let Err(e) = fs::write(state.join(NO_JOBS), format!("{}\n", why.step())) {
        kos_types::log!("fabricd: agent: {NO_JOBS}: {e}");
    }
}

/// They do, or are not meant to.
pub(super) fn runs(state: &Path) {
    if let Err(e) = gone(fs::remove_file(state.join(NO_JOBS))) {
        kos_types::log!("fabricd: agent: {NO_JOBS}: {e}");
    }
}
