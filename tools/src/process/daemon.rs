//! Finds and signals the `fabricd` processes of a data directory. PIDs from `run.json` are verified against
//! `/proc`, because PIDs are reused.

use crate::cli::{Failure, Outcome};
use crate::node::data_dir::{DataDir, MARKER};
use kos_rpc::first_dir;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, geteuid, pidfd_open, pidfd_send_signal};
use serde::Deserialize;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, Instant};

pub(crate) const PROGRAM: &str = "fabricd";
/// The flag that runs `fabricd` as the daemon's supervisor.
pub(crate) const SUPERVISE: &str = "--supervise";
/// The flag that runs `fabricd` as an agent, which executes jobs.
const AGENT: &str = "--agent";
/// The flag that runs `fabricd` as a storage node of a cluster.
pub(crate) const STORE: &str = "--store";
/// The flag that follows `STORE` for the process that restarts a storage node after a crash.
pub(crate) const RESTART: &str = "--restart";
/// The flag that runs `fabricd` as the tool that copies files out of data directories.
pub(crate) const RESCUE: &str = "--rescue";
/// The time allowed for agents to exit. An agent normally needs about a second to stop its tasks.
const AGENT_STOP_TIMEOUT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(20);

/// The subcommand that runs `fabricd` as the GPU memory process.
pub(crate) const GPU_MEMORY: &str = "gpu-memory";

/// The contents of `run.json`, which the daemon writes once its mount responds and removes on a clean exit.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct RunFile {
    pub(crate) pid: i32,
    /// The PID of the supervisor that restarts the daemon, if there is one.
    #[serde(default)]
    pub(crate) supervisor: Option<i32>,
    /// Whether the mount survives a restart of the daemon. Older versions omit this field.
    #[serde(default)]
    pub(crate) outlives: Option<bool>,
    pub(crate) mount: PathBuf,
}

impl RunFile {
    pub(crate) fn parse(json: &[u8]) -> io::Result<Self> {
        Ok(serde_json::from_slice(json)?)
    }

    /// Returns whether the daemon that wrote this file is still running.
    pub(crate) fn is_live(&self, data_dir: &DataDir) -> bool {
        has_role(self.pid, data_dir, PidSource::Recorded, ProcessRole::DaemonProcess)
    }
}

/// The running daemon of a data directory.
#[derive(Debug)]
pub(crate) struct DaemonProcess {
    /// The daemon's PID, or the supervisor's PID while the daemon is being restarted.
    pub(crate) pid: i32,
    /// The contents of `run.json`. `None` until the daemon's mount responds.
    pub(crate) run: Option<RunFile>,
    pub(crate) supervisor: Option<i32>,
}

impl DaemonProcess {
    /// Finds the daemon that uses the given data directory.
    pub(crate) fn find(data_dir: &DataDir) -> Outcome<Option<Self>> {
        Self::search(data_dir).map_err(|error| search_failure(data_dir, &error))
    }

    /// Finds the daemon through `run.json`, or failing that by scanning `/proc`.
    fn search(data_dir: &DataDir) -> io::Result<Option<Self>> {
        let run = data_dir.run_file()?;
        if let Some(run) = run.filter(|run| run.is_live(data_dir)) {
            let supervisor = run
                .supervisor
                .filter(|pid| has_role(*pid, data_dir, PidSource::Recorded, ProcessRole::Supervisor));
            return Ok(Some(Self { pid: run.pid, run: Some(run), supervisor }));
        }
        let (mut daemon, mut supervisor) = (None, None);
        for (pid, role) in scan_processes(data_dir)? {
            match role {
                ProcessRole::DaemonProcess => daemon = daemon.or(Some(pid)),
                ProcessRole::Supervisor => supervisor = supervisor.or(Some(pid)),
                ProcessRole::Agent
                | ProcessRole::Store
                | ProcessRole::StoreSupervisor
                | ProcessRole::GpuMemory => {}
            }
        }
        Ok(daemon.or(supervisor).map(|pid| Self { pid, run: None, supervisor }))
    }

