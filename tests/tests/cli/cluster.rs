//! Tests of a multi-node cluster on one machine, as started by `kos up --nodes`: how data is spread over the
//! nodes, and how it survives node failures.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use kos_tests::{Rng, binary, repository, send_signal, wait_for};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::process::{Pid, Signal};
use serde_json::Value;

use crate::refusals::corrupt_metadata_log;
use crate::test_env::{LEN, TestEnv, cmdline, entries, expect, run, with_timeout};

/// A test environment with several nodes on one machine. The nodes are killed on drop.
pub(crate) struct LocalCluster(pub(crate) TestEnv);

impl LocalCluster {
    pub(crate) fn start(nodes: &[&str]) -> Self {
        let cluster = Self(TestEnv::with_own_network(&["state"]));
        cluster.0.kos(&[&["up", "--nodes"], nodes].concat(), 0);
        cluster
    }

    fn data_dir_of(&self, node: u64) -> PathBuf {
        if node == 1 { self.0.state() } else { self.0.state().join("nodes").join(node.to_string()) }
    }

    /// Returns the PID of a storage node, if it is running.
    pub(crate) fn pid_of(&self, node: u64) -> Option<u32> {
        self.process_of(node, false)
    }

    fn process_of(&self, node: u64, is_supervisor: bool) -> Option<u32> {
        let names = fs::read_dir("/proc").expect("/proc").map(|entry| entry.expect("/proc").file_name());
        let mut pids = names.filter_map(|name| name.to_str()?.parse().ok());
        let state = self.data_dir_of(node).into_os_string().into_encoded_bytes();
        pids.find(|&pid| {
            let words = Pid::from_raw(pid).map_or_else(Vec::new, cmdline);
            let has = |flag: &[u8]| words.iter().any(|word| word == flag);
            has(b"--store") && has(&state) && has(b"--restart") == is_supervisor
        })
        .map(i32::cast_unsigned)
    }

    fn signal(&self, node: u64, signal: Signal) {
        send_signal(self.pid_of(node).expect("it runs"), signal);
    }

    /// Kills a node and its supervisor, so that the node stays down.
    fn kill(&self, node: u64) {
        self.process_of(node, true).into_iter().for_each(|pid| send_signal(pid, Signal::KILL));
        self.signal(node, Signal::KILL);
        wait_for("its end", || self.pid_of(node).is_none());
    }

    /// Returns the output of `kos status --json`, whether the cluster is healthy or degraded.
    pub(crate) fn status(&self) -> Value {
        let mut command = self.0.command();
        command.args(["status", "--json", "--state"]).arg(self.0.state());
        let (code, output) = run(command);
        assert!(code == Some(0) || code == Some(4), "{output}");
        serde_json::from_str(&output).expect("json")
    }

    /// Waits until the cluster is healthy and can tolerate the given number of node failures.
    pub(crate) fn wait_until_healthy(&self, spare: u64) {
        // Read `sys/health` directly, because `kos status` can be up to a second out of date.
        let health = self.0.mount().join("sys/health");
        wait_for("good health", || fs::read_to_string(&health).expect("health") == "ok\n");
        self.wait_for_fault_tolerance(spare);
    }

    /// Waits until the status reports that the cluster tolerates exactly `nodes` node failures.
    fn wait_for_fault_tolerance(&self, nodes: u64) {
        wait_for("the fault tolerance", || self.status()["nodes_may_fail"] == nodes);
    }

    /// Returns the nodes that hold a Raft replica of the metadata.
    fn replicas(&self) -> Vec<u64> {
        let status = self.status();
        let holders =
            status["nodes"].as_array().expect("nodes").iter().filter(|node| node["copy"].is_string());
        holders.map(|node| node["id"].as_u64().expect("a number")).collect()
    }

    fn events(&self) -> String {
        fs::read_to_string(self.0.mount().join("sys/events")).expect("events")
    }

