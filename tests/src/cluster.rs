//! A Raft cluster of three members on this host, for the tests that run on every [`Topology`].
//!
//! The members communicate over loopback addresses. Only the third member has a mount and agents, and it starts
//! as a follower. Every request therefore crosses the network, while jobs have the same cores and paths as on a
//! standalone node.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::second_mount::run;
use crate::{binary, is_mounted, send_signal, wait_for};

/// The node IDs of the members.
pub const MEMBERS: [u8; 3] = [1, 2, 3];
/// The member that has the mount and the agents.
pub(crate) const FOLLOWER: u8 = 3;

/// What serves a test's mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topology {
    Standalone,
    Cluster,
}

impl Topology {
    /// Returns the topology that `KOS_TOPOLOGY` selects.
    #[must_use]
    pub fn selected() -> Self {
        match std::env::var_os("KOS_TOPOLOGY").as_deref().map(OsStr::to_str) {
            None | Some(Some("standalone")) => Self::Standalone,
            Some(Some("cluster")) => Self::Cluster,
            other => panic!("KOS_TOPOLOGY is {other:?}: expected standalone or cluster"),
        }
    }
}

/// Three members whose files are in one directory. They are killed and unmounted on drop.
#[derive(Debug)]
pub struct Cluster {
    root: PathBuf,
    addresses: [SocketAddr; 3],
    /// The total size of the members' memory tiers.
    ram_bytes: u64,
}

impl Cluster {
    /// Creates empty data directories in `root`. The members' memory tiers have `ram_bytes` in total.
    #[must_use]
    pub fn unformed(root: &Path, ram_bytes: u64) -> Self {
        let ip = crate::own_loopback_ip();
        let ports = MEMBERS.map(|_| TcpListener::bind((ip, 0)).expect("a port"));
        let cluster = Self {
            root: root.to_owned(),
            addresses: ports.map(|port| port.local_addr().expect("an address")),
            ram_bytes,
        };
        for member in MEMBERS {
            fs::create_dir_all(cluster.state(member)).expect("data directory");
        }
        cluster
    }

    /// Returns a member's `--tier-ram`. The first member gets what rounding leaves of the total.
    fn tier_ram(&self, member: u8) -> String {
        let third = (self.ram_bytes / 3).next_multiple_of(4096);
        (if member == 1 { self.ram_bytes - 2 * third } else { third }).to_string()
    }

    /// Returns a member's data directory.
    #[must_use]
    pub fn state(&self, member: u8) -> PathBuf {
        self.root.join(if member == FOLLOWER { "state".to_owned() } else { format!("member-{member}") })
    }

    /// Returns the follower's mount point.
    #[must_use]
    pub fn mount(&self) -> PathBuf {
        self.root.join("mnt")
    }

    /// Returns the mount point that a member uses only while the cluster is formed.
    fn setup_mount(&self, member: u8) -> String {
        format!("{}/setup-{member}", self.root.display())
    }

    pub(crate) fn address(&self, member: u8) -> SocketAddr {
        self.addresses[usize::from(member) - 1]
    }

    /// Runs `kos` on a member, asserts that it succeeds, and returns its output.
    pub(crate) fn kos(&self, member: u8, args: &[&str]) -> String {
        let mut command = Command::new(binary("kos"));
        command.env("KOS_CONFIG", "/dev/null").env_remove("KOS_STATE").env_remove("KOS_MOUNT");
        let (code, output) = run(command.args(args).arg("--state").arg(self.state(member)));
        assert_eq!(code, Some(0), "kos {args:?} on member {member}: {output}");
        output
    }

