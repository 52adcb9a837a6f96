//! Tests of clusters that span several simulated machines.
//!
//! A `Machine` has its own network, hostname and mount namespaces, and an overlay as its root filesystem. It
//! can therefore run `kos` with the default paths and ports. All machines share the host's kernel, clock and
//! process IDs. Dropping a machine kills its processes and discards its files.
//!
//! The function `cluster` connects machines to a virtual switch and joins them into a cluster. Tests inject
//! faults by taking links down and by killing or pausing processes.

mod administration;
mod bench;
mod cache_dirs;
mod check;
mod crashes;
mod disks;
mod doctor;
mod exclusion;
mod failed_disks;
mod failover;
mod first_join;
mod full_disks;
mod jobs;
mod joining;
mod leadership;
mod locality;
mod maintenance;
mod membership;
mod memory;
mod older_versions;
mod operators;
mod outages;
mod partitions;
mod passthrough;
mod posix;
mod power_cut;
mod ranks;
mod recovery;
mod redundancy;
mod replicas;
mod scale;
mod sealed_cache;
mod service;
mod slowness;
mod upgrades;

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use kos_tests::{DaemonLogs, binary, send_signal, wait_for};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::test_env::run;

/// A simulated machine, which is a set of Linux namespaces. A placeholder process keeps the namespaces alive
/// until this value is dropped.
struct Machine {
    _dir: TempDir,
    namespace_holder: Child,
}

/// Path of the staging file through which the test passes data into and out of a machine.
const STAGING_FILE: &str = "/var/lib/copy";
/// A script that boots a machine. Its root is an overlay on the host's root, so changes disappear with the
/// machine.
const BOOT: &str = r#"
mount -t tmpfs none "$1" && mkdir "$1/new" "$1/work" "$1/root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$1/new,workdir=$1/work" "$1/root"
for dir in proc sys dev; do mount --rbind "/$dir" "$1/root/$dir"; done
mount -t tmpfs none "$1/root/var/lib" # RocksDB's files are not to be on an overlay
rm -f "$1/root/tmp/stop" # Tests create this file to end their scripts, so hide any that the host has.
ip link set lo up
hostname "box$$"
exec chroot "$1/root" sh -c 'echo up; exec cat' # until whoever has booted it ends
"#;

impl Machine {
    fn boot() -> Self {
        let dir = tempfile::Builder::new().prefix("kos-machine").tempdir().expect("temporary directory");
        let mut command = Command::new("unshare");
        command.args(["--net", "--uts", "--mount", "--propagation", "private", "bash", "-euc", BOOT, "boot"]);
        let mut namespace_holder =
            command.arg(dir.path()).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("unshare");
        let mut output = String::new();
        BufReader::new(namespace_holder.stdout.take().expect("the output"))
            .read_line(&mut output)
            .expect("the output");
        assert_eq!(output, "up\n");
        let machine = Self { _dir: dir, namespace_holder };
        let helper = binary("mount-kosfs");
        machine.expect(&["ln", "-sf", helper.to_str().expect("a path"), "/sbin/mount.kosfs"]);
        machine
    }

    /// Returns the path at which the host can access the machine's root directory.
    fn root(&self) -> PathBuf {
        format!("/proc/{}/root", self.namespace_holder.id()).into()
    }

    /// Returns the machine's host name.
    fn name(&self) -> String {
        format!("box{}", self.namespace_holder.id())
    }

    fn run(&self, words: &[&str]) -> (Option<i32>, String) {
        run(self.command(words))
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command.args([
            "--target",
            &self.namespace_holder.id().to_string(),
            "--net",
            "--uts",
            "--mount",
            "--root",
        ]);
        command.arg("--wdns=/").args(words);
        command
    }

    fn expect(&self, words: &[&str]) -> String {
        let (code, output) = self.run(words);
        assert_eq!(code, Some(0), "{words:?}: {output}");
        output
    }

    fn try_kos(&self, words: &[&str]) -> (Option<i32>, String) {
        let program = binary("kos");
        self.run(&[&[program.to_str().expect("a path")], words].concat())
    }

    fn kos(&self, words: &[&str]) -> String {
        let (code, output) = self.try_kos(words);
        assert_eq!(code, Some(0), "kos {words:?}: {output}");
        output
    }

    fn shut_down(&self) {
        self.kos(&["down"]);
    }