    /// Calls `act` while background threads write and sync files, one thread per mount. `pause` is how long a
    /// thread sleeps after each file. Returns the names and contents of the written files. Panics if any
    /// write fails.
    pub(crate) fn while_writing(
        &self,
        mounts: &[PathBuf; 2],
        pause: Duration,
        act: impl FnOnce(),
    ) -> Vec<(String, Vec<u8>)> {
        // The writer threads stop when `running` is dropped. A panic also drops `running`, so a failing test
        // does not wait for the writers forever.
        let running = Arc::new(());
        let seen = Arc::downgrade(&running);
        let write = |seed: u64, mount: &Path| {
            let mut written = Vec::new();
            for nth in 0.. {
                let (name, data) =
                    (format!("new-{seed}-{nth}"), Rng::new(seed * 1000 + nth).bytes(1 << 20 | 77));
                let mut file = File::create(mount.join("mem").join(&name)).expect("creates");
                file.write_all(&data).expect("writes");
                file.sync_all().expect("syncs");
                written.push((name, data));
                if seen.strong_count() == 0 && nth >= 4 {
                    break;
                }
                thread::sleep(pause);
            }
            written
        };
        thread::scope(|scope| {
            let [first, second] = mounts;
            let writers = [(2, first), (3, second)];
            let writers = writers.map(|(seed, mount)| scope.spawn(move || write(seed, mount)));
            act();
            drop(running);
            writers.into_iter().flat_map(|writer| writer.join().expect("no error")).collect()
        })
    }

    /// Creates another mount over the Unix socket. The new mount has empty caches.
    pub(crate) fn local_mount(&self, name: &str) -> ClusterMount {
        self.mount(name, self.0.state().join("kos.sock").as_os_str())
    }

    /// Creates another mount over TCP, as a remote machine would.
    pub(crate) fn remote_mount(&self, name: &str) -> ClusterMount {
        let addr = "127.0.0.1:7660";
        self.0.kos(&["init", "--listen", addr], 0);
        self.mount(name, OsStr::new(addr))
    }

    fn mount(&self, name: &str, source: &OsStr) -> ClusterMount {
        let dir = self.0.root.path().join(name);
        fs::create_dir(&dir).expect("mkdir");
        let mut mount = Command::new(binary("mount-kosfs"));
        mount.arg(source).arg(&dir).arg("-o").arg(format!("state={}", self.0.state().display()));
        expect(mount, 0);
        ClusterMount(dir)
    }

    pub(crate) fn metric(&self, name: &str) -> u64 {
        let text = fs::read_to_string(self.0.mount().join("sys/metrics")).expect("metrics");
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.and_then(|value| value.parse().ok()).expect("a metric")
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        for node in 1..=9 {
            if thread::panicking() {
                let log =
                    fs::read_to_string(self.data_dir_of(node).join("log/fabricd.log")).unwrap_or_default();
                eprintln!("the log of node {node}:\n{log}");
            }
            for pid in
                [true, false].into_iter().filter_map(|is_supervisor| self.process_of(node, is_supervisor))
            {
                send_signal(pid, Signal::KILL);
            }
        }
    }
}

pub(crate) struct ClusterMount(PathBuf);

impl ClusterMount {
    pub(crate) fn read(&self, name: &str) -> Vec<u8> {
        let path = self.0.join("mem").join(name);
        with_timeout("read", move || fs::read(path))
    }
}

impl Drop for ClusterMount {
    fn drop(&mut self) {
        unmount(&self.0, UnmountFlags::DETACH).expect("unmounts");
    }
}

/// Returns the disk space used by all shard directories of a node.
fn node_shard_bytes(state: &Path) -> u64 {
    let shard_dirs = entries(&state.join("shards")).into_iter().map(|env| state.join("shards").join(env));
    let files = shard_dirs.flat_map(|env| fs::read_dir(env).expect("shard directory"));
    files
        .map(|file| {
            std::os::unix::fs::MetadataExt::blocks(&file.expect("a file").metadata().expect("a file")) * 512
        })
        .sum()
}