    /// Forms the cluster with `kos init` and `kos join`, and stops it.
    pub fn form(&self) {
        let enter = |member, command: &[&str]| {
            let (address, mount) = (self.address(member).to_string(), self.setup_mount(member));
            self.kos(
                member,
                &[command, &["--listen", &address, "--mount", &mount, "--tier-ram", "0"]].concat(),
            )
        };
        let output = enter(1, &["init", "--joins", "2"]);
        let (_, join) = output.rsplit_once("sudo kos ").expect("the join command");
        for member in [2, 3] {
            enter(member, &join.split_whitespace().collect::<Vec<_>>());
        }
        await_replicas(Path::new(&self.setup_mount(FOLLOWER)));
        self.stop();
        // Forming the cluster hands the first mount over twice. Tests must not see the warnings about that.
        fs::remove_file(self.state(1).join("log/fabricd.log")).expect("the log");
        // Real machines all mount at the same path, and the leader resolves the paths of jobs against its own.
        for member in MEMBERS {
            let path = self.state(member).join("joined.toml");
            let settings = fs::read_to_string(&path).expect("joined.toml");
            let settings = settings.replace(&self.setup_mount(member), &self.mount().to_string_lossy());
            fs::write(&path, settings).and_then(|()| File::open(&path)?.sync_all()).expect("joined.toml");
        }
    }

    /// Starts all members, the mount and the agents. `agents` is the value of `--agents`, or 0 to omit it.
    pub fn start(&self, agents: u32) {
        self.start_nodes(&MEMBERS);
        let option = (agents > 0).then(|| format!("--agents={agents}"));
        let tier_ram = self.tier_ram(FOLLOWER);
        let up: Vec<_> = ["up", "--tier-ram", &tier_ram].into_iter().chain(option.as_deref()).collect();
        self.kos(FOLLOWER, &up);
        wait_for("another member to lead", || {
            let leads = await_replicas(&self.mount())["leader"] == FOLLOWER;
            if leads {
                // After SIGHUP, a node passes on the leadership and exits, but keeps its memory tier.
                let node = || self.process(&["--store", &self.address(FOLLOWER).to_string()]);
                send_signal(node().expect("the node"), Signal::HUP);
                wait_for("the node to exit", || node().is_none());
                self.start_nodes(&[FOLLOWER]);
            }
            !leads
        });
        wait_for("the agents", || count(&self.status()["workers"], "state", "up") >= agents.max(1) as usize);
    }

