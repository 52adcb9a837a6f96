//! Which process serves a state directory: what the daemon wrote about itself, proved against /proc, because process
//! ids are used again.

use crate::cli::{Failure, Outcome};
use crate::gpu_memory;
use crate::state::State;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::Deserialize;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, Instant};

pub(crate) const PROGRAM: &str = "fabricd";
/// Makes of the program the supervisor of a daemon.
pub(crate) const SUPERVISE: &str = "--supervise";
/// Makes of it a worker of the daemon at a socket.
const AGENT: &str = "--agent";
/// Makes of it a node that keeps data for others.
pub(crate) const STORE: &str = "--store";
/// Makes of it a process that copies files out of state directories.
pub(crate) const RESCUE: &str = "--rescue";
/// An agent needs a second for what it runs.
const AGENTS_LIMIT: Duration = Duration::from_secs(15);
/// One of the first release that its daemon refuses is deaf to SIGTERM. What it ran has ended, and by SIGINT it ends, too.
const DEAF: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);

/// `run.json`: written when the mount answers, removed at a clean exit.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Run {
    pub(crate) pid: i32,
    /// The process that starts the daemon again, if there is one.
    #[serde(default)]
    pub(crate) supervisor: Option<i32>,
    /// Whether its mount is there for the next daemon; older ones do not say.
    #[serde(default)]
    pub(crate) outlives: Option<bool>,
    pub(crate) mount: PathBuf,
}

impl Run {
    pub(crate) fn parse(json: &[u8]) -> io::Result<Self> {
        Ok(serde_json::from_slice(json)?)
    }

    /// Whether the daemon that wrote it lives.
    pub(crate) fn serves(&self, state: &State) -> bool {
        is_one(self.pid, state, Trust::Written, Role::Daemon)
    }
}

/// A living daemon of a state directory.
#[derive(Debug)]
pub(crate) struct Daemon {
    /// Between two daemons the supervisor's.
    pub(crate) pid: i32,
    /// Absent until its mount answers.
    pub(crate) run: Option<Run>,
    pub(crate) supervisor: Option<i32>,
}

impl Daemon {
    /// The daemon that serves `state`.
    pub(crate) fn find(state: &State) -> Outcome<Option<Self>> {
        Self::look(state).map_err(|error| lost(state, &error))
    }

    /// First by what it wrote, then by looking through all processes.
    fn look(state: &State) -> io::Result<Option<Self>> {
        let run = state.run()?;
        if let Some(run) = run.filter(|run| run.serves(state)) {
            let supervisor =
                run.supervisor.filter(|pid| is_one(*pid, state, Trust::Written, Role::Supervisor));
            return Ok(Some(Self { pid: run.pid, run: Some(run), supervisor }));
        }
        let (mut daemon, mut supervisor) = (None, None);
        for (pid, role) in of_state(state)? {
            match role {
                Role::Daemon => daemon = daemon.or(Some(pid)),
                Role::Supervisor => supervisor = supervisor.or(Some(pid)),
                Role::Agent | Role::Store | Role::GpuMemory => {}
            }
        }
        Ok(daemon.or(supervisor).map(|pid| Self { pid, run: None, supervisor }))
    }

    /// The node with this state that keeps data for others.
    pub(crate) fn find_store(state: &State) -> Outcome<Option<Self>> {
        let all = of_state(state).map_err(|error| lost(state, &error))?;
        let found = all.into_iter().find(|(_, role)| *role == Role::Store);
        Ok(found.map(|(pid, _)| Self { pid, run: None, supervisor: None }))
    }

    /// Whether it still runs, as the same process, or somebody would start it again.
    pub(crate) fn lives(&self, state: &State) -> bool {
        self.processes().any(|pid| role(pid, state, Trust::Written).is_some())
    }

    /// Whether what a daemon wrote is of this one, or of one after it.
    pub(crate) fn wrote(&self, run: &Run) -> bool {
        run.pid == self.pid || (run.supervisor.is_some() && run.supervisor == self.supervisor)
    }

    /// Asks it to flush, unmount and exit.
    pub(crate) fn terminate(&self, state: &State) -> io::Result<()> {
        // The supervisor first: if the daemon crashes meanwhile, the next one is asked to.
        let mut told = Ok(());
        for pid in self.processes() {
            let one = signal(pid, state, Signal::TERM);
            told = told.and(one);
        }
        told
    }

    fn processes(&self) -> impl Iterator<Item = i32> {
        self.supervisor.into_iter().chain((self.supervisor != Some(self.pid)).then_some(self.pid))
    }
}

fn lost(state: &State, error: &io::Error) -> Failure {
    Failure::at("find the daemon of", &state.path, error)
}

/// Every process of a state, by looking through all there are.
fn of_state(state: &State) -> io::Result<Vec<(i32, Role)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        let pid = entry?.file_name().to_str().and_then(|name| name.parse().ok());
        found.extend(pid.and_then(|pid| Some((pid, role(pid, state, Trust::Seen)?))));
    }
    Ok(found)
}

