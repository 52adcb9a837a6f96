//! The harness shared by the integration tests and benchmarks.
//!
//! `Daemon` runs a real `fabricd` process with a real FUSE mount. It is killed and unmounted on drop. Each
//! instance has its own temporary directory, so tests can run in parallel.
//!
//! Tests poll for conditions with `wait_for`, and take random data from `Rng`. To repeat a run with the same
//! random data, set `KOS_SEED` to that run's seed.
//!
//! The modules are:
//! - `cluster` puts three Raft members behind a `Daemon`, if `KOS_TOPOLOGY` is `cluster`.
//! - `second_mount` adds further mounts of a daemon.
//! - `proxy` injects network faults between a mount and the daemon.
//! - `power` simulates a disk that loses power, fails or hangs.
//! - `linearizability` checks linearizability.
//! - `caches`, `seal` and `tmpfile` have helpers for kernel caches, sealed files and `O_TMPFILE`.

mod agent;
pub mod caches;
pub mod cluster;
#[cfg(test)]
mod imports;
pub mod linearizability;
mod panics;
pub mod power;
pub mod proxy;
#[cfg(test)]
mod retired_names;
pub mod seal;
pub mod second_mount;
pub mod tmpfile;
#[cfg(test)]
mod unused_variants;

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use kos_rpc::{CertificateAuthority, MemberList};
use kos_types::NodeId;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use tempfile::TempDir;

pub use crate::agent::Agent;
use crate::cluster::{Cluster, FOLLOWER, Topology};
pub use crate::panics::DaemonLogs;

/// Timeout of `wait_for`. Far longer than a daemon takes to start or stop on a busy machine.
const DEADLINE: Duration = Duration::from_secs(60);

/// A `fabricd` process with its own data directory and mount point. Killed and unmounted on drop.
///
/// `start`, `with_ram`, `supervised` and `with_agents` use the selected [`Topology`]. The other constructors are
/// for tests of a standalone node's own files and process, and always create such a node.
#[derive(Debug)]
pub struct Daemon {
    /// The cluster that replaces the standalone daemon. Declared first, so that it stops before `root` is deleted.
    cluster: Option<Cluster>,
    root: TempDir,
    child: Option<Child>,
    ram_bytes: u64,
    /// True if `child` is a supervisor, which runs the actual daemon as its own child.
    supervised: bool,
    /// Number of agent processes to start for running jobs.
    agents: u32,
    /// Additional data directories, each passed to the daemon with `--state`.
    pub extra_data_dirs: Vec<PathBuf>,
    /// The daemon's binary.
    pub program: PathBuf,
    /// Extra environment variables for the daemon.
    pub env: Vec<(String, String)>,
}

/// Returns the root of the repository under test. Prefers the path that cargo sets at run time, because a
/// build may be reused for another checkout.
#[must_use]
pub fn repository() -> PathBuf {
    let tests = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    Path::new(&tests).join("..")
}

/// Returns a loopback address that no other running test uses. A port on it stays free while its server is stopped.
#[must_use]
pub fn own_loopback_ip() -> Ipv4Addr {
    static COUNT: AtomicU8 = AtomicU8::new(0);
    let [.., high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high % 128 + 1, low, COUNT.fetch_add(1, Ordering::Relaxed))
}

/// Writes and syncs the marker file that identifies a kosfs data directory, as `kos up` does.
pub fn mark_data_dir(state: &Path) {
    let marker = File::create(state.join("kosfs-state"));
    let marked = marker.and_then(|mut file| {
        file.write_all(b"kosfs state, format 1\n")?;
        file.sync_all()?;
        File::open(state)?.sync_all()
    });
    marked.expect("marker");
}

/// Returns the path of a workspace binary. `make build` must have built it.
#[must_use]
pub fn binary(name: &str) -> PathBuf {
    let own = std::env::current_exe().expect("own path");
    // Cargo puts a test executable into `build/PACKAGE/HASH/out`, four levels below the workspace binaries.
    let dirs = [1, 5].into_iter().filter_map(|level| own.ancestors().nth(level));
    let found = dirs.map(|dir| dir.join(name)).find(|path| path.exists());
    found.unwrap_or_else(|| panic!("{name} is not beside {}: run `make build` first", own.display()))
}