    /// Finds the cluster storage node (`fabricd --store`) that uses the given data directory.
    pub(crate) fn find_store(data_dir: &DataDir) -> Outcome<Option<Self>> {
        let all = scan_processes(data_dir).map_err(|error| search_failure(data_dir, &error))?;
        let find = |wanted| all.iter().find(|(_, role)| *role == wanted).map(|&(pid, _)| pid);
        let supervisor = find(ProcessRole::StoreSupervisor);
        Ok(find(ProcessRole::Store).or(supervisor).map(|pid| Self { pid, run: None, supervisor }))
    }

    /// Returns whether the daemon or its supervisor is still running.
    pub(crate) fn is_running(&self, data_dir: &DataDir) -> bool {
        self.processes().any(|pid| role(pid, data_dir, PidSource::Recorded).is_some())
    }

    /// Returns whether this daemon wrote the given `run.json`. Also returns true if a restarted daemon under
    /// the same supervisor wrote it.
    pub(crate) fn wrote(&self, run: &RunFile) -> bool {
        run.pid == self.pid || (run.supervisor.is_some() && run.supervisor == self.supervisor)
    }

    /// Asks the daemon to flush, unmount and exit.
    pub(crate) fn terminate(&self, data_dir: &DataDir) -> io::Result<()> {
        // Signal the supervisor first and the daemon second. `processes()` returns them in that order. The
        // order matters if the daemon crashes at this moment and is restarted. The supervisor then already
        // knows about the shutdown, and stops the new daemon too.
        let mut result = Ok(());
        for pid in self.processes() {
            let one = signal(pid, data_dir, Signal::TERM);
            result = result.and(one);
        }
        result
    }

    fn processes(&self) -> impl Iterator<Item = i32> {
        self.supervisor.into_iter().chain((self.supervisor != Some(self.pid)).then_some(self.pid))
    }
}

fn search_failure(data_dir: &DataDir, error: &io::Error) -> Failure {
    Failure::io("find the daemon of", &data_dir.path, error)
}

/// Fails with `PermissionDenied` if the node belongs to another user, even if its data directory is readable. Only
/// root can examine that user's processes and private files, which would otherwise seem to be absent.
pub(crate) fn refuse_foreign(data_dir: &DataDir) -> io::Result<()> {
    let caller = geteuid();
    let is_foreign = |marker: std::fs::Metadata| marker.uid() != caller.as_raw();
    if !caller.is_root() && std::fs::metadata(data_dir.path.join(MARKER)).is_ok_and(is_foreign) {
        return Err(Errno::ACCESS.into());
    }
    Ok(())
}

/// Scans `/proc` for all `fabricd` processes that use the data directory.
fn scan_processes(data_dir: &DataDir) -> io::Result<Vec<(i32, ProcessRole)>> {
    refuse_foreign(data_dir)?;
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        let pid = entry?.file_name().to_str().and_then(|name| name.parse().ok());
        found.extend(pid.and_then(|pid| Some((pid, role(pid, data_dir, PidSource::Scanned)?))));
    }
    Ok(found)
}

/// Returns the PIDs of all `fabricd` processes of the data directory.
pub(crate) fn all(data_dir: &DataDir) -> io::Result<Vec<i32>> {
    Ok(scan_processes(data_dir)?.into_iter().map(|(pid, _)| pid).collect())
}

/// Whether a standalone daemon uses the data directory.
pub(crate) fn is_standalone(data_dir: &DataDir) -> io::Result<bool> {
    Ok(scan_processes(data_dir)?.iter().any(|(_, role)| *role == ProcessRole::DaemonProcess))
}

/// Whether a standalone daemon or a storage node uses the data directory, or is about to be restarted there.
pub(crate) fn has_daemon(data_dir: &DataDir) -> io::Result<bool> {
    use ProcessRole::{DaemonProcess, Store, StoreSupervisor};
    Ok(scan_processes(data_dir)?
        .iter()
        .any(|(_, role)| matches!(role, DaemonProcess | Store | StoreSupervisor)))
}