    fn start_nodes(&self, members: &[u8]) {
        for &member in members {
            let mut command = Command::new("setsid");
            command.arg("--fork");
            if self.boot_id().exists() {
                let script = r#"mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@""#;
                command.args(["unshare", "--mount", "sh", "-c", script]).arg(self.boot_id());
            }
            command.arg(binary("fabricd")).args(["--store", "--state"]).arg(self.state(member));
            command.args([
                "--listen",
                &self.address(member).to_string(),
                "--tier-ram",
                &self.tier_ram(member),
            ]);
            let log =
                File::options().create(true).append(true).open(self.node_log(member)).expect("log file");
            let started = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).status();
            assert!(started.expect("setsid").success());
        }
        for &member in members {
            wait_for("a node to listen", || TcpStream::connect(self.address(member)).is_ok());
        }
    }

    /// Stops all members with `kos down`.
    pub fn stop(&self) {
        for member in MEMBERS.into_iter().rev() {
            self.kos(member, &["down"]);
        }
    }

    /// Kills all processes of the cluster with SIGKILL, and detaches the dead mount.
    pub fn kill(&self) {
        wait_for("the cluster's processes to exit", || {
            let running = self.processes(&[]);
            // Suspend all processes first, so that none of them reacts to the death of another.
            for signal in [Signal::STOP, Signal::KILL] {
                for pid in running.iter().filter_map(|pid| Pid::from_raw(pid.cast_signed())) {
                    // The process may have exited since it was listed.
                    let _ = kill_process(pid, signal);
                }
            }
            for dir in self.mount_points().filter(|dir| is_mounted(dir)) {
                unmount(dir, UnmountFlags::FORCE | UnmountFlags::DETACH).expect("unmount");
            }
            running.is_empty()
        });
    }

    /// Gives the stopped members a new boot ID, from which they learn that unsynced writes may be lost.
    pub fn change_boot_id(&self) {
        fs::write(self.boot_id(), fs::read("/proc/sys/kernel/random/uuid").expect("a UUID"))
            .expect("boot ID");
    }

    fn boot_id(&self) -> PathBuf {
        self.root.join("boot-id")
    }

    fn mount_points(&self) -> impl Iterator<Item = PathBuf> {
        MEMBERS.into_iter().map(|member| self.setup_mount(member).into()).chain([self.mount()])
    }

    /// Returns the cluster's status report.
    #[must_use]
    pub fn status(&self) -> Value {
        status(&self.mount())
    }

    /// Returns the leader's directory, which contains its `status.json`.
    pub(crate) fn leader_dir(&self) -> Option<PathBuf> {
        MEMBERS
            .into_iter()
            .map(|member| self.state(member).join("first"))
            .find(|dir| dir.join("leads").exists())
    }

    /// Returns the PID of the process that serves the mount.
    pub(crate) fn mount_pid(&self) -> Option<u32> {
        self.process(&["--serve"])
    }

    fn process(&self, args: &[&str]) -> Option<u32> {
        self.processes(args).pop()
    }

    /// Lists the cluster's processes that have all of `args`. Additional mounts do not belong to the cluster.
    fn processes(&self, args: &[&str]) -> Vec<u32> {
        let is_selected = |pid: &u32| {
            let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let words: Vec<_> = line.split('\0').collect();
            ["fabricd", "mount.kosfs", "mount-kosfs", "kos"]
                .iter()
                .any(|name| Path::new(words[0]).ends_with(name))
                && words.iter().any(|word| Path::new(word).parent() == Some(&self.root))
                && args.iter().all(|arg| words.contains(arg))
        };
        let names = fs::read_dir("/proc").expect("/proc").flatten().map(|entry| entry.file_name());
        names.filter_map(|name| name.to_str()?.parse().ok()).filter(is_selected).collect()
    }

    /// Returns the path of a node's log. It is outside the data directory, which may lose power.
    fn node_log(&self, member: u8) -> PathBuf {
        self.root.join(format!("node-{member}.log"))
    }

    /// Returns the logs of all nodes, agents and mounts.
    pub(crate) fn log(&self) -> String {
        let paths = MEMBERS.into_iter().flat_map(|member| {
            let dir = self.state(member).join("log");
            [dir.join("fabricd.log"), dir.join("mount.log"), self.node_log(member)]
        });
        let logs = paths
            .filter_map(|path| Some(format!("{}:\n{}", path.display(), fs::read_to_string(&path).ok()?)));
        logs.collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
        self.kill();
        for tier in MEMBERS.map(|member| self.state(member).join("ram")).iter().filter(|dir| is_mounted(dir))
        {
            unmount(tier, UnmountFlags::DETACH).expect("unmount");
        }
        // A killed member leaves its mount point immutable. The command fails for those that no longer exist.
        run(Command::new("chattr").args(["-f", "-i"]).args(self.mount_points()));
        crate::DaemonLogs::new(self.log()).assert_no_panic();
    }
}

/// Reads the status report through a mount. Returns `Null` if no leader provides one.
fn status(mount: &Path) -> Value {
    serde_json::from_slice(&fs::read(mount.join("sys/status")).unwrap_or_default()).unwrap_or_default()
}

/// Counts the objects in a JSON array whose `key` has the given value.
fn count(array: &Value, key: &str, value: &str) -> usize {
    array.as_array().into_iter().flatten().filter(|object| object[key] == value).count()
}

/// Waits until every member is up, has had its shards checked, and has an in-sync metadata replica. Returns the
/// status at that time.
fn await_replicas(mount: &Path) -> Value {
    let mut report = Value::Null;
    wait_for("three replicas", || {
        report = status(mount);
        report["nodes_up"] == MEMBERS.len()
            && count(&report["nodes"], "copy", "in sync") == MEMBERS.len()
            && !report["remarks"].to_string().contains("is being checked")
    });
    report
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The test runner ignores an unknown name, so the entries of deleted tests would pile up.
    #[test]
    fn every_listed_test_exists() {
        let dir = crate::repository().join("tests");
        let list = fs::read_to_string(dir.join("standalone-tests.txt")).expect("the list");
        for test in list.lines().filter_map(|line| line.strip_prefix("    ")) {
            let (module, name) = test.rsplit_once("::").expect(test);
            let modules = ["node", "jobs"]
                .map(|program| dir.join("tests").join(program).join(module.replace("::", "/")));
            let files =
                modules.iter().flat_map(|module| [module.with_extension("rs"), module.join("mod.rs")]);
            let mut sources = files.filter_map(|file| fs::read_to_string(file).ok());
            assert!(sources.any(|source| source.contains(&format!("fn {name}("))), "no such test: {test}");
        }
    }
}
