//! Keeps the agents beside the daemon alive: one of each name runs, whichever daemon has started it.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use fabricd::agent_lock;
use kos_rpc::site;
use kos_types::{Error, Result};

/// One that ends sooner than this, and did so before, is not started at once again.
const SHORT: Duration = Duration::from_secs(1);

/// While it lives an agent that ends is started again.
#[derive(Debug)]
pub(crate) struct Keeper(Arc<AtomicBool>);

impl Drop for Keeper {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Have an agent of each name beside the daemon with this state. Several have equal parts of the machine, `is_shared` says.
///
/// # Errors
/// `Io` when there are no threads for that.
pub(crate) fn keep(
    names: &[String],
    is_shared: bool,
    (state, hidden, mount): (&Path, &[PathBuf], &Path),
) -> Result<Keeper> {
    let is_over = Arc::new(AtomicBool::new(false));
    for (number, name) in (1..).zip(names) {
        let mut args: Vec<OsString> = vec![
            "--agent".into(),
            name.into(),
            "--socket".into(),
            state.join("kos.sock").into_os_string(),
            "--mount".into(),
            mount.as_os_str().to_owned(),
            "--next".into(),
            state.join(site::NEXT_AGENT).into_os_string(),
        ];
        args.extend(if is_shared {
            ["--part".into(), format!("{number}/{}", names.len()).into()]
        } else {
            // As the daemon's node has it.
            ["--label".into(), format!("node={name}").into()]
        });
        for dir in hidden {
            args.extend(["--hidden".into(), dir.as_os_str().to_owned()]);
        }
        let (name, state, is_over) = (name.clone(), state.to_owned(), Arc::clone(&is_over));
        let keep = move || {
            let mut pause = Duration::ZERO;
            loop {
                // One that an earlier daemon has started goes on.
                if let Err(e) = agent_lock::await_end(&state, &name) {
                    return kos_types::log!("fabricd: agent {name}: {e}; this agent will not be restarted");
                }
                if is_over.load(Ordering::SeqCst) {
                    return;
                }
                let began = Instant::now();
                match start(&args).status() {
                    Ok(status) if status.success() || is_over.load(Ordering::SeqCst) => {}
                    Ok(status) => {
                        kos_types::log!("fabricd: agent {name} ended, {status}; starting a new agent")
                    }
                    Err(e) => kos_types::log!("fabricd: agent {name} cannot be started: {e}; retrying"),
                }
                let was_short = began.elapsed() < SHORT;
                thread::sleep(if was_short { pause } else { Duration::ZERO });
                pause = if was_short { SHORT } else { Duration::ZERO };
            }
        };
        let thread = thread::Builder::new().name("agent".into()).spawn(keep);
        thread.map_err(|e| Error::io("cannot start the thread that supervises an agent", &e))?;
    }
    Ok(Keeper(is_over))
}

/// This program, in a group of its own: it outlives the daemon.
fn start(args: &[OsString]) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("fabricd").args(args).stdin(Stdio::null()).process_group(0);
    command
}