/// Returns the PIDs of the data directory's agents.
pub(crate) fn agents(data_dir: &DataDir) -> io::Result<Vec<i32>> {
    let all = scan_processes(data_dir)?.into_iter();
    Ok(all.filter(|(_, role)| *role == ProcessRole::Agent).map(|(pid, _)| pid).collect())
}

/// Returns the PIDs of the service that keeps files in GPU memory. The service has two processes: a child
/// that holds the memory, and its parent.
pub(crate) fn gpu_memory(data_dir: &DataDir) -> io::Result<Vec<i32>> {
    let all = scan_processes(data_dir)?.into_iter();
    Ok(all.filter(|(_, role)| *role == ProcessRole::GpuMemory).map(|(pid, _)| pid).collect())
}

/// Stops the data directory's agents and their tasks. Returns the number of agents.
pub(crate) fn stop_agents(data_dir: &DataDir) -> io::Result<usize> {
    let all = agents(data_dir)?;
    let start = Instant::now();
    all.iter().try_for_each(|&pid| signal(pid, data_dir, Signal::TERM))?;
    while all.iter().any(|&pid| has_role(pid, data_dir, PidSource::Scanned, ProcessRole::Agent)) {
        let waited = start.elapsed();
        if waited > AGENT_STOP_TIMEOUT {
            let pids: Vec<_> = agents(data_dir)?.iter().map(ToString::to_string).collect();
            return Err(io::Error::other(format!("the agents did not exit (pid {})", pids.join(", "))));
        }
        std::thread::sleep(POLL);
    }
    Ok(all.len())
}

/// Returns whether `program` is the executable of process `pid`.
pub(crate) fn runs_executable(pid: i32, program: &Path) -> bool {
    let executed = std::fs::read_link(format!("/proc/{pid}/exe"));
    executed.is_ok_and(|executed| program.canonicalize().is_ok_and(|program| program == executed))
}

/// Sends a signal to a process, but only if it is a `fabricd` process that uses this data directory.
pub(crate) fn signal(pid: i32, data_dir: &DataDir, signal: Signal) -> io::Result<()> {
    let Some(raw) = Pid::from_raw(pid) else { return Ok(()) };
    // Open the pidfd before checking the process, so that the signal cannot reach another process that reuses
    // the PID.
    let handle = match pidfd_open(raw, PidfdFlags::empty()) {
        // The process has already exited.
        Err(Errno::SRCH) => return Ok(()),
        other => other?,
    };
    if role(pid, data_dir, PidSource::Recorded).is_some() {
        match pidfd_send_signal(handle, signal) {
            Err(Errno::SRCH) => {}
            sent => sent?,
        }
    }
    Ok(())
}

/// Says how a PID was found. Before a PID is used, `kos` checks that the process uses the right data
/// directory. That check is stricter for a PID from a scan of `/proc`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PidSource {
    /// The PID comes from the data directory's `run.json`.
    Recorded,
    /// The PID was found by scanning `/proc`.
    Scanned,
}

/// The role of a `fabricd` process, according to its command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProcessRole {
    DaemonProcess,
    /// Starts and restarts the daemon, and serves no requests itself.
    Supervisor,
    /// Runs jobs for the daemon, and keeps running for a while if the daemon exits.
    Agent,
    /// A storage node of a cluster. If the node used to be standalone, its old supervisor may still be
    /// running with the same data directory.
    Store,
    /// Restarts a storage node after a crash.
    StoreSupervisor,
    /// Holds GPU memory across restarts of the daemon.
    GpuMemory,
}

/// Returns the value of option `name` on a process's command line.
pub(crate) fn option_value(pid: i32, name: &str) -> Option<String> {
    let cmdline = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let mut words = cmdline.split(|byte| *byte == 0).skip_while(|word| *word != name.as_bytes()).skip(1);
    String::from_utf8(words.next()?.to_vec()).ok()
}

fn has_role(pid: i32, data_dir: &DataDir, source: PidSource, wanted: ProcessRole) -> bool {
    role(pid, data_dir, source) == Some(wanted)
}

