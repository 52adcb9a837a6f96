//! An isolated environment for one CLI test, with helpers to run `kos` in it.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use kos_tests::{DaemonLogs, binary, is_mounted, wait_for};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde_json::Value;
use tempfile::TempDir;

/// How long a test waits for one `kos` command to exit.
///
/// This is longer than most timeouts inside `kos`, so a stuck command normally reports its own error first. A
/// few timeouts are longer still, such as the five minutes of `kos sync`.
pub(crate) const KOS_DEADLINE: Duration = Duration::from_secs(200);
/// Timeout for one file operation through the mount.
pub(crate) const FILE_DEADLINE: Duration = Duration::from_secs(60);
/// Standard size of a test file. It fills two 4 MiB stripes and part of a third.
pub(crate) const LEN: usize = (9 << 20) + 12_345;
/// The environment variable that overrides the path of the configuration file.
pub(crate) const CONFIG: &str = "KOS_CONFIG";
pub(crate) const STABLE_STATUS_KEYS: [&str; 9] = [
    "health",
    "mounts",
    "mount_source",
    "nodes",
    "nodes_up",
    "leader",
    "leader_pid",
    "under_replicated_stripes",
    "under_spread_stripes",
];

/// One test's temporary data directories and mount point. Dropping it kills the node and removes its mounts.
pub(crate) struct TestEnv {
    pub(crate) root: TempDir,
    pub(crate) data_dirs: Vec<PathBuf>,
}

impl TestEnv {
    pub(crate) fn new() -> Self {
        Self::with_data_dirs(&["state"])
    }

    pub(crate) fn with_data_dirs(data_dirs: &[&str]) -> Self {
        let root = tempfile::Builder::new().prefix("kos-cli").tempdir().expect("temporary directory");
        let data_dirs = data_dirs.iter().map(|name| root.path().join(name)).collect();
        Self { root, data_dirs }
    }

    /// Creates an environment whose TCP ports no other test can take, even while its nodes are stopped. The calling
    /// thread moves into a new network namespace, which its later threads and child processes inherit.
    pub(crate) fn with_own_network(data_dirs: &[&str]) -> Self {
        #[expect(unsafe_code, reason = "descriptors could be unshared, too")]
        // SAFETY: only the network namespace is unshared, not the file descriptor table.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.expect("a network namespace");
        let mut loopback = Command::new("ip");
        loopback.args(["link", "set", "lo", "up"]);
        expect(loopback, 0);
        Self::with_data_dirs(data_dirs)
    }

    pub(crate) fn state(&self) -> PathBuf {
        self.data_dirs[0].clone()
    }

    pub(crate) fn mount(&self) -> PathBuf {
        self.root.path().join("mnt")
    }

    pub(crate) fn ram(&self) -> PathBuf {
        self.state().join("ram")
    }