#[test]
fn two_node_failures_during_io_cause_no_errors() {
    let cluster = LocalCluster::start(&["6"]);
    let env = &cluster.0;
    let old = Rng::new(1).bytes(LEN);
    env.write_synced("old", &old);
    assert_eq!(cluster.status()["nodes"].as_array().map(Vec::len), Some(6));
    cluster.wait_until_healthy(2);
    let about = |file| fs::read_to_string(env.mount().join("nodes/node-2").join(file)).expect("a file");
    assert!(about("cpu").starts_with("cores ") && about("memory").contains("\ntier_bytes_total "));
    assert!(about("disks").contains(&format!("dir {}/shards/0\n", cluster.data_dir_of(2).display())));
    // A remote mount encodes stripes itself and reads shards directly from the nodes, so little data passes
    // through the leader.
    let second = cluster.remote_mount("second");
    let read = cluster.metric("kos_bytes_read_total");
    assert!(second.read("old") == old);
    assert!(cluster.metric("kos_bytes_read_total") - read < LEN as u64 / 10);
    let mut remote_file = File::create(second.0.join("mem/far")).expect("creates");
    remote_file.write_all(&old).and_then(|()| remote_file.sync_all()).expect("writes");
    assert!(cluster.metric("kos_bytes_written_by_mounts_total") > LEN as u64 / 10 * 9);
    assert!(env.read("far") == old);
    let dirs = [env.mount(), second.0.clone()];
    let written = cluster.while_writing(&dirs, Duration::ZERO, || {
        cluster.kill(3);
        assert!(cluster.local_mount("third").read("old") == old, "with one node less");
        assert!(second.read("far") == old, "also from another machine");
        cluster.kill(5);
        assert!(cluster.local_mount("fourth").read("old") == old, "with two");
    });
    for (name, data) in &written {
        assert!(second.read(name) == *data, "{name}");
    }
    let knows = |status: &Value| status["nodes_up"] == 4 && status["nodes_may_fail"] == 0;
    wait_for("the report", || knows(&cluster.status()));
    let output = env.kos(&["status"], 4);
    assert!(output.contains("no answer from node 3, 5") && output.contains("kos up"), "{output}");
    let is_called_stopped = |node| output.contains(&format!("{node} on this machine is not running"));
    assert_eq!(["node 3", "node 5", "node 1", "the node"].map(is_called_stopped), [true, true, false, false]);

    let output = env.kos(&["up"], 0);
    assert!(output.contains("started node 3, 5"), "{output}");
    cluster.wait_until_healthy(2);
    // Kill two of the nodes that stayed up during the outage. All files must remain readable, because the
    // data written during the outage is now fully redundant.
    cluster.kill(2);
    cluster.kill(6);
    let fresh = cluster.local_mount("fifth");
    for (name, data) in written.iter().chain([&("old".to_owned(), old)]) {
        assert!(fresh.read(name) == *data, "{name}");
    }
    drop((second, fresh));
    env.kos(&["down"], 0);
    assert!((2..=6).all(|node| cluster.pid_of(node).is_none()));
}

#[test]
fn mount_without_its_rdma_adapter_uses_tcp_and_reports_why() {
    let cluster = LocalCluster::start(&["3", "--shard-transport", "rdma:absent"]);
    cluster.wait_until_healthy(1);
    let (env, data) = (&cluster.0, Rng::new(1).bytes(LEN));
    env.write_synced("file", &data);
    assert!(
        cluster.metric("kos_bytes_written_by_mounts_total") > LEN as u64 / 2,
        "the mount sends the shards itself"
    );
    assert!(cluster.local_mount("second").read("file") == data);
    let reason = "tcp: no RDMA adapter named absent has an active port";
    wait_for("the reports of all nodes", || env.kos(&["status"], 0).matches(reason).count() == 3);
    let mut doctor = env.command();
    doctor.args(["doctor", "--mount"]).arg(env.mount());
    let (code, output) = run(doctor);
    assert!(code == Some(4) && output.contains(reason), "{output}");
}