/// The agents of a state.
pub(crate) fn agents(state: &State) -> io::Result<Vec<i32>> {
    let all = of_state(state)?.into_iter();
    Ok(all.filter(|(_, role)| *role == Role::Agent).map(|(pid, _)| pid).collect())
}

/// The processes that hold GPU memory for a state: one that does, and one that starts it.
pub(crate) fn gpu_memory(state: &State) -> io::Result<Vec<i32>> {
    let all = of_state(state)?.into_iter();
    Ok(all.filter(|(_, role)| *role == Role::GpuMemory).map(|(pid, _)| pid).collect())
}

/// End the agents of a state that has no daemon, and what they run. Answers how many there were.
pub(crate) fn end_agents(state: &State) -> io::Result<usize> {
    let all = agents(state)?;
    let start = Instant::now();
    let mut signals = [(Duration::ZERO, Signal::TERM), (DEAF, Signal::INT)].into_iter().peekable();
    while all.iter().any(|&pid| is_one(pid, state, Trust::Seen, Role::Agent)) {
        let waited = start.elapsed();
        if waited > AGENTS_LIMIT {
            let pids: Vec<_> = agents(state)?.iter().map(ToString::to_string).collect();
            return Err(io::Error::other(format!("the agents did not exit (pid {})", pids.join(", "))));
        }
        if let Some((_, how)) = signals.next_if(|(at, _)| waited >= *at) {
            all.iter().try_for_each(|&pid| signal(pid, state, how))?;
        }
        std::thread::sleep(POLL);
    }
    Ok(all.len())
}

/// Whether a process executes this program.
pub(crate) fn is_of(pid: i32, program: &Path) -> bool {
    let executed = std::fs::read_link(format!("/proc/{pid}/exe"));
    executed.is_ok_and(|executed| program.canonicalize().is_ok_and(|program| program == executed))
}

/// Send a signal to a process of this state, and to no other.
pub(crate) fn signal(pid: i32, state: &State, signal: Signal) -> io::Result<()> {
    let Some(raw) = Pid::from_raw(pid) else { return Ok(()) };
    // The handle is taken before the last look, so the signal cannot reach a process that got the same id.
    let handle = match pidfd_open(raw, PidfdFlags::empty()) {
        // What has ended needs none.
        Err(Errno::SRCH) => return Ok(()),
        other => other?,
    };
    if role(pid, state, Trust::Written).is_some() {
        pidfd_send_signal(handle, signal)?;
    }
    Ok(())
}

/// Where a process id comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trust {
    /// The daemon of this state wrote it.
    Written,
    /// It was met in /proc.
    Seen,
}

/// What a process of a state is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Daemon,
    /// Starts daemons, and serves nothing itself.
    Supervisor,
    /// Runs jobs for the daemon, and goes on without it for a while.
    Agent,
    /// Keeps data for others; a supervisor may have the same state, whose first node it was.
    Store,
    /// Holds GPU memory, whichever daemon serves.
    GpuMemory,
}

/// What a process was given for an option.
pub(crate) fn option(pid: i32, name: &str) -> Option<String> {
    let cmdline = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let mut words = cmdline.split(|byte| *byte == 0).skip_while(|word| *word != name.as_bytes()).skip(1);
    String::from_utf8(words.next()?.to_vec()).ok()
}

fn is_one(pid: i32, state: &State, trust: Trust, wanted: Role) -> bool {
    role(pid, state, trust) == Some(wanted)
}

/// None when it is none of this state's.
fn role(pid: i32, state: &State, trust: Trust) -> Option<Role> {
    if pid <= 0 {
        return None;
    }
    // A zombie's command line is empty, so it serves nothing.
    let cmdline = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let (role, states) = states_of(&cmdline)?;
    states.into_iter().any(|given| names_state(pid, given, state, trust)).then_some(role)
}

/// The states that a command line names and what it makes of a process, if it is one of ours. An agent knows only the
/// socket, which lies in the state.
fn states_of(cmdline: &[u8]) -> Option<(Role, Vec<&Path>)> {
    let mut words = cmdline.split(|byte| *byte == 0).map(OsStr::from_bytes);
    let program = words.next().map(Path::new).and_then(Path::file_name);
    let (mut role, mut states) = (Role::Daemon, Vec::new());
    if program != Some(OsStr::new(PROGRAM)) {
        return None;
    }
    while let Some(word) = words.next() {
        if word == "--state" {
            states.extend(words.next().map(Path::new));
        } else if let Some(path) = word.as_bytes().strip_prefix(b"--state=") {
            states.push(Path::new(OsStr::from_bytes(path)));
        } else if word == SUPERVISE {
            role = Role::Supervisor;
        } else if word == AGENT {
            role = Role::Agent;
        } else if word == STORE {
            role = Role::Store;
        } else if word == gpu_memory::MODE {
            role = Role::GpuMemory;
        } else if word == "--socket" {
            states.extend(words.next().and_then(|socket| Path::new(socket).parent()));
        }
    }
    Some((role, states))
}