    pub(crate) fn mem(&self, name: &str) -> PathBuf {
        self.mount().join("mem").join(name)
    }

    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(binary("kos"));
        command.current_dir(self.root.path());
        command
    }

    /// Runs `kos` with only the given arguments, asserts its exit code, and returns its output.
    pub(crate) fn kos_verbatim(&self, args: &[&str], code: i32) -> String {
        let mut command = self.command();
        command.args(args);
        expect(command, code)
    }

    /// Runs `kos` on the given data directories, asserts its exit code, and returns its output. For `up`,
    /// adds a default mount point and memory tier size.
    pub(crate) fn kos_on(&self, data_dirs: &[&Path], args: &[&str], code: i32) -> String {
        let mut command = self.command();
        command.args(args);
        for state in data_dirs {
            command.arg("--state").arg(state);
        }
        if args.first() == Some(&"up") {
            if !args.contains(&"--mount") {
                command.arg("--mount").arg(self.mount());
            }
            if !args.contains(&"--tier-ram") {
                command.args(["--tier-ram", "64M"]);
            }
        }
        expect(command, code)
    }

    /// Runs `kos` on all of the test's data directories, asserts its exit code, and returns its output.
    pub(crate) fn kos(&self, args: &[&str], code: i32) -> String {
        let data_dirs: Vec<&Path> = self.data_dirs.iter().map(PathBuf::as_path).collect();
        self.kos_on(&data_dirs, args, code)
    }

    /// Returns the exit code of `kos status`: 0 if healthy, 3 if down, 4 if degraded.
    pub(crate) fn health(&self) -> Option<i32> {
        let mut command = self.command();
        command.arg("status").arg("--state").arg(self.state());
        run(command).0
    }

    pub(crate) fn status(&self, code: i32) -> Value {
        serde_json::from_str(&self.kos(&["status", "--json"], code)).expect("json")
    }

    pub(crate) fn write(&self, name: &str, data: &[u8]) {
        let (path, data) = (self.mem(name), data.to_vec());
        with_timeout("write", move || fs::write(path, data));
    }

    pub(crate) fn write_synced(&self, name: &str, data: &[u8]) {
        let (path, data) = (self.mem(name), data.to_vec());
        with_timeout("write", move || {
            let mut file = File::create(path)?;
            file.write_all(&data)?;
            file.sync_all()
        });
    }

    pub(crate) fn read(&self, name: &str) -> Vec<u8> {
        let path = self.mem(name);
        with_timeout("read", move || fs::read(path))
    }

    /// Returns the PID in `run.json`, if that process is a running daemon of this test.
    pub(crate) fn pid(&self) -> Option<Pid> {
        let run: Value = serde_json::from_slice(&fs::read(self.state().join("run.json")).ok()?).ok()?;
        let pid = Pid::from_raw(i32::try_from(run["pid"].as_i64()?).ok()?)?;
        self.is_daemon(pid).then_some(pid)
    }

    /// Returns true if `pid` is a daemon, not a supervisor, that uses this test's data directory.
    pub(crate) fn is_daemon(&self, pid: Pid) -> bool {
        self.is_ours(pid) && !is_supervisor(pid)
    }

    /// Returns true if `pid` is a daemon or supervisor that uses this test's data directory.
    fn is_ours(&self, pid: Pid) -> bool {
        let words = cmdline(pid);
        let id = |path: PathBuf| fs::metadata(path).map(|found| (found.dev(), found.ino())).ok();
        let state = id(self.state());
        // Resolve a relative `--state` path against that process's working directory.
        let cwd = PathBuf::from(format!("/proc/{}/cwd", pid.as_raw_nonzero()));
        let ours = |word: &[u8]| state.is_some() && id(cwd.join(OsStr::from_bytes(word))) == state;
        words.first().is_some_and(|program| program.ends_with(b"fabricd"))
            && words.windows(2).any(|pair| pair[0] == b"--state" && ours(&pair[1]))
    }

    /// Returns all daemons that use this test's data directory.
    pub(crate) fn daemons(&self) -> Vec<Pid> {
        self.processes().into_iter().filter(|pid| !is_supervisor(*pid)).collect()
    }

    /// Returns all supervisors that use this test's data directory.
    pub(crate) fn supervisors(&self) -> Vec<Pid> {
        self.processes().into_iter().filter(|pid| is_supervisor(*pid)).collect()
    }

    /// Returns all daemons and supervisors that use this test's data directory.
    pub(crate) fn processes(&self) -> Vec<Pid> {
        let names = fs::read_dir("/proc").expect("/proc").map(|entry| entry.expect("/proc").file_name());
        let pids = names.filter_map(|name| Pid::from_raw(name.to_str()?.parse().ok()?));
        pids.filter(|pid| self.is_ours(*pid)).collect()
    }

    /// Sends a signal to the running daemon.
    pub(crate) fn signal(&self, signal: Signal) {
        assert!(self.send(self.pid().expect("running"), signal), "running");
    }

    /// Sends a signal to one of this test's processes. Returns false if the process has exited.
    pub(crate) fn send(&self, pid: Pid, signal: Signal) -> bool {
        // Open the pidfd first, and only then check that the process belongs to this test. In this order, the
        // signal cannot reach an unrelated process even if the PID is reused.
        let Ok(handle) = pidfd_open(pid, PidfdFlags::empty()) else { return false };
        self.is_ours(pid) && pidfd_send_signal(handle, signal).is_ok()
    }

    /// Kills this test's supervisors and daemons with SIGKILL. Supervisors die first, because they would
    /// restart the daemons.
    fn kill_all(&self) {
        for pids in [self.supervisors(), self.daemons()] {
            for pid in pids {
                self.send(pid, Signal::KILL);
            }
        }
    }

    /// Returns true if every thread of the daemon has been paused by SIGSTOP.
    pub(crate) fn is_suspended(&self) -> bool {
        let pid = self.pid().expect("running").as_raw_nonzero();
        let mut tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("tasks");
        tasks.all(|task| {
            let stat = fs::read_to_string(task.expect("task").path().join("stat")).expect("stat");
            stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T'))
        })
    }

    /// Kills the daemon and its supervisor with SIGKILL and waits until they exit. The dead mount remains.
    pub(crate) fn kill(&self) {
        assert!(self.pid().is_some(), "running");
        self.kill_all();
        wait_for("the end", || self.processes().is_empty());
        assert!(self.state().join("run.json").exists());
        assert!(is_mounted(&self.mount()), "the dead mount is still there");
    }

    /// Returns the filesystem type and the source of every mount whose mount point is `dir`.
    pub(crate) fn mounts(dir: &Path) -> Vec<(String, String)> {
        let table = fs::read_to_string("/proc/self/mountinfo").expect("mountinfo");
        let here = table.lines().filter(|line| line.split(' ').nth(4).is_some_and(|at| Path::new(at) == dir));
        let what = here.filter_map(|line| line.split_once(" - "));
        what.map(|(_, what)| {
            let mut words = what.split(' ').map(str::to_owned);
            (words.next().expect("type"), words.next().expect("source"))
        })
        .collect()
    }

    /// Asserts that kosfs is mounted exactly once at the mount point and responds.
    pub(crate) fn assert_mounted(&self) {
        self.assert_mounted_from(&self.state().to_string_lossy());
    }

    /// Asserts that kosfs is mounted exactly once and responds. `given` is the path that was passed to
    /// `--state`. The source field in the mount table must contain that path, with exactly the same spelling.
    pub(crate) fn assert_mounted_from(&self, given: &str) {
        let mounts = Self::mounts(&self.mount());
        assert!(
            matches!(&mounts[..], [(kind, source)] if kind.ends_with(".kosfs") && *source == format!("{given}/kos.sock")),
            "{mounts:?}"
        );
        let dir = self.mount().join("mem");
        assert!(with_timeout("stat", move || fs::metadata(dir)).is_dir());
    }

    /// Asserts that a stopped node has left no process, mount or `run.json` behind.
    pub(crate) fn assert_stopped(&self) {
        assert!(self.processes().is_empty());
        assert!(!is_mounted(&self.mount()));
        assert!(!self.state().join("run.json").exists());
    }
}

