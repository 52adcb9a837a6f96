//! Keeps the daemon's local agents running, with one process for each agent name. An agent that an earlier
//! daemon started is left running, and is replaced when it exits.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kos_rpc::AgentCommand;
use kos_types::{Error, Result};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use crate::agent_lock;

/// An agent's exit counts as quick if the agent ran for less than this time. After two quick exits in a row,
/// the supervisor waits this long before it restarts the agent. This slows down a restart loop.
const QUICK_EXIT: Duration = Duration::from_secs(1);

/// While this guard exists, agents that exit are restarted. Dropping it ends the restarts.
#[derive(Debug)]
pub(crate) struct AgentSupervisor(Arc<AtomicBool>);

impl Drop for AgentSupervisor {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Starts one thread for each agent in `names`, to keep that agent running. If `is_shared` is true, each
/// agent gets an equal part of the machine's resources. `hidden` lists the directories that jobs must not
/// see.
///
/// # Errors
/// `Io` if a thread cannot be started.
pub(crate) fn supervise(
    names: &[String],
    is_shared: bool,
    (state, hidden, mount): (&Path, &[PathBuf], &Path),
) -> Result<AgentSupervisor> {
    let is_stopped = Arc::new(AtomicBool::new(false));
    for (number, name) in (1..).zip(names) {
        let share = is_shared.then(|| format!("{number}/{}", names.len()));
        // An agent that has the whole machine is named after its node, so its name also serves as its `node`
        // label.
        let node = (!is_shared).then_some(name.as_str());
        let args = AgentCommand { name, number, share, node, cluster: None, state, mount, hidden }.args();
        let (name, state, is_stopped) = (name.clone(), state.to_owned(), Arc::clone(&is_stopped));
        let restart_loop = move || {
            let mut pause = Duration::ZERO;
            loop {
                // An agent that an earlier daemon started may still be running. Wait until it exits.
                if let Err(e) = agent_lock::await_release(&state, &name) {
                    return kos_types::log!("fabricd: agent {name}: {e}; this agent will not be restarted");
                }
                if is_stopped.load(Ordering::SeqCst) {
                    return;
                }
                let began = Instant::now();
                match agent_command(&args).status() {
                    Ok(status) if status.success() || is_stopped.load(Ordering::SeqCst) => {}
                    Ok(status) => {
                        kos_types::log!("fabricd: agent {name} ended, {status}; starting a new agent")
                    }
                    Err(e) => kos_types::log!("fabricd: agent {name} cannot be started: {e}; retrying"),
                }
                let was_short = began.elapsed() < QUICK_EXIT;
                thread::sleep(if was_short { pause } else { Duration::ZERO });
                pause = if was_short { QUICK_EXIT } else { Duration::ZERO };
            }
        };
        let thread = thread::Builder::new().name("agent".into()).spawn(restart_loop);
        thread.map_err(|e| Error::io("cannot start the thread that supervises an agent", &e))?;
    }
    Ok(AgentSupervisor(is_stopped))
}

/// Kills the agent called `name` that was started for the data directory `state`, which also ends its tasks. An earlier
/// daemon may have started the agent, so only its command line identifies it.
pub(crate) fn kill(name: &str, state: &Path) -> std::io::Result<()> {
    // A container can have the same paths.
    let (socket, namespace) = (state.join("kos.sock"), std::fs::read_link("/proc/self/ns/mnt")?);
    for entry in std::fs::read_dir("/proc")? {
        let entry = entry?;
        let pid = entry.file_name().to_str().and_then(|name| Pid::from_raw(name.parse().ok()?));
        // A process may have ended since it was listed.
        let (Some(pid), Ok(line)) = (pid, std::fs::read(entry.path().join("cmdline"))) else { continue };
        let words: Vec<_> = line.split(|byte| *byte == 0).map(OsStr::from_bytes).collect();
        if words.get(1..3).is_some_and(|mode| mode == ["--agent", name])
            && words.contains(&socket.as_os_str())
            && std::fs::read_link(entry.path().join("ns/mnt")).is_ok_and(|theirs| theirs == namespace)
        {
            kill_process(pid, Signal::KILL).or_else(|e| if e == Errno::SRCH { Ok(()) } else { Err(e) })?;
        }
    }
    Ok(())
}

/// Builds the command that runs this executable as an agent. The agent gets its own process group, so that it
/// can outlive the daemon.
fn agent_command(args: &[OsString]) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("fabricd").args(args).stdin(Stdio::null()).process_group(0);
    command
}