/// The subdirectories that always exist in a mount's `jobs` directory.
pub const JOBS_TREE: [&str; 6] = ["by-name", "rejected", "queued", "running", "done", "failed"];

/// Copies a workspace binary to another path, for example so that other users can run it.
pub fn copy_binary(name: &str, to: &Path) {
    fs::copy(binary(name), to).unwrap_or_else(|e| panic!("copy {name} to {}: {e}", to.display()));
}

/// Returns the path of the daemon that injects the faults listed in the environment variable `KOS_FAULTS`.
#[must_use]
pub fn faulty_daemon() -> PathBuf {
    binary("fabricd-faults")
}

/// Counts the events of one kind in the contents of `sys/events`. Only the second field of each line is
/// compared, because the name of a kind may also occur in the messages of other events.
#[must_use]
pub fn count_events(events: &str, kind: &str) -> usize {
    events.lines().filter(|line| line.split(' ').nth(1) == Some(kind)).count()
}

/// Polls until `done` returns true. Panics after `DEADLINE`, naming `what` in the message.
pub fn wait_for(what: &str, mut done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < DEADLINE, "{what}: not within {DEADLINE:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

impl Daemon {
    /// Starts a daemon on an empty data directory, without a memory tier.
    #[must_use]
    pub fn start() -> Self {
        Self::with_ram(0)
    }

    /// Starts a supervised daemon with a memory tier of `ram_bytes`. If the daemon is killed, the supervisor
    /// starts a replacement that takes over the mount.
    #[must_use]
    pub fn supervised(ram_bytes: u64) -> Self {
        let mut daemon = Self::on_selected_topology(ram_bytes);
        daemon.enable_supervisor();
        daemon.spawn();
        daemon
    }

    /// Starts a supervised daemon with the given number of agents, and waits until they are all running.
    #[must_use]
    pub fn with_agents(agents: u32) -> Self {
        let mut daemon = Self::on_selected_topology(0);
        daemon.enable_supervisor();
        daemon.agents = agents;
        daemon.spawn();
        if daemon.cluster.is_none() {
            wait_for("the agents", || daemon.agents().iter().all(|agent| agent.pid().is_some()));
        }
        daemon
    }

    /// Returns handles to the daemon's agents, ordered by agent number.
    #[must_use]
    pub fn agents(&self) -> Vec<Agent> {
        let host = fs::read_to_string("/proc/sys/kernel/hostname").expect("hostname");
        let name = |n| match &self.cluster {
            None => format!("{}-{n}", host.trim()),
            Some(_) if self.agents == 1 => format!("node-{FOLLOWER}"),
            Some(_) => format!("node-{FOLLOWER}-{n}"),
        };
        (1..=self.agents).map(|n| Agent { dir: self.mount().join("nodes").join(name(n)) }).collect()
    }

    /// Makes the daemon run under a supervisor from its next start.
    pub const fn enable_supervisor(&mut self) {
        self.supervised = true;
    }

    /// Returns the PID of the daemon that serves the mount. Under a supervisor, this differs from
    /// [`Self::pid`].
    #[must_use]
    pub fn serving_pid(&self) -> Option<u32> {
        if let Some(cluster) = &self.cluster {
            return cluster.mount_pid();
        }
        let text = fs::read(self.state().join("run.json")).ok()?;
        let run: serde_json::Value = serde_json::from_slice(&text).ok()?;
        u32::try_from(run["pid"].as_u64()?).ok()
    }

    /// Returns the PID of the supervisor's live child, which may not be serving the mount yet.
    #[must_use]
    pub fn child_pid(&self) -> Option<u32> {
        let parent = self.pid().to_string();
        let is_child = |pid: &u32| {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            // In /proc/PID/stat, the command name is followed by the process state and the parent's PID.
            let mut words = stat.rsplit(") ").next().unwrap_or_default().split(' ');
            words.next().is_some_and(|state| state != "Z") && words.next() == Some(parent.as_str())
        };
        let names =
            fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        names.filter_map(|name| name.parse().ok()).find(is_child)
    }

    /// Kills a supervised daemon with SIGKILL, and waits until its replacement serves the mount.
    pub fn crash(&self) {
        let killed = self.serving_pid().expect("a daemon");
        send_signal(killed, rustix::process::Signal::KILL);
        self.await_replacement(killed);
        // A mount process writes no `run.json`. It logs when it has taken over.
        if let Some(cluster) = &self.cluster {
            let has_recovered =
                |pid| cluster.log().contains(&format!("process {pid} has recovered the mount"));
            wait_for("the mount to recover", || cluster.mount_pid().is_some_and(has_recovered));
        }
    }

    /// Asks the supervisor to replace the running daemon, and waits until the new daemon has taken over the
    /// mount.
    pub fn upgrade(&self) {
        if let Some(cluster) = &self.cluster {
            let output = cluster.kos(FOLLOWER, &["upgrade"]);
            assert!(!output.contains("was not upgraded"), "{output}");
            return;
        }
        let before = self.serving_pid().expect("a daemon");
        send_signal(self.pid(), rustix::process::Signal::HUP);
        self.await_replacement(before);
    }

    /// Like `upgrade`, but the new daemon runs the binary `program`.
    pub fn upgrade_to(&self, program: &Path) {
        fs::write(self.state().join("upgrade"), program.as_os_str().as_encoded_bytes()).expect("upgrade");
        self.upgrade();
    }

    fn await_replacement(&self, before: u32) {
        wait_for("the next daemon", || self.serving_pid().is_some_and(|pid| pid != before));
    }

    /// Starts a daemon on a simulated small disk. Its data directory is a tmpfs of the given size.
    #[must_use]
    pub fn on_disk(bytes: u64) -> Self {
        let mut daemon = Self::unstarted(0);
        let options = std::ffi::CString::new(format!("size={bytes}")).expect("options");
        mount("kos-test", daemon.state(), "tmpfs", MountFlags::empty(), Some(&*options)).expect("tmpfs");
        daemon.spawn();
        daemon
    }

    /// Starts a daemon on an empty data directory, with a memory tier of `ram_bytes`.
    #[must_use]
    pub fn with_ram(ram_bytes: u64) -> Self {
        let mut daemon = Self::on_selected_topology(ram_bytes);
        daemon.spawn();
        daemon
    }

    /// Starts a daemon, writes `mem/file`, and stops the daemon so that nothing stays cached. Returns the
    /// daemon and the file's contents. The file spans two full 4+2 stripes and a partial one.
    #[must_use]
    pub fn with_file(seed: u64) -> (Self, Vec<u8>) {
        let mut daemon = Self::unstarted(0);
        daemon.spawn();
        let data = Rng::new(seed).bytes((9 << 20) + 12_345);
        fs::write(daemon.mem().join("file"), &data).expect("write");
        daemon.stop();
        (daemon, data)
    }

    fn on_selected_topology(ram_bytes: u64) -> Self {
        let mut daemon = Self::unstarted(ram_bytes);
        if Topology::selected() == Topology::Cluster {
            daemon.cluster.insert(Cluster::unformed(daemon.root.path(), ram_bytes)).form();
        }
        daemon
    }

    /// Creates a daemon's directories without starting it, so that a test can first configure it or mount a
    /// filesystem on its data directory.
    #[must_use]
    pub fn unstarted(ram_bytes: u64) -> Self {
        let root = tempfile::Builder::new().prefix("kos-test").tempdir().expect("temporary directory");
        fs::create_dir(root.path().join("state")).expect("state directory");
        fs::create_dir(root.path().join("mnt")).expect("mount directory");
        let program = binary("fabricd");
        let daemon = Self {
            cluster: None,
            root,
            child: None,
            ram_bytes,
            supervised: false,
            agents: 0,
            extra_data_dirs: Vec::new(),
            program,
            env: Vec::new(),
        };
        // If `KOS_REMOTE` is set, client mounts connect over TCP instead of the Unix socket. This lets the
        // same tests check that remote mounts give the same guarantees as colocated mounts.
        if std::env::var_os("KOS_REMOTE").is_some() {
            daemon.enable_network_mounts();
        }
        daemon
    }

    /// Makes the daemon accept network mounts from its next start. The mounts authenticate with the daemon's
    /// own certificate.
    pub fn enable_network_mounts(&self) {
        let state = self.state();
        let authority = CertificateAuthority::open_or_create(&state).expect("an authority");
        authority.issue_credentials(NodeId::FIRST, &state).expect("a certificate");
        let port = TcpListener::bind((own_loopback_ip(), 0)).expect("a port");
        let cluster = MemberList { listen: port.local_addr().ok(), ..MemberList::default() };
        cluster.write(&state).expect("writes");
    }

    /// Returns the address on which the daemon accepts network mounts, if configured.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        if let Some(cluster) = &self.cluster {
            return Some(cluster.address(FOLLOWER));
        }
        MemberList::load(&self.state()).expect("its file").listen
    }

    /// Returns the mount point.
    #[must_use]
    pub fn mount(&self) -> PathBuf {
        self.root.path().join("mnt")
    }

    /// Returns the mount's `mem` directory, which holds user files.
    #[must_use]
    pub fn mem(&self) -> PathBuf {
        self.mount().join("mem")
    }

    /// Returns the daemon's primary data directory.
    #[must_use]
    pub fn state(&self) -> PathBuf {
        self.root.path().join("state")
    }

    /// Returns the PID of the spawned process, which is the supervisor if there is one.
    ///
    /// # Panics
    ///
    /// If the daemon is not running.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("running").id()
    }

    /// Where the memory tier is mounted.
    #[must_use]
    pub fn ram(&self) -> PathBuf {
        self.state().join("ram")
    }

    /// Reads the `status.json` of the standalone daemon or of the cluster's leader.
    fn published_status(&self) -> serde_json::Value {
        let dir = self
            .cluster
            .as_ref()
            .map_or_else(|| self.state(), |cluster| cluster.leader_dir().expect("a leader"));
        serde_json::from_slice(&fs::read(dir.join("status.json")).expect("status")).expect("json")
    }

    /// Returns everything that the daemon has written to stdout and stderr.
    #[must_use]
    pub fn log(&self) -> String {
        if let Some(cluster) = &self.cluster {
            return cluster.log();
        }
        fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    /// Returns the warnings that the FUSE layer has logged, except for two harmless kinds:
    /// - A kernel feature is missing.
    /// - The mount is in use elsewhere at shutdown. Concurrent tests cause this by creating mount namespaces,
    ///   which start with copies of all mounts.
    #[must_use]
    pub fn fuse_warnings(&self) -> Vec<String> {
        let log = self.log();
        let is_warning = |line: &&str| {
            let others = ["this kernel lacks", "is in use elsewhere"];
            line.contains("kos-fuse:") && !others.iter().any(|other| line.contains(other))
        };
        log.lines().filter(is_warning).map(str::to_owned).collect()
    }

    /// Returns the value of the metric `name` from `sys/metrics`.
    #[must_use]
    pub fn metric(&self, name: &str) -> u64 {
        let text = fs::read_to_string(self.mount().join("sys/metrics")).expect("metrics");
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("{name} is not in {text}")).parse().expect("a number")
    }

    /// Write a line to the node's ctl file.
    pub fn ctl(&self, line: &str) {
        if let Some(cluster) = &self.cluster {
            return fs::write(cluster.mount().join(format!("nodes/node-{FOLLOWER}/ctl")), line).expect("ctl");
        }
        for entry in fs::read_dir(self.mount().join("nodes")).expect("nodes") {
            fs::write(entry.expect("node").path().join("ctl"), line).expect("ctl");
        }
    }

    /// Returns the path of the daemon's log. The log is normally outside the data directory, because some
    /// tests delete that directory. If the data directory is a separate filesystem, the log is inside it, as
    /// in production.
    fn log_file(&self) -> PathBuf {
        let dir = if is_mounted(&self.state()) { self.state() } else { self.root.path().to_path_buf() };
        dir.join("log.txt")
    }

    /// Returns the segment files in the shard directory with the given index.
    #[must_use]
    pub fn segments_of(&self, shard_dir: usize) -> Vec<PathBuf> {
        let dir = self.state().join("shards").join(shard_dir.to_string());
        self.segments().into_iter().filter(|segment| segment.starts_with(&dir)).collect()
    }

    /// Returns the segment files, which store the shards, of all shard directories. They are sorted by path.
    #[must_use]
    pub fn segments(&self) -> Vec<PathBuf> {
        let mut found = Vec::new();
        for shard_dir in fs::read_dir(self.state().join("shards")).expect("shard directories") {
            for file in fs::read_dir(shard_dir.expect("shard directory").path()).expect("shard directory") {
                let path = file.expect("file").path();
                if path.extension().is_some_and(|e| e == "kos") {
                    found.push(path);
                }
            }
        }
        found.sort();
        found
    }

    /// Starts or restarts the daemon on its data directory, and waits until it is ready.
    ///
    /// # Panics
    ///
    /// If the daemon fails to start.
    pub fn spawn(&mut self) {
        if let Err(e) = self.try_spawn() {
            panic!("{e}");
        }
    }

    /// Like `spawn`, for tests in which startup may fail.
    ///
    /// # Errors
    ///
    /// The daemon's exit status and log, if it exits during startup.
    pub fn try_spawn(&mut self) -> Result<(), String> {
        if let Some(cluster) = &self.cluster {
            assert!(self.env.is_empty() && self.extra_data_dirs.is_empty(), "only for a standalone node");
            cluster.start(self.agents);
            return Ok(());
        }
        let log = File::options().create(true).append(true).open(self.log_file()).expect("log file");
        let run = self.state().join("run.json");
        if let Err(e) = fs::remove_file(&run) {
            assert_eq!(e.kind(), io::ErrorKind::NotFound, "{e}");
        }
        let child = Command::new(&self.program)
            // Always name the process `fabricd`, even if it runs the fault-injection binary. The `kos`
            // command recognizes the daemon by this name.
            .arg0("fabricd")
            .envs(self.env.iter().map(|(name, value)| (name, value)))
            .args(self.supervised.then_some("--supervise"))
            .args((self.agents > 0).then(|| format!("--agents={}", self.agents)))
            .arg("--state")
            .arg(self.state())
            .args(self.extra_data_dirs.iter().flat_map(|dir| [Path::new("--state"), dir]))
            .arg("--mount")
            .arg(self.mount())
            .arg("--tier-ram")
            .arg(self.ram_bytes.to_string())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("log file"))
            .stderr(log)
            .spawn()
            .expect("fabricd");
        self.child = Some(child);
        let mut ended = None;
        wait_for("start", || {
            ended = self.child.as_mut().and_then(|c| c.try_wait().expect("child"));
            ended.is_some() || run.exists()
        });
        if ended.is_some() {
            self.child = None;
        }
        ended.map_or(Ok(()), |status| Err(format!("fabricd ended, {status}: {}", self.log())))
    }

    /// Returns true if the daemon is not running, for example because it has exited by itself.
    pub fn has_exited(&mut self) -> bool {
        self.child.as_mut().is_none_or(|child| child.try_wait().expect("child").is_some())
    }

    /// Waits for the daemon to exit, without signalling it.
    pub fn wait(&mut self) -> ExitStatus {
        // Leave the process in `self.child` while waiting. If the wait times out and panics, `Drop` can then
        // still print the hung daemon's state and kill it.
        wait_for("the daemon to exit", || self.has_exited());
        self.child.take().expect("running").wait().expect("child")
    }

    /// Kills the daemon with SIGKILL and detaches the dead mount.
    pub fn kill(&mut self) {
        if let Some(cluster) = &self.cluster {
            cluster.kill();
        }
        if let Some(child) = self.child.take() {
            self.kill_all(child).expect("kill");
        }
        self.detach();
    }

    /// Kills the spawned process and any daemon that it supervises. The supervisor must die first, or it
    /// would restart the daemon.
    fn kill_all(&self, mut child: Child) -> io::Result<()> {
        child.kill()?;
        child.wait()?;
        if self.supervised
            && let Some(pid) = self.serving_pid()
            && Path::new("/proc").join(pid.to_string()).exists()
        {
            send_signal(pid, rustix::process::Signal::KILL);
        }
        Ok(())
    }

    /// Stops the daemon with SIGTERM, which makes it flush and unmount, and asserts that it exits cleanly.
    pub fn stop(&mut self) {
        if let Some(cluster) = &self.cluster {
            cluster.stop();
        } else {
            let status = self.try_stop();
            assert!(status.success(), "{status}: {}", self.log());
        }
        assert!(!is_mounted(&self.mount()), "still mounted");
    }

    /// Stops the daemon with SIGTERM and returns its exit status, for tests in which shutdown may fail.
    pub fn try_stop(&mut self) -> ExitStatus {
        terminate(self.child.as_ref().expect("running"));
        self.wait()
    }

    fn detach(&self) {
        while is_mounted(&self.mount()) {
            unmount(self.mount(), UnmountFlags::DETACH).expect("unmount");
        }
    }
}