/// Returns a process's role, or `None` if it is not a `fabricd` process of this data directory.
fn role(pid: i32, data_dir: &DataDir, source: PidSource) -> Option<ProcessRole> {
    if pid <= 0 {
        return None;
    }
    // A zombie has an empty command line, so it gets no role.
    let cmdline = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let (role, data_dirs) = parse_cmdline(&cmdline)?;
    data_dirs.into_iter().any(|given| is_data_dir(pid, given, data_dir, source)).then_some(role)
}

/// Extracts the role and data directories from a `fabricd` command line. Returns `None` for other programs.
/// An agent's data directory is derived from its socket path.
fn parse_cmdline(cmdline: &[u8]) -> Option<(ProcessRole, Vec<&Path>)> {
    let mut words = cmdline.split(|byte| *byte == 0).map(OsStr::from_bytes);
    let program = words.next().map(Path::new).and_then(Path::file_name);
    let (mut role, mut data_dirs) = (ProcessRole::DaemonProcess, Vec::new());
    if program != Some(OsStr::new(PROGRAM)) {
        return None;
    }
    while let Some(word) = words.next() {
        if word == "--state" {
            data_dirs.extend(words.next().map(Path::new));
        } else if let Some(path) = word.as_bytes().strip_prefix(b"--state=") {
            data_dirs.push(Path::new(OsStr::from_bytes(path)));
        } else if word == SUPERVISE {
            role = ProcessRole::Supervisor;
        } else if word == AGENT {
            role = ProcessRole::Agent;
        } else if word == STORE {
            role = ProcessRole::Store;
        } else if word == RESTART {
            role = ProcessRole::StoreSupervisor;
        } else if word == GPU_MEMORY {
            role = ProcessRole::GpuMemory;
        } else if word == "--socket" {
            data_dirs.extend(words.next().and_then(|socket| Path::new(socket).parent()));
        }
    }
    Some((role, data_dirs))
}

/// Returns whether a path from another process's command line refers to the data directory. The path is
/// resolved as that process would see it, using its root or working directory. The two directories are then
/// compared by inode.
pub(crate) fn is_data_dir(pid: i32, given: &Path, data_dir: &DataDir, source: PidSource) -> bool {
    let seen = |path: &Path| {
        let from = if path.is_absolute() { "root" } else { "cwd" };
        let base = Path::new("/proc").join(pid.to_string()).join(from);
        std::fs::metadata(base.join(path.strip_prefix("/").unwrap_or(path)))
            .map(|found| (found.dev(), found.ino()))
    };
    let ours = std::fs::metadata(&data_dir.path).map(|found| (found.dev(), found.ino()));
    match (seen(given), ours) {
        (Ok(theirs), Ok(ours)) if theirs == ours => true,
        // The process was started in a directory that this one has replaced.
        (_, Ok(ours)) if is_former_dir(given, data_dir) => {
            seen(&data_dir.path).is_ok_and(|theirs| theirs == ours)
        }
        // The directory's disk has failed or was unmounted.
        (Err(_), Err(_)) if given == data_dir.path => seen("/".as_ref())
            .is_ok_and(|root| std::fs::metadata("/").is_ok_and(|own| root == (own.dev(), own.ino()))),
        // Comparing the directories by inode found no match, but this may still be the right process. It may
        // have changed its working directory, or its `/proc` entry may be inaccessible. If the PID came from
        // `run.json`, fall back to comparing the paths as text.
        _ => source == PidSource::Recorded && may_refer_to(given, &data_dir.path),
    }
}

fn is_former_dir(given: &Path, data_dir: &DataDir) -> bool {
    let is_given = |former: &PathBuf| may_refer_to(given, former) || first_dir::canonical(given) == *former;
    first_dir::former_dirs(&data_dir.path).iter().any(is_given)
}