#[test]
fn corruption_disk_loss_and_stalled_node_lose_no_data() {
    let cluster = LocalCluster::start(&["6"]);
    let env = &cluster.0;
    let data = Rng::new(4).bytes(LEN);
    env.write_synced("file", &data);

    // One node hangs. Reads and writes must succeed without it.
    cluster.signal(4, Signal::STOP);
    assert!(cluster.local_mount("second").read("file") == data);
    env.write_synced("other", &data);
    cluster.signal(4, Signal::CONT);
    cluster.wait_until_healthy(2);

    // Corrupt the segments (the files that store shards) of node 2.
    let segment =
        (0..6).map(|env| cluster.data_dir_of(2).join(format!("shards/{env}/seg-0000000000000000.kos")));
    for segment in segment.filter(|path| path.exists()) {
        let file = File::options().write(true).open(&segment).expect("a segment");
        let len = file.metadata().expect("a segment").len();
        (0..len / 4096).for_each(|block| file.write_all_at(b"damage", block * 4096 + 100).expect("damages"));
    }
    assert!(cluster.local_mount("third").read("file") == data);
    assert!(cluster.local_mount("fourth").read("other") == data);
    // The reads above did not touch the corrupted parity shards. Run a scrub, which verifies every shard, to
    // repair the parity too.
    let nodes = env.mount().join("nodes");
    let control =
        entries(&nodes).into_iter().map(|node| nodes.join(node).join("ctl")).find(|path| path.exists());
    fs::write(control.expect("a file for commands"), "scrub").expect("asks for it");
    wait_for("the scrub", || cluster.events().contains("all shards were checked"));
    cluster.wait_until_healthy(2);

    // One node loses the contents of its disks.
    cluster.kill(6);
    for dir in ["shards", "meta"] {
        fs::remove_dir_all(cluster.data_dir_of(6).join(dir)).expect("removes");
    }
    env.kos(&["up"], 0);
    wait_for("the report", || cluster.events().contains(" lacks "));
    cluster.wait_until_healthy(2);

    // Drain one node for removal.
    let about = nodes.join("node-4");
    fs::write(about.join("ctl"), "drain\n").expect("drains");
    let may_go = || fs::read_to_string(about.join("status")).expect("status").contains("\nmay_go yes\n");
    wait_for("its data to move", may_go);
    cluster.kill(4);
    cluster.wait_until_healthy(1);
    // Poll, because `kos status` can be up to a second out of date.
    let word = Value::from("node 4 is drained and can be removed");
    wait_for("the remark", || {
        cluster.status()["remarks"].as_array().is_some_and(|output| output.contains(&word))
    });
    env.kos(&["up"], 0);
    fs::write(about.join("ctl"), "undrain\n").expect("undrains");
    cluster.wait_until_healthy(2);
    wait_for("an even spread", || node_shard_bytes(&cluster.data_dir_of(4)) > LEN as u64 / 3);
    cluster.kill(3);
    cluster.kill(5);
    assert!(cluster.local_mount("fifth").read("file") == data);
    assert!(cluster.local_mount("sixth").read("other") == data);
    env.kos(&["down"], 0);
}

#[test]
fn data_is_rebalanced_onto_added_nodes() {
    let env = TestEnv::with_own_network(&["state"]);
    env.kos(&["up"], 0);
    let data = Rng::new(5).bytes(LEN);
    env.write_synced("file", &data);
    assert_eq!(env.status(0)["nodes_may_fail"], Value::Null, "there is no other");
    let output = env.kos(&["up", "--nodes", "3"], 1);
    assert!(output.contains("kos down, then kos up --nodes"), "{output}");
    env.kos(&["down"], 0);

    env.kos(&["up", "--nodes", "3"], 0);
    let cluster = LocalCluster(env);
    cluster.wait_until_healthy(1);
    wait_for("an even spread", || {
        (2..=3).all(|node| node_shard_bytes(&cluster.data_dir_of(node)) > LEN as u64 / 3)
    });
    cluster.kill(2);
    assert!(cluster.local_mount("second").read("file") == data);
    cluster.0.kos(&["down"], 0);

    let output = cluster.0.kos(&["up", "--nodes", "2"], 1);
    assert!(output.contains("has 3 nodes"), "{output}");
    cluster.0.kos(&["up", "--nodes", "6"], 0);
    cluster.wait_until_healthy(2);
    assert_eq!(cluster.replicas(), [1]);
    assert!(cluster.0.kos(&["up", "--nodes", "7"], 1).contains("kos down, then kos up --nodes"));
    cluster.kill(2);
    cluster.kill(3);
    assert!(cluster.local_mount("third").read("file") == data);
    cluster.0.kos(&["down", "--wipe"], 0);
    assert!(entries(&cluster.0.state()).is_empty());
}

#[test]
fn node_with_several_disks_keeps_its_metadata_mirrors() {
    let cluster = LocalCluster(TestEnv::with_own_network(&["state", "second"]));
    for _ in 0..2 {
        assert!(cluster.0.kos(&["up", "--nodes", "3"], 0).contains("starts no additional nodes"));
    }
    assert!(cluster.replicas().is_empty() && cluster.status()["nodes_up"] == 1);
    cluster.0.kos(&["down"], 0);
}