    fn status(&self) -> Value {
        let (_, output) = self.try_kos(&["status", "--json"]);
        serde_json::from_str(&output).expect("json")
    }

    /// Returns the address and port at which other machines reach this machine's node.
    fn addr(&self) -> String {
        let output = self.expect(&["sh", "-c", "ip -4 -o addr show eth0 | awk '{ print $4 }'"]);
        format!("{}:7660", output.trim().split_once('/').expect("an address").0)
    }

    /// Returns the number of in-sync metadata replicas, according to this machine's Raft state.
    fn replicas_in_sync(&self) -> usize {
        let record =
            fs::read_to_string(self.root().join("var/lib/kosfs/first/raft.json")).unwrap_or_default();
        let Some((_, last)) = record.rsplit_once("in-sync = [") else { return 0 };
        last.split_once(']').map_or(0, |(nodes, _)| nodes.split(',').count())
    }

    /// Returns true if this machine is the leader.
    fn is_leader(&self) -> bool {
        self.root().join("var/lib/kosfs/first/leads").exists()
    }

    fn read(&self, name: &str) -> Vec<u8> {
        self.expect(&["cp", &format!("/kos/mem/{name}"), STAGING_FILE]);
        fs::read(self.root().join(&STAGING_FILE[1..])).expect("the copy")
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        fs::write(self.root().join(&STAGING_FILE[1..]), bytes).expect("a copy");
        let path = format!("/kos/mem/{name}");
        self.expect(&["cp", STAGING_FILE, &path]);
        self.expect(&["sync", &path]);
    }

    /// Submits a shell command as a job, with the given `#KOS` options.
    fn submit_job(&self, name: &str, options: &str, command: &str) {
        let script = format!("#!/bin/sh\n#KOS {options}\n{command}\n");
        fs::write(self.root().join(&STAGING_FILE[1..]), script).expect("a copy");
        self.expect(&["cp", STAGING_FILE, &format!("/kos/jobs/{name}")]);
    }

    /// Creates a direct link to `other`. This machine gets 10.77.N.1 and `other` gets 10.77.N.2, where N is
    /// `number`.
    fn connect(&self, other: &Self, number: u8) {
        let (own, theirs) = (format!("to{number}"), other.namespace_holder.id().to_string());
        self.expect(&["ip", "link", "add", &own, "type", "veth", "peer", "name", "eth0", "netns", &theirs]);
        for (machine, name, end) in [(self, own.as_str(), 1), (other, "eth0", 2)] {
            machine.expect(&["ip", "addr", "add", &format!("10.77.{number}.{end}/24"), "dev", name]);
            machine.expect(&["ip", "link", "set", name, "up"]);
        }
    }
}

impl Machine {
    /// Returns the machine's processes, except the placeholder that keeps its namespaces alive.
    fn processes(&self) -> Vec<Pid> {
        let space = |pid: &str| fs::metadata(format!("/proc/{pid}/ns/net")).map(|space| space.ino()).ok();
        let own = space(&self.namespace_holder.id().to_string());
        let names = fs::read_dir("/proc").expect("/proc").flatten().map(|entry| entry.file_name());
        let pids = names.filter_map(|name| name.into_string().ok());
        let pids = pids.filter(|pid| own.is_some() && space(pid) == own).filter_map(|pid| pid.parse().ok());
        pids.filter(|pid| *pid != self.namespace_holder.id().cast_signed())
            .filter_map(Pid::from_raw)
            .collect()
    }

    /// Returns the machine's processes that have any of `options` on their command line.
    fn processes_with_option(&self, options: &[&str]) -> Vec<Pid> {
        let is_one = |pid: &Pid| {
            let words = fs::read_to_string(format!("/proc/{}/cmdline", pid.as_raw_nonzero()));
            words.is_ok_and(|words| words.split('\0').any(|word| options.contains(&word)))
        };
        self.processes().into_iter().filter(is_one).collect()
    }

    /// Sends a signal to all of the machine's processes.
    fn signal(&self, signal: Signal) {
        // Ignore errors, because a process may have exited since it was listed.
        self.processes().into_iter().for_each(|pid| _ = kill_process(pid, signal));
    }