impl Drop for TestEnv {
    fn drop(&mut self) {
        if thread::panicking() {
            let log = fs::read_to_string(self.state().join("log/fabricd.log")).unwrap_or_default();
            eprintln!("the daemon's log:\n{log}");
        }
        // SIGKILL also terminates processes that the test has suspended.
        self.kill_all();
        let nodes =
            fs::read_dir(self.state().join("nodes")).into_iter().flatten().flatten().map(|node| node.path());
        let logs: Vec<_> = nodes.chain([self.state()]).map(|dir| DaemonLogs::of_data_dir(&dir)).collect();
        let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let points = table.lines().filter_map(|line| line.split(' ').nth(4).map(Path::new));
        for point in points.filter(|point| point.starts_with(self.root.path())) {
            let _ = unmount(point, UnmountFlags::DETACH);
        }
        // Clear the immutable flag that a killed node leaves on its mount point. Otherwise the temporary
        // directory could not be deleted.
        let dirs = fs::read_dir(self.root.path()).into_iter().flatten().flatten().map(|entry| entry.path());
        let _ = Command::new("chattr").args(["-f", "-i"]).arg(self.root.path()).args(dirs).status();
        logs.iter().for_each(DaemonLogs::assert_no_panic);
    }
}

/// Runs a file operation and panics if it fails or exceeds `FILE_DEADLINE`. Uses a separate thread, because a
/// call that hangs in a mount cannot be cancelled.
pub(crate) fn with_timeout<T: Send + 'static>(
    what: &str,
    act: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> T {
    let (done, result) = mpsc::channel();
    thread::spawn(move || done.send(act()));
    let result = result.recv_timeout(FILE_DEADLINE).unwrap_or_else(|e| panic!("{what}: {e}"));
    result.unwrap_or_else(|e| panic!("{what}: {e}"))
}

/// Runs a command, asserts its exit code, and returns its combined stdout and stderr.
pub(crate) fn expect(command: Command, code: i32) -> String {
    let shown = format!("{command:?}");
    let (status, output) = run(command);
    assert_eq!(status, Some(code), "{shown}: {output}");
    output
}

/// Runs a command without the user's kosfs settings. Returns its exit code and its combined stdout and
/// stderr.
pub(crate) fn run(mut command: Command) -> (Option<i32>, String) {
    // Capture the output in a file, because a pipe would have to be drained while waiting.
    let mut output = tempfile::tempfile().expect("temporary file");
    command.env_remove("KOS_STATE").env_remove("KOS_MOUNT").stdin(Stdio::null());
    if !command.get_envs().any(|(name, _)| name == CONFIG) {
        // Ignore the host's /etc/kosfs.toml.
        command.env(CONFIG, "/dev/null");
    }
    command.stdout(output.try_clone().expect("file")).stderr(output.try_clone().expect("file"));
    let mut child = command.spawn().expect("kos");
    let start = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait().expect("kos") {
            break status;
        }
        if start.elapsed() > KOS_DEADLINE {
            let _ = child.kill();
            panic!("{command:?}: not within {KOS_DEADLINE:?}");
        }
        thread::sleep(Duration::from_millis(5));
    };
    let mut text = String::new();
    output.rewind().and_then(|()| output.read_to_string(&mut text)).expect("the output");
    (status.code(), text)
}

/// Returns true if `pid` is a supervisor process.
fn is_supervisor(pid: Pid) -> bool {
    cmdline(pid).iter().any(|word| word == b"--supervise")
}

pub(crate) fn cmdline(pid: Pid) -> Vec<Vec<u8>> {
    let bytes = fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())).unwrap_or_default();
    bytes.split(|byte| *byte == 0).map(<[u8]>::to_vec).collect()
}

pub(crate) fn mentions_path(output: &str, path: &Path) -> bool {
    output.contains(&*path.to_string_lossy())
}

pub(crate) fn entries(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("directory");
    entries.map(|entry| entry.expect("entry").file_name().to_string_lossy().into_owned()).collect()
}

/// Returns the disk space used by the segment files in shard directory 0 of a data directory.
pub(crate) fn shard_bytes(state: &Path) -> u64 {
    let shard_dir = state.join("shards/0");
    let segments = entries(&shard_dir).into_iter().filter(|name| name.ends_with(".kos"));
    segments.map(|name| fs::metadata(shard_dir.join(name)).expect("segment").blocks() * 512).sum()
}