#[test]
fn interrupted_start_of_a_local_cluster_can_be_repeated() {
    let cluster = LocalCluster(TestEnv::with_own_network(&["state"]));
    cluster.0.kos(&["up"], 0);
    cluster.0.write_synced("file", b"words");
    cluster.0.kos(&["down"], 0);
    // A directory in place of node 3's settings makes the conversion fail halfway.
    let (dir, settings) = (cluster.data_dir_of(3), cluster.data_dir_of(3).join("joined.toml"));
    fs::create_dir_all(&settings).expect("mkdir");
    fs::copy(cluster.0.state().join("kosfs-state"), dir.join("kosfs-state")).expect("copies");
    assert!(cluster.0.kos(&["up", "--nodes", "3"], 1).contains("create a cluster member from"));
    fs::remove_dir(&settings).expect("rmdir");
    cluster.0.kos(&["up", "--nodes", "3"], 0);
    cluster.wait_until_healthy(1);
    assert_eq!(cluster.0.read("file"), b"words");
    cluster.0.kos(&["down"], 0);

    fs::remove_file(&settings).expect("removes");
    assert!(cluster.0.kos(&["up"], 0).contains("joined.toml is missing"));
    cluster.0.kos(&["down"], 0);
}

#[test]
fn nodes_on_their_own_filesystems_take_over_from_node_1() {
    let cluster = LocalCluster(TestEnv::with_own_network(&["state"]));
    cluster.0.kos(&["up"], 0);
    cluster.0.kos(&["down"], 0);
    for dir in [2, 4].map(|node| cluster.data_dir_of(node)) {
        fs::create_dir_all(&dir).expect("mkdir");
        mount("kos-test", &dir, "tmpfs", MountFlags::empty(), None).expect("tmpfs");
    }
    cluster.0.kos(&["up", "--nodes", "4"], 0);
    let data = Rng::new(9).bytes(LEN);
    cluster.0.write_synced("file", &data);
    wait_for("three replicas", || {
        cluster.replicas() == [1, 2, 4] && cluster.status()["leader_may_fail"] == true
    });
    cluster.kill(1);
    cluster.0.write_synced("later", &data);
    assert!(cluster.local_mount("second").read("file") == data);
    cluster.0.kos(&["down"], 0);
    cluster.0.kos(&["up"], 0);
    assert!(cluster.0.read("later") == data);
    cluster.0.kos(&["down"], 0);
}

#[test]
fn local_cluster_keeps_the_paths_and_options_of_a_standalone_node() {
    let cluster = LocalCluster::start(&["3", "--agents", "2"]);
    let (env, host) = (&cluster.0, kos_rpc::local_hostname());
    let status = |dir: &str| fs::read_to_string(env.mount().join("nodes").join(dir).join("status"));
    assert!(status(&host).expect("the host's directory").starts_with("id 1\n"));
    wait_for("the agent", || status(&format!("{host}-2")).is_ok_and(|text| text.starts_with("state up\n")));
    assert_eq!(env.status(0)["mount_source"].as_str(), env.state().join("kos.sock").to_str());
    let drained = fs::write(env.mount().join("nodes/node-1/ctl"), "drain\n");
    assert_eq!(drained.map_err(|e| e.kind()), Err(ErrorKind::Unsupported), "it holds the only replica");

    let second = cluster.remote_mount("second");
    wait_for("both mounts", || cluster.status()["mounts"].as_array().map(Vec::len) == Some(2));
    drop(second);
    env.kos(&["forget", "--accept-loss", "node-3"], 1);

    let elsewhere = env.root.path().join("elsewhere");
    let state = env.state();
    let up = ["up", "--state", &state.to_string_lossy(), "--mount", &elsewhere.to_string_lossy()];
    assert!(env.kos_verbatim(&up, 1).contains("is already mounted at"));
    env.write("file", b"words");
    env.kos(&["down"], 0);
    env.kos(&["sync"], 3);
    env.kos_verbatim(&up, 0);
    assert_eq!(fs::read(elsewhere.join("mem/file")).expect("reads"), b"words");
    env.kos(&["down"], 0);
}