/// Whether the path that process `pid` was given is our directory: by inode, seen from that process, so that a
/// relative path or another root means what it means there.
pub(crate) fn names_state(pid: i32, given: &Path, state: &State, trust: Trust) -> bool {
    let from = if given.is_absolute() { "root" } else { "cwd" };
    let seen =
        Path::new("/proc").join(pid.to_string()).join(from).join(given.strip_prefix("/").unwrap_or(given));
    match (std::fs::metadata(seen), std::fs::metadata(&state.path)) {
        (Ok(theirs), Ok(ours)) if (theirs.dev(), theirs.ino()) == (ours.dev(), ours.ino()) => true,
        // It may have left the directory it was started in, or its /proc may be closed to us.
        _ => trust == Trust::Written && may_mean(given, &state.path),
    }
}

fn may_mean(given: &Path, state: &Path) -> bool {
    let given: PathBuf = given.components().filter(|part| *part != Component::CurDir).collect();
    given == state || (given.is_relative() && state.ends_with(given))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_json_is_read_and_its_damage_is_an_error() {
        let run = Run::parse(br#"{"pid":7,"mount":"/kos","started":1,"more":[]}"#).ok();
        assert_eq!(run, Some(Run { pid: 7, supervisor: None, outlives: None, mount: "/kos".into() }));
        let run = Run::parse(br#"{"pid":7,"supervisor":6,"mount":"/kos","started":1}"#).ok();
        assert_eq!(run, Some(Run { pid: 7, supervisor: Some(6), outlives: None, mount: "/kos".into() }));
        for damaged in
            [&b""[..], b"{", b"{\"pid\":7}", b"[]", b"{\"pid\":\"7\",\"mount\":\"/kos\"}", b"\0\0\0\0"]
        {
            assert!(Run::parse(damaged).is_err());
        }
    }

    #[test]
    fn only_a_daemons_command_line_names_states() {
        let states: Vec<&Path> = vec![Path::new("/a"), Path::new("/b c")];
        let daemon = b"/opt/bin/fabricd\0--state\0/a\0--mount\0/kos\0--state=/b c\0";
        assert_eq!(states_of(daemon), Some((Role::Daemon, states.clone())));
        let daemon = b"fabricd\0--supervised\0--state\0/a\0--state\0/b c\0";
        assert_eq!(states_of(daemon), Some((Role::Daemon, states.clone())));
        let supervisor = b"fabricd\0--supervise\0--state\0/a\0--state\0/b c\0";
        assert_eq!(states_of(supervisor), Some((Role::Supervisor, states)));
        let agent = b"fabricd\0--agent\0n-1\0--socket\0/a/kos.sock\0--mount\0/kos\0";
        assert_eq!(states_of(agent), Some((Role::Agent, vec![Path::new("/a")])));
        let store = b"fabricd\0--store\0--state\0/a\0--listen\0[::1]:1\0";
        assert_eq!(states_of(store), Some((Role::Store, vec![Path::new("/a")])));
        let holder = b"fabricd\0gpu-memory\0--state\0/a\0--tier-gpu\09\0";
        assert_eq!(states_of(holder), Some((Role::GpuMemory, vec![Path::new("/a")])));
        let none = b"fabricd\0--state\0--supervise\0";
        assert_eq!(states_of(none), Some((Role::Daemon, vec![Path::new("--supervise")])));
        assert_eq!(states_of(b"vim\0--state\0/a\0"), None);
        assert_eq!(states_of(b""), None);
        assert_eq!(states_of(b"fabricd\0--state"), Some((Role::Daemon, Vec::new())));
    }

    #[test]
    fn a_process_is_of_the_program_that_it_executes() {
        let own = std::process::id().cast_signed();
        let program = std::env::current_exe().ok();
        assert!(program.is_some_and(|program| is_of(own, &program)));
        assert!(!is_of(own, Path::new("/bin/sh")));
    }

    #[test]
    fn a_path_as_given_may_mean_the_state() {
        let state = Path::new("/srv/kos/one");
        assert!(may_mean(Path::new("/srv/kos/one"), state));
        assert!(may_mean(Path::new("./one"), state));
        assert!(!may_mean(Path::new("/srv/kos"), state));
        assert!(!may_mean(Path::new("two"), state));
    }

    #[test]
    fn a_process_that_is_no_daemon_serves_nothing() {
        let state = State::at(Path::new("/")).ok();
        let own = i32::try_from(std::process::id()).ok();
        let (Some(state), Some(own)) = (state, own) else { panic!("no state or pid") };
        assert_eq!(role(own, &state, Trust::Written), None);
        assert_eq!(role(0, &state, Trust::Written), None);
        assert_eq!(role(-1, &state, Trust::Written), None);
    }
}