fn may_refer_to(given: &Path, data_dir: &Path) -> bool {
    let given: PathBuf = given.components().filter(|part| *part != Component::CurDir).collect();
    given == data_dir || (given.is_relative() && data_dir.ends_with(given))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_json_is_read_and_its_damage_is_an_error() {
        let run = RunFile::parse(br#"{"pid":7,"mount":"/kos","started":1,"more":[]}"#).ok();
        let expected = RunFile { pid: 7, supervisor: None, outlives: None, mount: "/kos".into() };
        assert_eq!(run.as_ref(), Some(&expected));
        let run = RunFile::parse(br#"{"pid":7,"supervisor":6,"mount":"/kos","started":1}"#).ok();
        assert_eq!(run, Some(RunFile { supervisor: Some(6), ..expected }));
        for damaged in
            [&b""[..], b"{", b"{\"pid\":7}", b"[]", b"{\"pid\":\"7\",\"mount\":\"/kos\"}", b"\0\0\0\0"]
        {
            assert!(RunFile::parse(damaged).is_err());
        }
    }

    #[test]
    fn data_dirs_are_parsed_only_from_fabricd_command_lines() {
        let data_dirs: Vec<&Path> = vec![Path::new("/a"), Path::new("/b c")];
        let daemon = b"/opt/bin/fabricd\0--state\0/a\0--mount\0/kos\0--state=/b c\0";
        assert_eq!(parse_cmdline(daemon), Some((ProcessRole::DaemonProcess, data_dirs.clone())));
        let daemon = b"fabricd\0--supervised\0--state\0/a\0--state\0/b c\0";
        assert_eq!(parse_cmdline(daemon), Some((ProcessRole::DaemonProcess, data_dirs.clone())));
        let supervisor = b"fabricd\0--supervise\0--state\0/a\0--state\0/b c\0";
        assert_eq!(parse_cmdline(supervisor), Some((ProcessRole::Supervisor, data_dirs)));
        let agent = b"fabricd\0--agent\0n-1\0--socket\0/a/kos.sock\0--mount\0/kos\0";
        assert_eq!(parse_cmdline(agent), Some((ProcessRole::Agent, vec![Path::new("/a")])));
        let store = b"fabricd\0--store\0--state\0/a\0--listen\0[::1]:1\0";
        assert_eq!(parse_cmdline(store), Some((ProcessRole::Store, vec![Path::new("/a")])));
        let holder = b"fabricd\0gpu-memory\0--state\0/a\0--tier-gpu\09\0";
        assert_eq!(parse_cmdline(holder), Some((ProcessRole::GpuMemory, vec![Path::new("/a")])));
        let none = b"fabricd\0--state\0--supervise\0";
        assert_eq!(parse_cmdline(none), Some((ProcessRole::DaemonProcess, vec![Path::new("--supervise")])));
        assert_eq!(parse_cmdline(b"vim\0--state\0/a\0"), None);
        assert_eq!(parse_cmdline(b""), None);
        assert_eq!(parse_cmdline(b"fabricd\0--state"), Some((ProcessRole::DaemonProcess, Vec::new())));
    }

    #[test]
    fn process_executable_is_recognized() {
        let own = std::process::id().cast_signed();
        let program = std::env::current_exe().ok();
        assert!(program.is_some_and(|program| runs_executable(own, &program)));
        assert!(!runs_executable(own, Path::new("/bin/sh")));
    }

    #[test]
    fn relative_path_matches_data_dir_by_suffix() {
        let data_dir = Path::new("/srv/kos/one");
        assert!(may_refer_to(Path::new("/srv/kos/one"), data_dir));
        assert!(may_refer_to(Path::new("./one"), data_dir));
        assert!(!may_refer_to(Path::new("/srv/kos"), data_dir));
        assert!(!may_refer_to(Path::new("two"), data_dir));
    }

    #[test]
    fn unrelated_process_has_no_role() {
        let data_dir = DataDir::resolve(Path::new("/")).ok();
        let own = i32::try_from(std::process::id()).ok();
        let (Some(data_dir), Some(own)) = (data_dir, own) else { panic!("no state or pid") };
        assert_eq!(role(own, &data_dir, PidSource::Recorded), None);
        assert_eq!(role(0, &data_dir, PidSource::Recorded), None);
        assert_eq!(role(-1, &data_dir, PidSource::Recorded), None);
    }
}