#[test]
fn only_replica_is_repaired_once_the_loss_is_accepted() {
    let cluster = LocalCluster::start(&["3"]);
    let (env, data) = (&cluster.0, Rng::new(10).bytes(LEN));
    env.write_synced("file", &data);
    (0..100).for_each(|number| env.write_synced(&number.to_string(), &[7; 3000]));
    unmount(env.mount(), UnmountFlags::DETACH).expect("unmounts");
    cluster.kill(1);
    env.kos(&["down"], 0);
    corrupt_metadata_log(&env.state().join("first/meta"));
    env.kos(&["up"], 1);
    assert!((1..=3).all(|node| cluster.pid_of(node).is_none()));
    env.kos(&["up", "--accept-loss"], 0);
    assert!(env.read("0") == [7; 3000] && env.read("file") == data && !env.mem("99").exists());
    env.write_synced("later", &data);
    cluster.wait_until_healthy(1);
    env.kos(&["down"], 0);
}

/// Shard placement must tolerate the loss of a rack. Each node reads its rack from a file in its data
/// directory.
#[test]
fn a_whole_rack_may_fail() {
    let cluster = LocalCluster::start(&["9"]);
    cluster.0.kos(&["down"], 0);
    for node in 1..=9 {
        fs::write(cluster.data_dir_of(node).join("rack"), format!("R{}", (node - 1) / 3)).expect("writes");
    }
    cluster.0.kos(&["up"], 0);
    cluster.wait_until_healthy(2);
    assert!(cluster.0.kos(&["status"], 0).contains(", rack R2, "));
    let files: Vec<_> = (0..9).map(|nth| (nth.to_string(), Rng::new(nth).bytes(1 << 20))).collect();
    for (name, data) in &files {
        fs::write(cluster.0.mem(name), data).expect("writes");
    }
    cluster.0.kos(&["sync"], 0);
    for node in 4..=6 {
        cluster.kill(node);
    }
    let again = cluster.local_mount("second");
    assert!(files.iter().all(|(name, data)| again.read(name) == *data));
    drop(again);
    cluster.0.kos(&["down", "--wipe"], 0);
}

#[test]
fn shared_disk_is_counted_once_and_keeps_accepted_writes() {
    let env = TestEnv::with_own_network(&["state"]);
    let state = env.state();
    fs::create_dir(&state).expect("mkdir");
    mount("kos-test", &state, "tmpfs", MountFlags::empty(), Some(c"size=600M")).expect("tmpfs");
    // Wrap the tmpfs in a `ClusterMount` only so that it is unmounted when the test ends.
    let disk = ClusterMount(state);
    let cluster = LocalCluster(env);
    cluster.0.kos(&["up", "--nodes", "6"], 0);
    let block = Rng::new(7).bytes(1 << 20);
    let mut file = File::create(cluster.0.mem("big")).expect("creates");
    let mut taken = 0;
    let refused = loop {
        match file.write_all(&block) {
            Ok(()) => taken += 1,
            Err(e) => break e,
        }
    };
    assert_eq!(refused.kind(), ErrorKind::StorageFull, "after {taken} MiB");
    assert!(taken > 50, "refused after {taken} MiB of a disk of 600");
    file.sync_all().expect("accepted writes have space");
    drop(file);
    let again = cluster.local_mount("second");
    assert!(
        again.read("big").as_chunks::<{ 1 << 20 }>().0.iter().take(taken).all(|found| found[..] == block[..])
    );
    drop(again);
    cluster.0.kos(&["down", "--wipe"], 0);
    drop(disk);
}