    /// Kills all of the machine's processes with SIGKILL.
    fn kill(&self) {
        for _ in 0..1000 {
            if self.processes().is_empty() {
                break;
            }
            self.signal(Signal::KILL);
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Simulates a crash and reboot by killing all processes and removing kosfs's mounts. Does not start
    /// kosfs again.
    fn reboot(&self) {
        self.kill();
        let mounted = "awk '$5 ~ \"^/kos|^/var/lib/kosfs/\" { print $5 }' /proc/self/mountinfo";
        self.expect(&["sh", "-c", &format!("{mounted} | xargs -r -n 1 umount -l")]);
    }
}

impl Machine {
    /// Kills this machine's processes that have `argument` on their command line. Use this instead of
    /// `pkill`, which would also match processes outside this machine because all machines share the host's
    /// PID namespace.
    fn kill_by_argument(&self, argument: &str) {
        // Ignore errors, because a process may have exited since it was listed.
        self.processes_with_option(&[argument])
            .into_iter()
            .for_each(|pid| _ = kill_process(pid, Signal::KILL));
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if thread::panicking() {
            let own = ["log/fabricd.log", "log/mount.log", "first/log/fabricd.log"]
                .map(|log| format!("var/lib/kosfs/{log}"));
            for log in own.into_iter().chain(["two/kosfs/log/fabricd.log".to_owned()]) {
                let text = fs::read(self.root().join(&log)).unwrap_or_default();
                eprintln!(
                    "{log} of machine {}:\n{}",
                    self.namespace_holder.id(),
                    String::from_utf8_lossy(&text)
                );
            }
        }
        self.kill();
        let logs = DaemonLogs::of_data_dir(&self.root().join("var/lib/kosfs"));
        send_signal(self.namespace_holder.id(), Signal::KILL);
        let _ended = self.namespace_holder.wait();
        logs.assert_no_panic();
    }
}

/// Extracts the arguments of the join command from the output of `kos init`.
fn join_args(output: &str) -> Vec<&str> {
    let line =
        output.lines().find_map(|line| line.trim().strip_prefix("sudo kos ")).expect("the join command");
    line.split(' ').collect()
}

/// Replaces the machine's IP addresses with `10.<network>.0.<number>`.
fn set_address(machine: &Machine, network: u8, number: usize) {
    machine.expect(&["ip", "addr", "flush", "dev", "eth0"]);
    machine.expect(&["ip", "addr", "add", &format!("10.{network}.0.{number}/24"), "dev", "eth0"]);
}

/// Connects a machine to the switch and gives it the address `10.77.0.<number>`.
fn connect(switch: &Machine, machine: &Machine, number: usize) {
    let (port, space) = (format!("port{number}"), machine.namespace_holder.id().to_string());
    switch.expect(&["ip", "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &space]);
    switch.expect(&["ip", "link", "set", &port, "master", "lan", "up"]);
    set_address(machine, 77, number);
    machine.expect(&["ip", "link", "set", "eth0", "up"]);
}

/// Boots the given number of machines and forms a cluster. The machine at index 0 is the leader. Returns the
/// machines and their network switch.
fn cluster(count: usize) -> (Vec<Machine>, Machine) {
    form_cluster((0..count).map(|_| Machine::boot()).collect())
}

/// Creates a virtual switch and connects the machines to it.
fn lan(machines: &[Machine]) -> Machine {
    let switch = Machine::boot();
    switch.expect(&["ip", "link", "add", "lan", "type", "bridge"]);
    switch.expect(&["ip", "link", "set", "lan", "up"]);
    for (number, machine) in (1..).zip(machines) {
        connect(&switch, machine, number);
    }
    switch
}

/// Forms a cluster from booted machines and waits for its metadata replicas. Returns the machines and their
/// switch.
fn form_cluster(machines: Vec<Machine>) -> (Vec<Machine>, Machine) {
    let switch = lan(&machines);
    let (leader, others) = machines.split_first().expect("a leader");
    for other in others {
        let output = leader.kos(&["init", "--tier-ram", "64M"]);
        other.kos(&[&join_args(&output)[..], &["--tier-ram", "64M"]].concat());
    }
    let events = || leader.expect(&["cat", "/kos/sys/events"]);
    let replicas = match others.len() {
        count @ ..3 => count,
        3 => 2,
        _ => 4,
    };
    wait_for("copies", || events().matches("now has an up-to-date metadata").count() >= replicas);
    (machines, switch)
}