fn terminate(child: &Child) {
    send_signal(child.id(), rustix::process::Signal::TERM);
}

/// Send a signal to a process that a test has started.
pub fn send_signal(pid: u32, signal: rustix::process::Signal) {
    let pid = rustix::process::Pid::from_raw(pid.cast_signed()).expect("a process");
    rustix::process::kill_process(pid, signal).expect("signal");
}

/// Prints the name of each thread of a process, and the kernel function in which the thread waits.
fn print_threads(pid: u32) {
    for thread in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
        let [name, wait] =
            ["comm", "wchan"].map(|file| fs::read_to_string(thread.path().join(file)).unwrap_or_default());
        eprintln!("thread {}: {wait}", name.trim_end());
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if self.cluster.is_some() {
            return;
        }
        if let Some(child) = self.child.take() {
            if std::thread::panicking() {
                print_threads(child.id());
            }
            drop(self.kill_all(child));
        }
        if std::thread::panicking() {
            eprintln!("the daemon's log:\n{}", self.log());
            let others = fs::read_to_string(self.state().join("log/mount.log")).unwrap_or_default();
            eprintln!("of other mounts:\n{others}");
        }
        let logs = [DaemonLogs::new(self.log()), DaemonLogs::of_data_dir(&self.state())];
        for dir in [self.mount(), self.ram(), self.state()] {
            if is_mounted(&dir) {
                let _ = unmount(dir, UnmountFlags::DETACH);
            }
        }
        logs.iter().for_each(DaemonLogs::assert_no_panic);
    }
}