/// Checks that clusters in every on-disk format can still be opened. For each format, the repository has an
/// archive of a cluster's data directories and a listing of the expected files. The test starts each archived
/// cluster and compares its files with the listing.
#[test]
fn clusters_from_older_versions_open_intact() {
    let states = repository().join("tests/states/clusters");
    let archives = entries(&states).into_iter().filter(|name| name.ends_with(".tar.gz"));
    for archive in archives {
        let cluster = LocalCluster(TestEnv::with_own_network(&["state"]));
        let (state, mount) = (cluster.0.state(), cluster.0.mount());
        fs::create_dir(&state).expect("mkdir");
        let mut unpack = Command::new("tar");
        unpack.arg("-xzf").arg(states.join(&archive)).arg("-C").arg(&state);
        expect(unpack, 0);
        // Assign ports that the kernel gives to no other socket. The archive's ports are ephemeral.
        let list = fs::read_to_string(state.join("nodes.toml")).expect("the list");
        let mut ports = 7661..;
        let line = |line: &str| match line.strip_prefix("addr") {
            Some(_) => format!("addr = \"127.0.0.1:{}\"\n", ports.next().expect("a port")),
            None => format!("{line}\n"),
        };
        let list: String = list.lines().map(line).collect();
        // Without the list, `--nodes` must not replace the nodes with empty ones.
        fs::remove_file(state.join("nodes.toml")).expect("removes");
        assert!(cluster.0.kos(&["up", "--nodes", "6"], 1).contains("nodes.toml does not list"));
        // The list may name a directory anywhere.
        let moved = cluster.0.root.path().join("moved");
        fs::rename(cluster.data_dir_of(3), &moved).expect("moves");
        fs::write(state.join("nodes.toml"), list.replace("nodes/3", &moved.to_string_lossy()))
            .expect("writes");
        cluster.0.kos(&["up"], 0);
        wait_for("all nodes", || cluster.status()["nodes_up"] == 1 + list.matches("[[node]]").count());
        let mut listing = Command::new("python3");
        listing.arg(states.with_file_name("look.py")).arg(&mount);
        let expected =
            fs::read_to_string(states.join(archive.replace("tar.gz", "expected"))).expect("what was seen");
        assert_eq!(expect(listing, 0), expected);
        // If a node started after the leader, its stripes count as incomplete until the leader has reassessed them.
        wait_for("complete stripes", || cluster.status()["under_replicated_stripes"] == 0);
        assert_eq!(cluster.metric("kos_shards_repaired_total"), 0, "no shard was missing");
        cluster.0.kos(&["down"], 0);
    }
}

#[test]
fn start_fails_if_another_program_has_the_port_of_a_node() {
    let cluster = LocalCluster::start(&["3"]);
    cluster.0.write_synced("file", b"text");
    let addr: SocketAddr =
        cluster.status()["nodes"][2]["addr"].as_str().expect("an address").parse().expect("an address");
    assert!(addr.port() < 32_768, "{addr} has an ephemeral port");
    cluster.0.kos(&["down"], 0);
    let other = TcpListener::bind(addr).expect("the port is free");
    let output = cluster.0.kos(&["up"], 1);
    assert!(output.contains(&format!("cannot listen at {addr}")), "{output}");
    drop(other);
    cluster.0.kos(&["up"], 0);
    wait_for("all nodes", || cluster.status()["nodes_up"] == 3);
    assert_eq!(cluster.0.read("file"), b"text");
}

#[test]
fn shards_of_node_that_stays_down_are_rebuilt() {
    let env = TestEnv::with_own_network(&["state"]);
    let kos = |args: &[&str], code| {
        let mut command = Command::new(binary("kos"));
        command.args(args).arg("--state").arg(env.state()).env("KOS_TEST_REBUILD_DELAY", "10");
        expect(command, code)
    };
    let mount = env.mount();
    kos(&["up", "--nodes", "6", "--tier-ram", "64M", "--mount", &mount.to_string_lossy()], 0);
    let data = Rng::new(6).bytes(LEN);
    env.write_synced("file", &data);
    let cluster = LocalCluster(env);
    cluster.wait_until_healthy(2);
    cluster.kill(2);
    let rebuilt = |nodes| {
        let events = cluster.events();
        let after = events.rsplit("is still unreachable").next().unwrap_or_default();
        events.matches("is still unreachable").count() >= nodes
            && after.contains(" rebuilt 0 stripes lack shards")
    };
    wait_for("the rebuilding", || rebuilt(1));
    // The rebuild has put each stripe's six shards on five nodes, so only one more node may fail at a time.
    cluster.wait_for_fault_tolerance(1);
    // Lose two more nodes. The rebuilds let the data survive three failures in total.
    cluster.kill(4);
    wait_for("the rebuilding", || rebuilt(2));
    cluster.kill(6);
    assert!(cluster.local_mount("second").read("file") == data);
    cluster.0.kos(&["down"], 0);
}