/// Returns true if `dir` is a mount point, even if the process that served the mount has died.
#[must_use]
pub fn is_mounted(dir: &Path) -> bool {
    let table = fs::read_to_string("/proc/self/mountinfo").expect("mountinfo");
    let dir = dir.to_string_lossy();
    table.lines().any(|line| line.split(' ').nth(4) == Some(&*dir))
}

/// Returns the seed for a randomized test: `KOS_SEED` if set, otherwise derived from the clock. Prints the
/// seed so that a failure can be reproduced.
#[must_use]
pub fn seed() -> u64 {
    let seed = std::env::var("KOS_SEED").map_or_else(
        |_| std::time::UNIX_EPOCH.elapsed().map_or(1, |since| u64::from(since.subsec_nanos())),
        |seed| seed.parse().expect("KOS_SEED: a number"),
    );
    println!("KOS_SEED={seed}");
    seed
}

/// A seeded pseudorandom number generator (xorshift64*).
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator. The same seed always produces the same sequence.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// Returns the next pseudorandom number.
    pub const fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// Returns a pseudorandom number in `0..n`.
    pub const fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    /// Returns `len` pseudorandom bytes, which are incompressible.
    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut out = Vec::with_capacity(len + 8);
        while out.len() < len {
            out.extend_from_slice(&self.next().to_le_bytes());
        }
        out.truncate(len);
        out
    }
}
